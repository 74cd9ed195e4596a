//! Selects the streams in which a retention pass may have something to trim or drop.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use client::PullFrom;
use common::ages::VersionAges;
use common::internal::LedgerReplica;
use common::message::StreamState;
use common::retention::{Expiry, Policy, Retention};
use common::{Offset, StreamId, Version};
use futures_util::future::join_all;

use crate::context::Context;
use crate::wakeups::{Wakeup, Wakeups};

/// For reading the oldest records of some streams, which may be in an archive that is down.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
const READS_MAX: usize = 32;

/// What earlier passes have learned.
#[derive(Default)]
pub(crate) struct DueStreams {
    /// The floors that all replicas are known to have trimmed through.
    pub(crate) carried_out: BTreeMap<StreamId, Version>,
    /// The oldest record of each stream with an age limit, as of its last description.
    oldest: BTreeMap<StreamId, Oldest>,
    wakeups: Wakeups,
}

/// The streams that are due in one pass.
#[derive(Default)]
pub(crate) struct Selected {
    pub(crate) streams: Vec<StreamId>,
    /// Those of them that only their cursors release.
    pub(crate) by_cursors: Vec<StreamId>,
    /// How many streams it has looked at.
    pub(crate) examined_count: usize,
    /// A description has failed. One log server that is down must not stop the retention on the others.
    is_blind: bool,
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
    /// `committed` is a read version of this pass.
    pub(crate) async fn select(
        &mut self,
        cx: Context<'_>,
        committed: Version,
        ages: &VersionAges,
    ) -> Result<Selected> {
        let awake = self.wakeups.awake(cx, committed, ages).await?;
        let mut selected = Selected { examined_count: awake.len(), ..Selected::default() };
        let mut read_time = READ_TIMEOUT;
        for some in awake.chunks(cx.settings.described_max).map(<[StreamId]>::to_vec) {
            // With inherited positions, each checkpoint would raise the floors of idle streams.
            let stored = move |ledger: &LedgerReplica| {
                BTreeMap::from_iter(some.into_iter().map(|id| (id, ledger.stored(id))))
            };
            let (_, mut ledger) = cx.session.ledger(stored).await?;
            let times = (committed, ages, &mut read_time);
            let due = self.select_among(cx, &ledger, times, &mut selected.is_blind).await;
            for (stream, retention) in due.into_iter().filter_map(|id| ledger.remove_entry(&id)) {
                selected.streams.push(stream);
                let by_cursors = retention.policy.is_none() && !retention.cursors.is_empty();
                selected.by_cursors.extend(by_cursors.then_some(stream));
            }
            for (stream, retention) in ledger {
                self.sleep(stream, &retention, ages);
            }
        }
        Ok(selected)
    }

    async fn select_among(
        &mut self,
        cx: Context<'_>,
        ledger: &BTreeMap<StreamId, Retention>,
        (committed, ages, read_time): (Version, &VersionAges, &mut Duration),
        is_blind: &mut bool,
    ) -> Vec<StreamId> {
        let (mut due, mut undecided, mut unread) = (Vec::new(), Vec::new(), Vec::new());
        for (stream, retention) in ledger {
            let carried_out = self.carried_out.get(stream).copied().unwrap_or_default();
            match judge(retention, carried_out, ages) {
                Due::No => {}
                Due::Yes => due.push(*stream),
                Due::If { expired, bytes } => undecided.push((*stream, expired, bytes)),
            }
        }
        let streams = Vec::from_iter(undecided.iter().map(|of| of.0));
        let states = match *is_blind || streams.is_empty() {
            true => None,
            false => cx.session.describe_at(streams.clone(), committed).await.ok(),
        };
        let Some(states) = states else {
            *is_blind |= !streams.is_empty();
            return [due, streams].concat();
        };
        for (state, (stream, expired, bytes)) in states.into_iter().zip(undecided) {
            let known = self.oldest.remove(&stream).filter(|of| of.offset == state.first_offset);
            if state.first_offset == state.next_offset {
                continue;
            }
            let is_only = state.first_offset.plus(1) == state.next_offset;
            let version = if is_only {
                state.last_version
            } else {
                known.map_or(Version::ZERO, |of| of.version)
            };
            self.oldest
                .extend(expired.map(|_| (stream, Oldest { offset: state.first_offset, version })));
            if bytes.is_some_and(|bytes| state.bytes >= bytes) {
                due.push(stream);
            } else if known.is_some() && version == Version::ZERO {
                // The last pass has dropped nothing, so the next ones may well find nothing either.
                unread.extend(expired.map(|expired| (state, expired)));
            } else if expired >= Some(version) {
                due.push(stream);
            }
        }
        let began = cx.host.now();
        let _timed_out = cx.timeout(*read_time, self.read_oldest(cx, &unread)).await;
        *read_time = read_time.saturating_sub(cx.host.now().since(began));
        unread.retain(|(state, expired)| self.oldest[&state.stream].version <= *expired);
        due.extend(unread.iter().map(|(state, _)| state.stream));
        due
    }

    async fn read_oldest(&mut self, cx: Context<'_>, states: &[(StreamState, Version)]) {
        let read = async |(state, _): &(StreamState, Version)| {
            let version = first_version(cx, state.stream, state.trimmed_through).await?;
            Some((state.stream, Oldest { offset: state.first_offset, version }))
        };
        for some in states.chunks(READS_MAX) {
            self.oldest.extend(join_all(some.iter().map(read)).await.into_iter().flatten());
        }
    }

    /// For a stream that [`DueStreams::select_among`] has just found not to be due.
    fn sleep(&mut self, stream: StreamId, retention: &Retention, ages: &VersionAges) {
        if retention.floor == Version::ZERO {
            self.carried_out.remove(&stream);
        }
        let is_described =
            matches!(judge(retention, Version::MAX, ages), Due::If { expired: Some(_), .. });
        if !is_described {
            self.oldest.remove(&stream);
        }
        let oldest = is_described.then(|| self.oldest.get(&stream).map(|of| of.version));
        self.wakeups.sleep(stream, wakeup(retention, oldest));
    }
}

/// `oldest` is `None` if the stream was not described for its age limit, and else has the version of its
/// first record, if any.
fn wakeup(retention: &Retention, oldest: Option<Option<Version>>) -> Wakeup {
    let (Policy { age_ms, bytes }, released) =
        (retention.policy, retention.allowed(Some(Version::MAX)));
    if released <= retention.floor {
        return Wakeup::default();
    }
    let first = oldest.unwrap_or(Some(retention.floor.plus(1))).filter(|_| age_ms > 0);
    Wakeup {
        // A cursor that holds it must change first.
        expiry: first.filter(|first| *first <= released).map(|first| (first, age_ms)),
        on_record: (age_ms > 0 && first.is_none()) || (1..Policy::UNLIMITED.bytes).contains(&bytes),
    }
}

/// The version of the stream's next record, which must exist.
pub(crate) async fn first_version(
    cx: Context<'_>,
    stream: StreamId,
    after: Version,
) -> Option<Version> {
    let from = PullFrom::after(vec![stream], after).bytes_max(1);
    let pulled = cx.session.reader(from).await.ok()?.next(Version::ZERO).await.ok()?;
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

    #[test]
    fn a_stream_sleeps_until_its_oldest_record_expires_or_it_gets_one() {
        // The floor is v10.
        for ((age_ms, bytes), cursor, oldest, expected) in [
            ((0, 0), None, None, (None, false)),
            ((0, u64::MAX), None, None, (None, false)),
            ((0, 7), None, None, (None, true)),
            ((0, 7), Some(10), None, (None, false)),
            ((5, 0), None, None, (Some(11), false)),
            ((5, 0), None, Some(None), (None, true)),
            ((5, 7), Some(30), Some(Some(30)), (Some(30), true)),
            ((5, 0), Some(29), Some(Some(30)), (None, false)),
        ] {
            let cursor =
                cursor.map(|at| ("c".to_owned(), Cursor::on_snapshot(Version(at), Version::ZERO)));
            let policy = Policy { age_ms, bytes };
            let retention =
                Retention { cursors: cursor.into_iter().collect(), policy, floor: Version(10) };
            let Wakeup { expiry, on_record } = wakeup(&retention, oldest.map(|of| of.map(Version)));
            assert_eq!((expiry.map(|of| of.0.0), on_record), expected, "{retention:?}, {oldest:?}");
        }
    }
}
