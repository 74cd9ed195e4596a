//! The trims, histories and evictions of a slot in format 6, to which each write appends.
//!
//! ```text
//! slot   | head | packed trims | entries, oldest first ........... | epoch starts, ends and the rest |
//! write  |- page -|                              |- from the page of the first new entry ------------|
//!
//! entry = u8 tag | u64 words
//! ```
//!
//! The file is given room for the journal in advance. So on a full file system, a stream that was trimmed
//! before can be trimmed again.
//!
//! One checksum still covers the whole slot. A slot with only some pages of a write is therefore damaged,
//! as in the other formats, and never taken for an earlier state.

use bytes::Bytes;
use common::StreamId;
use common::disk::{PAGE_BYTES, padded};
use zerocopy::{FromBytes, IntoBytes};

use super::trim_map::TrimMap;
use super::{FORMAT_WITH_PACKED_TRIMS, HEAD_BYTES, Meta, RawMeta, StreamTrim, TRIM_BYTES};
use crate::format::evictions::Evicted;
use crate::format::flaw::CHECKED_FROM;
use crate::format::history::{HistoryList, StreamHistory};
use crate::format::manifest::Manifest;

/// The tags of entries. Those that remove something have only the stream.
const TRIM: u8 = 1;
const HISTORY: u8 = 2;
const NO_HISTORY: u8 = 3;
const EVICTION: u8 = 4;
const NO_EVICTION: u8 = 5;
const HISTORY_BYTES: usize = 41;
const EVICTION_BYTES: usize = 81;

const PAGE: usize = PAGE_BYTES as usize;
/// The journal is replaced after appending writes of this many times its capacity. Those leave most pages
/// alone, so damage there would otherwise stay.
const WRITTEN_FACTOR: usize = 8;
/// Bounds the room for appended entries, which a start must read and replay.
const SPARE_BYTES_MAX: usize = 16 << 20;

/// The packed trims and the entries of both slots. A stream's last entry of each kind counts.
#[derive(Clone, Debug)]
pub(crate) struct TrimJournal {
    entries: Vec<u8>,
    /// The length of the packed trims, with which `entries` begin.
    packed_bytes: usize,
    /// The length of `entries` before the first change.
    initial_bytes: usize,
    checksum: u32,
    /// The bytes of `entries` that each slot has.
    stored: [usize; 2],
    written_bytes: usize,
    /// The most bytes of `entries`.
    capacity: usize,
}

impl TrimJournal {
    /// Its slots take `capacity` bytes for entries, or as many as it begins with.
    pub(crate) fn new(trims: &TrimMap, history: &mut HistoryList, capacity: usize) -> Self {
        let entries = trims.0.encode();
        let mut journal = Self {
            packed_bytes: entries.len(),
            initial_bytes: 0,
            checksum: crc32c::crc32c(&entries),
            stored: [0; 2],
            written_bytes: 0,
            capacity,
            entries,
        };
        history.streams.take_changes().for_each(drop);
        history.evictions.0.take_changes().for_each(drop);
        history.streams.values().for_each(|of| journal.push_entry(HISTORY, &of.to_words()));
        history.evictions.iter().for_each(|of| journal.push_entry(EVICTION, &of.to_words()));
        let initial_bytes = journal.entries.len();
        Self { initial_bytes, capacity: capacity.max(initial_bytes), ..journal }
    }

    /// At least half as much again as it begins with, up to a limit. `plain_count` trims may be written
    /// unpacked, and those of `live_count` streams may change, and then pack worse. It grows in steps of an
    /// eighth at least.
    pub(crate) fn capacity_for(
        trims: &TrimMap,
        (plain_count, live_count): (usize, usize),
        history: &HistoryList,
    ) -> usize {
        let packed_bytes = trims.0.encoded_bytes() + live_count.min(trims.len()) * TRIM_BYTES;
        let needed = packed_bytes.max(plain_count * TRIM_BYTES)
            + history.streams.len() * HISTORY_BYTES
            + history.evictions.0.len() * EVICTION_BYTES;
        let wanted = needed + (needed / 2).min(SPARE_BYTES_MAX);
        wanted.next_multiple_of(wanted.next_power_of_two().div_ceil(8))
    }

    pub(crate) fn push(&mut self, trim: StreamTrim) {
        self.push_entry(TRIM, &trim.to_words());
    }

    /// Adds the histories and evictions that have changed.
    pub(crate) fn push_changes(&mut self, history: &mut HistoryList) {
        for (stream, change) in history.streams.take_changes() {
            match change {
                Some(history) => self.push_entry(HISTORY, &history.to_words()),
                None => self.push_entry(NO_HISTORY, &[stream.0]),
            }
        }
        for (stream, change) in history.evictions.0.take_changes() {
            match change {
                Some(evicted) => self.push_entry(EVICTION, &evicted.to_words()),
                None => self.push_entry(NO_EVICTION, &[stream.0]),
            }
        }
    }

    /// Whether a new journal, which would have `capacity`, should replace it. With 0, no slot may get room.
    pub(crate) const fn needs_compaction(&self, capacity: usize) -> bool {
        let has_changes = self.entries.len() > self.initial_bytes;
        let lacks_room = self.stored[0] == 0 || self.stored[1] == 0;
        self.entries.len() > self.capacity
            || (capacity == 0 && lacks_room && self.capacity > self.entries.len())
            || (has_changes && self.capacity < capacity)
            || self.written_bytes > WRITTEN_FACTOR * self.capacity
    }

    /// The pages that change in the slot of `meta`, by file offset. `meta` itself must have no trims.
    pub(crate) fn encode(
        &mut self,
        meta: &Meta,
        manifest: &Manifest,
        history: &HistoryList,
    ) -> Vec<(u64, Bytes)> {
        assert_eq!(meta.trims.len(), 0, "the trims are in the journal");
        let sections = [manifest.encode(), history.without_streams().encode(), Vec::new()];
        let others =
            meta.encode_as(FORMAT_WITH_PACKED_TRIMS, sections.each_ref().map(|of| &of[..]));
        let (mut head, _) = RawMeta::read_from_prefix(&others).expect("it was just encoded");
        let rest = &others[HEAD_BYTES..head.length.get() as usize];
        let length = HEAD_BYTES + self.entries.len() + rest.len();
        head.length.set(length.try_into().expect("below the limit of streams"));
        head.packed_bytes.set(self.packed_bytes as u32);
        head.entry_bytes.set((self.entries.len() - self.packed_bytes) as u32);
        let of_head = crc32c::crc32c(&head.as_bytes()[CHECKED_FROM..]);
        let with_trims = crc32c::crc32c_combine(of_head, self.checksum, self.entries.len());
        head.checksum.set(crc32c::crc32c_append(with_trims, rest));

        let stored = &mut self.stored[usize::from(meta.slot())];
        let stored = core::mem::replace(stored, self.entries.len());
        let start = (HEAD_BYTES + stored) / PAGE * PAGE;
        if start <= PAGE {
            let room =
                if stored == 0 { vec![0; self.capacity - self.entries.len()] } else { vec![] };
            return vec![(0, pages(&[head.as_bytes(), &self.entries, rest, &room]))];
        }
        let first = pages(&[head.as_bytes(), &self.entries[..PAGE - HEAD_BYTES]]);
        let last = pages(&[&self.entries[start - HEAD_BYTES..], rest]);
        self.written_bytes += first.len() + last.len();
        vec![(0, first), (start as u64, last)]
    }

    fn push_entry(&mut self, tag: u8, words: &[u64]) {
        let start = self.entries.len();
        self.entries.push(tag);
        self.entries.extend(words.iter().flat_map(|word| word.to_le_bytes()));
        self.checksum = crc32c::crc32c_append(self.checksum, &self.entries[start..]);
    }
}

/// Applies the entries to `history`, and returns their trims, oldest first. `None` if they are malformed.
pub(super) fn replay(mut entries: &[u8], history: &mut HistoryList) -> Option<Vec<StreamTrim>> {
    let mut trims = Vec::new();
    while let Some(tag) = entries.split_off_first() {
        let entries = &mut entries;
        match *tag {
            TRIM => trims.push(StreamTrim::from_words(take_words(entries)?)),
            HISTORY => {
                let new = StreamHistory::from_words(take_words(entries)?)?;
                history.streams.insert(new.trim.stream, new);
            }
            NO_HISTORY => history.streams.remove(StreamId(take_words::<1>(entries)?[0])),
            EVICTION => {
                let new = Evicted::from_words(take_words(entries)?);
                history.evictions.0.insert(new.trim.stream, new);
            }
            NO_EVICTION => history.evictions.remove(StreamId(take_words::<1>(entries)?[0])),
            _ => return None,
        }
    }
    Some(trims)
}

/// The last trim of each stream, ascending by stream.
pub(super) fn latest(mut trims: Vec<StreamTrim>) -> Vec<StreamTrim> {
    // Trims mostly come in ascending runs, which a stable sort merges.
    trims.sort_by_key(|trim| trim.stream);
    trims.reverse();
    trims.dedup_by_key(|trim| trim.stream);
    trims.reverse();
    trims
}

fn take_words<const N: usize>(bytes: &mut &[u8]) -> Option<[u64; N]> {
    let (words, _) = bytes.split_off(..N * 8)?.as_chunks();
    Some(core::array::from_fn(|at| u64::from_le_bytes(words[at])))
}

fn pages(parts: &[&[u8]]) -> Bytes {
    let mut bytes = parts.concat();
    bytes.resize(padded(bytes.len() as u64) as usize, 0);
    bytes.into()
}

#[cfg(test)]
mod tests {
    use common::archive::Eviction;
    use common::{Epoch, NodeId, Offset, Version};

    use super::*;
    use crate::format::history::Series;
    use crate::format::meta::{decode_newer, node_of};
    use crate::format::segment::EpochStart;

    /// Without their padding. Logs hold such bytes: never change them.
    const STORED: [&str; 2] = [include_str!("format-5.hex"), include_str!("format-6.hex")];

    #[test]
    fn a_stored_journal_has_the_last_entries_of_each_stream() {
        let trims = [(18, 9), (17, 5), (18, 7)].map(|(stream, through)| StreamTrim {
            stream: StreamId(stream),
            through: Version(through),
            first_offset: Offset(1),
            last_gone: Version(2),
        });
        let meta = Meta {
            generation: 3,
            node: NodeId(1),
            locked: Epoch(4),
            epochs: vec![EpochStart { epoch: Epoch(4), previous_version: Version(6) }],
            trims: Vec::new(),
            ends: Vec::new(),
            clean_shutdown: None,
        };
        let mut packed = TrimMap::default();
        packed.extend(trims[..2].to_vec());
        let mut history = HistoryList::default();
        for trim in &trims[..2] {
            let mut eviction = Eviction::empty(trim.stream, Offset(1));
            eviction.last = Version(30);
            history.evictions.evict(*trim, eviction);
            let series = Series::LOG.next();
            history.streams.insert(trim.stream, StreamHistory { series, trim: *trim });
        }
        let mut journal = TrimJournal::new(&packed, &mut history, 400);
        journal.push(trims[2]);
        history.streams.remove(StreamId(17));
        history.evictions.remove(StreamId(18));
        journal.push_changes(&mut history);
        history.stop_tracking();
        let pages = journal.encode(&meta, &Manifest::default(), &history);
        let hex = String::from_iter(pages[0].1.iter().map(|byte| format!("{byte:02x}")));
        let stored = STORED.map(|text| text.replace('\n', ""));
        assert_eq!(hex.trim_end_matches("00"), stored[1]);
        let meta = Meta { trims: trims[1..].to_vec(), ..meta };
        for (hex, history) in stored.into_iter().zip([HistoryList::default(), history]) {
            let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
            let mut slot = Vec::from_iter((0..hex.len()).step_by(2).map(byte));
            slot.resize(PAGE, 0);
            let expected = (meta.clone(), Some(Manifest::default()), history);
            assert_eq!(Meta::decode_all(&slot), Ok(expected));
        }
    }

    #[test]
    fn the_newer_of_two_intact_slots_is_decoded() {
        let history = &mut HistoryList::default();
        let mut journal = TrimJournal::new(&TrimMap::default(), history, 0);
        let [four, five, six] = [4, 5, 6].map(|generation| {
            let meta = Meta {
                generation,
                node: NodeId(7),
                locked: Epoch(1),
                epochs: Vec::new(),
                trims: Vec::new(),
                ends: Vec::new(),
                clean_shutdown: None,
            };
            journal.encode(&meta, &Manifest::default(), history)[0].1.to_vec()
        });
        let mut damaged = six.clone();
        damaged[24] ^= 1;
        let newer =
            [&four, &six, &damaged].map(|zero| Some(decode_newer([zero, &five])?.0.generation));
        assert_eq!(newer, [Some(5), Some(6), None]);
        assert_eq!([&six, &damaged].map(|slot| node_of(slot)), [Some(NodeId(7)), None]);
    }

    #[test]
    fn cut_and_unknown_entries_are_refused() {
        let history = &mut HistoryList::default();
        assert_eq!(replay(&[NO_HISTORY; 9], history), Some(Vec::new()));
        for entries in [&[NO_HISTORY; 8][..], &[TRIM; 32], &[HISTORY; 41], &[6; 9]] {
            assert_eq!(replay(entries, history), None, "{entries:?}");
        }
    }
}
