//! Stops sending the transactions of callers that have given up.
//!
//! A request that is on its way is still fenced and looked up, so that it cannot commit much later, and so
//! that the other members of its batch get their outcomes.

use common::{Code, Cx, InjectedBug};

use crate::Error;
use crate::session::caller::Caller;
use crate::session::ids::{CallId, Key, Owner};
use crate::session::state::Session;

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
        self.callers.insert(call, caller);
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
        members.chain(owner).filter_map(|call| self.callers.get(&call))
    }
}
