//! What a writer does with retention: cursors created, advanced, dropped; policies; enforcement.
//!
//! ```text
//!  guard    one of each stream, before anything else: advanced to what all consumers have read, not dropped
//!  others   anywhere at or above it
//!  enforce  trims no further than the lowest of them, whatever the policy says: consumers never meet a trim
//! ```

use core::time::Duration;

use client::Error;
use client::internal::Response;
use client::session::{CursorStart, NewCursor};
use common::retention::{Expiry, Policy, Retention};
use common::{Code, Cx, StreamId, Version};

use super::actor::Io;
use super::expiry::FIXED_AGE_MS;
use super::writer::{Doing, Writer};
use crate::clock::Moment;
use crate::observe::Observation;

/// The name of the cursor that stands for the consumers.
const GUARD: &str = "guard";
/// Cursors of a stream beside the guard, at most.
const CURSORS_MAX: usize = 3;
/// Leases and ages of the simulation, ms, at most.
const LEASE_MS_MAX: u64 = 3_000;

/// A cursor as its owners know it.
#[derive(Clone, Debug, Default)]
pub struct Known {
    /// Acknowledged, and not asked to be dropped.
    pub is_live: bool,
    /// What was asked for and acknowledged, at most.
    pub acknowledged: Version,
    /// It is dropped by itself when it was not heard of.
    pub may_expire: bool,
}

/// What a call was for.
#[derive(Clone, Debug)]
pub(super) enum Keeping {
    Create {
        stream: StreamId,
        name: String,
        may_expire: bool,
        asked: Moment,
    },
    Advance {
        stream: StreamId,
        name: String,
        through: Version,
        asked: Moment,
    },
    Drop,
    Policy,
    /// The policy that the stream keeps for the whole run.
    FixedPolicy(StreamId),
    /// The read version that begins an enforcement, as in a node.
    Measure(StreamId),
    Enforce(StreamId),
    Tidy,
    /// What must be listed.
    List(Vec<(StreamId, String, Version)>),
}

impl Writer {
    pub(super) fn keep(&mut self, cx: &mut Cx<'_>, io: &mut Io) {
        // The others are trimmed by hand, without anybody who holds that up.
        let streams: Vec<StreamId> = io.streams().into_iter().skip(1).step_by(2).collect();
        let stream = *io.rng.pick(&streams);
        let (is_guarded, mut names) = {
            let shared = io.shared.borrow();
            let of_stream = shared.retained.iter().filter(|((at, _), _)| *at == stream);
            let live = of_stream.filter(|(_, known)| known.is_live);
            let names: Vec<String> = live.map(|((_, name), _)| name.clone()).collect();
            (names.iter().any(|name| name == GUARD), names)
        };
        // In some runs only age lets data go, so that every floor can be checked against true time.
        let is_age_only = io.shared.borrow().seed.is_multiple_of(3);
        if is_age_only && !io.shared.borrow().expiry.age_only.contains(&stream) {
            let call = self.start(io, Doing::Keep(Keeping::FixedPolicy(stream)));
            let policy = Policy { age_ms: FIXED_AGE_MS, bytes: 0 };
            return io.session.set_policy(cx, call, stream, policy);
        }
        if !is_guarded {
            let start = CursorStart::Oldest;
            let (name, lease_ms) = (GUARD.to_owned(), io.rng.below(LEASE_MS_MAX));
            let new = NewCursor { stream, name, start, lease_ms, expiry: Expiry::Hold };
            return self.create_cursor(cx, io, new);
        }
        match io.rng.below(20) {
            0..8 => {
                let name = io.rng.pick(&names).clone();
                self.advance_cursor(cx, io, stream, name);
            }
            8..12 => {
                let call = self.start(io, Doing::Keep(Keeping::Measure(stream)));
                io.session.read_version(cx, call);
            }
            12..14 if names.len() <= CURSORS_MAX => {
                let number = io.rng.next();
                let start = match io.rng.below(3) {
                    0 => CursorStart::Newest,
                    1 => CursorStart::Behind(io.shared.borrow().consumed()),
                    _ => CursorStart::Oldest,
                };
                let lease_ms = io.rng.below(2) * io.rng.between(1, LEASE_MS_MAX);
                let expiry = *io.rng.pick(&[Expiry::Hold, Expiry::Drop]);
                let name = format!("cursor-{number:016x}");
                let new = NewCursor { stream, name, start, lease_ms, expiry };
                self.create_cursor(cx, io, new);
            }
            12..17 if names.len() > 1 => {
                names.retain(|name| name != GUARD);
                let name = io.rng.pick(&names).clone();
                let key = (stream, name.clone());
                io.shared.borrow_mut().retained.entry(key).or_default().is_live = false;
                io.observe(Observation::AskedCursorDrop { stream, name: name.clone() });
                let call = self.start(io, Doing::Keep(Keeping::Drop));
                io.session.drop_cursor(cx, call, stream, &name);
            }
            12..18 if !is_age_only => {
                let mut bound = |max| io.rng.below(2) * io.rng.between(1, max);
                let policy = Policy { age_ms: bound(LEASE_MS_MAX), bytes: bound(20_000) };
                let call = self.start(io, Doing::Keep(Keeping::Policy));
                io.session.set_policy(cx, call, stream, policy);
            }
            18 => {
                let call = self.start(io, Doing::Keep(Keeping::Tidy));
                io.session.tidy_retention(cx, call);
            }
            _ => {
                let expected = {
                    let shared = io.shared.borrow();
                    let live = shared.retained.iter().filter(|(_, known)| known.must_stay());
                    live.map(|((at, name), known)| (*at, name.clone(), known.acknowledged))
                        .collect()
                };
                let call = self.start(io, Doing::Keep(Keeping::List(expected)));
                io.session.list_retention(cx, call);
            }
        }
    }

    fn create_cursor(&mut self, cx: &mut Cx<'_>, io: &mut Io, new: NewCursor) {
        let may_expire = new.lease_ms > 0 && new.expiry == Expiry::Drop;
        let (stream, name) = (new.stream, new.name.clone());
        let asked = io.shared.borrow().expiry.now;
        let call = self.start(io, Doing::Keep(Keeping::Create { stream, name, may_expire, asked }));
        io.session.create_cursor(cx, call, new);
    }

    fn advance_cursor(&mut self, cx: &mut Cx<'_>, io: &mut Io, stream: StreamId, name: String) {
        let through = io.shared.borrow().consumed();
        if name == GUARD {
            io.observe(Observation::AskedTrim { stream, through });
        }
        io.observe(Observation::AskedCursor { stream, name: name.clone(), through });
        let asked = io.shared.borrow().expiry.now;
        let doing = Keeping::Advance { stream, name: name.clone(), through, asked };
        let call = self.start(io, Doing::Keep(doing));
        io.session.advance_cursor(cx, call, stream, &name, through);
    }

    pub(super) fn kept(
        &mut self,
        cx: &mut Cx<'_>,
        io: &mut Io,
        keeping: Keeping,
        result: Result<Response, Error>,
    ) {
        match (keeping, result) {
            (Keeping::Create { stream, name, may_expire, asked }, Ok(Response::Cursor(cursor))) => {
                io.shared.borrow_mut().expiry.renew(stream, &name, asked, cursor.lease_ms);
                let through = cursor.through;
                if !may_expire {
                    let name = name.clone();
                    io.observe(Observation::CursorCreated { stream, name, through });
                }
                created(io, stream, name, through, may_expire);
            }
            // Somebody else has created the guard, perhaps an earlier life of this one; wherever it is.
            (Keeping::Create { stream, name, .. }, Err(error))
                if error.code() == Code::CursorExists && name == GUARD =>
            {
                created(io, stream, name, Version::ZERO, false);
            }
            (Keeping::Advance { stream, name, through, asked }, Ok(Response::Cursor(cursor))) => {
                io.shared.borrow_mut().expiry.renew(stream, &name, asked, cursor.lease_ms);
                if cursor.through < through {
                    io.broken(format!("{name} of {stream} is at {cursor:?}, not at {through}"));
                }
                let mut shared = io.shared.borrow_mut();
                let known = shared.retained.entry((stream, name)).or_default();
                known.acknowledged = known.acknowledged.max(through);
            }
            (Keeping::FixedPolicy(stream), Ok(Response::Retained)) => {
                io.shared.borrow_mut().expiry.age_only.insert(stream);
            }
            (Keeping::Measure(stream), Ok(Response::ReadVersion(version))) => {
                self.ages.observe(cx.now, version);
                let call = self.start(io, Doing::Keep(Keeping::Enforce(stream)));
                let ages = self.ages.clone().into();
                io.session.enforce_retention_measured(cx, call, stream, ages, Duration::MAX);
            }
            (Keeping::Enforce(stream), Ok(Response::Enforced(enforced))) => {
                let violation = io.shared.borrow().expiry.violation(stream, &enforced);
                if let Some(what) = violation {
                    io.broken(what);
                }
            }
            (Keeping::List(expected), Ok(Response::Retention(all))) => {
                check_list(io, expected, &all)
            }
            (Keeping::Advance { stream, name, .. }, Err(error)) => {
                let is_lost = error.code() == Code::UnknownCursor && must_stay(io, stream, &name);
                if is_lost || error.code() == Code::FutureVersion {
                    io.broken(format!("{name} of {stream}: {error}"));
                }
            }
            (
                Keeping::Drop | Keeping::Policy | Keeping::Tidy,
                Ok(Response::Retained | Response::Trimmed(_)),
            )
            | (_, Err(_)) => {}
            (keeping, Ok(answer)) => io.broken(format!("{keeping:?}: {answer:?}")),
        }
    }
}

impl Known {
    const fn must_stay(&self) -> bool {
        self.is_live && !self.may_expire
    }
}

fn must_stay(io: &Io, stream: StreamId, name: &str) -> bool {
    io.shared.borrow().retained.get(&(stream, name.to_owned())).is_some_and(Known::must_stay)
}

fn created(io: &Io, stream: StreamId, name: String, through: Version, may_expire: bool) {
    let mut shared = io.shared.borrow_mut();
    let known = shared.retained.entry((stream, name)).or_default();
    known.is_live = true;
    known.may_expire = may_expire;
    known.acknowledged = known.acknowledged.max(through);
}

/// What was acknowledged before the list was asked for is on it, unless it was dropped since.
fn check_list(
    io: &mut Io,
    expected: Vec<(StreamId, String, Version)>,
    all: &[(StreamId, Retention)],
) {
    for (stream, name, through) in expected {
        let entry = all.iter().find(|(at, _)| *at == stream);
        let found = entry.and_then(|(_, retention)| retention.cursors.get(&name));
        if must_stay(io, stream, &name) && found.is_none_or(|cursor| cursor.through < through) {
            io.broken(format!("{name} of {stream} is {found:?}, and was at {through}"));
        }
    }
}
