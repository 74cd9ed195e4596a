//! Compacts tables and expires their rows on the node that enforces retention. None of these delays another.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use client::Client;
use client::snapshot::TableCompactor;
use common::Offset;
use common::ages::VersionAges;
use common::catalog::Catalog;
use millrace_client::{Database, Limits};
use tokio::sync::watch;

use super::groups::Groups;

/// Opening a busy table reads its snapshot and the writes of about this long.
const PASS_INTERVAL: Duration = Duration::from_secs(1);
/// Memory for the table that is being scanned for expired rows.
const EXPIRY_TABLE_BYTES_MAX: usize = 64 << 20;

/// The measured ages, while this node enforces retention.
pub(super) type Duty = Option<Arc<VersionAges>>;

pub(super) async fn compact(client: Client, groups: Rc<Groups>, duty: watch::Receiver<Duty>) {
    let (mut compactor, mut knew_groups) = (TableCompactor::default(), true);
    loop {
        tokio::time::sleep(PASS_INTERVAL).await;
        let Some(ages) = duty.borrow().clone() else { continue };
        // The retention pass reports an unavailable cluster.
        let has_tables = |catalog: &Catalog| catalog.tables().next().is_some();
        let Ok(true) = client.handle().catalog(has_tables).await else { continue };
        let lowest = groups.lowest(&client).await;
        // While the groups are unknown, all deletes stay.
        if let (Err(error), true) = (&lowest, std::mem::replace(&mut knew_groups, lowest.is_ok())) {
            tracing::warn!("tables keep all deletes for now: {error}");
        }
        let offset =
            |table| lowest.as_ref().map_or(Some(Offset::ZERO), |of| of.get(&table).copied());
        let failed = compactor.pass_for_readers(client.handle(), &ages, offset).await;
        for (table, error) in failed.unwrap_or_default() {
            tracing::warn!(code = "compaction_failed", stream = %table, "{error}");
        }
    }
}

/// Runs after each retention pass, which brings new ages.
pub(super) async fn expire(client: Client, mut duty: watch::Receiver<Duty>) {
    let (mut expirer, mut limits) = (tables::Expirer::default(), Limits::default());
    limits.table_bytes_max = EXPIRY_TABLE_BYTES_MAX;
    let Ok(db) = Database::on_client(client, limits).await else { return };
    while duty.changed().await.is_ok() {
        let Some(ages) = duty.borrow().clone() else { continue };
        for (table, error) in expirer.pass(&db, &ages).await.unwrap_or_default() {
            tracing::warn!(code = "expiry_failed", table, "{error}");
        }
    }
}
