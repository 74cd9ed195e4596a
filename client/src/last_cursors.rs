//! Looks up what [`Catalog::remaining_cursors`] and [`Catalog::recorded_cursors`] need.

use common::StreamId;
use common::catalog::Catalog;
use common::internal::Selector;
use common::retention::Retention;

use crate::Error;
use crate::handle::SessionHandle;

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
