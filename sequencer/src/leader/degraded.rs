//! Leaves a slow, hung or full log server out of the epoch, like a failed one, and delays its return.
//!
//! | evidence | source | acted on after |
//! |---|---|---|
//! | its disk completes nothing, while most other disks do | heartbeats | 10 ticks, doubled each time |
//! | its flushes take `slow_flush_ms` and 5 times the others' median | heartbeats | 30 ticks |
//! | it often waits for a CPU, unlike the others | heartbeats | at once; the measurement takes seconds |
//! | it alone delays most batches, or it alone is full | a proxy | `degraded_after_ms` |
//!
//! A log server stays if a stream would otherwise have fewer than `min_replicas` replicas. Unless it is full,
//! it also stays if a stream would have fewer than two.

use core::time::Duration;
use std::collections::BTreeMap;

use common::connectivity::{HUNG_TICKS, LinkState};
use common::message::{Degraded, DegradedReason, EpochPlan};
use common::{Cx, Endpoint, InjectedBug, Mark, NodeId, Note, Time};

use super::cluster::Cluster;
use super::health::{Health, SLOW_RATIO};
use super::{Leader, Phase, doubled};

/// The pause before a return grows to eight times its first length.
const PAUSE_DOUBLINGS_MAX: u32 = 4;
/// An exclusion no longer lengthens the next one after this time.
const EXCLUSION_MEMORY: Duration = Duration::from_secs(600);
const SLOW_TICKS: u64 = 30;
/// A log server is left out for slowness only if every stream keeps this many replicas.
pub(super) const REPLICAS_MIN: u8 = 2;

/// This leader's records of degraded log servers.
#[derive(Clone, Debug, Default)]
pub(super) struct Exclusions {
    excluded: BTreeMap<NodeId, Exclusion>,
    /// Log servers whose disk is slow now, and since when.
    slow_since: BTreeMap<NodeId, Time>,
}

/// How often a log server was left out, and when it may return.
#[derive(Clone, Copy, Debug, Default)]
struct Exclusion {
    count: u32,
    hung_count: u32,
    until: Time,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Defect {
    DelaysCommits,
    Full,
    SlowDisk,
    HungDisk,
    Starved,
}

impl Leader {
    pub(super) fn handle_degraded(&mut self, cx: &mut Cx<'_>, from: Endpoint, told: Degraded) {
        let (Phase::Serving, Some(plan)) = (&self.phase, &self.plan) else { return };
        if !plan.proxies.contains(&from) || !plan.log_servers.contains(&told.server) {
            return;
        }
        let defect = match told.reason {
            // When all nodes stall, batches are few, and one node can be the last by chance.
            DegradedReason::Slow if self.health.connectivity().is_overloaded() => return,
            DegradedReason::Slow => Defect::DelaysCommits,
            DegradedReason::Full => Defect::Full,
        };
        let node = told.server.node;
        if can_leave_out(plan, node, defect) {
            return self.leave_out(cx, node, defect);
        }
        let detail =
            format!("{node} is {}, and stays: too few replicas would remain", defect.word());
        cx.note(Note::Warning { code: defect.cause(), detail });
    }

    /// Compares the disks. This also runs during a recovery, so that a disk that has slowed the recovery is
    /// left out when it ends.
    pub(super) fn measure_log_servers(&mut self, cx: &Cx<'_>) {
        let Some(plan) = self.plan.as_ref().filter(|_| cx.knobs.degraded_after_ms > 0) else {
            return;
        };
        let slow =
            plan.placed().into_iter().filter(|node| self.health.has_slow_disk(cx, plan, *node));
        let since = |node| (node, *self.exclusions.slow_since.get(&node).unwrap_or(&cx.now));
        self.exclusions.slow_since = slow.map(since).collect();
    }

    /// Leaves out a hung, starved or slow log server, or moves roles off a starved node, while the epoch
    /// serves.
    pub(super) fn observe_log_servers(&mut self, cx: &mut Cx<'_>) {
        let Some(plan) = self.plan.as_ref().filter(|_| cx.knobs.degraded_after_ms > 0) else {
            return;
        };
        self.exclusions.excluded.retain(|_, of| cx.now.since(of.until) < EXCLUSION_MEMORY);

        let slow_ms = (SLOW_TICKS * cx.knobs.watch_ms).min(cx.knobs.degraded_after_ms);
        let defect_of = |node: NodeId| {
            let since = self.exclusions.slow_since.get(&node);
            let stays_slow =
                since.is_some_and(|at| cx.now.since(*at).as_millis() >= slow_ms.into());
            if self.exclusions.has_hung_disk(cx, &self.health, plan, node)
                && !cx.has_bug(InjectedBug::HungDiskStays)
            {
                return Some((node, Defect::HungDisk));
            }
            if self.health.is_starved(cx, node) && node != cx.me.node {
                return Some((node, Defect::Starved));
            }
            (stays_slow && !cx.has_bug(InjectedBug::SlowDiskStays))
                .then_some((node, Defect::SlowDisk))
        };
        let mut defects = plan.log_servers.iter().filter_map(|server| defect_of(server.node));
        if let Some((node, defect)) = defects.find(|(node, of)| can_leave_out(plan, *node, *of)) {
            self.leave_out(cx, node, defect);
        } else if self.has_starved_role(cx, plan) {
            self.recover(cx, Defect::Starved.cause());
        }
    }

    /// Log servers whose disks are much slower than their peers', while this node leads an epoch that serves.
    pub fn slow_log_servers(&self) -> impl Iterator<Item = NodeId> + '_ {
        let is_serving = matches!(self.phase, Phase::Serving);
        self.exclusions.slow_since.keys().copied().filter(move |_| is_serving)
    }

    /// Whether `node` may not return yet. It may return despite being slow if replicas are too few.
    pub(super) fn is_excluded(&self, cx: &Cx<'_>, node: NodeId) -> bool {
        let (Phase::Serving, Some(plan)) = (&self.phase, &self.plan) else { return false };
        let is_paused = self.exclusions.is_paused(cx.now, node);
        // `is_slow` compares with the fastest disk, so one slow flush of a peer does not let `node` return.
        let stays_slow =
            self.exclusions.excluded.contains_key(&node) && self.health.is_slow(cx, node);
        let is_slow = stays_slow
            || self.exclusions.slow_since.contains_key(&node)
            || self.health.is_starved(cx, node);
        let has_enough = replica_count(plan, None) >= REPLICAS_MIN;
        let stays_out =
            (is_slow && has_enough) || (is_paused && (has_enough || plan.absent == [node]));
        stays_out && plan.keeps_minimum(None)
    }

    fn leave_out(&mut self, cx: &mut Cx<'_>, node: NodeId, defect: Defect) {
        // Disks and stalls are still measured during catch-up, so a short pause is enough for those defects.
        let pause_ms = match defect {
            Defect::DelaysCommits | Defect::Full => cx.knobs.degraded_after_ms,
            Defect::SlowDisk | Defect::HungDisk | Defect::Starved => {
                cx.knobs.degraded_after_ms / 10
            }
        };
        let exclusion = self.exclusions.pause(cx.now, node, pause_ms);
        if defect == Defect::HungDisk {
            exclusion.hung_count = (exclusion.hung_count + 1).min(PAUSE_DOUBLINGS_MAX);
        }
        let detail =
            format!("{node} is {}: its streams continue with one replica fewer", defect.word());
        cx.note(Note::Warning { code: defect.cause(), detail });
        cx.mark(Mark::DegradedLogLeftOut);
        self.replicas.note_degraded(node);
        self.recover(cx, defect.cause());
    }
}

impl Exclusions {
    fn is_paused(&self, now: Time, node: NodeId) -> bool {
        self.excluded.get(&node).is_some_and(|exclusion| now < exclusion.until)
    }

    fn pause(&mut self, now: Time, node: NodeId, first_ms: u64) -> &mut Exclusion {
        let exclusion = self.excluded.entry(node).or_default();
        exclusion.count = (exclusion.count + 1).min(PAUSE_DOUBLINGS_MAX);
        exclusion.until = now.plus(doubled(first_ms, exclusion.count));
        exclusion
    }

    /// Delays the return of log servers that the new epoch leaves out for silence. A node that comes back
    /// soon may fall silent again, and each such cycle costs two epochs, so the delay grows each time.
    pub(super) fn pause_silent_log_servers(
        &mut self,
        cx: &Cx<'_>,
        cluster: &Cluster,
        health: &Health,
    ) {
        for node in cluster.old_log_servers() {
            let is_paused = self.is_paused(cx.now, node);
            if health.connectivity().link(node) == LinkState::Broken && !is_paused {
                self.pause(cx.now, node, cx.knobs.degraded_after_ms / 20);
            }
        }
    }

    fn has_hung_disk(&self, cx: &Cx<'_>, health: &Health, plan: &EpochPlan, node: NodeId) -> bool {
        let count = self.excluded.get(&node).map_or(0, |of| of.hung_count);
        let limit_ms = (HUNG_TICKS * cx.knobs.watch_ms) << count;
        let measured = health.own_and_median(plan, node, |heartbeat| Some(heartbeat.disk_wait_ms));
        measured.is_some_and(|(own, median)| own >= limit_ms && own >= SLOW_RATIO * median)
    }
}

impl Defect {
    const fn cause(self) -> &'static str {
        match self {
            Self::DelaysCommits | Self::SlowDisk => "log_server_slow",
            Self::Full => "log_server_full",
            Self::HungDisk => "log_server_hung",
            Self::Starved => "node_starved",
        }
    }

    const fn word(self) -> &'static str {
        match self {
            Self::DelaysCommits | Self::SlowDisk => "slow",
            Self::Full => "full",
            Self::HungDisk => "not completing writes",
            Self::Starved => "starved of CPU time",
        }
    }
}

fn can_leave_out(plan: &EpochPlan, node: NodeId, defect: Defect) -> bool {
    let replicas_min = if defect == Defect::Full { 1 } else { REPLICAS_MIN };
    plan.keeps_minimum([node]) && replica_count(plan, Some(node)) >= replicas_min
}

/// The fewest replicas that a stream has without the absent log servers and `missing`.
fn replica_count(plan: &EpochPlan, missing: Option<NodeId>) -> u8 {
    plan.seats.replica_count(plan.replication, plan.absent.iter().copied().chain(missing))
}
