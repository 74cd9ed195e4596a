//! Selects the streams in which a retention pass may have something to trim or drop.

use std::collections::BTreeMap;
use std::time::Duration;

use client::PullFrom;
use client::async_client::Client;
use common::ages::VersionAges;
use common::message::StreamState;
use common::retention::{Expiry, Policy, Retention};
use common::{Offset, StreamId, Version};
use futures_util::future::join_all;

/// For reading the oldest records of some streams, which may be in an archive that is down.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
const READS_MAX: usize = 32;

/// What earlier passes have learned.
pub(super) struct DueStreams {
    /// Streams in one `Describe` request.
    described_max: usize,
    /// The floors that all replicas are known to have trimmed through.
    pub(super) carried_out: BTreeMap<StreamId, Version>,
    /// The oldest record of each stream with an age limit, as of the last pass.
    oldest: BTreeMap<StreamId, Oldest>,
}

#[derive(Clone, Copy)]
struct Oldest {
    offset: Offset,
    /// Zero until it is read.
    version: Version,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Due {
    No,
    Yes,
    /// If the stream has a record at or below `expired`, or at least `bytes`.
    If {
        expired: Option<Version>,
        bytes: Option<u64>,
    },
}

impl DueStreams {
    pub(super) const fn new(described_max: usize) -> Self {
        Self { described_max, carried_out: BTreeMap::new(), oldest: BTreeMap::new() }
    }

    pub(super) async fn select(
        &mut self,
        client: &Client,
        ledger: &[(StreamId, Retention)],
        ages: &VersionAges,
    ) -> Vec<StreamId> {
        self.carried_out.retain(|stream, _| ledger.binary_search_by_key(stream, |of| of.0).is_ok());
        let (mut due, mut undecided) = (Vec::new(), Vec::new());
        for (stream, retention) in ledger {
            match judge(retention, self.carried_out.get(stream).copied().unwrap_or_default(), ages)
            {
                Due::No => {}
                Due::Yes => due.push(*stream),
                Due::If { expired, bytes } => undecided.push((*stream, expired, bytes)),
            }
        }
        let (earlier, mut unread) = (std::mem::take(&mut self.oldest), Vec::new());
        for (index, some) in undecided.chunks(self.described_max).enumerate() {
            // One log server that is down must not stop the retention on the others.
            let Ok(states) = client.describe_streams(some.iter().map(|of| of.0)).await else {
                due.extend(undecided[index * self.described_max..].iter().map(|of| of.0));
                break;
            };
            for (state, &(stream, expired, bytes)) in states.into_iter().zip(some) {
                if state.first_offset == state.next_offset {
                    continue;
                }
                let known = earlier.get(&stream).filter(|of| of.offset == state.first_offset);
                let version = known.map_or(Version::ZERO, |of| of.version);
                let oldest = Oldest { offset: state.first_offset, version };
                self.oldest.extend(expired.map(|_| (stream, oldest)));
                if bytes.is_some_and(|bytes| state.bytes >= bytes) {
                    due.push(stream);
                } else if known.is_some() && version == Version::ZERO {
                    // The last pass has dropped nothing, so the next ones may well find nothing either.
                    unread.extend(expired.map(|expired| (state, expired)));
                } else if expired >= Some(version) {
                    due.push(stream);
                }
            }
        }
        let _timed_out =
            tokio::time::timeout(READ_TIMEOUT, self.read_oldest(client, &unread)).await;
        unread.retain(|(state, expired)| self.oldest[&state.stream].version <= *expired);
        due.extend(unread.iter().map(|(state, _)| state.stream));
        due
    }

    async fn read_oldest(&mut self, client: &Client, states: &[(StreamState, Version)]) {
        let read = async |(state, _): &(StreamState, Version)| {
            let version = first_version(client, state.stream, state.trimmed_through).await?;
            Some((state.stream, Oldest { offset: state.first_offset, version }))
        };
        for some in states.chunks(READS_MAX) {
            self.oldest.extend(join_all(some.iter().map(read)).await.into_iter().flatten());
        }
    }
}

/// The version of the stream's next record, which must exist.
pub(super) async fn first_version(
    client: &Client,
    stream: StreamId,
    after: Version,
) -> Option<Version> {
    let from = PullFrom::after(vec![stream], after).bytes_max(1);
    let pulled = client.handle().reader(from).await.ok()?.next(Version::ZERO).await.ok()?;
    Some(pulled.batches.first()?.version)
}

fn judge(retention: &Retention, carried_out: Version, ages: &VersionAges) -> Due {
    let Retention { cursors, policy, floor } = retention;
    let has_lease = cursors.values().any(|of| of.expiry == Expiry::Drop && of.lease_ms > 0);
    if carried_out < *floor || has_lease {
        return Due::Yes;
    }
    if policy.is_none() {
        return if retention.allowed(None) > *floor { Due::Yes } else { Due::No };
    }
    let raised = |by_policy| Some(retention.allowed(Some(by_policy))).filter(|new| new > floor);
    let aged = (policy.age_ms > 0).then(|| ages.older_than(Duration::from_millis(policy.age_ms)));
    let has_size_limit = (1..Policy::UNLIMITED.bytes).contains(&policy.bytes);
    let bytes = (has_size_limit && raised(Version::MAX).is_some()).then_some(policy.bytes);
    match (aged.and_then(raised), bytes) {
        (None, None) => Due::No,
        (expired, bytes) => Due::If { expired, bytes },
    }
}

#[cfg(test)]
mod tests {
    use common::retention::Cursor;
    use common::{Time, WallTime};

    use super::*;

    #[test]
    fn a_stream_is_due_only_if_its_floor_can_rise_or_a_lease_can_end() {
        let mut ages = VersionAges::default();
        ages.observe(Time::ZERO, Version(20));
        ages.observe(Time::ZERO.plus(Duration::from_secs(2)), Version(30));
        // The floor is v10. A cursor is its version and its lease.
        for ((age_ms, bytes), cursor, carried_out, expected) in [
            ((0, 0), None, 10, Due::No),
            ((0, 0), None, 9, Due::Yes),
            ((0, 0), Some((10, 0)), 10, Due::No),
            ((0, 0), Some((11, 0)), 10, Due::Yes),
            ((0, u64::MAX), Some((11, 0)), 10, Due::No),
            ((0, u64::MAX), Some((10, 5)), 10, Due::Yes),
            ((3000, 0), None, 10, Due::No),
            ((1000, 7), None, 10, Due::If { expired: Some(Version(20)), bytes: Some(7) }),
            ((3000, 7), Some((11, 0)), 10, Due::If { expired: None, bytes: Some(7) }),
            ((1000, 7), Some((10, 0)), 10, Due::No),
        ] {
            let cursor = cursor.map(|(through, lease_ms)| {
                let (through, expiry) = (Version(through), Expiry::Drop);
                ("c".to_owned(), Cursor { through, lease_ms, expiry, renewed: WallTime(1) })
            });
            let policy = Policy { age_ms, bytes };
            let retention =
                Retention { cursors: cursor.into_iter().collect(), policy, floor: Version(10) };
            assert_eq!(judge(&retention, Version(carried_out), &ages), expected, "{retention:?}");
        }
    }
}
