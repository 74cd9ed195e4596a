//! Stops sending the transactions of callers that have given up.
//!
//! A request that is on its way is still fenced and looked up, so that it cannot commit much later, and so
//! that the other members of its batch get their outcomes. Until it has a verdict or a fence, the session
//! sends no other write of its keys, which it could overwrite (I44).

use std::collections::BTreeMap;

use common::{Code, Cx, InjectedBug};

use super::open_writes::OpenWrites;
use crate::Error;
use crate::session::caller::{Caller, GiveUpFlag};
use crate::session::ids::{CallId, Key, Owner};
use crate::session::state::Session;

/// The requests that may still commit, although a caller has given up.
#[derive(Clone, Debug, Default)]
pub(in crate::session) struct GivenUp {
    flag: GiveUpFlag,
    writes: OpenWrites,
    /// The commits that wait, each with the one that it waits for.
    delayed: BTreeMap<Key, Key>,
}

impl GivenUp {
    pub(super) fn remove(&mut self, key: Key) {
        self.writes.remove(key);
        self.delayed.remove(&key);
    }
}

impl Session {
    /// Stops sending the transaction of an open call. The call still completes: as usual if a request that
    /// was already sent gets a verdict, and otherwise with an error, which breaks its lane.
    pub fn give_up(&mut self, call: CallId) {
        if self.in_flight.contains_key(&call) || self.waiting.iter().any(|next| next.call == call) {
            let caller = Caller::default();
            caller.require_presence();
            caller.leave();
            self.set_caller(call, caller);
        }
    }

    pub(crate) fn set_caller(&mut self, call: CallId, caller: Caller) {
        caller.report_to(&self.given_up.flag);
        self.callers.insert(call, caller);
    }

    pub(in crate::session) fn watch_caller(&self, caller: &Caller) {
        caller.require_presence();
        caller.report_to(&self.given_up.flag);
    }

    /// Whether a request that was given up could still overwrite this commit.
    pub(super) fn must_follow_given_up(&mut self, cx: &Cx<'_>, key: Key) -> bool {
        if self.given_up.flag.take() {
            self.find_given_up();
        }
        let GivenUp { writes, delayed, .. } = &mut self.given_up;
        if writes.is_empty() || cx.has_bug(InjectedBug::GivenUpOvertaken) {
            return false;
        }
        let is_open = |key| self.commits.get(&key).is_some_and(|of| of.can_still_commit());
        let known = delayed.remove(&key).filter(|earlier| is_open(*earlier));
        let earlier = known.or_else(|| writes.find_overlap(&self.commits[&key].request, is_open));
        delayed.extend(earlier.map(|earlier| (key, earlier)));
        earlier.is_some()
    }

    fn find_given_up(&mut self) {
        for (key, commit) in self.commits.iter() {
            if commit.can_still_commit() && self.callers_of(*key).any(Caller::has_given_up) {
                self.given_up.writes.insert(*key, &commit.request);
            }
        }
    }

    /// Whether any caller of the commit has given up.
    pub(super) fn is_given_up(&self, cx: &Cx<'_>, key: Key) -> bool {
        self.callers_of(key).any(Caller::has_given_up)
            && !(cx.has_bug(InjectedBug::GivenUpResent) && self.commits[&key].fenced)
    }

    /// Ends a commit instead of sending it. The members of a batch go on one by one.
    pub(super) fn finish_given_up(&mut self, cx: &mut Cx<'_>, key: Key) {
        let commit = &self.commits[&key];
        assert!(commit.cannot_have_committed(), "{key:?} is given up in {:?}", commit.phase);
        let error = Error::new(Code::TimedOut, "the caller gave up, and nothing was committed");
        if commit.is_batch() {
            let batch = self.remove_commit(key);
            self.split_batch(cx, &batch, &error);
        } else {
            self.finish_commit(cx, key, Err(error));
        }
    }

    /// Before a retry: from now on, the commit is sent only for callers that still have their futures.
    pub(super) fn require_callers(&self, key: Key) {
        self.callers_of(key).for_each(Caller::require_presence);
    }

    fn callers_of(&self, key: Key) -> impl Iterator<Item = &Caller> {
        let commit = &self.commits[&key];
        let owner = match commit.owner {
            Owner::Call(call) => Some(call),
            Owner::Operation(key) => self.operations.get(&key).map(|operation| operation.call),
            _ => None,
        };
        let members = commit.members.iter().map(|member| member.call);
        let of_group = commit.group.iter().flat_map(|group| &group.callers);
        members.chain(owner).filter_map(|call| self.callers.get(&call)).chain(of_group)
    }
}
