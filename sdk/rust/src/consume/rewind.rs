//! Moves the starts of tables back to their snapshots, so that a consumer first gets their rows.

use std::collections::BTreeMap;

use futures_util::future::try_join_all;

use super::cursors::{Cursors, Stored};
use super::oldest::{self, LOOKUPS_MAX};
use super::positions::Positions;
use crate::{Code, Result, Stream, Version};

/// The cursors move back too, because a newer snapshot may end before them (I45).
pub(super) async fn rewind_tables(
    cursors: &Cursors,
    streams: &[&Stream],
    positions: &mut Positions,
) -> Result<()> {
    let mut tables = Vec::from_iter(streams.iter().filter(|of| of.is_table()));
    tables.retain(|table| positions.starts[&table.id] > Version::ZERO);
    if tables.is_empty() {
        return Ok(());
    }
    let mut starts = BTreeMap::new();
    loop {
        let earlier = core::mem::take(&mut starts);
        for some in tables.chunks(LOOKUPS_MAX) {
            let mut lookups = Vec::new();
            for table in some {
                lookups.push(oldest::of_rows(&cursors.db, table, positions.starts[&table.id]));
            }
            starts.extend(some.iter().map(|of| of.id).zip(try_join_all(lookups).await?));
        }
        let moved = cursors.open_each(&[], |id, Stored { position, snapshot, .. }| {
            let current = position.or(positions.starts.get(&id).copied()).unwrap_or_default();
            starts.get(&id).copied().filter(|of| of.0 <= current).unwrap_or((current, snapshot))
        });
        match moved.await {
            // A trim has reached a newer snapshot meanwhile.
            Err(error) if error.code() == Code::Trimmed && starts != earlier => {}
            moved => break moved.map(drop)?,
        }
    }
    positions.rows_at = positions.whole_after().unwrap_or_default();
    for (table, (after, snapshot)) in starts {
        positions.starts.insert(table, after);
        positions.snapshots.remove(&table);
        positions.snapshots.extend(snapshot.map(|snapshot| (table, snapshot)));
    }
    Ok(())
}
