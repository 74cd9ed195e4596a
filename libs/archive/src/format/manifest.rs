//! Manifests, and the rows of their tables of streams and of objects.
//!
//! ```text
//! manifest = | "MRAR" | u32 format | u32 checksum of the rest | Manifest |
//! page     = | list of StreamRow, or list of ObjectRow |
//! ```

use core::fmt;

use bytes::Bytes;
use common::archive::ArchiveId;
use common::{Epoch, Offset, StreamId, Version, WallTime};

use super::codec::stored;
use super::object::{Extent, Times};
use super::{Codec, FORMAT, decode, encode};
use crate::{Error, ErrorKind, Result};

pub(crate) const MANIFESTS: &str = "archive/manifests";
pub(crate) const OBJECTS: &str = "archive/objects";
pub(crate) const HOLDS: &str = "archive/holds";
/// The newest manifest is found with two short listings.
const MANIFESTS_PER_FOLDER: u64 = 1000;
const MAGIC: &[u8; 4] = b"MRAR";

stored! {
    /// One state of the archive.
    struct Manifest {
        archive: ArchiveId,
        /// Counts from 1, without gaps.
        number: u64,
        /// The number of the manifest with which its archiver took over.
        term: u64,
        /// Random, so that two archivers never write the same manifest.
        writer: u64,
        history: History,
        /// The archive is complete through this version.
        version: Version,
        /// When that was the latest version.
        time: WallTime,
        /// The cluster's epoch and next stream id, for a restore.
        epoch: Epoch,
        next_stream: StreamId,
        /// If trims have overtaken the archiver, it can be restored only from this version on.
        consistent_from: Version,
        /// The number and the time of the newest manifest that has reached its `consistent_from`.
        consistent: u64,
        consistent_time: WallTime,
        /// When the last purge began.
        purged_at: WallTime,
        /// That purge has yet to check the objects that end after this version.
        purge_after: Version,
        /// The locations of the archives from which objects are still to be copied.
        origins: Vec<String>,
        stream_pages: Vec<PageRef>,
        object_pages: Vec<PageRef>,
    }
}

stored! {
    /// Tells one history of one cluster from all others.
    #[derive(Copy)]
    struct History {
        /// The commit time of the catalog's first record; zero while it has none.
        log_id: u64,
        /// The version of the last restore or salvage.
        fork: Version,
    }
}

stored! {
    /// The name of a data object or a page.
    #[derive(Copy, PartialOrd, Ord)]
    struct Name {
        term: u64,
        random: u64,
    }
}

stored! {
    #[derive(Copy)]
    struct PageRef {
        name: Name,
        checksum: u32,
    }
}

stored! {
    /// A stream that has had records.
    #[derive(Copy)]
    struct StreamRow {
        stream: StreamId,
        /// Whether log servers must keep it on their disks.
        is_pinned: bool,
        end: Position,
        /// The latest trim. A purge moves it to `staged`, and the next one to `removed`, so an earlier
        /// version can be restored in between.
        trim: Trim,
        staged: Trim,
        /// Objects may lack the blocks of this trim.
        removed: Trim,
        /// The last purge removes the blocks in `(purge_after, purged.through]`.
        purge_after: Version,
        purged: Trim,
    }
}

stored! {
    /// A place between two blocks of a stream.
    #[derive(Copy)]
    struct Position {
        /// The version of the block before it.
        version: Version,
        offset: Offset,
        /// The size of all blocks that were ever archived before it.
        bytes: u64,
    }
}

stored! {
    #[derive(Copy)]
    struct Trim {
        /// Inclusive.
        through: Version,
        first_offset: Offset,
        /// What allowed the trim, such as a snapshot or a cursor's move, is committed at or below this
        /// version.
        noted_at: Version,
    }
}

stored! {
    /// A data object. It has all blocks after the previous object, through its version.
    #[derive(Copy)]
    struct ObjectRow {
        /// Its first block is above this version.
        after: Version,
        through: Version,
        name: Name,
        /// Zero, or its place in the manifest's `origins`, counted from 1.
        origin: u32,
        /// How often its blocks were merged.
        level: u32,
        /// The end of its head is the end of the object.
        head: Extent,
        times: Times,
        streams: StreamFilter,
    }
}

stored! {
    /// The streams that an object may have: a bit for each system stream, and 240 that the others share.
    #[derive(Copy)]
    struct StreamFilter {
        low: u128,
        high: u128,
    }
}

impl Manifest {
    pub(crate) fn name(number: u64) -> String {
        format!("{MANIFESTS}/{:07}/{number:010}", number / MANIFESTS_PER_FOLDER)
    }

    pub(crate) const fn is_consistent(&self) -> bool {
        self.version.0 >= self.consistent_from.0
    }

    pub(crate) fn encode(&self) -> Bytes {
        let body = encode(self);
        [MAGIC, &FORMAT.to_le_bytes(), &crc32c::crc32c(&body).to_le_bytes(), &body[..]]
            .concat()
            .into()
    }

    pub(crate) fn decode(number: u64, bytes: &[u8]) -> Result<Self> {
        let damaged =
            || Error::damaged(Self::name(number), "it is not that manifest, or fails its checksum");
        let mut rest = bytes.strip_prefix(MAGIC).ok_or_else(damaged)?;
        let (format, checksum) =
            u32::take(&mut rest).zip(u32::take(&mut rest)).ok_or_else(damaged)?;
        if format != FORMAT {
            let what =
                format!("{} has format {format}; it needs a newer release", Self::name(number));
            return Err(ErrorKind::UnknownFormat.with(what));
        }
        decode::<Self>(rest, checksum).filter(|found| found.number == number).ok_or_else(damaged)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{OBJECTS}/{:010}/{:016x}", self.term, self.random)
    }
}

impl Name {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (term, random) = text.strip_prefix(OBJECTS)?.strip_prefix('/')?.split_once('/')?;
        let name = Self { term: term.parse().ok()?, random: u64::from_str_radix(random, 16).ok()? };
        (name.to_string() == text).then_some(name)
    }
}

impl Trim {
    /// Where the stream starts after it. The size is unknown.
    pub(crate) const fn position(self) -> Position {
        Position { version: self.through, offset: self.first_offset, bytes: 0 }
    }
}

impl ObjectRow {
    pub(crate) const fn bytes(&self) -> u64 {
        self.head.range().end
    }
}

impl StreamFilter {
    pub(crate) const BITS: usize = 256;

    pub(crate) const fn bit(stream: StreamId) -> usize {
        let first = StreamId::FIRST_USER.0;
        (if stream.is_system() { stream.0 } else { first + stream.0 % (Self::BITS as u64 - first) })
            as usize
    }

    pub(crate) fn of(streams: impl Iterator<Item = StreamId>) -> Self {
        let mut halves = [0; 2];
        streams.map(Self::bit).for_each(|bit| halves[bit / 128] |= 1 << (bit % 128));
        Self { low: halves[0], high: halves[1] }
    }

    pub(crate) const fn has_bit(self, bit: usize) -> bool {
        [self.low, self.high][bit / 128] >> (bit % 128) & 1 == 1
    }

    pub(crate) const fn may_have(self, stream: StreamId) -> bool {
        self.has_bit(Self::bit(stream))
    }
}
