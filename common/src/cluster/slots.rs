//! Placement slots with their failure domains, and the streams that each slot holds.

use rkyv::{Archive, Deserialize, Serialize};

use crate::StreamId;

/// Identifies a placement slot by the id of the first node that held it.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Archive, Serialize, Deserialize,
)]
pub struct SlotId(pub u64);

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
    pub(super) replication: u8,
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

    /// A hash that tells placements apart. Log servers store it, so it must not change.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        self.slots.iter().fold(u64::from(self.replication) << 8, |hash, slot| {
            weight(StreamId(hash ^ u64::from(slot.domain.0)), slot.seat)
        })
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
pub(super) struct Domains(u128);

impl Domains {
    /// Returns whether the domain was not yet in the set.
    pub(super) const fn insert(&mut self, domain: Domain) -> bool {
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

pub(super) const fn weight(stream: StreamId, slot_id: SlotId) -> u64 {
    let mut z = stream.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ slot_id.0.rotate_left(32);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
