//! Finds out whether DDL may precede a change, by comparing the table's stored definition with the catalog.
//!
//! pgoutput does not send DDL. It sends a relation message after ALTER TABLE, which may equal the previous
//! one although every value has changed, and nothing after ALTER TYPE. So a table is compared after each
//! relation message, and whenever a user-defined type has changed. One read of the catalog serves all
//! transactions that it sees, so a backlog costs no further queries.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use postgres_protocol::escape::escape_literal;

use super::Postgres;
use crate::live::database::{Definition, unexpected};

/// A transaction is sent before it is visible, as while it waits for a synchronous standby. The pauses
/// between attempts double from 1 ms, and add up to a second.
const VISIBILITY_ATTEMPTS_MAX: u32 = 10;
/// The relations whose row types a column or another type uses.
const COMPOSITES: &str = "SELECT ARRAY(SELECT DISTINCT typrelid FROM pg_type t JOIN pg_depend \
    ON refclassid = 'pg_type'::regclass AND refobjid IN (t.oid, typarray) AND deptype = 'n' \
    WHERE typrelid >= 16384)";

/// What is known about the catalog since the feed was opened.
#[derive(Default)]
pub(super) struct Comparisons {
    /// The tables that had their stored definitions, by oid.
    tables: BTreeMap<u32, Comparison>,
    latest: Option<CatalogVersion>,
    /// The result of [`COMPOSITES`].
    composites: Option<String>,
}

struct Comparison {
    version: CatalogVersion,
    /// A relation message has arrived since the table's last change.
    is_described: bool,
    /// A transaction that `version` does not see has changed the table.
    is_passed: bool,
}

#[derive(Clone)]
struct CatalogVersion {
    snapshot: Snapshot,
    /// Changes with any enum label or composite attribute.
    types_revision: String,
}

/// A `pg_snapshot`, with the 32-bit transaction ids that pgoutput sends.
#[derive(Clone)]
struct Snapshot {
    xmax: u32,
    running: Vec<u32>,
}

impl Comparisons {
    pub(super) fn note_described(&mut self, stored: &Definition) {
        if let Some(comparison) = self.tables.get_mut(&stored.relation.oid) {
            comparison.is_described = true;
        }
    }

    /// Whether earlier queries show that the table had its stored definition in this transaction.
    pub(super) fn covers(&mut self, stored: &Definition, xid: u32) -> bool {
        let Some(comparison) = self.tables.get_mut(&stored.relation.oid) else { return false };
        // Ids wrap around, so an old snapshot would in time appear to see new transactions.
        comparison.is_passed |= !comparison.version.snapshot.sees(xid);
        if !comparison.is_passed {
            comparison.is_described = false;
            return true;
        }
        let has_same_types = |latest: &CatalogVersion| {
            latest.snapshot.sees(xid) && latest.types_revision == comparison.version.types_revision
        };
        !comparison.is_described
            && (stored.columns.iter().all(|column| column.type_revision.is_none())
                || self.latest.as_ref().is_some_and(has_same_types))
    }
}

impl Postgres<'_> {
    /// Whether the catalog shows that the table had its stored definition in this transaction.
    pub(super) async fn matches_catalog(&mut self, stored: &Definition, xid: u32) -> Result<bool> {
        let Some(version) = self.catalog_version_after(xid).await? else { return Ok(false) };
        self.comparisons.latest = Some(version.clone());
        if self.comparisons.covers(stored, xid) {
            return Ok(true);
        }
        let oid = stored.relation.oid;
        let current = self.read_tables(Some(oid)).await?.pop();
        if current.is_none_or(|current| stored.is_outdated(&current.definition, false)) {
            return Ok(false);
        }
        self.comparisons
            .tables
            .insert(oid, Comparison { version, is_described: false, is_passed: false });
        Ok(true)
    }

    /// Returns `None` if the transaction stays invisible.
    async fn catalog_version_after(&mut self, xid: u32) -> Result<Option<CatalogVersion>> {
        let composites = match &mut self.comparisons.composites {
            Some(composites) => composites,
            unknown => {
                let [composites] = self.connection.row(COMPOSITES).await?;
                unknown.insert(composites)
            }
        };
        let sql = format!(
            "SELECT pg_current_snapshot(), coalesce(sum(xid::text::int8), 0) FROM (SELECT xmin FROM pg_enum \
             UNION ALL SELECT xmin FROM pg_attribute WHERE attrelid = ANY ({})) members(xid)",
            escape_literal(composites)
        );
        for attempt in 0..VISIBILITY_ATTEMPTS_MAX {
            let [snapshot, types_revision] = self.connection.row(&sql).await?;
            let snapshot =
                Snapshot::parse(&snapshot).ok_or_else(|| unexpected("an invalid snapshot"))?;
            if snapshot.sees(xid) {
                return Ok(Some(CatalogVersion { snapshot, types_revision }));
            }
            tokio::time::sleep(Duration::from_millis(1 << attempt)).await;
        }
        Ok(None)
    }
}

impl Snapshot {
    /// Parses `xmin:xmax:running,...`.
    fn parse(text: &str) -> Option<Self> {
        let numbers = text.split_terminator([':', ',']).skip(1);
        let mut xids = numbers.map(|number| number.parse::<u64>().ok().map(|xid| xid as u32));
        Some(Self { xmax: xids.next()??, running: xids.collect::<Option<_>>()? })
    }

    fn sees(&self, xid: u32) -> bool {
        (xid.wrapping_sub(self.xmax) as i32) < 0 && !self.running.contains(&xid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_sees_ended_transactions_across_a_wraparound() {
        let snapshot = Snapshot::parse("4294967294:4294967301:4294967294,4294967299").unwrap();
        let seen = [u32::MAX - 1, u32::MAX, 3, 4, 5].map(|xid| snapshot.sees(xid));
        assert_eq!(seen, [false, true, false, true, false]);
        assert!(Snapshot::parse("9:9:").unwrap().sees(8));
    }
}
