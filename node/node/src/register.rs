//! Passes the register's responses to the leader role, and takes the joined nodes from them. A restarted
//! node may have no other way to find a leader that has joined.

use common::joined::JoinedNodes;
use common::register::{RegisterAnswer, RegisterOutcome, RegisterState};
use common::{Event, Note, Role};

use crate::Node;
use crate::identity::Ownership;
use crate::internal::{Action, Context};

impl Node {
    pub(crate) fn handle_register(&mut self, s: &mut Context<'_>, mut answer: RegisterAnswer) {
        if let RegisterOutcome::Value(_, value) = &answer.outcome
            && let Ok(state) = RegisterState::decode(value)
            && !matches!(self.check_register(s, &state), Ownership::Own)
        {
            // Every write follows a read, so the leader role cannot change it (I36).
            answer.outcome = RegisterOutcome::Unavailable("it is not this node's".to_owned());
        }
        self.with_leader(s, |leader, cx| leader.step(cx, Event::Register(answer)));
        if let Some(joined) =
            self.leader.as_ref().and_then(|leader| published_members(leader.register_state()))
        {
            self.handle_members(s, joined);
        }
    }

    pub(crate) fn handle_register_probe(&mut self, s: &mut Context<'_>, value: &[u8]) {
        let mut state = RegisterState::decode(value).ok();
        match state.as_ref().map(|state| self.check_register(s, state)) {
            Some(Ownership::Moved(_)) => return,
            Some(Ownership::Refused(_)) => state = None,
            Some(Ownership::Own) | None => {}
        }
        if let Some(joined) = state.as_ref().and_then(published_members) {
            self.handle_members(s, joined);
        }
        let serving = self.serving_epoch().unwrap_or_default();
        self.with_leader(s, |leader, cx| leader.handle_register_probe(cx, state, serving));
    }

    /// Halts or warns, unless this node may use the value.
    fn check_register(&mut self, s: &mut Context<'_>, state: &RegisterState) -> Ownership {
        let (Some(identity), Some(leader)) = (&mut self.identity, &self.leader) else {
            return Ownership::Own;
        };
        let me = self.peer.node;
        let ownership = identity.judge_register(me, leader.candidates(), state, s.knobs.plants);
        let refusal = match &ownership {
            Ownership::Own => None,
            Ownership::Moved(old) => Some(format!(
                "the register has {me} at {old}, so it cannot lead until a node that has not moved \
                 records its address; without one, run `millrace cluster move`"
            )),
            Ownership::Refused(halt) if identity.has_served => Some(halt.detail.clone()),
            Ownership::Refused(halt) => {
                s.out.push(Action::Halt(halt.clone()));
                None
            }
        };
        let earlier = core::mem::replace(&mut identity.register_refusal, refusal.clone());
        if let Some(detail) = refusal.filter(|detail| Some(detail) != earlier.as_ref()) {
            self.note(s, Role::Node, Note::Warning { code: "register_refused", detail });
        }
        if let Ownership::Moved(_) = ownership
            && let Some(joined) = published_members(state)
        {
            self.handle_members(s, joined);
        }
        ownership
    }
}

/// A claim that was only read may still be lost, and another list would then get its number.
fn published_members(state: &RegisterState) -> Option<JoinedNodes> {
    (state.generations.last()?.epoch == state.epoch).then(|| state.membership.joined.clone())
}
