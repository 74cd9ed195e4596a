//! The trims of a slot in format 5, to which each write appends.
//!
//! ```text
//! slot   | head | trims, oldest first ............................ | epoch starts, ends and the rest |
//! write  |- page -|                              |- from the page of the first new trim -------------|
//! ```
//!
//! The file is given room for the journal in advance, by the number of streams. So on a full file system, a
//! stream that was trimmed before can be trimmed again.
//!
//! One checksum still covers the whole slot. A slot with only some pages of a write is therefore damaged,
//! as in the other formats, and never taken for an earlier state.

use bytes::Bytes;
use common::disk::{PAGE_BYTES, padded};
use zerocopy::{FromBytes, IntoBytes};

use super::{FORMAT_WITH_JOURNAL, HEAD_BYTES, Meta, RawMeta, RawTrim, StreamTrim, TRIM_BYTES};
use crate::format::flaw::CHECKED_FROM;
use crate::format::history::HistoryList;
use crate::format::manifest::Manifest;

const PAGE: usize = PAGE_BYTES as usize;
/// The journal is replaced after appending writes of this many times its size. Those leave most pages alone,
/// so damage there would otherwise stay.
const WRITTEN_FACTOR: usize = 8;
/// Opening reads a slot at once.
const SPARE_BYTES_MAX: usize = 16 << 20;

/// The encoded trims of both slots. A stream's last one counts.
#[derive(Clone, Debug, Default)]
pub(crate) struct TrimJournal {
    entries: Vec<u8>,
    checksum: u32,
    /// The bytes of `entries` that each slot has.
    stored: [usize; 2],
    written_bytes: usize,
    /// The most bytes of `entries`.
    capacity: usize,
}

impl TrimJournal {
    pub(crate) fn new<'a>(trims: impl Iterator<Item = &'a StreamTrim>) -> Self {
        let mut journal = Self::default();
        trims.for_each(|trim| journal.push(trim));
        journal.capacity = capacity(journal.entries.len() / TRIM_BYTES);
        journal
    }

    pub(crate) fn push(&mut self, trim: &StreamTrim) {
        let raw = RawTrim::from(trim);
        self.entries.extend_from_slice(raw.as_bytes());
        self.checksum = crc32c::crc32c_append(self.checksum, raw.as_bytes());
    }

    /// Whether a journal with only the last trim of each stream should replace it.
    pub(crate) const fn needs_compaction(&self, stream_count: usize) -> bool {
        self.entries.len() > self.capacity
            || self.capacity != capacity(stream_count)
            || self.written_bytes > WRITTEN_FACTOR * self.entries.len()
    }

    /// The pages that change in the slot of `meta`, by file offset. `meta` itself must have no trims.
    pub(crate) fn encode(
        &mut self,
        meta: &Meta,
        manifest: &Manifest,
        history: &HistoryList,
    ) -> Vec<(u64, Bytes)> {
        assert_eq!(meta.trims.len(), 0, "the trims are in the journal");
        let sections = [manifest.encode(), history.encode(), history.evictions.encode()];
        let others = meta.encode_as(FORMAT_WITH_JOURNAL, sections.each_ref().map(|of| &of[..]));
        let (mut head, _) = RawMeta::read_from_prefix(&others).expect("it was just encoded");
        let rest = &others[HEAD_BYTES..head.length.get() as usize];
        let length = HEAD_BYTES + self.entries.len() + rest.len();
        head.length.set(length.try_into().expect("below the limit of streams"));
        head.trim_count.set((self.entries.len() / TRIM_BYTES) as u32);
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
}

/// The last trim of each stream, ascending by stream.
pub(super) fn latest(mut trims: Vec<StreamTrim>) -> Vec<StreamTrim> {
    trims.reverse();
    trims.sort_by_key(|trim| trim.stream);
    trims.dedup_by_key(|trim| trim.stream);
    trims
}

/// At least half as much again as the streams need, up to a limit. It grows in steps of an eighth at least.
const fn capacity(stream_count: usize) -> usize {
    let needed = stream_count * TRIM_BYTES;
    let wanted = needed + if needed / 2 < SPARE_BYTES_MAX { needed / 2 } else { SPARE_BYTES_MAX };
    wanted.next_multiple_of(wanted.next_power_of_two().div_ceil(8))
}

fn pages(parts: &[&[u8]]) -> Bytes {
    let mut bytes = parts.concat();
    bytes.resize(padded(bytes.len() as u64) as usize, 0);
    bytes.into()
}

#[cfg(test)]
mod tests {
    use common::{Epoch, NodeId, Offset, StreamId, Version};

    use super::*;
    use crate::format::segment::EpochStart;

    /// Without its padding. Logs hold such bytes: never change them.
    const STORED: &str = include_str!("format-5.hex");

    #[test]
    fn a_stored_journal_has_the_last_trim_of_each_stream() {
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
        let pages = TrimJournal::new(trims.iter()).encode(
            &meta,
            &Manifest::default(),
            &HistoryList::default(),
        );
        let hex = String::from_iter(pages[0].1.iter().map(|byte| format!("{byte:02x}")));
        assert_eq!(hex.trim_end_matches("00"), STORED.replace('\n', ""));
        assert_eq!(Meta::decode(&pages[0].1), Ok(Meta { trims: trims[1..].to_vec(), ..meta }));
    }
}
