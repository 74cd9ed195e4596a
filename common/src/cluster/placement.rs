//! Assigns streams to log servers by rendezvous hashing, so that adding or removing a server moves only the
//! streams that it gains or loses.

use rkyv::{Archive, Deserialize, Serialize};

use crate::membership::{SlotId, SlotMap};
use crate::{NodeId, StreamId};

/// The maximum number of slots in a placement.
pub const SLOTS_MAX: usize = u128::BITS as usize;

/// A failure domain within one placement, numbered from 0.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Archive, Serialize, Deserialize,
)]
pub struct Domain(pub u8);

/// A placement slot with its failure domain.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Archive, Serialize, Deserialize)]
pub struct Slot {
    /// The slot.
    pub seat: SlotId,
    /// Its domain.
    pub domain: Domain,
}

/// The rule that assigns streams to slots: the best slot of each of the best `replication` failure domains.
/// Placements that are equal as rules compare equal.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Archive, Serialize, Deserialize)]
pub struct Placement {
    /// Ascending by slot id; domains are numbered in the order of their first slot.
    slots: Vec<Slot>,
    replication: u8,
}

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
    /// Slots with equal labels share a failure domain; one without a label has its own.
    ///
    /// # Panics
    /// With more than [`SLOTS_MAX`] slots.
    #[must_use]
    pub fn new<L: PartialEq>(
        labelled: impl IntoIterator<Item = (SlotId, Option<L>)>,
        replication: u8,
    ) -> Self {
        let mut labelled: Vec<_> = labelled.into_iter().collect();
        assert!(labelled.len() <= SLOTS_MAX, "{} slots", labelled.len());
        labelled.sort_by_key(|(slot_id, _)| *slot_id);
        let (mut slots, mut next) = (Vec::<Slot>::new(), 0);
        for (slot_id, label) in &labelled {
            // With a single replica, failure domains do not matter.
            let is_same = |(_, other): &_| replication > 1 && label.is_some() && other == label;
            let earlier = labelled.iter().position(is_same).and_then(|place| slots.get(place));
            let domain = earlier.map_or(Domain(next), |slot| slot.domain);
            next += u8::from(earlier.is_none());
            slots.push(Slot { seat: *slot_id, domain });
        }
        Self { slots, replication }
    }

    /// The placement that [`holders`] computes for `nodes`.
    #[must_use]
    pub fn of(seats: &SlotMap, nodes: &[NodeId], replication: u8) -> Self {
        let slots = nodes.iter().map(|node| (seats.slot_of(*node), seats.domain_of(*node)));
        Self::new(slots, replication)
    }

    /// Replicas of each stream.
    #[must_use]
    pub const fn replication(&self) -> u8 {
        self.replication
    }

    /// Its slots, ascending.
    pub fn slot_ids(&self) -> impl Iterator<Item = SlotId> + '_ {
        self.slots.iter().map(|slot| slot.seat)
    }

    /// Whether it has this slot.
    #[must_use]
    pub fn contains(&self, slot_id: SlotId) -> bool {
        self.domain_of(slot_id).is_some()
    }

    /// How many failure domains it has.
    #[must_use]
    pub fn domain_count(&self) -> usize {
        self.slots.iter().map(|slot| slot.domain).collect::<Domains>().len()
    }

    /// All slots if some share a failure domain, else none.
    #[must_use]
    pub fn shared_domains(&self) -> Vec<Slot> {
        if self.domain_count() < self.slots.len() { self.slots.clone() } else { Vec::new() }
    }

    /// Whether every stream gets `replication` replicas.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        (1..=self.domain_count()).contains(&usize::from(self.replication))
    }

    /// Whether `slot_id` holds `stream`.
    #[must_use]
    pub fn holds(&self, slot_id: SlotId, stream: StreamId) -> bool {
        let Some(domain) = self.domain_of(slot_id) else { return false };
        let rank = |slot_id| (weight(stream, slot_id), slot_id);
        let own = rank(slot_id);
        let better = self.slots.iter().filter(|slot| rank(slot.seat) > own);
        let mut better: Domains = better.map(|slot| slot.domain).collect();
        better.insert(domain) && better.len() <= usize::from(self.replication)
    }

    /// Whether slots that share a domain in `labelled` never hold the same stream here.
    #[must_use]
    pub fn separates(&self, labelled: &Self) -> bool {
        labelled.slots.iter().all(|slot| {
            let mut neighbours = labelled.slots.iter().filter(|other| other.domain == slot.domain);
            neighbours.all(|other| self.domain_of(other.seat) == self.domain_of(slot.seat))
        })
    }

    /// Whether `target` may give `slot_id` a stream that it does not hold here.
    #[must_use]
    pub fn gains(&self, slot_id: SlotId, target: &Self) -> bool {
        let Some(domain) = self.domain_of(slot_id) else { return target.contains(slot_id) };
        if !target.contains(slot_id) {
            return false;
        }
        // A slot of the same domain can outrank it here, so it must stay in the same domain in `target`.
        let mut neighbours = self.slots.iter().filter(|slot| slot.domain == domain);
        if neighbours.any(|slot| target.domain_of(slot.seat) != target.domain_of(slot_id)) {
            return true;
        }
        if self.domain_count() <= usize::from(self.replication) {
            return false;
        }
        // A domain that ranks higher here does so there too, unless it lost a slot or merged with another.
        let is_weakened = |slot: &&Slot| {
            let there = target.domain_of(slot.seat);
            let mut others = self.slots.iter().filter(|other| other.domain != slot.domain);
            there.is_none() || others.any(|other| target.domain_of(other.seat) == there)
        };
        let weakened: Domains = self.slots.iter().filter(is_weakened).map(|of| of.domain).collect();
        usize::from(target.replication) + weakened.len() > usize::from(self.replication)
    }

    fn domain_of(&self, slot_id: SlotId) -> Option<Domain> {
        self.slots.iter().find(|slot| slot.seat == slot_id).map(|slot| slot.domain)
    }
}

/// A set of domains that needs no allocation.
#[derive(Default)]
struct Domains(u128);

impl Domains {
    /// Returns whether the domain was not yet in the set.
    const fn insert(&mut self, domain: Domain) -> bool {
        let before = self.0;
        self.0 |= 1_u128.wrapping_shl(domain.0 as u32);
        self.0 != before
    }

    const fn len(&self) -> usize {
        self.0.count_ones() as usize
    }
}

impl FromIterator<Domain> for Domains {
    fn from_iter<I: IntoIterator<Item = Domain>>(domains: I) -> Self {
        let mut set = Self::default();
        for domain in domains {
            set.insert(domain);
        }
        set
    }
}

const fn weight(stream: StreamId, slot_id: SlotId) -> u64 {
    let mut z = stream.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ slot_id.0.rotate_left(32);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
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
