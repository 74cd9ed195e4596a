//! Establishes the log servers and their placement slots, and checks them against the logs.

use cli_support::exit::Failure;
use common::internal::Feature;
use common::joined::NODE_ID_MAX;
use common::membership::Membership;
use common::placement::Placement;
use common::register::RegisterState;
use common::{Epoch, NodeId, StreamId, placement};
use millrace_host::definition::Definition;

use crate::input::Summary;

/// Who holds which streams.
#[derive(Debug, Default)]
pub(crate) struct Layout {
    /// Present or absent.
    pub(crate) log_servers: Vec<NodeId>,
    /// Other nodes that could have become log servers.
    pub(crate) standbys: Vec<NodeId>,
    /// Standbys that may have copied streams for a slot that nobody knows of any more.
    pub(crate) doubtful: Vec<NodeId>,
    /// Nodes that were replaced after `generation`.
    pub(crate) replaced: Vec<NodeId>,
    pub(crate) replication: u8,
    pub(crate) membership: Membership,
    /// Logs may hold streams of a placement that never came into force.
    pub(crate) has_extra_streams: bool,
    /// The generation whose placement it starts from.
    pub(crate) generation: Epoch,
}

impl Layout {
    /// Starts from the `old` register, or from the configuration if that has no generation.
    pub(crate) fn establish(
        definition: Option<&Definition>,
        old: &RegisterState,
        is_current: bool,
        logs: &[Summary],
        replacements: &[(NodeId, NodeId)],
        has_extra_streams: bool,
    ) -> Result<Self, Failure> {
        let (log_servers, replication) = match (old.generations.last(), definition) {
            (Some(last), _) => ([&last.log_servers[..], &last.absent].concat(), last.replication),
            (None, Some(of)) => (of.topology.log_servers.clone(), of.topology.replication),
            (None, None) => (vec![logs[0].id()], 1),
        };
        if definition.is_none() && log_servers != [logs[0].id()] {
            let node = logs[0].id();
            let what =
                format!("identity_clash: the register lists {log_servers:?}, not only {node}");
            return Err(Failure::refused(what));
        }
        let membership = old.membership.clone();
        let mut layout =
            Self { log_servers, replication, membership, has_extra_streams, ..Self::default() };
        if is_current {
            return Ok(layout);
        }
        layout.generation = old.generations.last().map_or(Epoch::ZERO, |last| last.epoch);
        let reuses_nodes = layout.reuses_nodes();
        logs.iter().try_for_each(|log| layout.restore_joined(log))?;
        let defined = definition.iter().flat_map(|of| &of.nodes).map(|node| node.id);
        let joined = layout.membership.joined.nodes().iter().map(|joined| joined.node);
        layout.standbys = defined.chain(joined).collect();
        // A replacement that the old register announces has happened if its log has been a member since.
        for node in &mut layout.log_servers {
            let next = layout.membership.seats.replacement(*node);
            let log = logs
                .iter()
                .find(|log| Some(log.id()) == next && log.member_of > layout.generation.0);
            layout.replaced.extend(log.map(|_| *node));
            *node = log.map_or(*node, Summary::id);
        }
        replacements.iter().try_for_each(|(old, new)| layout.replace(*old, *new))?;
        layout.standbys.retain(|node| {
            !layout.log_servers.contains(node)
                && !layout.membership.removed.contains(node)
                && (reuses_nodes || layout.membership.seats.replacement(*node).is_none())
        });
        let is_empty = |node| logs.iter().any(|log| log.id() == node && log.starts.is_empty());
        if reuses_nodes {
            // A pending replacement may have copied for another slot. A new assignment discards its log.
            layout.membership.seats.keep_assignments_of(&layout.log_servers);
        } else {
            layout.doubtful = layout.standbys.iter().copied().filter(|of| !is_empty(*of)).collect();
        }
        // Without a register, only the logs tell whether replicas were spread over the labels.
        if let Err(refusal) = layout.check_streams(logs) {
            let Some(definition) = definition.filter(|_| old.generations.is_empty()) else {
                return Err(refusal);
            };
            layout.spread(definition);
            layout.check_streams(logs).map_err(|_| refusal)?;
        }
        Ok(layout)
    }

    pub(crate) fn placement(&self) -> Placement {
        Placement::of(&self.membership.seats, &self.log_servers, self.replication)
    }

    pub(crate) fn holders(&self, stream: StreamId) -> Vec<NodeId> {
        let (seats, nodes) = (&self.membership.seats, &self.log_servers);
        let places = placement::holders(stream, seats, nodes, &[], self.replication);
        places.into_iter().map(|place| nodes[place]).collect()
    }

    /// A replacement node would resume its copy of the old history on top of a salvaged one.
    pub(crate) fn check_no_copy_in_progress(&self, logs: &[Summary]) -> Result<(), Failure> {
        let mut next =
            self.log_servers.iter().filter_map(|of| self.membership.seats.replacement(*of));
        let is_empty = |node| logs.iter().any(|log| log.id() == node && log.streams.is_empty());
        next.find(|node| !is_empty(*node)).map_or(Ok(()), |node| {
            Err(Failure::refused(format!(
                "recover_replacement: {node} was copying the streams of a log server; move its log/ away \
                 and give its directory too"
            )))
        })
    }

    fn reuses_nodes(&self) -> bool {
        self.membership.seats.configuration().has(Feature::NodeReuse)
    }

    fn spread(&mut self, definition: &Definition) {
        let Membership { seats, joined, .. } = &mut self.membership;
        let label = |node: NodeId| {
            let defined = definition.node(node).map(|of| &of.label);
            defined.or(joined.of_node(node).map(|of| &of.card.label)).filter(|of| !of.is_empty())
        };
        let slots = self.log_servers.iter().map(|node| (seats.slot_of(*node), label(*node)));
        let spread = Placement::new(slots, self.replication);
        if spread.is_valid() {
            seats.reconfigure(|configuration| {
                configuration.domains = spread.shared_domains();
                configuration.is_spread = true;
            });
        }
    }

    fn restore_joined(&mut self, log: &Summary) -> Result<(), Failure> {
        let (node, membership) = (log.id(), &mut self.membership);
        let is_known = membership.joined.of_node(node).is_some();
        let Some(member) = log.member.as_ref().filter(|_| !is_known) else { return Ok(()) };
        if let Ok(card) = member.card()
            && node.0 <= 2 * NODE_ID_MAX
        {
            membership.joined.restore(node, card);
        }
        let what = || format!("identity_clash: the member file of {node} contradicts the register");
        membership.joined.of_node(node).map(drop).ok_or_else(|| Failure::refused(what()))
    }

    fn replace(&mut self, old: NodeId, new: NodeId) -> Result<(), Failure> {
        let membership = &mut self.membership;
        let is_announced = membership.seats.replacement(old) == Some(new);
        if !is_announced {
            let is_free = self.standbys.contains(&new)
                && !self.log_servers.contains(&new)
                && membership.seats.is_assignable(new)
                && !membership.is_leaving(new);
            if !is_free || !self.log_servers.contains(&old) {
                return Err(Failure::usage(format!(
                    "recover_input: --replaced {old}={new} must name one of {:?} and a standby node",
                    self.log_servers
                )));
            }
            membership.reassign_slot(old, new);
        }
        self.log_servers.iter_mut().filter(|node| **node == old).for_each(|node| *node = new);
        if self.reuses_nodes() {
            let seats = &mut self.membership.seats;
            let assigned = seats.sittings().iter().map(|assignment| assignment.node);
            let others = Vec::from_iter(assigned.filter(|node| *node != old));
            seats.keep_assignments_of(&others);
            self.replaced.push(old);
        }
        Ok(())
    }

    /// Each log must have the streams that placement assigns to it, and no others.
    fn check_streams(&self, logs: &[Summary]) -> Result<(), Failure> {
        let refuse = |what: String| {
            Err(Failure::refused(format!(
                "recover_placement: {what}, which does not fit log servers {:?} with replication {}; \
                 check the cluster file, move a register from before a `cluster configure` away, and \
                 state each replacement with --replaced OLD=NEW or a change with --unfinished-change",
                self.log_servers, self.replication
            )))
        };
        let newest_generation = logs.iter().map(|log| log.member_of).max().unwrap_or(0);
        for log in logs {
            let node = log.id();
            let (seats, configuration) =
                (&self.membership.seats, self.membership.seats.configuration());
            let has_left = match self.reuses_nodes() {
                true => {
                    log.member_of < self.generation.0
                        || self.replaced.contains(&node)
                        || (seats.has_moved(node) && log.member_of < newest_generation)
                }
                false => seats.has_moved(node),
            };
            let is_former =
                has_left || log.epoch() < configuration.obsolete_before(node, seats.slot_of(node));
            if !self.log_servers.contains(&node) && is_former {
                continue;
            }
            let is_member = self.log_servers.contains(&node);
            // Extra streams come from a change that was not published, and this node took part in none.
            let may_have_extra = is_member || log.member_of < newest_generation;
            let mut released = log.released.iter().copied().map(StreamId);
            if let Some(stream) = released.find(|of| self.holders(*of).contains(&node)) {
                return refuse(format!("{node} has given up {stream}"));
            }
            for (id, first) in &log.streams {
                let (stream, holders) = (StreamId(*id), self.holders(StreamId(*id)));
                let target = configuration.change.as_ref().map(|change| &change.target);
                let is_extra = self.has_extra_streams
                    || target.is_some_and(|target| target.holds(seats.slot_of(node), stream));
                if !(holders.contains(&node) || (is_extra && may_have_extra)) {
                    return refuse(format!("{node} holds {stream}"));
                }
                let is_stale =
                    |other: &&Summary| holders.contains(&other.id()) && has_missed(other, log, *id);
                if let Some(other) = logs.iter().find(is_stale) {
                    return refuse(format!("{} lacks the last records of {stream}", other.id()));
                }
                let Some(first) = first.filter(|first| *first <= log.known_committed) else {
                    continue;
                };
                let lacks = |other: &&Summary| {
                    holders.contains(&other.id())
                        && other.damage.is_none()
                        && other.known_committed >= first
                        && !other.streams.contains_key(id)
                };
                if let Some(other) = logs.iter().find(lacks).filter(|_| stream != StreamId::IDS) {
                    return refuse(format!("{} lacks {stream}", other.id()));
                }
            }
        }
        Ok(())
    }
}

/// Whether `log` went on without records of a stream that `holder` has. That is a replica that lost the
/// stream when replication was lowered, and stopped before it had released it.
fn has_missed(log: &Summary, holder: &Summary, stream: u64) -> bool {
    let (Some(own), Some(last)) =
        (log.last_committed.get(&stream), holder.last_committed.get(&stream))
    else {
        return false;
    };
    let trimmed = log.trimmed.get(&stream).unwrap_or(own);
    stream != StreamId::IDS.0
        && log.damage.is_none()
        && log.member_of == holder.member_of
        && own.max(trimmed) < last
        && *last <= log.known_committed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_that_has_missed_records_does_not_pass_for_a_holder() {
        let layout =
            Layout { log_servers: vec![NodeId(1), NodeId(2)], replication: 2, ..Layout::default() };
        let log = |node, last, known_committed| Summary {
            node,
            known_committed,
            streams: [(16, Some(1))].into(),
            last_committed: [(16, last)].into(),
            ..Summary::default()
        };
        let check = |second| {
            layout.check_streams(&[log(1, 8, 9), second]).map_err(|error| error.to_string())
        };
        let refusal = check(log(2, 5, 9)).unwrap_err();
        assert!(
            refusal.starts_with("recover_placement: n2 lacks the last records of s16"),
            "{refusal}"
        );
        assert_eq!(check(log(2, 8, 9)), Ok(()));
        assert_eq!(check(log(2, 5, 7)), Ok(()), "a shorter log catches up");
        assert_eq!(check(Summary { trimmed: [(16, 8)].into(), ..log(2, 5, 9) }), Ok(()));
    }
}
