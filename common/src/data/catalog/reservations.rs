//! Assigns different ids to streams that are being created at once.
//!
//! A reservation only avoids conflicts. The commit's conflict keys make ids unique, so reservations need not
//! be stored, and two nodes may give out the same one.

use std::collections::{BTreeMap, VecDeque};

use super::{Catalog, Entry, Kind};
use crate::StreamId;
use crate::message::catalog::Reservation;
use crate::record::Record;

/// Once so many are unused, their ids are given out again. This bounds the gaps between ids.
pub const RESERVATIONS_MAX: usize = 8192;

/// The reservations above the catalog's highest id.
#[derive(Clone, Debug, Default)]
pub struct Reservations {
    ids: BTreeMap<String, StreamId>,
    /// Oldest first.
    names: VecDeque<String>,
}

impl Reservations {
    /// `None` if the name is taken. The id is above that of any earlier stream of the name.
    pub fn reserve(&mut self, catalog: &Catalog, name: &str) -> Option<Reservation> {
        if catalog.find(name).is_some() {
            return None;
        }
        let next = catalog.next_id();
        let is_passed = |id: StreamId| id < next || catalog.streams.any(id).is_some();
        while let Some(passed) = self.names.pop_front_if(|of| is_passed(self.ids[of])) {
            self.ids.remove(&passed);
        }
        let id = self.ids.get(name).copied().unwrap_or_else(|| {
            if self.names.len() >= RESERVATIONS_MAX {
                *self = Self::default();
            }
            let last = self.names.back().map(|last| self.ids[last]);
            let id = last.map_or(next, |_| catalog.unused_id_after(last));
            self.ids.insert(name.to_owned(), id);
            self.names.push_back(name.to_owned());
            id
        });
        Some(Reservation { id, key: catalog.unused_key(name, id) })
    }
}

impl Reservation {
    /// The record that creates the stream.
    #[must_use]
    pub fn into_creation(self, name: String, kind: Kind) -> Record {
        Entry { key: self.key, name: Some(name), kind, stream: self.id, compression: None }
            .to_record()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_keeps_its_id_until_the_catalog_has_passed_it() {
        let (mut catalog, mut all) = (Catalog::default(), Reservations::default());
        let mut ids = |catalog: &Catalog| {
            ["a", "b", "c", "a"].map(|name| all.reserve(catalog, name).map(|of| of.id.0))
        };
        assert_eq!(ids(&catalog), [16, 17, 18, 16].map(Some));
        catalog.apply(&catalog.creation("b", StreamId(17))).unwrap();
        assert_eq!(ids(&catalog), [Some(19), None, Some(18), Some(19)]);
    }

    #[test]
    fn abandoned_reservations_leave_a_bounded_gap() {
        let (catalog, mut all) = (Catalog::default(), Reservations::default());
        let ids =
            (0..3 * RESERVATIONS_MAX).map(|n| all.reserve(&catalog, &n.to_string()).unwrap().id);
        assert_eq!(ids.max(), Some(StreamId(15 + RESERVATIONS_MAX as u64)));
        assert_eq!(all.ids.len(), RESERVATIONS_MAX);
    }
}
