//! Selects tables by patterns.

use anyhow::Result;
use common::Code;

use super::database::Table;
use super::errors::refuse;
use crate::change::TableName;

/// Patterns of the form `SCHEMA.TABLE` or `TABLE`, in which `*` matches any text.
#[derive(Clone, Debug, Default)]
pub struct TableFilter {
    include: Vec<String>,
    exclude: Vec<String>,
}

impl TableFilter {
    /// The tables that match one of `include`, or all if it is empty, and none of `exclude`.
    #[must_use]
    pub const fn new(include: Vec<String>, exclude: Vec<String>) -> Self {
        Self { include, exclude }
    }

    /// `parents` are the partitioned tables that it belongs to.
    pub(super) fn selects(&self, table: &TableName, parents: &[String]) -> bool {
        let mut include = self.include.iter();
        (self.include.is_empty() || include.any(|pattern| matches_table(pattern, table, parents)))
            && !self.excludes(table, parents)
    }

    pub(super) fn excludes(&self, table: &TableName, parents: &[String]) -> bool {
        self.exclude.iter().any(|pattern| matches_table(pattern, table, parents))
    }

    /// Refuses a pattern without a wildcard that matches nothing, which is probably mistyped.
    pub(super) fn check_matches(&self, tables: &[Table]) -> Result<()> {
        for pattern in self.include.iter().filter(|pattern| !pattern.contains('*')) {
            if !tables
                .iter()
                .any(|table| matches_table(pattern, &table.name, &table.definition.parents))
            {
                let detail =
                    format!("--table {pattern:?} matches no table; names are case sensitive");
                return refuse(Code::SourceTable, detail);
            }
        }
        Ok(())
    }
}

fn matches_table(pattern: &str, table: &TableName, parents: &[String]) -> bool {
    let own = format!("{}.{}", table.schema, table.name);
    parents.iter().chain([&own]).any(|name| match name.split_once('.') {
        Some((_, unqualified)) if !pattern.contains('.') => matches(pattern, unqualified),
        _ => matches(pattern, name),
    })
}

fn matches(pattern: &str, text: &str) -> bool {
    let Some((prefix, rest)) = pattern.split_once('*') else { return pattern == text };
    let (middle, suffix) = rest.rsplit_once('*').unwrap_or(("", rest));
    let inner = text.strip_prefix(prefix).and_then(|text| text.strip_suffix(suffix));
    inner
        .and_then(|text| {
            middle.split('*').try_fold(text, |text, part| Some(text.split_once(part)?.1))
        })
        .is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_a_table_or_its_parents() {
        let table = TableName { schema: "shop".into(), name: "sales_2026".into() };
        let parents = ["shop.sales".to_owned()];
        for pattern in ["*", "shop.*", "sales", "*.sales", "s*_*6", "shop.sales_2026"] {
            assert!(matches_table(pattern, &table, &parents), "{pattern}");
        }
        for pattern in ["", "shop", "shop*", "sale", "Sales", "sales*sales", "*6*_*"] {
            assert!(!matches_table(pattern, &table, &parents), "{pattern}");
        }
    }
}
