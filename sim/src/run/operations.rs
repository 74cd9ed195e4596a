//! The operations mode: an operator restarts and replaces nodes, and trusts what they report. As soon as they
//! promise that a node may be lost, any one is stopped.
//!
//! | rule | |
//! |---|---|
//! | `O21.verdict` | commits continue without any one node, if any node's status has said so |
//! | `O21.ready` | the same if all nodes are ready, while links, disks and the register work |
//! | `O21.regained` | after each operation, the nodes make those promises again without help |
//! | `O21.reused` | a node that was drained and restored replaces another |
//! | `O21.forgotten` | the register keeps a bounded number of departed nodes |

mod mishaps;
mod promises;

use common::internal::{DEPARTED_KEPT, Feature};
use common::joined::{DiskId, NodeCard};
use common::message::Join;
use common::{Knobs, NodeId, Prng, RequestId};

use self::promises::{Promise, timeout_breaks};
use super::liveness::scenario;
use super::{
    ASK_AGAIN_MS, ASKS_MAX, LIVENESS_MS, MS, Options, Outcome, PROBE_MS, Run, WARM_UP_MS_MAX,
    run_with,
};
use crate::disk::Crash;
use crate::faults::Decision;
use crate::layout::label_of;
use crate::oracle::{Violation, violated};
use crate::random::Randomness;
use crate::timeline::Recorder;

const OPERATIONS: u64 = 8;
/// Joins in a row at one address.
const REJOINS: u64 = DEPARTED_KEPT as u64 + 2;
/// A broken link or a hung disk is in the status after this time.
const DETECTION_MS: u64 = 800;

/// Runs a seed of the operations mode.
#[must_use]
pub fn run_operations(seed: u64, options: &Options) -> Outcome {
    run_seed(seed, options, None)
}

pub(super) fn run_seed(seed: u64, options: &Options, recorder: Option<Recorder>) -> Outcome {
    let mut prng = Randomness::new(seed).stream("operations", 0);
    let mut config = scenario::config(seed, &mut prng);
    // No operation may have to wait for it.
    config.knobs.replace_after_ms = Knobs::default().replace_after_ms;
    run_with(config, options, |run| {
        run.recorder = recorder;
        run.through_operations(&mut prng)
    })
}

impl Run {
    fn through_operations(&mut self, prng: &mut Prng) -> Result<(), Violation> {
        let first_new = self.config.layout.newcomer().0;
        self.shared
            .borrow_mut()
            .nodes
            .extend((first_new..first_new + OPERATIONS + REJOINS).map(NodeId));
        self.shared.borrow_mut().forbid_deletions();
        self.start_all();
        self.until("streams", WARM_UP_MS_MAX, |run| run.shared.borrow().has_streams())?;
        for _ in 0..OPERATIONS {
            self.until_promised(Promise::Ready)?;
            let node = *prng.pick(&self.nodes);
            let promise = *prng.pick(&[Promise::Verdict, Promise::Ready]);
            match prng.below(13) {
                0 => self.test_promise(Promise::Ready, prng)?,
                1 | 2 => self.replace_host(self.nodes[0])?,
                3 | 4 => self.empty_volume(node, prng)?,
                5 => self.test_while_impaired(prng)?,
                6 => self.mount_foreign_disk(node, prng)?,
                7 => self.start_copy(prng)?,
                8 => self.rebuild_register(node)?,
                9 => self.mix_settings(node, prng)?,
                10 if self.reuses_nodes() => self.drain_in_turn(prng)?,
                11 if self.reuses_nodes() && !self.struck.contains_key("operations.rejoined") => {
                    self.rejoin_often()?
                }
                _ => self.fail_over_to_old_register(prng)?,
            }
            self.until_promised(promise)?;
            self.test_promise(promise, prng)?;
        }
        self.calm();
        self.through_end()
    }

    fn replace_host(&mut self, old: NodeId) -> Result<(), Violation> {
        self.world.say(|| format!("the host of {old} is replaced"));
        self.count("operations.host_replaced");
        self.join_at(format!("after-{old}:1"), label_of(old))?;
        self.until_promised(Promise::Ready)?;
        self.ask(old, Decision::Remove, 0);
        self.until("the replacement", LIVENESS_MS, |run| {
            let state = run.world.register_state();
            state.membership.removed.contains(&old) && !state.placed().contains(&old)
        })?;
        self.world.crash(old, Crash::Kill);
        self.nodes.retain(|node| *node != old);
        Ok(())
    }

    fn reuses_nodes(&self) -> bool {
        self.world.register_state().membership.seats.configuration().has(Feature::NodeReuse)
    }

    /// More drains than there are standbys.
    fn drain_in_turn(&mut self, prng: &mut Prng) -> Result<(), Violation> {
        self.count("operations.drained_in_turn");
        let log_count = self.config.layout.log_servers.len();
        if self.nodes.len() == log_count {
            self.join_at("standby:1".to_owned(), String::new())?;
        }
        for _ in log_count..=self.nodes.len() {
            self.until_promised(Promise::Ready)?;
            let node = *prng.pick(&self.world.register_state().placed());
            self.world.say(|| format!("{node} is drained and restored"));
            self.ask(node, Decision::Drain, 0);
            let replaced = self.until("the replacement", LIVENESS_MS, |run| {
                !run.world.register_state().placed().contains(&node)
            });
            timeout_breaks("O21.reused", replaced)?;
            // The request to drain must not be repeated afterwards.
            self.advance(ASK_AGAIN_MS)?;
            self.ask(node, Decision::Restore, 0);
            self.advance(DETECTION_MS)?;
        }
        Ok(())
    }

    /// A standby loses its volume again and again.
    fn rejoin_often(&mut self) -> Result<(), Violation> {
        self.count("operations.rejoined");
        for count in 0..=REJOINS {
            if let Some(last) = self.nodes.pop_if(|_| count > 0) {
                self.world.crash(last, Crash::Kill);
            }
            self.join_at("again:1".to_owned(), String::new())?;
        }
        let joined = self.world.register_state().membership.joined;
        let departed = joined.nodes().iter().filter(|joined| !self.nodes.contains(&joined.node));
        if departed.count() > DEPARTED_KEPT {
            violated!("O21.forgotten", "only {:?} are left of {joined:?}", self.nodes);
        }
        Ok(())
    }

    /// A node of the cluster file keeps its id, and one that has joined gets a new one.
    fn empty_volume(&mut self, node: NodeId, prng: &mut Prng) -> Result<(), Violation> {
        self.world.say(|| format!("the volume of {node} is emptied"));
        self.world.crash(node, Crash::Kill);
        self.advance(prng.between(1, 500))?;
        if let Some(joined) = self.world.register_state().membership.joined.of_node(node) {
            self.count("operations.joined_emptied");
            self.nodes.retain(|other| *other != node);
            return self.join_at(joined.card.address.clone(), joined.card.label.clone());
        }
        self.count("operations.emptied");
        let disk = self.world.disk_mut(node);
        disk.files().into_iter().for_each(|file| disk.replace(file, None));
        self.copy_file(node).write(None);
        self.bad_disks.ever_damaged.insert(node);
        self.oracles.forget_disk(node);
        self.world.start(node);
        Ok(())
    }

    /// Only a serving epoch can repair the register, so the last recovery is over first.
    fn fail_over_to_old_register(&mut self, prng: &mut Prng) -> Result<(), Violation> {
        self.advance(2 * DETECTION_MS)?;
        let [older @ .., _] = &self.register_backups[..] else {
            unreachable!("an epoch has served")
        };
        let old = older.get(prng.below(older.len() as u64 + 1) as usize);
        self.world.say(|| format!("the register goes back to {:?}", old.map(|state| state.epoch)));
        self.world.register_mut().roll_back(old.map(|state| state.encode()).unwrap_or_default());
        self.advance(self.next_probe.0.saturating_sub(self.world.now().0) / MS + PROBE_MS / 5)
    }

    fn test_while_impaired(&mut self, prng: &mut Prng) -> Result<(), Violation> {
        let until = self.world.now().plus_ns((2 * DETECTION_MS + promises::RESUME_MS_MAX) * MS);
        for _ in 0..prng.between(1, 3) {
            let (node, other) = (*prng.pick(&self.nodes), *prng.pick(&self.nodes));
            let kind = *prng.pick(&["disk", "link", "link", "register"]);
            self.world.say(|| format!("fault: {kind} of {node} ({other})"));
            match kind {
                "disk" => self.world.disk_mut(node).stall(until),
                "link" if node != other => self.world.cut(node, other, LIVENESS_MS * MS),
                _ => self.world.register_mut().cut_off(node),
            }
        }
        self.advance(DETECTION_MS + prng.below(DETECTION_MS))?;
        if self.is_promised(Promise::Verdict) {
            self.count("operations.lost_while_impaired");
            self.test_promise(Promise::Verdict, prng)?;
        }
        self.world.calm();
        // A request that hangs already stays so until the planned end.
        self.until("disks", LIVENESS_MS, |run| {
            run.world.now() >= until
                || run.nodes.iter().all(|node| run.world.disk(*node).busy_until() < until)
        })?;
        self.advance(DETECTION_MS)
    }

    fn join_at(&mut self, address: String, label: String) -> Result<(), Violation> {
        let card = NodeCard {
            disk: DiskId(self.world.now().0),
            address,
            label,
            tls_name: "new".to_owned(),
        };
        for request in (1..=ASKS_MAX).map(RequestId) {
            self.tell_candidates(&Join { request, card: card.clone() }.into());
            self.advance(ASK_AGAIN_MS)?;
            let published = self.register_backups.last().expect("an epoch has served");
            if let Some(joined) = published.membership.joined.of_disk(card.disk) {
                self.nodes.push(joined.node);
                self.world.start(joined.node);
                return Ok(());
            }
        }
        violated!("O21.regained", "{} cannot join: {}", card.address, self.lines().join("; "))
    }
}
