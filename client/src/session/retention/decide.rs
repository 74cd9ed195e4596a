//! Decides, from the retention ledger, which changes and trims a retention call needs.

use core::time::Duration;

use common::internal::LedgerReplica;
use common::message::Place;
use common::retention::{
    CHANGES_MAX, CURSORS_MAX, CURSORS_OF_STREAM_MAX, Change, Cursor, Expiry, Policy, Retention,
};
use common::{Code, Cx, InjectedBug, Mark, StreamId, Version, WallTime};

use super::follower::RetentionFollower;
use super::state::{Clock, CursorStart, NewCursor, Outcome, RetentionWork, Want};
use crate::Error;
use crate::session::results::{Enforced, Response};

/// The most entries that one call rewrites.
const AGAIN_MAX: usize = 64;
const _: () = assert!(AGAIN_MAX <= CHANGES_MAX, "they are one transaction");
/// Entries are rewritten only when the stale records outnumber both the entries and this.
const STALE_MIN: u64 = 256;

pub(super) enum Decision {
    Answer(Result<Response, Error>),
    Locate(StreamId, Place),
    Commit(Vec<Change>, Outcome),
    Trim(StreamId, Version, Option<Enforced>),
}

impl RetentionFollower {
    /// Without `served`, it decides on this copy.
    pub(super) fn decide(
        &mut self,
        cx: &mut Cx<'_>,
        work: &mut RetentionWork,
        served: Option<&LedgerReplica>,
        read_version: Version,
    ) -> Decision {
        let stream = work.stream;
        let ledger = served.unwrap_or(&self.ledger);
        let (stored, entry) = (ledger.stored(stream), ledger.inherited(stream));
        // The policy may have changed during a lookup, and a result for one limit does not fit another.
        if core::mem::replace(&mut work.located_for, entry.policy) != entry.policy {
            work.located.clear();
        }
        let no_cursor = |name: &str| {
            let error =
                Error::new(Code::UnknownCursor, format!("{stream} has no cursor named {name:?}"));
            Decision::Answer(Err(error))
        };
        match work.want {
            Want::Read(_) => Decision::Answer(Ok(match work.excerpt.take() {
                Some(mut excerpt) => {
                    excerpt.through = read_version;
                    Response::Ledger(excerpt)
                }
                None => {
                    self.is_complete = true;
                    Response::ReadVersion(read_version)
                }
            })),
            Want::List => {
                let all =
                    ledger.streams().into_iter().map(|id| (id, ledger.inherited(id))).collect();
                Decision::Answer(Ok(Response::Retention(all)))
            }
            Want::Create(NewCursor { ref name, start, lease_ms, expiry, .. }) => {
                let through = match start {
                    CursorStart::Oldest => entry.floor,
                    CursorStart::Newest => read_version,
                    CursorStart::Behind(version) => version,
                };
                let cursor = Cursor { through, lease_ms, expiry, renewed: WallTime(0) };
                match judge_new(&entry, ledger.cursor_count(), name, through, read_version) {
                    Err(error) => Decision::Answer(Err(error)),
                    Ok(()) => {
                        let change = Change::begin_cursor(stream, name, cursor);
                        Decision::Commit(vec![change], Outcome::Cursor(cursor))
                    }
                }
            }
            Want::Advance { ref name, through, from } => match entry.cursors.get(name) {
                None => no_cursor(name),
                Some(_) if through > read_version => {
                    let detail = format!(
                        "cannot advance cursor {name:?} to {through}: the latest committed \
                        version is {read_version}"
                    );
                    Decision::Answer(Err(Error::new(Code::FutureVersion, detail)))
                }
                Some(Cursor { through: found, .. }) if from.is_some_and(|from| *found > from) => {
                    let detail = format!("another consumer has moved cursor {name:?} to {found}");
                    Decision::Answer(Err(Error::new(Code::CursorMoved, detail)))
                }
                Some(cursor)
                    if from.is_none() && cursor.lease_ms == 0 && through <= cursor.through =>
                {
                    Decision::Answer(Ok(Response::Cursor(*cursor)))
                }
                Some(cursor) => {
                    let through = through.max(cursor.through);
                    let cursor = Cursor { through, renewed: WallTime(0), ..*cursor };
                    let change = Change::cursor(stream, name, cursor);
                    Decision::Commit(vec![change], Outcome::Cursor(cursor))
                }
            },
            Want::Drop { ref name } if !entry.cursors.contains_key(name) => no_cursor(name),
            Want::Drop { ref name } => {
                // The prefix's cursor would go on holding new streams.
                let streams = [stream].into_iter().chain(ledger.main_of_last(stream, name));
                let drops = streams.map(|stream| Change::drop_cursor(stream, name));
                Decision::Commit(drops.collect(), Outcome::Done)
            }
            Want::Policy(policy) | Want::ManagedPolicy(policy) if policy == entry.policy => {
                Decision::Answer(Ok(Response::Retained))
            }
            Want::Policy(policy) | Want::ManagedPolicy(policy) => {
                Decision::Commit(vec![Change::policy(stream, policy)], Outcome::Done)
            }
            Want::Trim { through } | Want::ManagedTrim { through } => {
                decide_trim(cx, stream, (&stored, &entry), through.min(read_version))
            }
            Want::Enforce(ref clock, read_through) => {
                let limit = if entry.policy.is_none() { read_through } else { Version::MAX };
                self.decide_enforce(
                    cx,
                    stream,
                    (stored, clock),
                    &work.located,
                    read_version.min(limit),
                )
            }
            Want::Tidy => self.decide_tidy(read_version, work.has_written),
        }
    }

    /// Drops overdue cursors with `Expiry::Drop`, and raises the floor as far as the others allow (I13). The
    /// cluster was unavailable before the epoch began, so a lease runs from that time at the earliest.
    fn decide_enforce(
        &self,
        cx: &mut Cx<'_>,
        stream: StreamId,
        (mut entry, clock): (Retention, &Clock),
        located: &[Version],
        floor_max: Version,
    ) -> Decision {
        // A concurrent change of the policy makes the commit conflict.
        if let Some(place) = places(&entry.policy, clock, cx.wall).nth(located.len()) {
            return Decision::Locate(stream, place);
        }
        let over = entry.cursors.iter().filter(|(name, cursor)| {
            cursor.expiry == Expiry::Drop
                && self.is_lease_over(cx, clock, (stream, name.as_str()), cursor)
        });
        // The drops and the floor must fit one transaction. Other overdue cursors wait for the next call.
        let over = over.take(CHANGES_MAX - 1);
        let dropped: Vec<String> = over.map(|(name, _)| name.clone()).collect();
        entry.cursors.retain(|name, _| !dropped.contains(name));
        if !dropped.is_empty() {
            cx.mark(Mark::CursorOverdue);
        }
        let mut bounds = located.to_vec();
        if let (Clock::Measured { ages, .. }, Some(by_age)) = (clock, bounds.first_mut())
            && entry.policy.age_ms > 0
        {
            *by_age = ages.older_than(Duration::from_millis(entry.policy.age_ms)).min(*by_age);
        }
        let by_policy = bounds.into_iter().max();
        let mut floor = entry.allowed(by_policy).min(floor_max).max(entry.floor);
        if cx.has_bug(InjectedBug::FloorOverCursors) {
            let highest = entry.cursors.values().map(|cursor| cursor.through).max();
            floor = floor.max(highest.unwrap_or(floor));
        } else {
            assert!(
                floor == entry.floor || entry.lowest().is_none_or(|(_, c)| floor <= c.through),
                "I13: the floor {floor} of {stream} is above a cursor"
            );
        }
        let mut changes: Vec<Change> =
            dropped.iter().map(|name| Change::drop_cursor(stream, name)).collect();
        if floor > entry.floor {
            changes.push(Change::floor(stream, floor));
        }
        let enforced = Enforced { floor, dropped };
        if !changes.is_empty() {
            return Decision::Commit(changes, Outcome::Enforced(enforced));
        }
        if self.trimmed.get(&stream).is_some_and(|done| *done >= floor) {
            return Decision::Answer(Ok(Response::Enforced(enforced)));
        }
        Decision::Trim(stream, floor, Some(enforced))
    }

    fn is_lease_over(
        &self,
        cx: &Cx<'_>,
        clock: &Clock,
        (stream, name): (StreamId, &str),
        cursor: &Cursor,
    ) -> bool {
        let (epoch_wall, epoch_time) = self.serves_since;
        match clock {
            Clock::Wall { served_since } => {
                let renewed = cursor.renewed.max(*served_since).max(epoch_wall);
                Cursor { renewed, ..*cursor }.overdue_ms(cx.wall).is_some()
            }
            Clock::Measured { ages, served_for } => {
                let lease = Duration::from_millis(cursor.lease_ms);
                let renewed = self.ledger.renewed_by(stream, name);
                !lease.is_zero()
                    && cx.now.since(epoch_time).min(*served_for) > lease
                    && renewed.is_some_and(|version| version <= ages.older_than(lease))
            }
        }
    }

    /// Trims the ledger's unneeded records, first rewriting old entries that block the trim. One step per
    /// call.
    fn decide_tidy(&self, read_version: Version, has_written: bool) -> Decision {
        let (ledger, history) = (&self.ledger, &self.ledger.history);
        let stale_max = STALE_MIN.max(history.entry_count() as u64);
        let known = self.trimmed.get(&StreamId::RETENTION).copied().unwrap_or_default();
        let settled = history.settled_through(read_version).min(read_version);
        let is_worth_it = has_written || history.settled_count() > stale_max / 4;
        if is_worth_it && settled > known {
            return Decision::Trim(StreamId::RETENTION, settled, None);
        }
        let again =
            if history.stale_count() > stale_max { ledger.oldest(AGAIN_MAX) } else { vec![] };
        if again.is_empty() || has_written {
            return Decision::Answer(Ok(Response::Retained));
        }
        Decision::Commit(again, Outcome::Again)
    }
}

/// Checks that a cursor of this name may be created at `through`.
fn judge_new(
    entry: &Retention,
    cursor_count: usize,
    name: &str,
    through: Version,
    read_version: Version,
) -> Result<(), Error> {
    let error = |code, detail| Err(Error::new(code, detail));
    if let Some(found) = entry.cursors.get(name) {
        return error(
            Code::CursorExists,
            format!("cursor {name:?} already exists at {}", found.through),
        );
    }
    let count = entry.cursors.len();
    if count >= CURSORS_OF_STREAM_MAX || cursor_count >= CURSORS_MAX {
        return error(
            Code::LimitExceeded,
            format!(
                "the stream has {count} cursors (limit {CURSORS_OF_STREAM_MAX}) and the cluster \
            {cursor_count} (limit {CURSORS_MAX})"
            ),
        );
    }
    if through < entry.floor {
        let detail = format!(
            "cannot create cursor {name:?} at {through}: the stream is trimmed through {}",
            entry.floor
        );
        return error(Code::Trimmed, detail);
    }
    if through > read_version {
        let detail = format!(
            "cannot create cursor {name:?} at {through}: the latest committed version is \
            {read_version}"
        );
        return error(Code::FutureVersion, detail);
    }
    Ok(())
}

/// Also stores the positions that cursors have inherited, because no floor passes a stored one (I13).
fn decide_trim(
    cx: &mut Cx<'_>,
    stream: StreamId,
    (stored, entry): (&Retention, &Retention),
    through: Version,
) -> Decision {
    if through <= entry.floor {
        return Decision::Trim(stream, through, None);
    }
    if let Some((name, cursor)) = entry.lowest()
        && cursor.through < through
    {
        cx.mark(Mark::TrimHeld);
        let detail =
            format!("cannot trim through {through}: cursor {name:?} is at {}", cursor.through);
        return Decision::Answer(Err(Error::new(Code::CursorHolds, detail)));
    }
    let passed = stored.cursors.iter().filter(|(_, cursor)| cursor.through < through);
    let moved =
        passed.map(|(name, cursor)| Change::cursor(stream, name, Cursor { through, ..*cursor }));
    Decision::Commit(
        moved.chain([Change::floor(stream, through)]).collect(),
        Outcome::Trim(through),
    )
}

/// The seek targets for a policy's limits: age first, then size.
fn places(policy: &Policy, clock: &Clock, now: WallTime) -> impl Iterator<Item = Place> {
    let before = match clock {
        Clock::Wall { .. } => WallTime(now.0.saturating_sub(policy.age_ms.saturating_mul(1000))),
        // The stream's last block: it caps the floor, which would otherwise rise forever on an idle stream.
        Clock::Measured { .. } => WallTime(u64::MAX),
    };
    let by_age = (policy.age_ms > 0).then_some(Place::Time(before));
    let by_bytes = (policy.bytes > 0).then_some(Place::Bytes(policy.bytes));
    by_age.into_iter().chain(by_bytes)
}
