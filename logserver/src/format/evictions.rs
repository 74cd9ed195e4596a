//! The list of evicted streams, which meta format 4 appends to format 3.
//!
//! The log takes an eviction for a trim, so an evicted stream's real trim is here.
//!
//! ```text
//! off size field                    off size field
//!   0  32  trim     as in `meta`     48   8  base offset
//!  32   8  archive  its id           56   8  end offset
//!  40   8  last     version          64   8  bytes
//!                                    72   8  commit time
//! ```

use std::collections::BTreeMap;

use common::archive::{ArchiveId, Eviction};
use common::{Offset, StreamId, Version, WallTime};

use super::meta::StreamTrim;

/// The streams whose oldest live blocks are only in the archive.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(crate) struct Evictions(BTreeMap<StreamId, Evicted>);

/// The blocks in `(trim.through, eviction.last]` are only in the archive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Evicted {
    pub(crate) trim: StreamTrim,
    pub(crate) eviction: Eviction,
}

impl Evicted {
    /// The estimated bytes that are not trimmed.
    pub(crate) fn bytes(&self) -> u64 {
        self.eviction.bytes_from(self.trim.first_offset)
    }
}

impl StreamTrim {
    /// The start of a stream that has lost nothing.
    pub(crate) const fn none(stream: StreamId) -> Self {
        Self {
            stream,
            through: Version::ZERO,
            first_offset: Offset::ZERO,
            last_gone: Version::ZERO,
        }
    }

    /// Where a stream starts on the disk after an eviction.
    pub(crate) const fn after(eviction: &Eviction) -> Self {
        let Eviction { stream, last, end_offset, .. } = *eviction;
        Self { stream, through: last, first_offset: end_offset, last_gone: last }
    }
}

impl Evictions {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn get(&self, stream: StreamId) -> Option<&Evicted> {
        self.0.get(&stream)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Evicted> {
        self.0.values()
    }

    /// Adds an eviction of a stream that starts on the disk at `start`. The order of evictions and trims
    /// does not matter.
    pub(crate) fn evict(&mut self, start: StreamTrim, eviction: Eviction) {
        if eviction.last > start.through {
            let trim = self.get(start.stream).map_or(start, |old| old.trim);
            self.0.insert(start.stream, Evicted { trim, eviction });
        }
    }

    pub(crate) fn trim(&mut self, stream: StreamId, through: Version, first_offset: Offset) {
        let Some(Evicted { trim, eviction }) = self.0.get_mut(&stream) else { return };
        if through >= eviction.last {
            self.remove(stream);
        } else if through > trim.through {
            assert!(
                (trim.first_offset..eviction.end_offset).contains(&first_offset),
                "I12: {trim:?} goes to {first_offset} within {eviction:?}"
            );
            let last_gone = if first_offset > trim.first_offset { through } else { trim.last_gone };
            *trim = StreamTrim { stream, through, first_offset, last_gone };
        }
    }

    pub(crate) fn remove(&mut self, stream: StreamId) {
        self.0.remove(&stream);
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let words = self.iter().flat_map(|Evicted { trim, eviction: of }| {
            let trim = [trim.stream.0, trim.through.0, trim.first_offset.0, trim.last_gone.0];
            let offsets = [of.base_offset.0, of.end_offset.0];
            [&trim[..], &[of.archive.0, of.last.0], &offsets, &[of.bytes, of.commit_time.0]]
                .concat()
        });
        words.flat_map(u64::to_le_bytes).collect()
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (words, []) = bytes.as_chunks() else { return None };
        let words: Vec<u64> = words.iter().copied().map(u64::from_le_bytes).collect();
        let (entries, []) = words.as_chunks() else { return None };
        let decode =
            |&[stream, through, first, gone, archive, last, base, end, bytes, time]: &[u64; 10]| {
                let stream = StreamId(stream);
                let mut eviction = Eviction::empty(stream, Offset(base));
                (eviction.archive, eviction.last) = (ArchiveId::new(archive), Version(last));
                (eviction.end_offset, eviction.bytes) = (Offset(end), bytes);
                eviction.commit_time = WallTime(time);
                let (through, first_offset, last_gone) =
                    (Version(through), Offset(first), Version(gone));
                (
                    stream,
                    Evicted {
                        trim: StreamTrim { stream, through, first_offset, last_gone },
                        eviction,
                    },
                )
            };
        Some(Self(entries.iter().map(decode).collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STREAM: StreamId = StreamId(17);

    fn eviction() -> Eviction {
        let mut eviction = Eviction::empty(STREAM, Offset(0));
        (eviction.archive, eviction.last) = (ArchiveId::new(7), Version(50));
        (eviction.end_offset, eviction.bytes, eviction.commit_time) =
            (Offset(10), 600, WallTime(99));
        eviction
    }

    #[test]
    fn the_format_is_frozen_and_a_trim_past_the_eviction_ends_it() {
        let mut list = Evictions::default();
        list.evict(StreamTrim::none(STREAM), eviction());
        list.trim(STREAM, Version(20), Offset(4));
        list.trim(STREAM, Version(25), Offset(4));
        let words = [17, 25, 4, 20, 7, 50, 0, 10, 600, 99];
        let bytes = Vec::from_iter(words.into_iter().flat_map(u64::to_le_bytes));
        assert_eq!((list.encode(), list.get(STREAM).unwrap().bytes()), (bytes.clone(), 360));
        assert_eq!(Evictions::decode(&bytes).as_ref(), Some(&list));
        assert!((1..bytes.len()).all(|length| Evictions::decode(&bytes[..length]).is_none()));
        list.trim(STREAM, Version(50), Offset(10));
        assert!(list.is_empty());
    }
}
