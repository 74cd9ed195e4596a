//! A map by stream that can tell which of its entries have changed, so that a journal needs only those.

use core::ops::Deref;
use std::collections::{BTreeMap, BTreeSet};

use common::StreamId;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Tracked<V> {
    entries: BTreeMap<StreamId, V>,
    /// `None` while no journal follows it.
    changed: Option<BTreeSet<StreamId>>,
}

impl<V: Copy> Tracked<V> {
    pub(crate) fn insert(&mut self, stream: StreamId, value: V) {
        self.entries.insert(stream, value);
        self.note(stream);
    }

    pub(crate) fn remove(&mut self, stream: StreamId) {
        if self.entries.remove(&stream).is_some() {
            self.note(stream);
        }
    }

    pub(crate) fn retain(&mut self, is_kept: impl Fn(&V) -> bool) {
        let gone = self.entries.iter().filter(|(_, value)| !is_kept(value));
        for stream in Vec::from_iter(gone.map(|(stream, _)| *stream)) {
            self.remove(stream);
        }
    }

    /// The entries that have changed since the last call; `None` for a removed one. The first call begins
    /// the tracking.
    pub(super) fn take_changes(&mut self) -> impl Iterator<Item = (StreamId, Option<V>)> {
        let changed = self.changed.replace(BTreeSet::new()).unwrap_or_default();
        changed.into_iter().map(|stream| (stream, self.entries.get(&stream).copied()))
    }

    pub(super) fn stop_tracking(&mut self) {
        self.changed = None;
    }

    fn note(&mut self, stream: StreamId) {
        if let Some(changed) = &mut self.changed {
            changed.insert(stream);
        }
    }
}

impl<V> Default for Tracked<V> {
    fn default() -> Self {
        Self::from_iter([])
    }
}

impl<V> FromIterator<(StreamId, V)> for Tracked<V> {
    fn from_iter<I: IntoIterator<Item = (StreamId, V)>>(entries: I) -> Self {
        Self { entries: entries.into_iter().collect(), changed: None }
    }
}

impl<V> Deref for Tracked<V> {
    type Target = BTreeMap<StreamId, V>;

    fn deref(&self) -> &Self::Target {
        &self.entries
    }
}
