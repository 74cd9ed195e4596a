//! Moves the starts of tables back to their snapshots, so that a reader first gets their rows (I45).

use futures_util::future::try_join_all;

use super::oldest::{self, LOOKUPS_MAX};
use super::positions::Positions;
use crate::{Database, Result, Stream, Version};

/// The cursors stay where they are.
pub(super) async fn rewind_tables(
    db: &Database,
    streams: &[&Stream],
    positions: &mut Positions,
) -> Result<()> {
    positions.rows_at = positions.whole_after().unwrap_or_default();
    let mut tables = Vec::from_iter(streams.iter().filter(|of| of.is_table()));
    tables.retain(|table| positions.starts[&table.id] > Version::ZERO);
    for some in tables.chunks(LOOKUPS_MAX) {
        let mut lookups = Vec::new();
        for table in some {
            lookups.push(oldest::of_rows(db, table, positions.starts[&table.id]));
        }
        for (table, (after, snapshot)) in some.iter().zip(try_join_all(lookups).await?) {
            positions.starts.insert(table.id, after);
            positions.snapshots.remove(&table.id);
            positions.snapshots.extend(snapshot.map(|snapshot| (table.id, snapshot)));
        }
    }
    Ok(())
}
