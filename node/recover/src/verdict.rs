//! Decides whether the logs still hold every acknowledged record, and what a rebuilt register says.
//!
//! A rebuilt register has one generation: the newest epoch that any log proves to have been published. Later
//! epochs acknowledged no record, and count only by where they truncated a log.
//!
//! A log does not always show whether it was a member of that generation or catching up. So the generation
//! lists all log servers as present, and its `begin` is chosen such that a recovery takes the highest version
//! that fewer than `replication` logs lack (I9) as committed. The recovery then treats each shorter log as
//! lost, whichever nodes start first: that log becomes absent and catches up from its own committed prefix.

use std::collections::BTreeMap;

use common::membership::SlotId;
use common::register::{Generation, RegisterState};
use common::{Epoch, FENCE_JUMP_VERSIONS, NodeId, Version};

use crate::boundary::Boundary;
use crate::input::Summary;
use crate::layout::Layout;

/// Epochs skipped, since a lost log or a client may know claims that the given logs do not.
const EPOCH_MARGIN: u64 = 1000;

/// What the logs amount to.
#[derive(Debug)]
pub(crate) struct Verdict {
    /// The last published generation.
    pub(crate) generation: Epoch,
    /// Above every lock.
    pub(crate) epoch: Epoch,
    /// The highest version known to be committed.
    pub(crate) committed: Version,
    /// Every stream has an intact replica through here; `None` if the logs must be salvaged.
    pub(crate) end: Option<Version>,
    /// What is wrong with each log that does not count as a replica.
    pub(crate) incomplete: Vec<String>,
    /// Absent logs with commits that the cluster lacks.
    pub(crate) forked: Vec<NodeId>,
    /// What may be lost.
    pub(crate) risk: Option<String>,
}

/// Whether no log proves a generation that the register lacks.
pub(crate) fn is_current(register: &RegisterState, logs: &[Summary]) -> bool {
    match register.generations.last() {
        Some(last) => logs.iter().all(|log| log.published <= last.epoch.0),
        None => logs.iter().all(|log| log.published == 0 && log.cluster.is_none()),
    }
}

impl Verdict {
    pub(crate) fn of(
        layout: &Layout,
        old: &RegisterState,
        is_current: bool,
        logs: &[Summary],
    ) -> Self {
        let last = old.generations.last();
        let highest = |of: fn(&Summary) -> u64| logs.iter().map(of).max().unwrap_or(0);
        let generation = Epoch(highest(|log| log.published));
        let generation = last.map_or(generation, |last| last.epoch.max(generation));
        let first = match generation {
            Epoch::ZERO => 0,
            _ => last.map_or(0, |last| last.begin.0).saturating_add(FENCE_JUMP_VERSIONS),
        };
        let is_absent =
            |node: &NodeId| is_current && last.is_some_and(|last| last.absent.contains(node));
        let forks: BTreeMap<NodeId, String> = logs
            .iter()
            .filter(|log| is_absent(&log.id()))
            .filter_map(|log| Some((log.id(), Boundary::of(old, log)?.fork(log)?)))
            .collect();
        let forked: Vec<NodeId> = forks.keys().copied().collect();
        let known = logs
            .iter()
            .filter(|log| !forked.contains(&log.id()))
            .map(|log| log.known_committed.max(log.witness_committed));
        let committed = Version(known.fold(first, u64::max));
        let epoch = Epoch(highest(|log| log.locked).max(old.epoch.0).saturating_add(EPOCH_MARGIN));

        let find = |node: &NodeId| logs.iter().find(|log| log.id() == *node);
        let (mut ends, mut incomplete) = (Vec::new(), Vec::new());
        for node in &layout.log_servers {
            let end = match find(node) {
                None => Err("was not given".to_owned()),
                Some(_) if forked.contains(node) => Err(forks[node].clone()),
                Some(Summary { damage: Some(what), .. }) => Err(format!("is damaged ({what})")),
                Some(_) if is_absent(node) => Err(format!("was absent from {generation}")),
                Some(log) if log.end_of(generation) < committed => {
                    Err(format!("ends at v{} of {}", log.last, log.epoch()))
                }
                Some(log) => Ok(log.end_of(generation)),
            };
            ends.push(end.as_ref().ok().copied());
            incomplete.extend(end.err().map(|what| format!("{node} {what}")));
        }
        ends.sort_unstable();
        let spare_count = usize::from(layout.replication).saturating_sub(1);
        let end = ends.get(spare_count).copied().flatten();

        // A generation needs all but `spare_count` log servers. The given logs cannot rule out a later one
        // if enough nodes are unknown, or were recruited later and hold none of the streams that it wrote.
        let is_unknown = |node: &&NodeId| {
            let is_emptied =
                |log: &Summary| log.starts.is_empty() && !layout.standbys.contains(node);
            find(node).is_none_or(|log| !log.has_meta || is_emptied(log))
        };
        let nodes = layout.log_servers.iter().chain(&layout.standbys);
        let unknown: Vec<&NodeId> = nodes.filter(is_unknown).collect();
        let later_count = logs.iter().filter(|log| log.epoch() > generation).count();
        let possible_count = unknown.len() + later_count;
        let is_witness = |node: &&NodeId| {
            !unknown.contains(node) && find(node).is_some_and(|log| log.epoch() <= generation)
        };
        let witnesses = layout.log_servers.iter().filter(is_witness).copied();
        // With failure domains, any number of log servers can have been absent together.
        let are_spare = layout.membership.seats.domain_count(witnesses) <= spare_count;
        let may_hide_generation = !is_current
            && !unknown.is_empty()
            && (are_spare || possible_count + spare_count >= layout.log_servers.len());
        let risk = match end {
            None => Some(format!(
                "{committed} or later was committed, and some streams may have no complete replica"
            )),
            Some(end) if may_hide_generation => {
                let standbys = layout.standbys.iter().filter(is_unknown);
                incomplete.extend(standbys.map(|node| format!("standby {node} has no given log")));
                Some(format!("{unknown:?} may hold the only copy of records after {end}"))
            }
            Some(_) if !forked.is_empty() => {
                Some(format!("{forked:?} may hold the only copy of acknowledged records"))
            }
            Some(_) => None,
        };
        Self { generation, epoch, committed, end, incomplete, forked, risk }
    }

    /// A register from which a recovery keeps everything through `end` of `generation`.
    pub(crate) fn register(
        &self,
        layout: &Layout,
        generation: Epoch,
        end: Version,
    ) -> RegisterState {
        let last = (generation > Epoch::ZERO).then(|| Generation {
            epoch: generation,
            first_epoch: generation,
            begin: end.minus_saturating(FENCE_JUMP_VERSIONS),
            end: None,
            log_servers: layout.log_servers.clone(),
            absent: Vec::new(),
            replication: layout.replication,
        });
        // Logs that were prepared for another placement may have been rewritten without those streams.
        let mut membership = layout.membership.clone();
        let mut configuration = membership.seats.configuration().clone();
        configuration.cancel_change(&layout.placement(), self.epoch);
        if layout.has_extra_streams {
            configuration.changed_in = self.epoch;
        }
        for node in &layout.doubtful {
            configuration.note_rebuilt(SlotId(node.0), self.epoch);
        }
        membership.seats.configure(configuration);
        RegisterState {
            epoch: self.epoch,
            generations: Vec::from_iter(last),
            membership,
            ..RegisterState::empty()
        }
    }
}
