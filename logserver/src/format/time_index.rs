//! The time index of a sealed segment: its [zones](super::zones), in the pages after the index pages.
//!
//! ```text
//! head (48) | rows, by stream and then version: see `rows` | padding
//!
//! off size field                            off size field
//!   0   4  magic            "MRTI"           20   4  last hash       of the segment
//!   4   4  checksum         over 8..length   24   8  node
//!   8   2  format version   FORMAT           32   8  segment
//!  10   2  zero                              40   4  contents        checksum, as in an index page
//!  12   4  length           without padding  44   4  zero
//!  16   4  rows             count
//!
//! row: stream | last version | commit time: minimum, width | event time: minimum, width
//! ```
//!
//! The index is optional, and no other structure points to it. If a segment has no valid time index,
//! time-bounded pulls scan the segment.

use bytes::Bytes;
use common::disk::padded;
use common::{StreamId, TimeRange, Version};
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::contents::PageOwner;
use super::flaw::{check, read};
use super::rows::{Rows, bisect};
use super::segment::{SegmentError, sealed_pages};
use super::zones::{Interval, ZoneRow, Zones};

const MAGIC: [u8; 4] = *b"MRTI";
const FORMAT: u16 = 1;
const HEAD_BYTES: usize = size_of::<RawHead>();

const _: () = assert!(HEAD_BYTES == 48, "as drawn above");

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct TimeIndex {
    rows: Rows<6>,
    /// The union of all rows.
    bounds: Option<ZoneRow>,
}

impl TimeIndex {
    pub(crate) fn new(zones: &Zones) -> Self {
        let rows = zones.streams().flat_map(|stream| {
            zones.rows(stream, Version::ZERO).map(move |row| encode_row(stream, row))
        });
        Self::of_rows(Rows::new(&Vec::from_iter(rows)))
    }

    fn of_rows(rows: Rows<6>) -> Self {
        let bounds = (0..rows.len()).map(|at| decode_row(rows.row(at))).reduce(ZoneRow::union);
        Self { rows, bounds }
    }

    /// An upper bound of the encoded size, in whole pages.
    pub(crate) const fn bytes_max(row_count: usize) -> u64 {
        padded((HEAD_BYTES + Rows::<6>::bytes_max(row_count)) as u64)
    }

    /// Encodes the index in whole pages. `last_hash` depends on all frames of the segment, so an index that
    /// is left over from other records is never accepted.
    pub(crate) fn encode(&self, owner: PageOwner, last_hash: u32) -> Bytes {
        let head = RawHead {
            magic: MAGIC,
            checksum: U32::ZERO,
            format: FORMAT.into(),
            zero: U16::ZERO,
            length: ((HEAD_BYTES + self.rows.encoded_bytes()) as u32).into(),
            row_count: (self.rows.len() as u32).into(),
            owner: RawOwner::new(owner, last_hash),
            zero_too: U32::ZERO,
        };
        let mut bytes = head.as_bytes().to_vec();
        self.rows.encode(&mut bytes);
        sealed_pages(bytes)
    }

    /// `None` if the pages do not start with this segment's index. `Flaw::Short` says how much to read.
    pub(crate) fn decode(
        pages: &[u8],
        owner: PageOwner,
        last_hash: u32,
    ) -> Result<Option<Self>, SegmentError> {
        let owner = RawOwner::new(owner, last_hash);
        let head = read::<RawHead>(pages).filter(|head| head.magic == MAGIC && head.owner == owner);
        let Some(head) = head else { return Ok(None) };
        let length = HEAD_BYTES.max(head.length.get() as usize);
        check(pages, length, MAGIC, FORMAT)?;
        // A copy, so that the read buffer does not stay in memory.
        let rows = Bytes::copy_from_slice(&pages[HEAD_BYTES..length]);
        let rows = Rows::decode(&rows, head.row_count.get() as usize);
        let rows = rows.ok_or(SegmentError::Contradiction { what: "length and counts" })?;
        Ok(Some(Self::of_rows(rows)))
    }

    /// Whether `range` overlaps the interval from the segment's minimum time to its maximum.
    pub(crate) fn overlaps(&self, range: TimeRange) -> bool {
        self.bounds.is_some_and(|bounds| bounds.overlaps(range))
    }

    /// As [`Zones::rows`].
    pub(crate) fn rows(&self, stream: StreamId, after: Version) -> impl Iterator<Item = ZoneRow> {
        let rows = &self.rows;
        let is_before = |at| (rows.number(at, 0), rows.number(at, 1)) <= (stream.0, after.0);
        let rest = (bisect(0..rows.len(), is_before)..rows.len()).map(|at| rows.row(at));
        rest.take_while(move |row| row[0] == stream.0).map(decode_row)
    }

    pub(crate) const fn memory_bytes(&self) -> usize {
        self.rows.memory_bytes()
    }
}

const fn encode_row(stream: StreamId, ZoneRow { last, commits, events }: ZoneRow) -> [u64; 6] {
    const fn width(of: Interval) -> u64 {
        of.max_us.wrapping_sub(of.min_us) as u64
    }
    [stream.0, last.0, commits.min_us as u64, width(commits), events.min_us as u64, width(events)]
}

fn decode_row(row: [u64; 6]) -> ZoneRow {
    let interval = |at: usize| Interval {
        min_us: row[at] as i64,
        max_us: row[at].wrapping_add(row[at + 1]) as i64,
    };
    ZoneRow { last: Version(row[1]), commits: interval(2), events: interval(4) }
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawHead {
    magic: [u8; 4],
    checksum: U32,
    format: U16,
    zero: U16,
    length: U32,
    row_count: U32,
    owner: RawOwner,
    zero_too: U32,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned, PartialEq)]
#[repr(C)]
struct RawOwner {
    last_hash: U32,
    node: U64,
    segment: U64,
    contents: U32,
}

impl RawOwner {
    fn new(owner: PageOwner, last_hash: u32) -> Self {
        Self {
            last_hash: last_hash.into(),
            node: owner.node.0.into(),
            segment: owner.segment.0.into(),
            contents: owner.contents.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use common::{NodeId, SegmentId};

    use super::*;

    const OWNER: PageOwner = PageOwner { node: NodeId(1), segment: SegmentId(2), contents: 3 };
    const HASH: u32 = 4;

    fn sample() -> TimeIndex {
        let row = |last, min_us, max_us| {
            let (commits, events) =
                (Interval { min_us: 5, max_us: 11 }, Interval { min_us, max_us });
            encode_row(StreamId(17), ZoneRow { last: Version(last), commits, events })
        };
        TimeIndex::of_rows(Rows::new(&[row(10, -9, -2), row(30, -1, 8)]))
    }

    #[test]
    fn format_1_is_frozen() {
        let checked = [
            [1, 110, 2, HASH, 1, 0, 2, 0, 3, 0].map(u32::to_le_bytes).as_flattened(),
            [17, 10, 5, 6, -9, 7].map(i64::to_le_bytes).as_flattened(),
            &[0, 1, 0, 0, 1, 1, 0, 0],
            &[0, 0, 0, 20, 8, 2],
        ]
        .concat();
        let mut page = [b"MRTI", &crc32c::crc32c(&checked).to_le_bytes(), &checked[..]].concat();
        page.resize(4096, 0);
        assert_eq!(sample().encode(OWNER, HASH), page);
        assert_eq!(TimeIndex::decode(&page, OWNER, HASH), Ok(Some(sample())));
    }

    #[test]
    fn a_damaged_or_foreign_index_is_never_used() {
        let page = sample().encode(OWNER, HASH);
        for bit in 0..110 * 8 {
            let mut page = page.to_vec();
            page[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(TimeIndex::decode(&page, OWNER, HASH).unwrap_or(None), None, "bit {bit}");
        }
        assert_eq!(TimeIndex::decode(&page, OWNER, HASH + 1), Ok(None));
        assert_eq!(TimeIndex::decode(&page, PageOwner { contents: 0, ..OWNER }, HASH), Ok(None));
    }
}
