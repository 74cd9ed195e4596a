//! Passes the register's responses to the leader role, and takes the joined nodes from them. A restarted
//! node may have no other way to find a leader that has joined.

use common::Event;
use common::joined::JoinedNodes;
use common::register::{RegisterAnswer, RegisterState};

use crate::Node;
use crate::internal::Context;

impl Node {
    pub(crate) fn handle_register(&mut self, s: &mut Context<'_>, answer: RegisterAnswer) {
        self.with_leader(s, |leader, cx| leader.step(cx, Event::Register(answer)));
        if let Some(joined) =
            self.leader.as_ref().and_then(|leader| published_members(leader.register_state()))
        {
            self.handle_members(s, joined);
        }
    }

    pub(crate) fn handle_register_probe(&mut self, s: &mut Context<'_>, value: &[u8]) {
        let state = RegisterState::decode(value).ok();
        if let Some(joined) = state.as_ref().and_then(published_members) {
            self.handle_members(s, joined);
        }
        let serving = self.serving_epoch().unwrap_or_default();
        self.with_leader(s, |leader, cx| leader.handle_register_probe(cx, state, serving));
    }
}

/// A claim that was only read may still be lost, and another list would then get its number.
fn published_members(state: &RegisterState) -> Option<JoinedNodes> {
    (state.generations.last()?.epoch == state.epoch).then(|| state.membership.joined.clone())
}
