//! Derives the keys that a filter can match. The filter still checks each row.

use std::collections::BTreeSet;

use super::{Definition, Key};
use crate::expr::{Expr, Function};
use crate::value::Value;

/// Lists for several columns multiply. Beyond this, the later ones only filter.
const RANGES_MAX: usize = 100_000;

pub(crate) struct Selection {
    /// Disjoint, ascending pairs of a first and a last key prefix.
    pub(crate) ranges: Vec<(Key, Key)>,
    /// So many of the key's first columns have one value.
    pub(crate) fixed_count: usize,
}

/// What a filter requires of one column. Bounds are inclusive.
#[derive(Default)]
struct Constraint<'a> {
    values: Option<BTreeSet<&'a Value>>,
    low: Option<&'a Value>,
    high: Option<&'a Value>,
}

impl Selection {
    pub(crate) fn all() -> Self {
        Self { ranges: vec![Default::default()], fixed_count: 0 }
    }

    pub(crate) fn of(table: &Definition, filter: &Expr) -> Self {
        if matches!(filter, Expr::Constant(value) if !value.is_true()) {
            return Self { ranges: Vec::new(), fixed_count: table.key.len() };
        }
        let mut selection = Self::all();
        for column in &table.key {
            let Constraint { values, low, high } = Constraint::of(*column, filter);
            let Some(values) = values.filter(|of| of.len() * selection.ranges.len() <= RANGES_MAX)
            else {
                selection.ranges.retain(|_| high.is_none() || low <= high);
                for (first, last) in &mut selection.ranges {
                    first.extend(low.cloned());
                    last.extend(high.cloned());
                }
                break;
            };
            let keys = selection.ranges.iter().flat_map(|(prefix, _)| {
                values.iter().map(|value| Key::from_iter(prefix.iter().chain([*value]).cloned()))
            });
            selection.ranges = keys.map(|key| (key.clone(), key)).collect();
            selection.fixed_count += usize::from(selection.ranges.len() <= 1);
        }
        selection
    }
}

impl<'a> Constraint<'a> {
    fn of(column: usize, filter: &'a Expr) -> Self {
        let (function, arguments) = match (filter, filter.as_comparison()) {
            (_, Some((index, value, passes))) if index == column => {
                return Self::comparing(value, passes);
            }
            (Expr::In(index, values), _) if *index == column => {
                return Self { values: Some(values.iter().collect()), ..Self::default() };
            }
            (Expr::Call(function, arguments), _) => (function, arguments),
            _ => return Self::default(),
        };
        let parts = arguments.iter().map(|part| Self::of(column, part));
        match function {
            Function::And => parts.fold(Self::default(), |all, next| Self {
                values: all.values.into_iter().chain(next.values).reduce(|a, b| &a & &b),
                low: all.low.max(next.low),
                high: all.high.into_iter().chain(next.high).min(),
            }),
            Function::Or => {
                let sets: Option<Vec<_>> = parts.map(|part| part.values).collect();
                Self {
                    values: sets.map(|sets| sets.into_iter().flatten().collect()),
                    ..Self::default()
                }
            }
            _ => Self::default(),
        }
    }

    fn comparing(value: &'a Value, [lower, equal, higher]: [bool; 3]) -> Self {
        if value.is_null() {
            return Self { values: Some(BTreeSet::new()), ..Self::default() };
        }
        Self {
            values: (equal && !lower && !higher).then(|| [value].into()),
            low: (!lower).then_some(value),
            high: (!higher).then_some(value),
        }
    }
}
