//! Assigns streams to log servers by rendezvous hashing, so that adding or removing a server moves only the
//! streams that it gains or loses.

pub use super::slots::*;
use super::slots::{Domains, weight};
use crate::membership::SlotMap;
use crate::{NodeId, StreamId};

/// The indexes in `present` of the replicas of `stream`, best first. System streams follow the same rule. A
/// log server is hashed by its placement slot, so a replacement gets the streams of its predecessor.
///
/// An `absent` log server keeps its streams: they have one replica fewer until it has caught up, and nothing
/// moves. While fewer than `replication` are absent, every stream has a replica. Of the log servers in one
/// failure domain, only the best counts.
///
/// Source of the idea: Thaler and Ravishankar, highest random weight (1998).
#[must_use]
pub fn holders(
    stream: StreamId,
    seats: &SlotMap,
    present: &[NodeId],
    absent: &[NodeId],
    replication: u8,
) -> Vec<usize> {
    let present = present.iter().enumerate().map(|(place, node)| (*node, Some(place)));
    let absent = absent.iter().map(|node| (*node, None));
    let ranked = present.chain(absent).map(|(node, place)| {
        let slot_id = seats.slot_of(node);
        (weight(stream, slot_id), slot_id, place, seats.domain_of(node))
    });
    let mut ranked: Vec<(u64, SlotId, Option<usize>, Option<Domain>)> = ranked.collect();
    ranked.sort_unstable_by(|a, b| b.cmp(a));
    let mut taken = Domains::default();
    ranked.retain(|(.., domain)| domain.is_none_or(|domain| taken.insert(domain)));
    ranked.truncate(usize::from(replication));
    ranked.into_iter().filter_map(|(_, _, place, _)| place).collect()
}

impl Placement {
    /// The placement that [`holders`] computes for `nodes`.
    #[must_use]
    pub fn of(seats: &SlotMap, nodes: &[NodeId], replication: u8) -> Self {
        let slots = nodes.iter().map(|node| (seats.slot_of(*node), seats.domain_of(*node)));
        Self::new(slots, replication)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Prng;
    use crate::configuration::Configuration;
    use crate::membership::Membership;

    fn draw(prng: &mut Prng) -> Placement {
        loop {
            let is_labelled = prng.chance(1, 2);
            let seats: Vec<u64> = (1..=6).filter(|_| prng.chance(3, 4)).collect();
            let racks = prng.between(2, 4);
            let slots = seats
                .iter()
                .map(|slot_id| (SlotId(*slot_id), is_labelled.then_some(slot_id % racks)));
            let placement = Placement::new(slots, prng.between(1, 4) as u8);
            if placement.is_valid() {
                return placement;
            }
        }
    }

    #[test]
    fn replicas_are_in_different_domains_and_both_forms_of_the_rule_agree() {
        let mut prng = Prng::new(1);
        for _ in 0..200 {
            let placement = draw(&mut prng);
            let nodes: Vec<NodeId> =
                placement.slot_ids().map(|slot_id| NodeId(slot_id.0)).collect();
            let mut seats = SlotMap::new();
            let domains = placement.shared_domains();
            seats.configure(Configuration { domains, ..Configuration::DEFAULT });
            assert_eq!(Placement::of(&seats, &nodes, placement.replication), placement);
            for stream in (0..50).map(StreamId) {
                let held = holders(stream, &seats, &nodes, &[], placement.replication);
                let domain_count = seats.domain_count(held.iter().map(|place| nodes[*place]));
                assert_eq!([held.len(), domain_count], [usize::from(placement.replication); 2]);
                for (place, slot_id) in placement.slot_ids().enumerate() {
                    assert_eq!(placement.holds(slot_id, stream), held.contains(&place));
                }
            }
        }
    }

    #[test]
    fn a_slot_that_is_said_to_gain_nothing_gains_nothing() {
        let (mut prng, mut spared) = (Prng::new(2), 0);
        for _ in 0..3000 {
            let (old, new) = (draw(&mut prng), draw(&mut prng));
            for slot_id in new.slot_ids().filter(|slot_id| !old.gains(*slot_id, &new)) {
                let is_gained =
                    |id| new.holds(slot_id, StreamId(id)) && !old.holds(slot_id, StreamId(id));
                assert!(!(0..300).any(is_gained), "{slot_id:?} from {old:?} to {new:?}");
                spared += 1;
            }
        }
        assert!(spared > 1000, "{spared}");
    }

    #[test]
    fn growth_rebuilds_no_existing_log() {
        let plain = |count, replication| {
            Placement::new((1..=count).map(|slot_id| (SlotId(slot_id), None::<()>)), replication)
        };
        let gains = |old: Placement, new: Placement| old.gains(SlotId(1), &new);
        assert!(!gains(plain(1, 1), plain(3, 3)) && !gains(plain(3, 2), plain(5, 2)));
        assert!(!gains(plain(5, 3), plain(4, 2)));
        assert!(gains(plain(5, 3), plain(4, 3)) && gains(plain(3, 2), plain(3, 3)));
        let racks = |count| {
            Placement::new((1..=count).map(|slot_id| (SlotId(slot_id), Some(slot_id % 3))), 3)
        };
        assert!(!gains(plain(3, 3), racks(6)) && !gains(racks(6), racks(9)));
        assert!(!gains(racks(6), racks(5)) && racks(6).gains(SlotId(3), &racks(5)));
    }

    #[test]
    fn a_replacement_holds_what_the_one_before_it_held() {
        let mut membership = Membership::default();
        membership.reassign_slot(NodeId(2), NodeId(9));
        let old: Vec<NodeId> = [1, 2, 3].into_iter().map(NodeId).collect();
        let new: Vec<NodeId> = [1, 3, 9].into_iter().map(NodeId).collect();
        for stream in (0..200).map(StreamId) {
            let by = |nodes: &[NodeId], seats: &SlotMap| -> Vec<NodeId> {
                holders(stream, seats, nodes, &[], 2).into_iter().map(|at| nodes[at]).collect()
            };
            let mut before = by(&old, &SlotMap::new());
            before.iter_mut().filter(|node| **node == NodeId(2)).for_each(|node| *node = NodeId(9));
            assert_eq!(by(&new, &membership.seats), before, "nothing moves between the others");
        }
    }

    #[test]
    fn streams_spread_and_stay_when_a_server_leaves() {
        let servers: Vec<NodeId> = (1..=4).map(NodeId).collect();
        let seats = SlotMap::new();
        let mut counts = [0; 4];
        for stream in (0..1000).map(StreamId) {
            let held = holders(stream, &seats, &servers, &[], 2);
            assert_eq!(held.len(), 2);
            assert_ne!(held[0], held[1]);
            held.iter().for_each(|place| counts[*place] += 1);
            let without_last = holders(stream, &seats, &servers[..3], &[], 2);
            if !held.contains(&3) {
                assert_eq!(held, without_last);
            }
            let others: Vec<usize> = held.iter().copied().filter(|place| *place != 3).collect();
            assert_eq!(
                holders(stream, &seats, &servers[..3], &servers[3..], 2),
                others,
                "nothing moves"
            );
        }
        assert!(counts.iter().all(|count| (400..600).contains(count)), "{counts:?}");
    }
}
