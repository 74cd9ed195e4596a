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

use common::archive::{ArchiveId, Eviction};
use common::{Offset, StreamId, Version, WallTime};

use super::meta::StreamTrim;
use super::tracked::Tracked;

/// The streams whose oldest live blocks are only in the archive.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(crate) struct Evictions(pub(super) Tracked<Evicted>);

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

    pub(super) const fn to_words(self) -> [u64; 10] {
        let [stream, through, first, gone] = self.trim.to_words();
        let Eviction { archive, last, base_offset, end_offset, bytes, commit_time, .. } =
            self.eviction;
        [
            stream,
            through,
            first,
            gone,
            archive.0,
            last.0,
            base_offset.0,
            end_offset.0,
            bytes,
            commit_time.0,
        ]
    }

    pub(super) fn from_words(words: [u64; 10]) -> Self {
        let [stream, through, first, gone, archive, last, base, end, bytes, time] = words;
        let mut eviction = Eviction::empty(StreamId(stream), Offset(base));
        eviction.archive = ArchiveId::new(archive);
        eviction.last = Version(last);
        eviction.end_offset = Offset(end);
        eviction.bytes = bytes;
        eviction.commit_time = WallTime(time);
        Self { trim: StreamTrim::from_words([stream, through, first, gone]), eviction }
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

    pub(super) const fn to_words(self) -> [u64; 4] {
        [self.stream.0, self.through.0, self.first_offset.0, self.last_gone.0]
    }

    pub(super) const fn from_words([stream, through, first_offset, last_gone]: [u64; 4]) -> Self {
        Self {
            stream: StreamId(stream),
            through: Version(through),
            first_offset: Offset(first_offset),
            last_gone: Version(last_gone),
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
        let Some(&Evicted { trim, eviction }) = self.get(stream) else { return };
        if through >= eviction.last {
            self.remove(stream);
        } else if through > trim.through {
            assert!(
                (trim.first_offset..eviction.end_offset).contains(&first_offset),
                "I12: {trim:?} goes to {first_offset} within {eviction:?}"
            );
            let last_gone = if first_offset > trim.first_offset { through } else { trim.last_gone };
            let trim = StreamTrim { stream, through, first_offset, last_gone };
            self.0.insert(stream, Evicted { trim, eviction });
        }
    }

    pub(crate) fn remove(&mut self, stream: StreamId) {
        self.0.remove(stream);
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        self.iter().flat_map(|of| of.to_words()).flat_map(u64::to_le_bytes).collect()
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (words, []) = bytes.as_chunks() else { return None };
        let words: Vec<u64> = words.iter().copied().map(u64::from_le_bytes).collect();
        let (entries, []) = words.as_chunks() else { return None };
        let entries = entries.iter().copied().map(Evicted::from_words);
        Some(Self(entries.map(|of| (of.trim.stream, of)).collect()))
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
