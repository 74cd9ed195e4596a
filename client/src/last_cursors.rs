//! Finds where consumers are in deleted streams.

use std::collections::BTreeMap;

use common::StreamId;
use common::catalog::{Catalog, Kind};
use common::internal::Selector;
use common::retention::{Cursor, Retention};

use crate::Error;
use crate::handle::SessionHandle;

/// The cursors that can go on in a deleted table. One that is in its snapshot has its checkpoint there.
pub fn cursors_in_deleted_tables<'a>(
    catalog: &Catalog,
    ledger: &'a [(StreamId, Retention)],
) -> Vec<(StreamId, &'a str, Cursor)> {
    let by_stream = BTreeMap::from_iter(ledger.iter().map(|(id, of)| (*id, &of.cursors)));
    let all = catalog.remaining_cursors(ledger).into_iter().filter_map(|(name, last)| {
        let cursor = Cursor { through: last.checkpoint, ..by_stream[&last.stream][name] };
        let can_go_on = catalog.deleted_kind(last.stream) == Some(Kind::Table)
            && catalog.recorded_cursors(name).all(|of| of.stream != last.stream);
        can_go_on.then_some((last.stream, name, cursor))
    });
    all.collect()
}

/// A catalog with the deleted ones of the ledger's streams, and the cursors that purges have recorded.
pub async fn last_cursors_catalog(
    session: &SessionHandle,
    ledger: &[(StreamId, Retention)],
) -> Result<Catalog, Error> {
    let deleted = ledger.iter().map(|(id, _)| Selector::Deleted(*id));
    let catalog = session.look_up(deleted.chain([Selector::recorded_cursors()]).collect()).await?;
    // The name tells whose snapshots a stream had, and a node may have forgotten it.
    if ledger.iter().any(|(id, _)| catalog.deleted_name(*id) == Some("")) {
        return session.catalog(Catalog::clone).await;
    }
    Ok(catalog)
}
