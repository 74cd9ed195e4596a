//! What a node's catalog keeps of the deleted streams that it has forgotten: enough to refuse their keys and
//! ids, which a catalog that is read whole needs to be unique.

use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use crate::StreamId;

type Hashes = immutable_chunkmap::set::SetM<u64>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Forgotten {
    /// The highest of their ids. Ids ascend, so a lower one that is not live is refused.
    pub(super) last_id: StreamId,
    /// The hashes of their keys: those of a snapshot, sorted, and the later ones.
    loaded: Arc<[u64]>,
    added: Hashes,
}

impl Forgotten {
    /// `hashes` is sorted.
    pub(super) fn new(last_id: StreamId, hashes: Vec<u64>) -> Self {
        Self { last_id, loaded: hashes.into(), added: Hashes::new() }
    }

    pub(super) fn add(&mut self, id: StreamId, key: &str) {
        self.last_id = self.last_id.max(id);
        self.added.insert_cow(xxh3_64(key.as_bytes()));
    }

    /// After a collision, a new stream gets an alias. A client that has chosen the key is refused.
    pub(super) fn has_key(&self, key: &str) -> bool {
        let hash = xxh3_64(key.as_bytes());
        self.added.contains(&hash) || self.loaded.binary_search(&hash).is_ok()
    }

    pub(super) fn count(&self) -> usize {
        self.loaded.len() + self.added.len()
    }

    /// Sorted.
    pub(super) fn hashes(&self) -> Vec<u64> {
        let mut all = Vec::from_iter(self.loaded.iter().chain(&self.added).copied());
        all.sort();
        all
    }
}
