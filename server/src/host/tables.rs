//! Compacts tables on the node that enforces retention, beside its passes so that neither delays the other.

use std::sync::Arc;
use std::time::Duration;

use client::Client;
use client::snapshot::TableCompactor;
use common::ages::VersionAges;
use tokio::sync::watch;

/// Opening a busy table reads its snapshot and the writes of about this long.
const PASS_INTERVAL: Duration = Duration::from_secs(1);

/// The measured ages, while this node enforces retention.
pub(super) type Duty = Option<Arc<VersionAges>>;

pub(super) async fn compact(client: Client, duty: watch::Receiver<Duty>) {
    let mut compactor = TableCompactor::default();
    loop {
        tokio::time::sleep(PASS_INTERVAL).await;
        let Some(ages) = duty.borrow().clone() else { continue };
        // The retention pass reports an unavailable cluster.
        for (table, error) in compactor.pass(client.handle(), &ages).await.unwrap_or_default() {
            tracing::warn!(code = "compaction_failed", stream = %table, "{error}");
        }
    }
}
