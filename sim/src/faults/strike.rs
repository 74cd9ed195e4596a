//! Bringing a fault about.

use common::membership::SlotId;
use common::placement::Placement;
use common::{NodeId, Prng};

use super::{Decision, Fault, MS};
use crate::atlas::{Atlas, Victim};
use crate::clock::Moment;
use crate::disk::{Crash, Harm};
use crate::layout::label_of;
use crate::process::Spawn;
use crate::workload::FIRST_CLIENT;
use crate::world::World;

/// What has to be done later about a fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Later {
    /// Start the node again.
    Start(NodeId),
    /// The disk has room again.
    Unlimit(NodeId),
    /// An operator asks for it until it is decided.
    Ask(NodeId, Decision),
    /// A new node asks until it has its number, then it starts.
    Join,
}

/// What came of a fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub enum Struck {
    /// There was nothing to harm, or nothing that may be harmed.
    Missed,
    /// Done.
    Done,
    /// Done, and something is to be done later.
    Then(Moment, Later),
}

/// Brings a fault about.
pub fn strike<S: Spawn>(world: &mut World<S>, atlas: &mut Atlas, fault: Fault) -> Struck {
    world.say(|| format!("fault {fault:?}"));
    let after = |world: &World<S>, ms: u64| world.now().plus_ns(ms * MS);
    match fault {
        Fault::Kill { node, down_ms } | Fault::PowerCut { node, down_ms } => {
            let is_kill = matches!(fault, Fault::Kill { .. });
            let crash = if is_kill { Crash::Kill } else { Crash::PowerCut };
            return end(world, NodeId(node), crash, down_ms);
        }
        Fault::Pause { node, ms } => world.pause(NodeId(node), ms * MS),
        Fault::Cut { from, to, ms } => world.cut(NodeId(from), NodeId(to), ms * MS),
        Fault::Clog { from, to, ms } => world.clog(NodeId(from), NodeId(to), ms * MS),
        Fault::Reset { a, b } => world.reset(NodeId(a), NodeId(b)),
        Fault::Split { sides, ms } => world.split(sides, ms * MS),
        Fault::Isolate { node, how, ms } => world.isolate(NodeId(node), how, ms * MS),
        Fault::Lose { node, removed_after_ms } => {
            let node = NodeId(node);
            if !may_lose(world, node) {
                return Struck::Missed;
            }
            world.lose(node);
            if removed_after_ms == 0 {
                return Struck::Done;
            }
            let at = after(world, removed_after_ms);
            return Struck::Then(at, Later::Ask(node, Decision::Remove));
        }
        Fault::Decide { node, what } => {
            return Struck::Then(world.now(), Later::Ask(NodeId(node), what));
        }
        Fault::Join => return Struck::Then(world.now(), Later::Join),
        Fault::Swizzle { node, ms } => {
            world.isolate(NodeId(node), crate::world::Isolation::Clogged, ms * MS);
        }
        Fault::WallClock { node, us } => world.jump_wall_clock(NodeId(node), us),
        Fault::RegisterFailover => world.register_mut().fail_over(),
        // These need the history of the run, which brings them about itself.
        Fault::Backup { .. }
        | Fault::BadDisk { .. }
        | Fault::RegisterRollback { .. }
        | Fault::Configure { .. } => {
            return Struck::Missed;
        }
        Fault::RegisterOutage { ms } => {
            let until = after(world, ms);
            world.register_mut().outage(until);
        }
        Fault::DiskStall { node, ms } => {
            let until = after(world, ms);
            world.disk_mut(NodeId(node)).stall(until);
        }
        Fault::SlowDisk { node, factor, ms } => {
            let until = after(world, ms);
            world.disk_mut(NodeId(node)).slow(factor, until);
        }
        Fault::DiskFull { node, slack_bytes, ms } => {
            let disk = world.disk_mut(NodeId(node));
            disk.limit(disk.used_bytes() + slack_bytes);
            return Struck::Then(after(world, ms), Later::Unlimit(NodeId(node)));
        }
        Fault::BarrierError { node } => world.disk_mut(NodeId(node)).fail_next_barrier(),
        Fault::BitRot { node, draw } | Fault::LatentError { node, draw } => {
            let mut prng = Prng::new(draw);
            let is_flip = matches!(fault, Fault::BitRot { .. });
            let Some(victim) = choose(world, atlas, NodeId(node), &mut prng) else {
                return Struck::Missed;
            };
            let harm = if is_flip { Harm::Flipped(prng.next() as u32) } else { Harm::Unreadable };
            world.say(|| format!("n{node} {victim:?} is harmed: {harm:?}"));
            world.disk_mut(NodeId(node)).harm(victim.file, victim.page, harm);
        }
        Fault::Misdirect { node, draw } => {
            let node = NodeId(node);
            let Some(victim) = choose(world, atlas, node, &mut Prng::new(draw)) else {
                return Struck::Missed;
            };
            world.disk_mut(node).misdirect(victim.file, victim.page);
        }
        Fault::ForeignDisk { node, other, down_ms } => {
            let (node, other) = (NodeId(node), NodeId(other));
            let is_fit = world.live(node).is_some()
                && !world.is_on_foreign_disk(node)
                && atlas.has_opened(other);
            if !is_fit {
                return Struck::Missed;
            }
            let struck = end(world, node, Crash::Kill, down_ms);
            world.lend_disk(node, other);
            return struck;
        }
    }
    Struck::Done
}

/// Whether a node may be lost for good: its data has other replicas, also after the change in progress, and
/// the cluster can replace it. A run loses at most one node, whose disk then counts as corrupt everywhere.
fn may_lose<S: Spawn>(world: &World<S>, node: NodeId) -> bool {
    let state = world.register_state();
    let Some(last) = state.generations.last() else { return false };
    let is_placed = last.log_servers.contains(&node) || last.absent.contains(&node);
    let others_have_it = last.replication > 1 && last.absent.iter().all(|of| *of == node);
    let change = state.membership.seats.configuration().change.as_ref();
    world.lost().is_none()
        && change.is_none_or(|change| change.target.replication() > 1)
        && world.live(node).is_some()
        && !world.is_on_foreign_disk(node)
        && (!is_placed || (others_have_it && can_replace(world, node)))
}

/// Whether a standby node or the remaining log servers can take the streams of this one. Spread replicas
/// need enough labels, and a replacement node may have another label than the one recorded for its slot.
pub(crate) fn can_replace<S: Spawn>(world: &World<S>, node: NodeId) -> bool {
    let state = world.register_state();
    let (seats, Some(current)) = (&state.membership.seats, state.placement()) else {
        return false;
    };
    let target = seats.configuration().change.as_ref().map_or(&current, |change| &change.target);
    let is_spread = !target.shared_domains().is_empty();
    let domain_of = |slot: SlotId| {
        let placed = state.placed().into_iter().find(|other| seats.slot_of(*other) == slot);
        let added = seats.sittings().iter().find(|assignment| assignment.seat == slot);
        let other = placed.or(added.map(|assignment| assignment.node)).unwrap_or(NodeId(slot.0));
        let joined = state.membership.joined.of_node(other);
        is_spread
            .then(|| joined.map_or_else(|| label_of(other), |joined| joined.card.label.clone()))
    };
    let rest = target.slot_ids().filter(|slot| *slot != seats.slot_of(node));
    Placement::new(rest.map(|slot| (slot, domain_of(slot))), target.replication()).is_valid()
        || has_replacement(world, node)
}

/// Whether a replacement node is catching up for this node's placement slot, or a standby node could.
#[must_use]
pub fn has_replacement<S: Spawn>(world: &World<S>, node: NodeId) -> bool {
    let state = world.register_state();
    let (membership, last) = (&state.membership, state.generations.last());
    let is_placed = |of: &NodeId| {
        last.is_some_and(|last| last.log_servers.contains(of) || last.absent.contains(of))
    };
    let is_spare = |of: NodeId| {
        of != node
            && !is_placed(&of)
            && membership.seats.is_assignable(of)
            && !membership.is_leaving(of)
            && (membership.seats.has_moved(of) || !membership.seats.is_prepared(of))
    };
    let replacement = membership.seats.replacement(node);
    replacement.is_some_and(|replacement| !membership.is_leaving(replacement))
        || world.hosts().filter(|of| of.0 < FIRST_CLIENT).any(is_spare)
}

fn choose<S: Spawn>(
    world: &World<S>,
    atlas: &mut Atlas,
    node: NodeId,
    prng: &mut Prng,
) -> Option<Victim> {
    // What an absent log server misses must be there for it.
    if world.is_on_foreign_disk(node) || world.is_someone_absent() {
        return None;
    }
    atlas.choose(node, world.disk(node), prng)
}

fn end<S: Spawn>(world: &mut World<S>, node: NodeId, crash: Crash, down_ms: u64) -> Struck {
    if world.live(node).is_none() {
        return Struck::Missed;
    }
    world.crash(node, crash);
    Struck::Then(world.now().plus_ns(down_ms * MS), Later::Start(node))
}
