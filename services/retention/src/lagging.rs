//! Finds the consumers whose cursors hold much space.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use common::internal::LedgerReplica;
use common::message::Place;
use common::retention::Policy;
use common::{Knobs, StreamId, Time};
use status::LaggingConsumer;

use crate::abandoned::SEARCHES_PER_PERIOD;
use crate::context::Context;

/// A consumer lags if it has yet to read so many segments of one stream.
const SEGMENTS_MIN: u64 = 16;
/// The others are found by a later search. Each costs a request in every pass.
const STREAMS_MAX: usize = 100;
const LOCATE_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Lagging {
    bytes_min: u64,
    /// Zero for no search. A search describes all streams with cursors.
    interval: Duration,
    searched_at: Time,
    /// Each pass checks these again, so that a warning ends with its cause.
    found: BTreeSet<StreamId>,
}

impl Lagging {
    pub(crate) fn new(knobs: &Knobs, now: Time) -> Self {
        Self {
            bytes_min: knobs.segment_bytes.saturating_mul(SEGMENTS_MIN),
            interval: Duration::from_millis(knobs.abandoned_after_ms) / SEARCHES_PER_PERIOD,
            searched_at: now,
            found: BTreeSet::new(),
        }
    }

    /// Returns each lagging consumer once, with the largest stream in which it lags.
    pub(crate) async fn pass(&mut self, cx: Context<'_>) -> Result<Vec<LaggingConsumer>> {
        let mut streams = Vec::from_iter(self.found.iter().copied());
        if !self.interval.is_zero() && cx.host.now().since(self.searched_at) > self.interval {
            self.searched_at = cx.host.now();
            streams = cx.session.ledger(held_by_cursors).await?.1;
        }
        let mut large = Vec::new();
        for some in streams.chunks(cx.settings.described_max) {
            let states = cx.describe_streams(some.to_vec()).await?;
            large.extend(states.into_iter().filter(|of| of.bytes > self.bytes_min));
        }
        large.sort_by_key(|of| core::cmp::Reverse(of.bytes));
        let (mut found, mut report) = (BTreeSet::new(), Vec::<LaggingConsumer>::new());
        for state in large.into_iter().take(STREAMS_MAX) {
            for consumer in self.consumers_of(cx, state.stream).await? {
                found.insert(state.stream);
                if report.iter().all(|of| of.consumer != consumer) {
                    let (stream, stream_bytes) = (state.stream.0, state.bytes);
                    report.push(LaggingConsumer { consumer, stream, stream_bytes });
                }
            }
        }
        self.found = found;
        Ok(report)
    }

    async fn consumers_of(&self, cx: Context<'_>, stream: StreamId) -> Result<Vec<String>> {
        let locate = cx.session.locate(stream, Place::Bytes(self.bytes_min));
        let (before_newest, _) = cx.timeout(LOCATE_TIMEOUT, locate).await??;
        let select = move |ledger: &LedgerReplica| {
            let lags = |name: &str| {
                ledger.inherited_cursor(stream, name).is_some_and(|of| of.through <= before_newest)
            };
            ledger.consumers_of(stream).map(|name| name.to_string()).filter(|of| lags(of)).collect()
        };
        Ok(cx.session.ledger(select).await?.1)
    }
}

/// A stream that keeps everything would be as large without its cursors.
fn held_by_cursors(ledger: &LedgerReplica) -> Vec<StreamId> {
    let all = ledger.consumers().flat_map(|(name, _)| ledger.streams_of(name).map(|(id, _)| id));
    let all = BTreeSet::from_iter(all);
    all.into_iter().filter(|id| ledger.stored(*id).policy != Policy::UNLIMITED).collect()
}
