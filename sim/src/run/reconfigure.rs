//! Runs in which an operator changes log servers, replication and roles at random, without waiting for the
//! previous change. The last change must finish, and every replica must then be complete (I18).

use std::collections::{BTreeMap, BTreeSet};

use common::configuration::Reconfiguration;
use common::message::{Configure, Describe, Message};
use common::placement;
use common::register::RegisterState;
use common::{Endpoint, Incarnation, Mark, NodeId, Offset, Prng, RequestId, Role, StreamId};

use super::{AFTER_CHAOS_MS, LIVENESS_MS, OPERATOR, Run, Turn};
use crate::cluster::RunProcess;
use crate::faults;
use crate::oracle::{Violation, violated};

/// A request that changes nothing, or is refused, is given up after so many tries.
const TRIES_MAX: u64 = 10;
/// Clients may write faster than log servers copy, so they stop in any case.
const WORK_MS_MAX: u64 = 4_000;
pub(super) const LOSS_DURING_CHANGE: &str = "lose.during_change";
pub(super) const STORED_RELEASE: &str = "noticed.stored_release";

#[derive(Debug, Default)]
pub(super) struct Reconfigurations {
    /// The latest request; earlier ones are no longer repeated.
    latest: Reconfiguration,
    count: u64,
    /// Every user stream that a log server has taken a block of.
    pub(super) streams: BTreeSet<StreamId>,
    /// The process that has opened each node's log.
    pub(super) open_logs: BTreeMap<NodeId, Incarnation>,
    /// The placement under which a node last took a block of a stream, as an index of the register's backups.
    last_accepted: BTreeMap<(NodeId, StreamId), usize>,
}

impl Run {
    pub(super) fn is_changing(&self) -> bool {
        self.world.register_state().membership.seats.configuration().change.is_some()
    }

    pub(super) fn reconfigure(&mut self, draw: u64) {
        self.request(self.draw_request(&mut Prng::new(draw)));
    }

    pub(super) fn request(&mut self, wanted: Reconfiguration) {
        self.world.say(|| format!("fault {wanted:?}"));
        if wanted.resolver_count > Some(1) {
            self.oracles.expect_shards();
        }
        self.count("configure");
        self.reconfigurations.latest = wanted;
        self.reconfigurations.count += 1;
        self.ask_to_configure(self.reconfigurations.count, 0);
    }

    pub(super) fn ask_to_configure(&mut self, number: u64, tries: u64) {
        if number != self.reconfigurations.count || tries >= TRIES_MAX {
            return;
        }
        let wanted = self.reconfigurations.latest.clone();
        let request = Configure { request: RequestId(tries + 1), wanted };
        self.ask_candidates(&request.into(), Turn::Configuring(number, tries + 1));
    }

    /// Counts the loss of a log server that leaves a change in progress with one replica to copy from.
    pub(super) fn count_loss_during_change(&mut self, node: NodeId) {
        let state = self.world.register_state();
        let holds_one_of_two = state.generations.last().is_some_and(|last| {
            last.replication == 2
                && (last.log_servers.contains(&node) || last.absent.contains(&node))
        });
        if holds_one_of_two && state.membership.seats.configuration().change.is_some() {
            self.count(LOSS_DURING_CHANGE);
        }
    }

    /// Few changes finish among the faults, so clients go on through the last one's copying and switch.
    pub(super) fn work_during_change(&mut self) -> Result<(), Violation> {
        let is_changing = |run: &Self| run.is_changing();
        for _ in 0..WORK_MS_MAX / AFTER_CHAOS_MS {
            let is_last = !is_changing(self);
            if self.reconfigurations.count > 0 {
                self.advance(AFTER_CHAOS_MS)?;
            }
            if is_last {
                break;
            }
        }
        Ok(())
    }

    /// A change can wait for ever only for a lost node that it adds, or that nothing can replace.
    pub(super) fn until_reconfigured(&mut self) -> Result<(), Violation> {
        self.until("the change of placement", 4 * LIVENESS_MS, |run| {
            let seats = run.world.register_state().membership.seats;
            let is_needed =
                |lost| seats.is_prepared(lost) || !faults::can_replace(&run.world, lost);
            seats.configuration().change.is_none() || run.world.lost().is_some_and(is_needed)
        })
    }

    /// Consumers read one replica of a stream each. This asks all of them.
    pub(super) fn until_replicas_agree(&mut self) -> Result<(), Violation> {
        if self.reconfigurations.count == 0 && !self.marks.contains_key(&Mark::PlacementChanged) {
            return Ok(());
        }
        let agreed = self.until("replicas", LIVENESS_MS, |run| run.disagreement().is_none());
        agreed.map_err(|violation| match self.disagreement() {
            Some(detail) if violation.rule == "O16.liveness" => {
                Violation { rule: "I18.replicas", detail }
            }
            _ => violation,
        })
    }

    pub(super) fn note_accepted(&mut self, node: NodeId, streams: impl Iterator<Item = StreamId>) {
        let placement = self.register_backups.len().saturating_sub(1);
        for stream in streams.filter(|stream| !stream.is_system()) {
            self.reconfigurations.streams.insert(stream);
            self.reconfigurations.last_accepted.insert((node, stream), placement);
        }
    }

    /// A log server may release only streams that the published placement keeps elsewhere. While it opens, it
    /// reports the releases in its meta file, which any placement since its last block may have caused.
    pub(super) fn judge_release(
        &mut self,
        Endpoint { node, incarnation, .. }: Endpoint,
        stream: StreamId,
    ) -> Result<(), Violation> {
        let is_open = self.reconfigurations.open_logs.get(&node) == Some(&incarnation);
        if !is_open {
            self.count(STORED_RELEASE);
        }
        let Some(last) = self.register_backups.last() else { return Ok(()) };
        // A bad disk can bring an old meta file back.
        let since = self.reconfigurations.last_accepted.get(&(node, stream));
        let since = since.copied().filter(|_| !self.has_bad_disks()).unwrap_or(0);
        let states =
            if is_open { core::slice::from_ref(last) } else { &self.register_backups[since..] };
        if states.iter().all(|state| holders(state, stream).contains(&node)) {
            violated!("I18.released", "{node} releases {stream}, which it holds in {last:?}");
        }
        Ok(())
    }

    fn disagreement(&self) -> Option<String> {
        let state = self.world.register_state();
        self.reconfigurations.streams.iter().find_map(|stream| {
            let ends = holders(&state, *stream).into_iter();
            let ends: Vec<_> = ends.map(|node| (node, self.next_offset(node, *stream))).collect();
            let agree = ends.iter().all(|(_, end)| end.is_ok() && *end == ends[0].1);
            (!agree).then(|| format!("{stream} ends at {ends:?}"))
        })
    }

    /// Fails with what the log server has responded instead.
    fn next_offset(&self, node: NodeId, stream: StreamId) -> Result<Offset, String> {
        let Some(RunProcess::Node(process, _)) = self.world.process(node) else {
            return Err("down".to_owned());
        };
        let describe = Describe { request: RequestId(1), streams: vec![stream] };
        // A node gets a client's checks, but does not wait for a deferred announcement as a client does.
        match process.ask_log_server(OPERATOR.endpoint(Role::Node), describe.into()) {
            Some(Message::Described(described)) => Ok(described.streams[0].next_offset),
            other => Err(format!("{other:?}")),
        }
    }

    fn draw_request(&self, prng: &mut Prng) -> Reconfiguration {
        let state = self.world.register_state();
        let last = state.generations.last();
        let placed = last.map(|last| [&last.log_servers[..], &last.absent].concat());
        let (placed, standbys): (Vec<NodeId>, Vec<NodeId>) =
            self.nodes.iter().partition(|node| placed.iter().any(|of| of.contains(node)));
        let mut wanted = Reconfiguration::default();
        wanted.add = standbys.into_iter().filter(|_| prng.chance(1, 2)).collect();
        wanted.remove = placed.iter().copied().filter(|_| prng.chance(1, 5)).collect();
        let count = (placed.len() + wanted.add.len() - wanted.remove.len()) as u64;
        // Damage is dealt out for the first replication; fewer replicas would not survive it.
        let is_harmed = self.config.rates.may_rot() || self.config.rates.lose_ms > 0;
        let least = if is_harmed { u64::from(self.config.layout.replication) } else { 1 };
        let replication = prng.between(least, count.clamp(least, 3)) as u8;
        wanted.replication = prng.chance(1, 2).then_some(replication);
        wanted.spread = prng.chance(1, 4).then_some(prng.chance(3, 4));
        wanted.proxy_count = prng.chance(1, 5).then_some(prng.between(1, 4) as u8);
        wanted.resolver_count = prng.chance(1, 5).then_some(prng.between(1, 4) as u8);
        wanted.cancels = prng.chance(1, 3);
        // After the loss of a node, a minimum that needs it would stop the cluster, as it should.
        let most = if self.config.rates.lose_ms > 0 { (least - 1).max(1) } else { 3 };
        wanted.min_replicas = prng.chance(1, 5).then_some(prng.between(1, most) as u8);
        // They decide which process compacts a table.
        if self.shared.borrow().tables.is_some() && prng.chance(1, 2) {
            let nodes = self.nodes.iter().copied();
            wanted.table_servers = Some(nodes.filter(|_| prng.chance(1, 2)).collect());
        }
        wanted
    }
}

fn holders(state: &RegisterState, stream: StreamId) -> Vec<NodeId> {
    let Some(last) = state.generations.last() else { return Vec::new() };
    let seats = &state.membership.seats;
    let places =
        placement::holders(stream, seats, &last.log_servers, &last.absent, last.replication);
    places.into_iter().map(|place| last.log_servers[place]).collect()
}
