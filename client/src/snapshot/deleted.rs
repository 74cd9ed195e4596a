//! Finds the snapshots of deleted tables. The purge keeps those of a dropped table for its consumers (I38).

use std::collections::BTreeMap;

use common::catalog::{Catalog, SNAPSHOT_PREFIX, snapshot_name};
use common::internal::Selector;
use common::{StreamId, Version};

use super::{Head, Snapshot};
use crate::Error;
use crate::handle::SessionHandle;

/// By table, the snapshot streams that were deleted with these.
pub async fn stores_of_deleted(
    handle: &SessionHandle,
    tables: Vec<StreamId>,
) -> Result<BTreeMap<StreamId, StreamId>, Error> {
    if tables.is_empty() {
        return Ok(BTreeMap::new());
    }
    let catalog = look_up(handle, tables.clone()).await?;
    Ok(tables.into_iter().filter_map(|table| Some((table, store_in(&catalog, table)?))).collect())
}

impl Snapshot {
    /// Like [`Snapshot::at`], for a deleted table.
    #[doc(hidden)]
    pub async fn of_deleted_at(
        handle: &SessionHandle,
        table: StreamId,
        version: Version,
    ) -> Result<Option<Self>, Error> {
        let catalog = look_up(handle, vec![table]).await?;
        let Some(store) = store_in(&catalog, table) else { return Ok(None) };
        match Head::read(handle, &catalog, table, store).await?.snapshot {
            Some(latest) => Ok(latest.search(handle, version).await?.0),
            None => Ok(None),
        }
    }
}

async fn look_up(handle: &SessionHandle, tables: Vec<StreamId>) -> Result<Catalog, Error> {
    // One selector, because each scans the later deletions.
    let prefix = match tables[..] {
        [table] => snapshot_name(table),
        _ => SNAPSHOT_PREFIX.to_owned(),
    };
    let first = handle.deletions(tables).await?.into_values().min();
    let stores = first.map(|at| Selector::DeletedAfter(prefix, at.minus_saturating(1)));
    handle.look_up(Vec::from_iter(stores)).await
}

/// A compaction that races with the deletion creates a second one.
fn store_in(catalog: &Catalog, table: StreamId) -> Option<StreamId> {
    let name = snapshot_name(table);
    catalog.deleted_with_prefix(&name).filter(|of| of.0 == name).map(|of| of.1).min()
}
