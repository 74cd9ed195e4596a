//! Recent compressed batches, as producers sent them or as a fetch at a partition's end built them. A
//! consumer that keeps up needs no decompression and no compression.
//!
//! Entries are never invalidated: a stored record does not change, and stream ids are not reused. A fetch
//! checks that the records are still in the log.

use core::cell::RefCell;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

use common::internal::MemoryBudget;
use common::{Offset, StreamId};

use crate::records::{Codec, FetchedBatch, Timestamps};

/// The oldest batches are dropped above this size.
const BYTES_MAX: usize = 32 << 20;
/// Memory of an entry beside its batch, roughly.
const ENTRY_OVERHEAD_BYTES: usize = 200;

/// All that decides how a stream's records look in a response.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Encoding {
    pub(crate) codec: Codec,
    pub(crate) timestamps: Timestamps,
    pub(crate) shows_versions: bool,
}

pub(crate) struct BatchCache(RefCell<Entries>);

#[derive(Default)]
struct Entries {
    batches: BTreeMap<Key, FetchedBatch>,
    oldest_first: VecDeque<Key>,
    bytes: usize,
    bytes_max: usize,
}

type Key = (StreamId, Encoding, Offset);

impl Encoding {
    /// That of a batch as it was produced.
    pub(crate) const fn of_producer(codec: Codec) -> Self {
        Self { codec, timestamps: Timestamps::CreateTime, shows_versions: false }
    }
}

impl BatchCache {
    pub(crate) fn new(memory: MemoryBudget) -> Self {
        Self(Entries { bytes_max: memory.share(BYTES_MAX), ..Entries::default() }.into())
    }

    /// The batch must be committed.
    pub(crate) fn insert(&self, stream: StreamId, encoding: Encoding, batch: FetchedBatch) {
        let Entries { batches, oldest_first, bytes, bytes_max } = &mut *self.0.borrow_mut();
        let key = (stream, encoding, batch.offsets().start);
        if !batch.has_gaps()
            && let Entry::Vacant(entry) = batches.entry(key)
        {
            *bytes += entry.insert(batch).0.len() + ENTRY_OVERHEAD_BYTES;
            oldest_first.push_back(key);
        }
        while bytes > bytes_max {
            let oldest = oldest_first.pop_front().and_then(|key| batches.remove(&key));
            *bytes -= oldest.expect("only entries are counted").0.len() + ENTRY_OVERHEAD_BYTES;
        }
        assert_eq!(batches.len(), oldest_first.len(), "each batch is queued for eviction once");
    }

    /// The first batch that starts at or after `offset`.
    pub(super) fn first_from(
        &self,
        stream: StreamId,
        encoding: Encoding,
        offset: Offset,
    ) -> Option<FetchedBatch> {
        let keys = (stream, encoding, offset)..=(stream, encoding, Offset(u64::MAX));
        self.0.borrow().batches.range(keys).next().map(|(_, batch)| batch.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_batches_are_dropped_and_those_with_gaps_are_not_kept() {
        let (cache, stream) = (BatchCache::new(MemoryBudget::UNLIMITED), StreamId(16));
        let encoding = Encoding {
            codec: Codec::Zstd,
            timestamps: Timestamps::CreateTime,
            shows_versions: false,
        };
        for (base, last_delta) in [(0, 0), (1, 0), (1, 0), (2, 0), (3, 0), (4, 1)] {
            let mut bytes = vec![0; BYTES_MAX / 4];
            (bytes[7], bytes[26], bytes[60]) = (base, last_delta, 1);
            cache.insert(stream, encoding, FetchedBatch(bytes.into()));
        }
        let first =
            |from| Some(cache.first_from(stream, encoding, Offset(from))?.offsets().start.0);
        assert_eq!([0, 3, 4].map(first), [Some(1), Some(3), None]);
    }
}
