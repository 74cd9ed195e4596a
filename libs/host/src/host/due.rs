//! Selects the streams in which a retention pass may have something to trim or drop.

use std::collections::BTreeMap;
use std::time::Duration;

use client::async_client::Client;
use common::ages::VersionAges;
use common::retention::{Expiry, Policy, Retention};
use common::{StreamId, Version};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Due {
    No,
    Yes,
    /// If the stream has records, and at least so many bytes.
    WithBytes(u64),
}

/// `carried_out` has the floors that all replicas are known to have trimmed through.
pub(super) async fn due_streams(
    client: &Client,
    ledger: &[(StreamId, Retention)],
    carried_out: &BTreeMap<StreamId, Version>,
    ages: &VersionAges,
    described_max: usize,
) -> Vec<StreamId> {
    let (mut due, mut undecided) = (Vec::new(), Vec::new());
    for (stream, retention) in ledger {
        match judge(retention, carried_out.get(stream).copied().unwrap_or_default(), ages) {
            Due::No => {}
            Due::Yes => due.push(*stream),
            Due::WithBytes(bytes) => undecided.push((*stream, bytes)),
        }
    }
    for (index, some) in undecided.chunks(described_max).enumerate() {
        // One log server that is down must not stop the retention on the others.
        let Ok(states) = client.describe_streams(some.iter().map(|(stream, _)| *stream)).await
        else {
            due.extend(undecided[index * described_max..].iter().map(|(stream, _)| *stream));
            break;
        };
        for (state, (stream, bytes)) in states.iter().zip(some) {
            if state.first_offset < state.next_offset && state.bytes >= *bytes {
                due.push(*stream);
            }
        }
    }
    due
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
    let would_rise = |by_policy| retention.allowed(Some(by_policy)) > *floor;
    if policy.age_ms > 0 && would_rise(ages.older_than(Duration::from_millis(policy.age_ms))) {
        Due::WithBytes(0)
    } else if (1..Policy::UNLIMITED.bytes).contains(&policy.bytes) && would_rise(Version::MAX) {
        Due::WithBytes(policy.bytes)
    } else {
        Due::No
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
            ((1000, 7), None, 10, Due::WithBytes(0)),
            ((3000, 7), Some((11, 0)), 10, Due::WithBytes(7)),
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
