//! The list of history files and of their streams, which meta format 3 appends to format 2.
//!
//! A *history file* has the layout of a compacted segment. It holds blocks of streams that have moved to this
//! log server, from before their move. The files of one move form a *series*, in which versions ascend.
//!
//! ```text
//! history = u64 stream count | u64 file count | inbound move (40) | streams (40 each) | files (16 each)
//!
//! inbound move                                 stream
//! off size field                               off size field
//!   0   8  series    0 without a move            0  32  trim     as in `meta`
//!   8   8  from      placement fingerprint      32   8  series
//!  16   8  to        placement fingerprint
//!  24   8  through   version, inclusive        file
//!  32   8  attached  0 or 1                      0   8  segment  2^62 + 2^32 * series + number
//!                                                8   8  hash     of its last frame
//! ```

use core::ops::RangeInclusive;
use std::collections::BTreeMap;

use common::placement::Placement;
use common::{SegmentId, Version};

use super::evictions::Evictions;
use super::meta::StreamTrim;
use super::tracked::Tracked;

const NUMBER_BITS: u32 = 32;
const SERIES_MAX: u64 = (SegmentId::FIRST_HISTORY.0 >> NUMBER_BITS) - 1;

/// Segments whose versions ascend with their ids: those of the log, or the history files of one move.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Series(u64);

/// The history that a log server must have.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(crate) struct HistoryList {
    pub(crate) inbound: Option<InboundMove>,
    pub(crate) streams: Tracked<StreamHistory>,
    /// Each file with the hash of its last frame, which a compaction keeps.
    pub(crate) files: BTreeMap<SegmentId, u32>,
    /// These follow the list in the meta.
    pub(crate) evictions: Evictions,
}

/// The part of a stream that is not in the log. The stream's entry among the meta's trims says where its log
/// starts, and is [`RELEASED`](super::meta::RELEASED) until the history is attached.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct StreamHistory {
    /// Files of other series may still have blocks of the stream, from an earlier move. They are not live.
    pub(crate) series: Series,
    /// The stream's real trim.
    pub(crate) trim: StreamTrim,
}

/// A move whose streams are being copied to this log server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct InboundMove {
    pub(crate) series: Series,
    pub(crate) placements: Placements,
    /// The files are complete through this committed version.
    pub(crate) through: Version,
    /// Whether the log continues these streams, in an epoch that is not known to be published.
    pub(crate) is_attached: bool,
}

/// The fingerprints of the placements before and after a move.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Placements {
    pub(crate) from: u64,
    pub(crate) to: u64,
}

impl Placements {
    pub(crate) fn new(from: &Placement, to: &Placement) -> Self {
        Self { from: from.fingerprint(), to: to.fingerprint() }
    }
}

impl Series {
    /// The segments of the log.
    pub(crate) const LOG: Self = Self(0);

    pub(crate) const fn of(id: SegmentId) -> Self {
        Self(id.0.saturating_sub(SegmentId::FIRST_HISTORY.0) >> NUMBER_BITS)
    }

    pub(crate) const fn next(self) -> Self {
        Self(self.0 + 1)
    }

    /// The ids of a series of history files.
    pub(crate) const fn ids(self) -> RangeInclusive<SegmentId> {
        let base = SegmentId::FIRST_HISTORY.0 + (self.0 << NUMBER_BITS);
        SegmentId(base + 1)..=SegmentId(base + u32::MAX as u64)
    }

    fn decode(number: u64) -> Option<Self> {
        (1..=SERIES_MAX).contains(&number).then_some(Self(number))
    }
}

impl StreamHistory {
    pub(super) const fn to_words(self) -> [u64; 5] {
        let [stream, through, first_offset, last_gone] = self.trim.to_words();
        [stream, through, first_offset, last_gone, self.series.0]
    }

    pub(super) fn from_words([trim @ .., series]: [u64; 5]) -> Option<Self> {
        Some(Self { series: Series::decode(series)?, trim: StreamTrim::from_words(trim) })
    }
}

impl HistoryList {
    pub(crate) fn is_empty(&self) -> bool {
        self.inbound.is_none() && self.streams.is_empty() && self.files.is_empty()
    }

    /// For a meta that has no journal.
    pub(crate) fn stop_tracking(&mut self) {
        self.streams.stop_tracking();
        self.evictions.0.stop_tracking();
    }

    /// What a journal does not have.
    pub(super) fn without_streams(&self) -> Self {
        Self { inbound: self.inbound, files: self.files.clone(), ..Self::default() }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let inbound = self.inbound.map_or([0; 5], |of| {
            [of.series.0, of.placements.from, of.placements.to, of.through.0, of.is_attached.into()]
        });
        let streams = self.streams.values().flat_map(|of| of.to_words());
        let files = self.files.iter().flat_map(|(id, hash)| [id.0, u64::from(*hash)]);
        let counts = [self.streams.len() as u64, self.files.len() as u64];
        let words = counts.into_iter().chain(inbound).chain(streams).chain(files);
        words.flat_map(u64::to_le_bytes).collect()
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (words, []) = bytes.as_chunks() else { return None };
        let words: Vec<u64> = words.iter().copied().map(u64::from_le_bytes).collect();
        let (&[stream_count, file_count, series, from, to, through, attached], words) =
            words.split_first_chunk()?;
        let (streams, files) =
            words.split_at_checked(usize::try_from(stream_count.checked_mul(5)?).ok()?)?;
        let (files, []) = files.as_chunks::<2>() else { return None };
        let inbound = match series {
            0 => None,
            _ => Some(InboundMove {
                series: Series::decode(series)?,
                placements: Placements { from, to },
                through: Version(through),
                is_attached: attached != 0,
            }),
        };
        let mut list = Self { inbound, ..Self::default() };
        for words in streams.as_chunks().0 {
            let history = StreamHistory::from_words(*words)?;
            list.streams.insert(history.trim.stream, history);
        }
        for &[id, hash] in files {
            Series::decode(Series::of(SegmentId(id)).0)?;
            list.files.insert(SegmentId(id), u32::try_from(hash).ok()?);
        }
        let counts = (list.streams.len() as u64, list.files.len() as u64);
        (counts == (stream_count, file_count)).then_some(list)
    }
}

#[cfg(test)]
mod tests {
    use common::{Offset, StreamId};

    use super::*;

    #[test]
    fn the_format_is_frozen_and_a_cut_list_is_refused() {
        let (series, stream) = (Series::LOG.next().next(), StreamId(17));
        let trim = StreamTrim {
            stream,
            through: Version(9),
            first_offset: Offset(4),
            last_gone: Version(8),
        };
        let list = HistoryList {
            inbound: Some(InboundMove {
                series,
                placements: Placements { from: 5, to: 6 },
                through: Version(70),
                is_attached: true,
            }),
            streams: Tracked::from_iter([(stream, StreamHistory { series, trim })]),
            files: [(*series.ids().start(), 0xabcd)].into(),
            evictions: Evictions::default(),
        };
        let words = [1, 1, 2, 5, 6, 70, 1, 17, 9, 4, 8, 2, 0x4000_0002_0000_0001, 0xabcd];
        let bytes = Vec::from_iter(words.into_iter().flat_map(u64::to_le_bytes));
        assert_eq!(list.encode(), bytes);
        assert_eq!(HistoryList::decode(&bytes), Some(list));
        assert!((0..bytes.len()).all(|length| HistoryList::decode(&bytes[..length]).is_none()));
    }
}
