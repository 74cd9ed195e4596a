//! Notices that the register has lost the serving generation, and writes it back.
//!
//! ```text
//! a probe finds an older generation --> read --> Confirm to all log servers --> compare-and-set
//! ```
//!
//! I33: a generation is written back only if no later one was published. A later one would have locked a log
//! server of this epoch before the register was rolled back, and all of them confirm the epoch after the
//! read. The compare-and-set fails if the register was written since that read.
//!
//! There is no timer: the next probe starts a repair again that has failed at any step.

use common::message::{Confirm, Confirmed};
use common::register::{
    RegisterAnswer, RegisterOp, RegisterOutcome, RegisterRequest, RegisterState, Revision,
};
use common::{Cx, Endpoint, Epoch, Gather, Gathered, InjectedBug, Note};

use super::cluster::last_generation;
use super::{Leader, Phase};

/// Keeps these requests apart from those of recoveries, whose delays make a leader step down.
const FIRST_REQUEST: u64 = 1 << 62;

#[derive(Clone, Debug, Default)]
pub(super) struct RegisterRepair {
    /// The node's epoch at the last probe. The next probe begins later, so it must find that generation.
    expected: Epoch,
    is_behind: bool,
    /// A write was not acknowledged. Reading it back does not prove that it is replicated.
    is_write_open: bool,
    pub(super) has_read: bool,
    request_count: u64,
    step: Step,
}

#[derive(Clone, Debug, Default)]
enum Step {
    #[default]
    Idle,
    Reading,
    Confirming {
        expect: Revision,
        claimed: Epoch,
        servers: Gather<Endpoint, ()>,
    },
    Writing,
}

impl Leader {
    /// Takes the result of a periodic read; `None` if it does not decode. `serving` is the node's epoch.
    #[doc(hidden)]
    pub fn handle_register_probe(
        &mut self,
        cx: &mut Cx<'_>,
        found: Option<RegisterState>,
        serving: Epoch,
    ) {
        let generation = found.as_ref().map_or(Epoch::ZERO, last_generation);
        self.repair.has_read = true;
        let expected = self.repair.expected;
        self.repair.expected = expected.max(serving);
        let is_checked = !cx.has_bug(InjectedBug::RegisterUnchecked);
        self.repair.is_behind = (is_checked && generation < expected) || self.repair.is_write_open;
        if matches!(self.phase, Phase::Following) {
            self.register.note_reached();
        }
        match (&self.phase, found) {
            (Phase::Serving, _)
                if is_checked && (generation < self.epoch || self.repair.is_write_open) =>
            {
                self.repair.is_behind = true;
                self.repair.ask(cx, RegisterOp::Read, Step::Reading);
            }
            (Phase::Following, Some(state))
                if generation > self.cluster.last_generation() && state.epoch >= self.epoch =>
            {
                self.cluster.adopt(state);
            }
            _ => {}
        }
    }

    /// Whether the register lacks a generation that has served, so that a recovery would halt.
    #[doc(hidden)]
    #[must_use]
    pub const fn is_register_behind(&self) -> bool {
        self.repair.is_behind
    }

    /// Whether the register has responded since this process began.
    #[doc(hidden)]
    #[must_use]
    pub const fn has_read_register(&self) -> bool {
        self.repair.has_read
    }

    /// The newest value that this candidate has read or written.
    #[doc(hidden)]
    #[must_use]
    pub const fn register_state(&self) -> &RegisterState {
        self.cluster.state()
    }

    pub(super) fn handle_repair_response(&mut self, cx: &mut Cx<'_>, answer: RegisterAnswer) {
        match (core::mem::take(&mut self.repair.step), answer.outcome, &self.plan) {
            (Step::Reading, RegisterOutcome::Value(expect, bytes), Some(plan)) => {
                // A value that does not decode may be that of a later release.
                let Ok(found) = RegisterState::decode(&bytes) else { return };
                self.repair.is_behind = last_generation(&found) < self.epoch
                    || (self.repair.is_write_open && found.epoch == self.epoch);
                self.repair.is_write_open &= self.repair.is_behind;
                if !self.repair.is_behind {
                    return;
                }
                for server in &plan.log_servers {
                    cx.send(*server, self.epoch, Confirm { number: self.repair.request() });
                }
                let servers = Gather::new(plan.log_servers.clone(), plan.log_servers.len());
                self.repair.step = Step::Confirming { expect, claimed: found.epoch, servers };
            }
            (Step::Writing, RegisterOutcome::Written(_), _) => {
                self.repair.is_behind = false;
                self.repair.is_write_open = false;
                let detail = format!(
                    "the register had lost {}, and is repaired; replicate its server synchronously",
                    self.epoch
                );
                cx.note(Note::Warning { code: "register_repaired", detail });
            }
            _ => {}
        }
    }

    pub(super) fn handle_confirmed(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        confirmed: Confirmed,
    ) {
        let request = self.repair.request();
        let Step::Confirming { expect, claimed, servers } = &mut self.repair.step else { return };
        if confirmed.number != request || servers.answer(from, ()) != Gathered::Enough {
            return;
        }
        assert_eq!(
            self.cluster.last_generation(),
            self.epoch,
            "I33: the confirmed generation is written"
        );
        let state = RegisterState {
            epoch: self.epoch.max(*claimed),
            stamp: cx.rng.next(),
            ..self.cluster.state().clone()
        };
        let write = RegisterOp::Cas { expect: *expect, value: state.encode() };
        self.register.note_repair(*expect);
        self.repair.is_write_open = true;
        self.repair.ask(cx, write, Step::Writing);
    }
}

impl RegisterRepair {
    /// The id of the newest request.
    pub(super) const fn request(&self) -> u64 {
        FIRST_REQUEST + self.request_count
    }

    /// Called with each change of phase, because only a serving leader repairs.
    pub(super) fn cancel(&mut self) {
        self.step = Step::Idle;
        self.is_write_open = false;
    }

    fn ask(&mut self, cx: &mut Cx<'_>, op: RegisterOp, step: Step) {
        self.request_count += 1;
        self.step = step;
        cx.register(RegisterRequest { id: self.request(), op });
    }
}
