//! The archive mode: a seed's cluster, workload and faults, with an archive and its faults added.

use std::collections::BTreeMap;

use common::Prng;

use super::async_clients::{run_async, tables_phases};
use super::{LIVENESS_MS, MS, Options, Outcome, Run, Turn, run_with};
use crate::archive::{ARCHIVERS, Archive, CHECKER, CLONE};
use crate::clock::Moment;
use crate::faults::Fault;
use crate::oracle::{Violation, demand};
use crate::random::{Randomness, log_uniform};
use crate::swarm::Config;
use crate::tasks::WAKE;
use crate::timeline::Recorder;

/// The most faults of each kind in one run.
const FAULTS_MAX: u64 = 6;
/// The bucket becomes fast after this much of the last check, or the idle cluster uses up the run's events.
const SLOW_CHECK_MS: u64 = 120_000;

/// A fault of the archive.
#[derive(Clone, Copy, Debug)]
pub(super) enum ArchiveFault {
    Outage { ms: u64 },
    Duties([bool; 2]),
}

/// Runs a seed with an archive. One seed in eight has tables as its workload, and one Kafka clients.
#[must_use]
pub fn run_archive(seed: u64, options: &Options) -> Outcome {
    run_seed(seed, options, None)
}

pub(super) fn run_seed(seed: u64, options: &Options, recorder: Option<&Recorder>) -> Outcome {
    let with_archive =
        |run: &mut Run, phases: &mut dyn FnMut(&mut Run) -> Result<(), Violation>| {
            run.recorder = recorder.cloned();
            run.add_archive();
            phases(run)?;
            run.check_archive()
        };
    match seed % 8 {
        6 => run_async(seed, options, |run, tick, _| {
            with_archive(run, &mut |run| tables_phases(run, tick))
        }),
        #[cfg(feature = "kafka")]
        7 => run_async(seed, options, |run, tick, rng| {
            with_archive(run, &mut |run| {
                super::kafka_mode::kafka_phases(run, tick, rng.clone(), options)
            })
        }),
        _ => {
            let config = Config::draw(Randomness::new(seed));
            run_with(config, options, |run| with_archive(run, &mut Run::through_all_phases))
        }
    }
}

impl Run {
    fn add_archive(&mut self) {
        let prng = &mut Randomness::new(self.config.seed).stream("archive", 0);
        let archive = Archive::draw(prng, &self.config.knobs, self.config.rates.may_rot());
        self.world.say(|| format!("archive: {archive:?}"));
        self.shared.borrow_mut().archive = Some(archive.clone());
        let clone = archive.mistakes.has_clone.then_some(CLONE);
        self.archive = Some(archive);
        ARCHIVERS.into_iter().chain([CHECKER]).chain(clone).for_each(|node| self.world.start(node));
    }

    /// Plans the archive's faults, from now on.
    pub(super) fn plan_archive_faults(&mut self) {
        let Some(archive) = self.archive.clone().filter(|_| !self.config.is_calm) else { return };
        let prng = &mut Randomness::new(self.config.seed).stream("archive faults", 0);
        archive.server.borrow_mut().fault_percent = *prng.pick(&[0, 2, 10, 30]);
        let kinds: [fn(&mut Prng) -> Turn; 4] = [
            |prng| Turn::Archive(ArchiveFault::Outage { ms: log_uniform(prng, 10, 2_000) }),
            |prng| {
                Turn::Archive(ArchiveFault::Duties(*prng.pick(&[
                    [true, true],
                    [true, false],
                    [false, true],
                ])))
            },
            |prng| {
                Turn::Fault(Fault::Kill {
                    node: prng.pick(&ARCHIVERS).0,
                    down_ms: prng.between(1, 300),
                })
            },
            |prng| {
                Turn::Fault(Fault::Pause {
                    node: prng.pick(&ARCHIVERS).0,
                    ms: log_uniform(prng, 10, 1_000),
                })
            },
        ];
        for draw in kinds {
            for _ in 0..prng.below(2) * prng.between(1, FAULTS_MAX) {
                let at = self.world.now().plus_ns(prng.below(self.config.chaos_ms * MS));
                self.at(at, draw(prng));
            }
        }
    }

    pub(super) fn strike_archive(&mut self, fault: ArchiveFault) {
        let archive = self.archive.clone().expect("only this mode has such faults");
        self.world.say(|| format!("fault {fault:?}"));
        match fault {
            ArchiveFault::Outage { ms } => {
                self.count("bucket.outage");
                archive.server.borrow_mut().down_until = self.world.now().plus_ns(ms * MS);
            }
            ArchiveFault::Duties(duties) => {
                self.count("archive.duties");
                archive.duties.set(duties);
            }
        }
    }

    pub(super) fn calm_archive(&self) {
        let Some(archive) = &self.archive else { return };
        archive.duties.set([true, false]);
        let mut server = archive.server.borrow_mut();
        (server.fault_percent, server.down_until) = (0, Moment::ZERO);
    }

    /// Advances the bucket, and judges the evictions and errors since the last call.
    pub(super) fn step_archive(&mut self) -> Result<(), Violation> {
        let Some(archive) = &self.archive else { return Ok(()) };
        archive.acknowledged.set(self.oracles.acknowledged_by_proxies());
        loop {
            let Some(woken) = archive.server.borrow_mut().step(self.world.now()) else { break };
            woken.into_iter().for_each(|node| self.world.fire(node, WAKE));
        }
        for at in archive.server.borrow_mut().take_unscheduled() {
            self.world.wake(at.max(self.world.now()), u64::MAX);
        }
        for (node, eviction) in archive.evictions.take() {
            let archived = archive.server.borrow().archived;
            demand!(
                "I23.unarchived",
                eviction.last <= archived,
                "{node}: {eviction:?}, archived is {archived}"
            );
            let unmounted = archive.server.borrow().unmounted;
            demand!(
                "I24.unshared",
                unmounted.is_none(),
                "{node}: {eviction:?}, but {unmounted:?} has another location"
            );
            self.oracles.allow_eviction(node, eviction.stream, eviction.last);
        }
        archive.violation.take().map_or(Ok(()), Err)
    }

    fn check_archive(&mut self) -> Result<(), Violation> {
        let archive = self.archive.clone().expect("this mode has one");
        archive.is_due.set(true);
        let slow_until = self.world.now().plus_ns(SLOW_CHECK_MS * MS);
        while !archive.is_checked.get() {
            if self.world.now() > slow_until {
                archive.server.borrow_mut().use_least_latency();
            }
            let count = archive.read_count.get();
            let has_advanced = || archive.is_checked.get() || archive.read_count.get() > count;
            self.until("the archive", LIVENESS_MS, |_| has_advanced())?;
        }
        self.struck.extend(archive.server.borrow().counts.clone());
        let (epoch, mut logs) = (
            self.world.register_state().generations.pop().expect("it serves").epoch,
            BTreeMap::new(),
        );
        for claim in archive.claims.take() {
            claim.judge(
                logs.entry(claim.stream)
                    .or_insert_with(|| self.oracles.blocks_of(epoch, claim.stream)),
            )?;
        }
        Ok(())
    }
}
