//! Sends requests to the register, one at a time, and tracks their timeouts.

use core::time::Duration;

use common::register::{
    RegisterAnswer, RegisterOp, RegisterOutcome, RegisterRequest, RegisterState, Revision,
};
use common::{Backoff, Cx, Epoch, Time};

use super::{Phase, RETRY, doubled};

/// The register counts as unreachable after this many times `finding_ms`, or after `REGISTER_RESPONSES` times
/// its last response time if that is longer.
const REGISTER_FINDINGS: u32 = 2;
const REGISTER_RESPONSES: u32 = 4;

/// The revision that the next write expects, and the request in flight.
#[derive(Clone, Debug, Default)]
pub(super) struct RegisterClient {
    revision: Revision,
    request: u64,
    backoff: Backoff,
    /// The number of consecutive register requests that have timed out.
    patience: u32,
    /// How often a write was repeated since this leader last published or stepped down.
    rewrite_count: u32,
    /// The revision that the last write expected.
    expected: Option<Revision>,
    /// Whether an earlier write expected it too. That one may still be in flight.
    is_repeated: bool,
    /// When the oldest register request without a response was sent. This is kept across elections, because a
    /// leader that is heard intermittently may end each election before the register times out.
    asked_at: Option<Time>,
    took: Duration,
    /// A lower bound of the newest published generation. A register below it was lost or rolled back.
    published: Epoch,
    /// `published` when the current read began. The read may miss generations that were published later.
    published_before_read: Epoch,
}

impl RegisterClient {
    /// Starts a compare-and-set on the last known revision.
    pub(super) fn write(&mut self, cx: &mut Cx<'_>, state: &RegisterState) {
        self.is_repeated = self.expected.replace(self.revision) == Some(self.revision);
        // Fast reads must not keep resetting the time that slow writes are given.
        self.rewrite_count = self.rewrite_count.saturating_add(self.is_repeated.into());
        self.patience = self.rewrite_count;
        self.ask(cx, RegisterOp::Cas { expect: self.revision, value: state.encode() });
    }

    /// A repair's write may outlast the epoch, and then competes with this leader's claim.
    pub(super) const fn note_repair(&mut self, expected: Revision) {
        self.expected = Some(expected);
    }

    pub(super) fn read(&mut self, cx: &mut Cx<'_>) {
        self.published_before_read = self.published;
        self.ask(cx, RegisterOp::Read);
    }

    pub(super) fn write_again(&mut self, cx: &mut Cx<'_>, state: &RegisterState) {
        self.rewrite_count = self.rewrite_count.saturating_add(1);
        self.write(cx, state);
    }

    /// Records a response, `took` after the newest request. Returns whether it belongs to that request.
    pub(super) fn accept(
        &mut self,
        phase: &Phase,
        answer: &RegisterAnswer,
        took: Duration,
    ) -> bool {
        let has_responded = !matches!(
            answer.outcome,
            RegisterOutcome::Indeterminate(_) | RegisterOutcome::Unavailable(_)
        );
        if answer.id != self.request {
            if has_responded && matches!(phase, Phase::Following) {
                // The response has outlasted its election.
                self.asked_at = None;
            }
            return false;
        }
        self.patience = 0;
        if has_responded {
            self.asked_at = None;
            self.took = took;
        }
        if let RegisterOutcome::Value(..) = answer.outcome {
            self.backoff.reset();
        }
        true
    }

    /// Not after the claim, because the publication may be as slow.
    pub(super) const fn end_attempt(&mut self) {
        self.rewrite_count = 0;
    }

    pub(super) fn note_written(&self, revision: Revision) {
        assert!(revision > self.revision, "a write moves {:?}, not to {revision:?}", self.revision);
    }

    pub(super) fn next_timeout(&mut self, longest_ms: u64) -> Duration {
        let patience = doubled(longest_ms, self.patience);
        self.patience += 1;
        patience
    }

    /// A probe has succeeded, so an abandoned request no longer counts.
    pub(super) const fn note_reached(&mut self) {
        self.asked_at = None;
    }

    pub(super) const fn abandon_request(&mut self) {
        self.request += 1;
    }

    /// Called when nothing was written. The phase's timer retries with a growing backoff.
    pub(super) fn back_off(&mut self, cx: &mut Cx<'_>) {
        let wait = self.backoff.next(cx.knobs.register_backoff_ms_max, cx.rng);
        cx.arm_after(RETRY, wait);
    }

    pub(super) const fn set_revision(&mut self, revision: Revision) {
        self.revision = revision;
    }

    pub(super) fn learn_published(&mut self, generation: Epoch) {
        self.published = self.published.max(generation);
    }

    pub(super) fn is_reachable(&self, now: Time, finding: Duration) -> bool {
        let patience = (REGISTER_FINDINGS * finding).max(REGISTER_RESPONSES * self.took);
        self.asked_at.is_none_or(|at| now.since(at) <= patience)
    }

    pub(super) const fn has_sent_write(&self) -> bool {
        self.expected.is_some()
    }

    /// Whether the last write competes with an earlier one of this leader.
    pub(super) const fn is_repeated(&self) -> bool {
        self.is_repeated
    }

    pub(super) const fn revision(&self) -> Revision {
        self.revision
    }

    pub(super) const fn published_before_read(&self) -> Epoch {
        self.published_before_read
    }

    #[cfg(test)]
    pub(super) const fn last_request(&self) -> u64 {
        self.request
    }

    fn ask(&mut self, cx: &mut Cx<'_>, op: RegisterOp) {
        // Only the response to the newest request counts. The outcome of an older write is learned by
        // reading.
        self.request += 1;
        self.asked_at.get_or_insert(cx.now);
        cx.register(RegisterRequest { id: self.request, op });
    }

    pub(super) fn check(&self) {
        let Self { published, published_before_read: before, .. } = self;
        assert!(before <= published, "{before} was published, and only {published} is known");
    }
}
