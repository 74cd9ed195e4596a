//! Decides how long a phase waits, and when it resends its requests.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use common::{Backoff, Cx, NodeId, Time, Version};

use super::health::Health;

/// A response that takes longer than this many times `finding_ms` indicates an outage, not network latency.
const FAR_FINDINGS: u32 = 4;

/// The timing of the running recovery and of its phase.
#[derive(Clone, Debug, Default)]
pub(super) struct Timeouts {
    /// When the phase began.
    since: Time,
    /// When its timeout began.
    waiting_since: Time,
    /// How far the log servers that it needs have copied.
    copied: BTreeMap<NodeId, Version>,
    /// When the present recovery began, or last waited for a log server that copies.
    progress_at: Time,
    /// The backoff for resending the phase's requests. It starts short, as a peer may only be opening its
    /// log.
    pacing: Backoff,
    /// The number of consecutive attempts in which a phase timed out.
    late_count: u32,
    distance: Distance,
}

/// Measures the latency to the nodes by their first responses in a recovery, including those that arrive
/// after Finding. With a fixed timeout and a latency above `finding_ms`, each recovery would leave out a
/// healthy log server, and its return would cause the next recovery.
#[derive(Clone, Debug, Default)]
struct Distance {
    /// When Finding began.
    began: Time,
    heard: BTreeSet<NodeId>,
    slowest: Duration,
    /// Twice the slowest response in the previous recovery. Finding and Locking wait this long, or
    /// `finding_ms` if that is longer.
    patience: Duration,
}

impl Timeouts {
    pub(super) const fn note_progress(&mut self, now: Time) {
        self.progress_at = now;
    }

    pub(super) fn begin_phase(&mut self, now: Time) {
        self.since = now;
        self.waiting_since = now;
        self.copied.clear();
        self.reset_pacing();
    }

    /// Restarts the phase's timeout if the log server has advanced.
    pub(super) fn note_copied(&mut self, now: Time, node: NodeId, through: Version) {
        let copied = self.copied.entry(node).or_default();
        if through > *copied {
            *copied = through;
            self.waiting_since = now;
            self.note_progress(now);
        }
    }

    /// Starts the next measurement of the latency.
    pub(super) fn begin_finding(&mut self, now: Time) {
        let patience = 2 * self.distance.slowest;
        self.distance = Distance { began: now, patience, ..Distance::default() };
    }

    pub(super) fn hear(&mut self, cx: &Cx<'_>, node: NodeId) {
        let took = cx.now.since(self.distance.began);
        let longest = FAR_FINDINGS * Duration::from_millis(cx.knobs.finding_ms);
        if self.distance.heard.insert(node) && took <= longest {
            self.distance.slowest = self.distance.slowest.max(took);
        }
    }

    /// The time until the phase's requests are sent again.
    pub(super) fn next_pause(&mut self, cx: &mut Cx<'_>, longest_ms: u64) -> Duration {
        self.pacing.next(longest_ms, cx.rng)
    }

    pub(super) fn reset_pacing(&mut self) {
        self.pacing.reset();
    }

    pub(super) const fn note_late(&mut self) {
        self.late_count += 1;
    }

    pub(super) const fn reset_late_count(&mut self) {
        self.late_count = 0;
    }

    /// The time from which the phase may continue without the silent nodes.
    pub(super) fn late_at(&self, cx: &Cx<'_>, health: &Health) -> Time {
        self.since.plus(self.distance.patience.max(health.scaled(cx.knobs.finding_ms)))
    }

    pub(super) fn is_late(&self, cx: &Cx<'_>, health: &Health) -> bool {
        cx.now >= self.late_at(cx, health)
    }

    pub(super) const fn since(&self) -> Time {
        self.since
    }

    pub(super) const fn waiting_since(&self) -> Time {
        self.waiting_since
    }

    pub(super) const fn progress_at(&self) -> Time {
        self.progress_at
    }

    pub(super) const fn late_count(&self) -> u32 {
        self.late_count
    }
}
