//! The liveness mode: faults stay in place while a healthy, connected core exists, and the cluster must work
//! around them. It runs with the default timeouts, so its bounds are those that operators get.
//!
//! ```text
//! warm-up --> baseline --> one or two waves of faults, each judged --> repair, perhaps lose a host --> end
//! ```
//!
//! | rule | within a wave |
//! |---|---|
//! | `O20.resume` | commits pause no longer than the wave allows, in all |
//! | `O20.epochs` | no more epochs are claimed than it allows |
//! | `O20.latency` | commits return to about their baseline latency |
//! | `O20.bytes` | a limited link carries at most 1.5 bytes for each byte needed |
//! | `O20.rejoin` | a log server catches up over a limited link |
//! | `O20.majority` | the larger side of a partition keeps the log |
//! | `O20.named` | below `min_replicas`, writers get `not_enough_replicas` |

pub(super) mod scenario;

use common::{Code, NodeId};

use self::scenario::{Bounds, Impairment, Scenario, Wave};
use super::{LOOK_MS, MS, Options, Outcome, Run, WARM_UP_MS_MAX, run_with};
use crate::disk::Crash;
use crate::oracle::{Violation, violated};
use crate::timeline::Recorder;

const BASELINE_MS: u64 = 1_000;
/// A gap between commits is a pause if writers wait for longer than this in it.
const GAP_MS_MAX: u64 = 100;
/// A slow disk must have been left out after this time.
const SLOW_MS_MAX: u64 = 3_000;
/// Covers the noise in a short baseline.
const LATENCY_MARGIN_MS: u64 = 15;
/// Bytes that any link may repeat, beyond half of those needed.
const REPEATED_BYTES_MAX: u64 = 64 << 10;

/// Runs a seed of the liveness mode.
#[must_use]
pub fn run_liveness(seed: u64, options: &Options) -> Outcome {
    run_seed(seed, options, None)
}

pub(super) fn run_seed(seed: u64, options: &Options, recorder: Option<Recorder>) -> Outcome {
    let (config, scenario) = Scenario::draw(seed);
    run_with(config, options, |run| {
        run.recorder = recorder;
        run.through_scenario(&scenario)
    })
}

/// What the writers saw in each `LOOK_MS`.
struct Progress(Vec<Look>);

struct Look {
    committed_count: u64,
    /// The writers' calls that were open at its end.
    open_count: u64,
}

impl Run {
    fn through_scenario(&mut self, scenario: &Scenario) -> Result<(), Violation> {
        self.count(scenario.name);
        // Their commits are not counted, so they would look like pauses.
        self.shared.borrow_mut().forbid_deletions();
        self.start_all();
        self.until("streams", WARM_UP_MS_MAX, |run| run.shared.borrow().has_streams())?;
        let baseline_ms = self.watch(BASELINE_MS)?.latency_ms_from(0);
        for wave in &scenario.waves {
            self.through_wave(wave, baseline_ms)?;
        }
        self.world.say(|| "calm".to_owned());
        if let Some(node) = scenario.lost {
            self.count("liveness.host_lost");
            self.world.lose(node);
        }
        self.calm();
        self.through_end()
    }

    fn through_wave(&mut self, wave: &Wave, baseline_ms: u64) -> Result<(), Violation> {
        self.world.calm();
        let leader = self.world.register_state().leader;
        let impairments = wave.impairments(leader);
        self.world.say(|| format!("fault {impairments:?} for {} ms", wave.ms));
        let first_epoch = self.world.register_state().epoch;
        for impairment in &impairments {
            self.impair(*impairment, wave.ms * MS);
        }
        let progress = self.watch(wave.ms)?;
        let state = self.world.register_state();
        let Bounds {
            pause_ms_max,
            epochs_max,
            regains_latency,
            rejoins,
            outvotes_leader,
            is_short,
        } = wave.bounds;
        let lines = || format!("after {impairments:?}: {}", self.lines().join("; "));
        let broken =
            |rule, what: String| Err(Violation { rule, detail: format!("{what} {}", lines()) });
        let last = state.generations.last().expect("an epoch has served");
        if outvotes_leader && last.log_servers.contains(&leader) {
            return broken("O20.majority", format!("{leader} has kept the log"));
        }
        let epoch_count = state.epoch.0 - first_epoch.0;
        if epoch_count > epochs_max {
            return broken("O20.epochs", format!("{epoch_count} epochs, not {epochs_max},"));
        }
        let pause_ms = progress.pause_ms();
        if pause_ms > pause_ms_max {
            return broken(
                "O20.resume",
                format!("{pause_ms} ms without commits, not {pause_ms_max},"),
            );
        }
        let latency_ms = progress.latency_ms_from(SLOW_MS_MAX);
        if regains_latency && latency_ms > 2 * baseline_ms + LATENCY_MARGIN_MS {
            return broken(
                "O20.latency",
                format!("commits take {latency_ms} ms, not {baseline_ms},"),
            );
        }
        if is_short && !self.refusals.contains(&Code::NotEnoughReplicas) {
            return broken("O20.named", format!("writers got only {:?}", self.refusals));
        }
        let is_absent = rejoins && !last.absent.is_empty();
        let absence = broken("O20.rejoin", format!("{:?} are absent", last.absent));
        self.judge_bulk_bytes()?;
        if is_absent { absence } else { Ok(()) }
    }

    pub(super) fn judge_bulk_bytes(&mut self) -> Result<(), Violation> {
        for (from, to, bulk) in self.world.network_mut().bulk_bytes() {
            if bulk.sent > bulk.needed * 3 / 2 + REPEATED_BYTES_MAX {
                violated!(
                    "O20.bytes",
                    "{from} sent {} bytes to {to}, for {}",
                    bulk.sent,
                    bulk.needed
                );
            }
        }
        Ok(())
    }

    fn impair(&mut self, impairment: Impairment, ns: u64) {
        let until = self.world.now().plus_ns(ns);
        match impairment {
            Impairment::Cut(from, to) => self.world.cut(from, to, ns),
            Impairment::Limit { from, to, bytes_per_second } => {
                self.world.network_mut().limit(from, to, bytes_per_second);
            }
            Impairment::Kill(node) => self.world.crash(node, Crash::Kill),
            Impairment::PowerCut(node) => self.world.crash(node, Crash::PowerCut),
            Impairment::Restart(node) => self.world.start(node),
            Impairment::Pause { node, ms } => self.world.pause(node, ms * MS),
            Impairment::Starve(node, budget) => self.world.starve(node, budget),
            Impairment::SlowDisk { node, factor } => self.world.disk_mut(node).slow(factor, until),
            Impairment::HungDisk(node) => self.world.disk_mut(node).stall(until),
            Impairment::NoRegister(node) => self.world.register_mut().cut_off(node),
        }
    }

    fn watch(&mut self, ms: u64) -> Result<Progress, Violation> {
        let mut looks = Vec::new();
        for _ in 0..ms / LOOK_MS {
            let before = self.shared.borrow().committed_count;
            self.advance(LOOK_MS)?;
            let shared = self.shared.borrow();
            let open_count = shared.open_calls.values().sum::<usize>() as u64;
            looks.push(Look { committed_count: shared.committed_count - before, open_count });
        }
        Ok(Progress(looks))
    }
}

impl Progress {
    /// The sum of all pauses.
    fn pause_ms(&self) -> u64 {
        let gaps = self.0.split(|look| look.committed_count > 0);
        let waits =
            gaps.map(|gap| gap.iter().filter(|look| look.open_count > 0).count() as u64 * LOOK_MS);
        waits.filter(|ms| *ms > GAP_MS_MAX).sum()
    }

    /// The time that calls were open for each commit, from `ms` on.
    fn latency_ms_from(&self, ms: u64) -> u64 {
        let looks = self.0.get((ms / LOOK_MS) as usize..).unwrap_or_default();
        let sum = |of: fn(&Look) -> u64| looks.iter().map(of).sum::<u64>();
        sum(|look| look.open_count) * LOOK_MS / sum(|look| look.committed_count).max(1)
    }
}

/// Both directions of the links between `node` and `others`.
fn isolate(node: NodeId, others: &[NodeId]) -> impl Iterator<Item = Impairment> + '_ {
    let others = others.iter().copied().filter(move |other| *other != node);
    others.flat_map(move |other| [Impairment::Cut(node, other), Impairment::Cut(other, node)])
}
