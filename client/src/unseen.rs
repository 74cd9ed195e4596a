//! Finds the streams that a subscription by prefix has not reached yet, and so has no cursor on.

use std::collections::BTreeMap;

use common::StreamId;
use common::catalog::PREFIX_STREAMS;
use common::internal::{LOOKUP_STREAMS_MAX, LedgerReplica, Selector};

use crate::Error;
use crate::handle::SessionHandle;

/// Those of `streams` that are under a subscription's prefix and newer than all of its own, each with the
/// consumers that still need all its records. Ids ascend with creation.
pub async fn unseen_streams(
    session: &SessionHandle,
    streams: &[StreamId],
) -> Result<BTreeMap<StreamId, Vec<String>>, Error> {
    let streams = streams.to_vec();
    let find = move |ledger: &LedgerReplica| {
        Vec::from_iter(ledger.prefix_cursors().map(|(name, main, newest)| {
            let is_new = |id: &StreamId| {
                *id > newest.unwrap_or(main).max(main)
                    && ledger.inherited_cursor(*id, name).is_none()
            };
            (name.to_owned(), main, Vec::from_iter(streams.iter().copied().filter(is_new)))
        }))
    };
    let mut unseen = BTreeMap::<StreamId, Vec<String>>::new();
    for (consumer, main, newer) in session.ledger(find).await?.1 {
        // A companion comes with its owner.
        for some in newer.chunks(LOOKUP_STREAMS_MAX / 4) {
            let catalog = session
                .look_up(some.iter().chain([&main]).copied().map(Selector::Id).collect())
                .await?;
            let Some(prefix) =
                catalog.name(main).and_then(|name| name.strip_prefix(PREFIX_STREAMS))
            else {
                continue;
            };
            for stream in some.iter().filter(|id| catalog.is_under(**id, prefix)) {
                unseen.entry(*stream).or_default().push(consumer.clone());
            }
        }
    }
    Ok(unseen)
}
