//! The calls that share a read version request.

use std::collections::BTreeMap;

use crate::session::ids::CallId;

#[derive(Clone, Debug, Default)]
pub(in crate::session) struct SharedReads {
    /// Calls whose request has not been made; at most `client_in_flight_max`.
    pub(super) gathering: Vec<CallId>,
    /// The calls that share the request of another call.
    pub(super) followers: BTreeMap<CallId, Vec<CallId>>,
}

impl SharedReads {
    pub(in crate::session) fn take_followers(&mut self, call: CallId) -> Vec<CallId> {
        self.followers.remove(&call).unwrap_or_default()
    }

    pub(in crate::session) fn call_count(&self) -> usize {
        self.gathering.len() + self.followers.values().map(Vec::len).sum::<usize>()
    }
}
