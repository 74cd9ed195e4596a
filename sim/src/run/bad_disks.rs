//! Runs in which a minority of the disks is damaged in any way, and no operator repairs anything.
//!
//! A disk is damaged only while the damaged and the absent log servers stay fewer than `replication`. Kills
//! and partitions are not restricted, so they can still bring the count to `replication`. The run then goes
//! on, and ends as [`BEYOND_PROMISE`] only if
//!
//! - a log that lost announced versions decided RV in such a recovery,
//! - a trim is missing after such a recovery, or
//! - a node halts naming the loss, or the cluster stalls after a warning of damage, while the damaged and the
//!   absent log servers are that many.

use std::collections::{BTreeMap, BTreeSet};

use common::disk::{DiskOp, File, PAGE_BYTES};
use common::machine::Halt;
use common::register::Generation;
use common::{Epoch, NodeId, Note, Peer, Prng, Version};

use super::{LIVENESS_MS, MS, Run, Turn};
use crate::bad_disk::Target;
use crate::disk::Crash;
use crate::faults::Later;
use crate::oracle::{Violation, violated};
use crate::world::Happened;

/// Ends a run without failing it; counted with the faults.
pub const BEYOND_PROMISE: &str = "beyond_promise";

#[derive(Debug, Default)]
pub(super) struct BadDisks {
    targets: BTreeMap<NodeId, Target>,
    /// Nodes that count as damaged, and the register's epoch when they were last struck.
    damaged: BTreeMap<NodeId, Epoch>,
    pub(super) ever_damaged: BTreeSet<NodeId>,
    /// Nodes that have warned of damage since their last clean scrub.
    warned: BTreeSet<NodeId>,
    /// Scrub passes in a row without damage.
    clean_scrubs: BTreeMap<NodeId, u32>,
    /// The generation that each recovery locks, and the nodes that counted as damaged when it began.
    recoveries: BTreeMap<Epoch, (Generation, Vec<NodeId>)>,
    lock_answers: BTreeMap<(Epoch, NodeId), Version>,
    /// In some recovery `replication` log servers were damaged, silent or absent.
    had_too_few: bool,
}

impl Run {
    pub(super) fn back_up(&mut self, node: NodeId) {
        self.bad_disks.targets.entry(node).or_default().back_up(self.world.disk(node));
        self.count("backup");
    }

    pub(super) fn damage_disk(&mut self, node: NodeId, draw: u64, down_ms: u64) {
        let mut prng = Prng::new(draw);
        if self.is_beyond_promise(Some(node)) {
            return;
        }
        let crashed = match prng.below(4) {
            0 => Vec::new(),
            1 => self.nodes.clone(),
            _ => vec![node],
        };
        for node in crashed {
            self.world.crash(node, *prng.pick(&[Crash::Kill, Crash::PowerCut]));
            let back = self.world.now().plus_ns(prng.between(1, down_ms * MS));
            self.at(back, Turn::Later(Later::Start(node)));
        }
        for _ in 0..*prng.pick(&[1, 1, 1, 2, 3]) {
            let takes_files = self.world.live(node).is_none() && prng.chance(1, 2);
            let damage = if takes_files { Target::damage_files } else { Target::damage_pages };
            let target = self.bad_disks.targets.entry(node).or_default();
            let Some(kind) = damage(target, self.world.disk_mut(node), &mut prng) else { continue };
            self.world.say(|| format!("fault {kind} on {node}"));
            self.count(kind);
            self.count("bad_disk");
            self.bad_disks.damaged.insert(node, self.world.register_state().epoch);
            self.bad_disks.ever_damaged.insert(node);
            self.bad_disks.clean_scrubs.remove(&node);
            self.oracles.forget_disk(node);
        }
    }

    /// Sees everything before the oracles do.
    pub(super) fn watch_bad_disks(&mut self, happened: &Happened) -> Result<(), Violation> {
        match happened {
            Happened::Wrote(node, request) => {
                if let DiskOp::Write { file, offset, data, .. } = &request.op {
                    let pages =
                        offset / PAGE_BYTES..(offset + data.len() as u64).div_ceil(PAGE_BYTES);
                    self.bad_disks.targets.entry(*node).or_default().last_flush =
                        Some((*file, pages));
                }
                Ok(())
            }
            Happened::Note(from, note) => self.watch_note(from.node, note),
            _ => Ok(()),
        }
    }

    /// A damaged node may halt on a failed read or write, and is only restarted.
    pub(super) fn judge_bad_disk_halt(&self, peer: Peer, halt: &Halt) -> Result<(), Violation> {
        let is_damaged = self.bad_disks.damaged.contains_key(&peer.node);
        // Only a new log needs space in order to open.
        let is_emptied = !self.world.disk(peer.node).files().iter().any(File::is_segment);
        let rule = match halt.reason {
            "open_failed" if is_damaged => return Ok(()),
            "disk_full" if is_damaged && is_emptied => return Ok(()),
            "corrupt_log" | "log_lost" if self.is_beyond_promise(None) => BEYOND_PROMISE,
            _ => "halted",
        };
        Err(Violation { rule, detail: format!("{peer:?}: {halt:?}") })
    }

    /// Whether a run that ended in `violation` had left the promise.
    pub(super) fn left_promise(&self, violation: &Violation) -> bool {
        match violation.rule {
            "I13.forgotten" => self.bad_disks.had_too_few,
            "O16.liveness" => !self.bad_disks.warned.is_empty() && self.is_beyond_promise(None),
            rule => rule == BEYOND_PROMISE,
        }
    }

    /// O7: in the end every log server reads its whole log without meeting damage.
    pub(super) fn until_disks_are_repaired(&mut self) -> Result<(), Violation> {
        self.until("repairs", 4 * LIVENESS_MS, |run| {
            let Some(last) = run.world.register_state().generations.pop() else { return false };
            // The first pass may have begun before the damage.
            let is_repaired = |node: &NodeId| {
                !run.world.disk(*node).is_harmed()
                    || run.bad_disks.clean_scrubs.get(node) >= Some(&2)
            };
            last.absent.is_empty() && last.log_servers.iter().all(is_repaired)
        })
    }

    fn watch_note(&mut self, node: NodeId, note: &Note) -> Result<(), Violation> {
        let disks = &mut self.bad_disks;
        match note {
            Note::Opened { .. } | Note::Warning { code: "log_rebuild", .. }
                if disks.damaged.contains_key(&node) =>
            {
                self.oracles.forget_disk(node);
                // Damage under a running process takes effect now.
                disks.damaged.insert(node, self.world.register_state().epoch);
            }
            Note::Warning { code: "corrupt_block" | "corrupt_index" | "log_damaged", .. } => {
                disks.warned.insert(node);
                disks.clean_scrubs.remove(&node);
            }
            Note::Scrubbed { damaged, .. } => {
                let passes = disks.clean_scrubs.entry(node).or_default();
                *passes = if *damaged == 0 { *passes + 1 } else { 0 };
                if *passes >= 2 {
                    disks.warned.remove(&node);
                }
            }
            Note::Locked { epoch, durable } => {
                disks.lock_answers.insert((*epoch, node), *durable);
            }
            Note::Phase { epoch, name: "finding_nodes" } => {
                let last = self.world.register_state().generations.pop();
                let damaged = disks.damaged.keys().copied().collect();
                disks.recoveries.extend(last.map(|last| (*epoch, (last, damaged))));
            }
            Note::RecoveryVersion { epoch, recovery_version, .. } => {
                return self.judge_quorum(node, *epoch, *recovery_version);
            }
            Note::GenerationWritten { .. } => {
                let Some(last) = self.world.register_state().generations.pop() else {
                    return Ok(());
                };
                disks.damaged.retain(|node, struck| {
                    last.epoch <= *struck
                        || !last.log_servers.contains(node)
                        || self.world.disk(*node).is_harmed()
                });
            }
            _ => {}
        }
        Ok(())
    }

    /// Counts from the messages that were delivered, not from what the leader says.
    fn judge_quorum(
        &mut self,
        leader: NodeId,
        epoch: Epoch,
        version: Version,
    ) -> Result<(), Violation> {
        let disks = &mut self.bad_disks;
        let Some((generation, damaged_then)) = disks.recoveries.get(&epoch) else { return Ok(()) };
        let answer = |node: &NodeId| {
            let is_delivered = self.world.may_have_heard(leader, "Locked", epoch, *node);
            disks.lock_answers.get(&(epoch, *node)).copied().filter(|_| is_delivered)
        };
        let is_damaged =
            |node: &NodeId| disks.damaged.contains_key(node) || damaged_then.contains(node);
        let servers = || generation.log_servers.iter();
        let faulty = servers().filter(|node| is_damaged(node) || answer(node).is_none());
        let seats = self.world.register_state().membership.seats;
        let faulty = faulty.chain(&generation.absent).copied();
        if seats.domain_count(faulty) < usize::from(generation.replication) {
            return Ok(());
        }
        disks.had_too_few = true;
        let has_lost = |node: &NodeId| self.oracles.announced(generation.epoch, *node) > version;
        if servers().any(|node| is_damaged(node) && answer(node) == Some(version) && has_lost(node))
        {
            violated!(BEYOND_PROMISE, "{epoch} begins at {version}");
        }
        Ok(())
    }

    /// Whether `replication` log servers are damaged or absent, counting `next` as damaged.
    fn is_beyond_promise(&self, next: Option<NodeId>) -> bool {
        let Some(last) = self.world.register_state().generations.pop() else { return true };
        let damaged = self.bad_disks.damaged.keys().copied().chain(next);
        let faulty: BTreeSet<NodeId> = damaged.chain(last.absent).collect();
        faulty.len() >= usize::from(last.replication)
    }
}
