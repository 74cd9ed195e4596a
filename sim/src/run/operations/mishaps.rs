//! An operator's mistakes with disks, registers and settings.
//!
//! | rule | |
//! |---|---|
//! | `I36.foreign` | a node on another cluster's disk takes no part, and halts |
//! | `I36.copy` | copies of the nodes at other addresses halt, and leave the register as it is |
//! | `I37.rebuilt` | a rebuilt register has the cluster's id and `min_replicas`, although a node is down |
//! | `I37.grace` | every node uses the longest grace period of any member, and no longer one |

use common::internal::{Setting, restore_settings};
use common::register::RegisterState;
use common::{NodeId, Note, Prng};

use super::DETECTION_MS;
use super::promises::{Promise, timeout_breaks};
use crate::cluster::RunProcess;
use crate::disk::Crash;
use crate::identities::{CopyFile, GRACE_MS};
use crate::oracle::{Violation, violated};
use crate::random::Randomness;
use crate::run::{MS, Options, Run};
use crate::world::Happened;

/// A node has read the register, or been told its settings, within this time.
const REACTION_MS_MAX: u64 = 10_000;

impl Run {
    pub(super) fn mount_foreign_disk(
        &mut self,
        node: NodeId,
        prng: &mut Prng,
    ) -> Result<(), Violation> {
        let mut other = self.other_cluster(prng);
        if !other.nodes.contains(&node) {
            return Ok(());
        }
        other.through_warm_up()?;
        other.advance(prng.between(100, 500))?;
        self.world.say(|| format!("{node} starts on the disk of another cluster"));
        self.count("operations.foreign_disk");
        self.world.crash(node, Crash::Kill);
        self.advance(*prng.pick(&[0, DETECTION_MS]))?;
        let own = self.copy_file(node).read();
        self.copy_file(node).write(other.copy_file(node).read());
        self.world.mount(node, other.world.disk(node).clone());
        self.stranger = Some(node);
        // Without the register, only its peers can keep it out.
        if prng.chance(1, 2) {
            self.world.register_mut().cut_off(node);
        }
        self.world.start(node);
        self.advance(DETECTION_MS)?;
        timeout_breaks("I36.foreign", self.until_commits())?;
        self.world.calm();
        let halted = self.until("the halt", REACTION_MS_MAX, |run| run.world.live(node).is_none());
        timeout_breaks("I36.foreign", halted)?;
        self.stranger = None;
        self.world.return_disk(node);
        self.copy_file(node).write(own);
        self.world.start(node);
        Ok(())
    }

    /// Returns whether the event is that of a node on a foreign disk, whose history the other oracles lack.
    pub(in crate::run) fn judge_stranger(&self, happened: &Happened) -> Result<bool, Violation> {
        let Some(stranger) = self.stranger else { return Ok(false) };
        match happened {
            Happened::Note(from, note) if from.node == stranger => match note {
                Note::Locked { .. }
                | Note::RoleChanged { .. }
                | Note::CatchingUp { .. }
                | Note::Serving { .. } => violated!("I36.foreign", "{from:?} takes part: {note:?}"),
                _ => Ok(true),
            },
            Happened::Halted(peer, halt)
                if peer.node != stranger || halt.reason != "foreign_log" =>
            {
                violated!("I36.foreign", "{peer:?} halts: {halt:?}")
            }
            Happened::Halted(..) => Ok(true),
            Happened::Wrote(node, _) => Ok(*node == stranger),
            _ => Ok(false),
        }
    }

    /// The copies have their own network, and a register with this one's value.
    pub(super) fn start_copy(&mut self, prng: &mut Prng) -> Result<(), Violation> {
        self.world.say(|| "copies of the nodes start at other addresses".to_owned());
        self.count("operations.copy_started");
        let mut copy = self.other_cluster(prng);
        let before = self.world.register_state();
        copy.world.register_mut().replace(before.encode());
        copy.nodes.retain(|node| self.nodes.contains(node));
        for node in copy.nodes.clone() {
            copy.copy_file(node).write(self.copy_file(node).read());
            copy.world.mount(node, self.world.disk(node).clone());
            copy.world.start(node);
        }
        let until = copy.world.now().plus_ns(REACTION_MS_MAX * MS);
        while copy.world.step(until) {}
        if copy.world.register_state() != before {
            violated!("I36.copy", "the copy has written the register");
        }
        let is_refusal = |event: &Happened| match event {
            Happened::Halted(_, halt) => halt.reason == "cluster_copy",
            _ => false,
        };
        let count = copy.world.take_happened().into_iter().filter(is_refusal).count();
        if count != copy.nodes.len() {
            violated!("I36.copy", "{count} of {:?} have halted", copy.nodes);
        }
        Ok(())
    }

    /// The generations and the placement stay, in the place of those that `cluster recover` derives.
    pub(super) fn rebuild_register(&mut self, down: NodeId) -> Result<(), Violation> {
        self.world.say(|| format!("the register is rebuilt without {down}"));
        self.count("operations.register_rebuilt");
        self.advance(2 * DETECTION_MS)?;
        self.nodes.iter().for_each(|node| self.world.crash(*node, Crash::PowerCut));
        self.advance(DETECTION_MS)?;
        let others = Vec::from_iter(self.nodes.iter().copied().filter(|node| *node != down));
        let before = self.world.register_state();
        let mut rebuilt = before.clone();
        rebuilt.membership.seats.reconfigure(|configuration| {
            let old = core::mem::take(configuration);
            configuration.domains = old.domains;
        });
        let copies = others.iter().filter_map(|node| self.copy_file(*node).read());
        if let Some(copy) = copies.max_by_key(|copy| copy.epoch) {
            restore_settings(&mut rebuilt, &copy);
        }
        self.world.register_mut().replace(rebuilt.encode());
        others.into_iter().for_each(|node| self.world.start(node));
        self.until_commits()?;
        let settings = |state: &RegisterState| {
            let configuration = state.membership.seats.configuration();
            (configuration.min_replicas, state.record().map(|record| record.id))
        };
        let after = settings(&self.world.register_state());
        if after != settings(&before) {
            violated!("I37.rebuilt", "{:?} has become {after:?}", settings(&before));
        }
        self.world.start(down);
        Ok(())
    }

    pub(super) fn mix_settings(&mut self, node: NodeId, prng: &mut Prng) -> Result<(), Violation> {
        let own_ms = *prng.pick(&[GRACE_MS / 60, GRACE_MS * 168]);
        self.world.say(|| format!("{node} gets a grace period of {own_ms} ms"));
        self.count("operations.settings_mixed");
        self.world.crash(node, Crash::Kill);
        self.world.spawn_mut().identities.other_grace_ms = Some((node, own_ms));
        self.world.start(node);
        self.until_grace(own_ms.max(GRACE_MS))?;
        self.advance(DETECTION_MS)?;
        self.until_promised(Promise::Ready)?;
        self.world.crash(node, Crash::Kill);
        self.advance(2 * DETECTION_MS)?;
        if !self.has_grace(own_ms.max(GRACE_MS)) {
            violated!("I37.grace", "the grace period has changed while {node} is down");
        }
        self.world.spawn_mut().identities.other_grace_ms = None;
        self.world.start(node);
        self.until_grace(GRACE_MS)
    }

    pub(super) fn copy_file(&mut self, node: NodeId) -> CopyFile {
        self.world.spawn_mut().identities.file(node)
    }

    fn until_grace(&mut self, ms: u64) -> Result<(), Violation> {
        let what = format!("a grace period of {ms} ms");
        timeout_breaks("I37.grace", self.until(&what, REACTION_MS_MAX, |run| run.has_grace(ms)))
    }

    fn has_grace(&self, ms: u64) -> bool {
        self.nodes.iter().all(|node| match self.world.process(*node) {
            Some(RunProcess::Node(process, _)) => {
                process.setting(Setting::ArchivePurgeIntervalMs) == Some(ms)
            }
            _ => true,
        })
    }

    /// A cluster with the same node ids, at other addresses. It has not started.
    fn other_cluster(&self, prng: &mut Prng) -> Self {
        let randomness = Randomness::new(prng.next());
        let mut other = Self::new(self.config.clone(), randomness, &Options::default());
        other.world.spawn_mut().identities.site = "staging";
        other
    }
}
