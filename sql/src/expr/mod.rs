//! Expressions whose names and types are resolved, and their evaluation.

mod bind;
mod functions;
mod operators;

use core::cmp::Ordering;
use core::sync::atomic::AtomicU64;
use core::sync::atomic::Ordering::Relaxed;
use std::collections::BTreeSet;

use chrono::NaiveDateTime;
use ring::digest::{SHA256, digest};
use uuid::Uuid;

pub(crate) use self::bind::{Binder, Typed};
use crate::error::{Result, check_limit, fail};
use crate::limits::{LIKE_STEPS_MAX, TRANSACTION_BYTES_MAX};
use crate::value::{Coercion, Kind, Operator, Type, Value, Zone};

#[derive(Clone, Debug)]
pub(crate) enum Expr {
    Constant(Value),
    /// Only while a statement is described. It runs with constants instead.
    Parameter(usize),
    Column(usize),
    /// A column, and constants other than NULL.
    In(usize, BTreeSet<Value>),
    Call(Function, Vec<Self>),
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Function {
    And,
    Or,
    /// Pairs of a condition and a result, and then the default.
    Case,
    Coalesce,
    IsDistinct,
    /// This and the following give NULL if any argument is NULL.
    Not,
    Compare(fn(Ordering) -> bool),
    Arithmetic(Operator, Kind),
    Convert(Kind),
    Fit(Type, Coercion),
    Negate(Kind),
    Abs(Kind),
    Round,
    Concatenate,
    Length,
    Like,
    AtTimeZone,
    RandomUuid,
}

/// All that a statement's values depend on, beside rows. A replay has the same.
pub(crate) struct Environment {
    pub(crate) zone: Zone,
    /// The start of the transaction, in UTC.
    pub(crate) now: NaiveDateTime,
    first_id: u128,
    id_count: AtomicU64,
}

impl Environment {
    pub(crate) const fn new(zone: Zone, now: NaiveDateTime, first_id: u128) -> Self {
        Self { zone, now, first_id, id_count: AtomicU64::new(0) }
    }

    pub(crate) fn next_id(&self) -> Uuid {
        Uuid::from_u128(self.first_id + u128::from(self.id_count.fetch_add(1, Relaxed)))
    }
}

impl Expr {
    pub(crate) fn evaluate(&self, row: &[Value], environment: &Environment) -> Result<Value> {
        let (function, arguments) = match self {
            Self::Constant(value) => return Ok(value.clone()),
            Self::Column(index) => return Ok(row[*index].clone()),
            Self::In(index, _) if row[*index].is_null() => return Ok(Value::Null),
            Self::In(index, values) => return Ok(Value::Boolean(values.contains(&row[*index]))),
            Self::Parameter(_) => unreachable!("a statement runs with its parameters' values"),
            Self::Call(function, arguments) => (*function, arguments),
        };
        let mut values = arguments.iter().map(|of| of.evaluate(row, environment));
        match function {
            Function::And | Function::Or => {
                let decisive = matches!(function, Function::Or);
                let mut result = Value::Boolean(!decisive);
                for value in values {
                    match value? {
                        Value::Null => result = Value::Null,
                        value if value.is_true() == decisive => return Ok(value),
                        _ => {}
                    }
                }
                Ok(result)
            }
            Function::Case => {
                let (branches, default) = arguments.as_chunks();
                for [condition, result] in branches {
                    if condition.evaluate(row, environment)?.is_true() {
                        return result.evaluate(row, environment);
                    }
                }
                default[0].evaluate(row, environment)
            }
            Function::Coalesce => {
                values.find(|of| !matches!(of, Ok(Value::Null))).unwrap_or(Ok(Value::Null))
            }
            _ => apply(function, &values.collect::<Result<Vec<_>>>()?, environment),
        }
    }

    /// The column whose value it has, if that column is of this type.
    pub(crate) fn copied_column(&self, of: Type) -> Option<usize> {
        match self {
            Self::Column(index) => Some(*index),
            Self::Call(Function::Fit(to, _), arguments) if *to == of => {
                arguments[0].copied_column(of)
            }
            _ => None,
        }
    }

    /// Evaluates the parts that need no row. As in PostgreSQL, their errors then need no row either.
    pub(crate) fn fold(&mut self, environment: &Environment) -> Result<()> {
        use Function::*;
        let Self::Call(function, arguments) = self else { return Ok(()) };
        let is_lazy = matches!(function, And | Or | Case | Coalesce);
        for argument in arguments.iter_mut() {
            argument
                .fold(environment)
                .or_else(|error| if is_lazy { Ok(()) } else { Err(error) })?;
        }
        // PostgreSQL does not fold the text of a date either.
        let is_date_text = matches!(function, Convert(kind) if kind.category() == Kind::Text)
            && matches!(
                arguments[..],
                [Self::Constant(Value::Date(_) | Value::Timestamp(_) | Value::Timestamptz(_))]
            );
        if !is_date_text
            && !matches!(function, RandomUuid)
            && arguments.iter().all(|of| matches!(of, Self::Constant(_)))
        {
            *self = Self::Constant(self.evaluate(&[], environment)?);
        } else if let Or = function
            && let Some(set) = as_set(arguments)
        {
            *self = set;
        }
        Ok(())
    }

    /// If it compares a column with a constant: those, and whether a lower, equal and higher value pass.
    pub(crate) fn as_comparison(&self) -> Option<(usize, &Value, [bool; 3])> {
        use Ordering::*;
        let Self::Call(Function::Compare(accepts), operands) = self else { return None };
        match &operands[..] {
            [Self::Column(index), Self::Constant(value)] => {
                Some((*index, value, [Less, Equal, Greater].map(accepts)))
            }
            [Self::Constant(value), Self::Column(index)] => {
                Some((*index, value, [Greater, Equal, Less].map(accepts)))
            }
            _ => None,
        }
    }
}

/// Spares each row a comparison with every item of a long list.
fn as_set(alternatives: &[Expr]) -> Option<Expr> {
    let (column, ..) = alternatives.first()?.as_comparison()?;
    let values = alternatives.iter().map(|each| match each.as_comparison()? {
        (index, value, [false, true, false]) if index == column && !value.is_null() => {
            Some(value.clone())
        }
        _ => None,
    });
    Some(Expr::In(column, values.collect::<Option<_>>()?))
}

fn apply(function: Function, arguments: &[Value], environment: &Environment) -> Result<Value> {
    use Function::*;
    use Value::*;
    Ok(match (function, arguments) {
        (IsDistinct, [a, b]) => Boolean(a != b),
        _ if arguments.iter().any(Value::is_null) => Null,
        (Not, [value]) => Boolean(!value.is_true()),
        (Compare(accepts), [a, b]) => Boolean(accepts(a.cmp(b))),
        (Arithmetic(operator, kind), [a, b]) => a.calculate(operator, b, kind)?,
        (Convert(kind), [value]) => value.clone().convert(kind, environment.zone)?,
        (Fit(to, coercion), [value]) => value.clone().fit(to, coercion)?,
        (Negate(kind), [value]) => value.negated(kind)?,
        (Abs(kind), [value]) => value.abs(kind)?,
        (Round, [Double(number)]) => Double(number.round_ties_even()),
        (Round, [Numeric(number)]) => Value::rounded(number, 0)?,
        (Round, [Numeric(number), Integer(scale)]) => Value::rounded(number, *scale)?,
        (Concatenate, [Text(a), Text(b)]) => {
            check_limit("bytes in a string", a.len() + b.len(), TRANSACTION_BYTES_MAX)?;
            Text(a.clone() + b)
        }
        (Length, [Text(text)]) => Integer(text.chars().count() as i64),
        (Length, [Bytes(bytes)]) => Integer(bytes.len() as i64),
        (Like, [Text(text) | Char(text), Text(pattern)]) => Boolean(is_like(text, pattern)?),
        (AtTimeZone, [Timestamp(local), Text(zone)]) => {
            Timestamptz(Zone::unabbreviated(zone)?.to_utc(*local)?)
        }
        (AtTimeZone, [Timestamptz(utc), Text(zone)]) => {
            Timestamp(Zone::unabbreviated(zone)?.to_local(*utc)?)
        }
        (RandomUuid, []) => {
            let hash = digest(&SHA256, environment.next_id().as_bytes());
            Uuid(
                uuid::Builder::from_random_bytes(*hash.as_ref().first_chunk().expect("32 bytes"))
                    .into_uuid(),
            )
        }
        _ => unreachable!("binding checks the arguments of {function:?}"),
    })
}

fn is_like(text: &str, pattern: &str) -> Result<bool> {
    let mut text = text.chars();
    let mut pattern = pattern.chars();
    let mut after_wildcard = None;
    let mut step_count = 0;
    while !text.as_str().is_empty() {
        step_count += 1;
        check_limit("steps of a LIKE", step_count, LIKE_STEPS_MAX)?;
        let is_match = match pattern.next() {
            Some('%') => {
                after_wildcard = Some((text.clone(), pattern.clone()));
                true
            }
            Some('_') => text.next().is_some(),
            Some('\\') if pattern.as_str().is_empty() => {
                fail!("22025", "LIKE pattern must not end with escape character")
            }
            Some('\\') => text.next() == pattern.next(),
            wanted => text.next() == wanted,
        };
        if !is_match {
            let Some((later_text, rest)) = &mut after_wildcard else { return Ok(false) };
            later_text.next();
            text = later_text.clone();
            pattern = rest.clone();
        }
    }
    Ok(pattern.all(|of| of == '%'))
}
