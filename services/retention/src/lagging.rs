//! Finds the consumers whose cursors hold much space.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use common::catalog::Kind;
use common::internal::{LedgerReplica, Selector};
use common::message::{Place, StreamState};
use common::retention::Policy;
use common::{Knobs, StreamId, Time};
use futures_util::future::join_all;
use status::LaggingConsumer;

use crate::abandoned::SEARCHES_PER_PERIOD;
use crate::context::Context;
use crate::dropped::Waiting;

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
    pub(crate) async fn pass(
        &mut self,
        cx: Context<'_>,
        waiting: &[Waiting],
    ) -> Result<Vec<LaggingConsumer>> {
        let mut streams = Vec::from_iter(self.found.iter().copied());
        if !self.interval.is_zero() && cx.host.now().since(self.searched_at) > self.interval {
            self.searched_at = cx.host.now();
            streams = cx.session.ledger(with_cursors).await?.1;
        }
        let mut large = Vec::new();
        for some in streams.chunks(cx.settings.described_max) {
            let states = cx.describe_streams(some.to_vec()).await?;
            large.extend(states.into_iter().filter(|of| of.bytes > self.bytes_min));
        }
        let mut large = held_by_cursors(cx, large).await?;
        large.sort_by_key(|of| core::cmp::Reverse(of.bytes));
        large.truncate(STREAMS_MAX);
        let consumers = join_all(large.iter().map(|of| self.consumers_of(cx, of.stream))).await;
        let (mut found, mut report) = (BTreeSet::new(), Vec::<LaggingConsumer>::new());
        for (state, consumers) in large.into_iter().zip(consumers) {
            // A log server that is down must not fail the pass. The next one asks again.
            found.extend(consumers.is_err().then_some(state.stream));
            for consumer in consumers.unwrap_or_default() {
                found.insert(state.stream);
                report.push(LaggingConsumer {
                    consumer,
                    stream: state.stream.0,
                    stream_bytes: state.bytes,
                });
            }
        }
        self.found = found;
        let dropped = waiting.iter().filter(|of| of.bytes > self.bytes_min);
        report.extend(dropped.map(|of| LaggingConsumer {
            consumer: of.consumer.clone(),
            stream: of.stream.0,
            stream_bytes: of.bytes,
        }));
        report.sort_by_key(|of| core::cmp::Reverse(of.stream_bytes));
        let mut named = BTreeSet::new();
        report.retain(|of| named.insert(of.consumer.clone()));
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

/// Leaves out the streams that keep everything anyway. Those with snapshots have that policy too.
async fn held_by_cursors(
    cx: Context<'_>,
    mut states: Vec<StreamState>,
) -> Result<Vec<StreamState>> {
    if states.is_empty() {
        return Ok(states);
    }
    let mut unlimited = BTreeSet::from_iter(states.iter().map(|of| of.stream));
    let select = move |ledger: &LedgerReplica| {
        unlimited.retain(|id| ledger.stored(*id).policy == Policy::UNLIMITED);
        unlimited
    };
    let (_, unlimited) = cx.session.ledger(select).await?;
    let selectors = unlimited.iter().flat_map(|id| [Selector::Id(*id), Selector::snapshot_of(*id)]);
    let catalog = cx.session.look_up(selectors.collect()).await?;
    let is_compacted =
        |id| catalog.kind(id) == Some(Kind::Table) || catalog.snapshot_stream(id).is_some();
    states.retain(|of| !unlimited.contains(&of.stream) || is_compacted(of.stream));
    Ok(states)
}

fn with_cursors(ledger: &LedgerReplica) -> Vec<StreamId> {
    let all = ledger.consumers().flat_map(|(name, _)| ledger.streams_of(name).map(|(id, _)| id));
    Vec::from_iter(BTreeSet::from_iter(all))
}
