//! Manifests, and the rows of their tables of streams and of gaps.
//!
//! ```text
//! manifest = | "MRAR" | u32 format | u32 checksum of the rest | Manifest |
//! page     = | list of StreamRow, or list of GapRow |
//! ```

use core::fmt;

use bytes::Bytes;
use common::archive::ArchiveId;
use common::{Epoch, Offset, StreamId, Version, WallTime};

use super::codec::stored;
use super::home::Home;
use super::{Codec, FORMAT, encode};

pub(crate) const MANIFESTS: &str = "archive/manifests";
pub(crate) const OBJECTS: &str = "archive/objects";
pub(crate) const HOLDS: &str = "archive/holds";
pub(crate) const PROBE: &str = "archive/probe";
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
        /// The root of the index; in format 1, the pages of the table of objects.
        object_pages: Vec<PageRef>,
        /// Format 1 ends before this field. It and all later ones are then zero or empty.
        has_index: bool,
        gap_pages: Vec<PageRef>,
        written_at: WallTime,
        /// The `writer` and the `version` of the previous manifest.
        previous_writer: u64,
        previous_version: Version,
        /// The cluster that has one of these nodes may write to the archive.
        owners: Vec<Home>,
        /// The archives from which it was moved or forked. Evictions may name them.
        ancestors: Vec<Ancestor>,
        /// The location from which it was forked, until it has all evicted blocks.
        source: String,
        /// The location to which it was moved. Nothing is archived here any more.
        moved_to: String,
        /// The objects and pages that this manifest lists for the first time, and no longer.
        added: Vec<Name>,
        dropped: Vec<Name>,
        upkeep: UpkeepPosition,
    }
}

stored! {
    #[derive(Copy)]
    struct Ancestor {
        archive: ArchiveId,
        /// Its later versions may be of another history.
        through: Version,
    }
}

stored! {
    /// Where the next archiver continues the work in the background.
    #[derive(Copy)]
    struct UpkeepPosition {
        /// What the manifests through this number have dropped is deleted.
        collected: u64,
        directories_after: Version,
        blocks_after: Version,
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
        /// The number of the manifest that added it; in format 1, that manifest's term.
        folder: u64,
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
    pub struct Position {
        /// The version of the block before it.
        version: Version,
        /// The offset after that block.
        offset: Offset,
        /// The size of all blocks that were ever archived before it.
        bytes: u64,
    }
}

stored! {
    /// A trim of a stream, as a capture has seen it.
    #[derive(Copy)]
    pub struct Trim {
        /// Inclusive.
        through: Version,
        /// The first offset that is left.
        first_offset: Offset,
        /// What allowed the trim, such as a snapshot or a cursor's move, is committed at or below this
        /// version.
        noted_at: Version,
    }
}

stored! {
    /// Records of a stream that were trimmed before they were archived. The versions between `after` and
    /// `trim.noted_at` cannot be restored without loss.
    #[derive(Copy)]
    struct GapRow {
        /// Counts up, so that new gaps change only the last page.
        number: u64,
        stream: StreamId,
        after: Version,
        trim: Trim,
    }
}

/// Why some bytes are not the expected manifest.
pub(crate) enum DecodeError {
    Damaged,
    UnknownFormat(u32),
}

impl Manifest {
    /// Of an archive that has nothing yet.
    pub(crate) fn first(archive: ArchiveId, time: WallTime) -> Self {
        Self { archive, time, purged_at: time, purge_after: Version::MAX, ..Self::default() }
    }

    /// The [`Home::fork`] of the cluster whose history it has, once it has one.
    pub(crate) fn owner_fork(&self) -> Option<u32> {
        let fork = self.owners.iter().map(|owner| owner.fork).max().unwrap_or(0);
        (self.history.log_id != 0).then_some(fork)
    }

    pub(crate) fn name(number: u64) -> String {
        format!("{MANIFESTS}/{:07}/{number:010}", number / MANIFESTS_PER_FOLDER)
    }

    pub(crate) const fn is_consistent(&self) -> bool {
        self.version.0 >= self.consistent_from.0
    }

    /// Whether this archive answers for the blocks through `version` that were evicted to `archive`.
    pub(crate) fn continues(&self, archive: ArchiveId, version: Version) -> bool {
        let is_it =
            |ancestor: &Ancestor| ancestor.archive == archive && version <= ancestor.through;
        self.archive == archive || self.ancestors.iter().any(is_it)
    }

    /// The ancestors of an archive that continues this one.
    pub(crate) fn lineage(&self) -> Vec<Ancestor> {
        [&self.ancestors[..], &[Ancestor { archive: self.archive, through: self.version }]].concat()
    }

    /// The pages that it lists itself.
    pub(crate) fn pages(&self) -> impl Iterator<Item = PageRef> {
        self.stream_pages.iter().chain(&self.object_pages).chain(&self.gap_pages).copied()
    }

    pub(crate) fn encode(&self) -> Bytes {
        let body = encode(self);
        [MAGIC, &FORMAT.to_le_bytes(), &crc32c::crc32c(&body).to_le_bytes(), &body[..]]
            .concat()
            .into()
    }

    pub(crate) fn decode(number: u64, bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut rest = bytes.strip_prefix(MAGIC).ok_or(DecodeError::Damaged)?;
        let (format, checksum) =
            u32::take(&mut rest).zip(u32::take(&mut rest)).ok_or(DecodeError::Damaged)?;
        if !(1..=FORMAT).contains(&format) {
            return Err(DecodeError::UnknownFormat(format));
        }
        if crc32c::crc32c(rest) != checksum {
            return Err(DecodeError::Damaged);
        }
        // Zeros for the fields that format 1 lacks.
        let padded = [rest, &encode(&Self::default())].concat();
        let is_it = |found: &Self| found.number == number && found.has_index == (format > 1);
        Self::take(&mut &padded[..]).filter(is_it).ok_or(DecodeError::Damaged)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{:016x}", Self::folder(self.folder), self.random)
    }
}

impl PageRef {
    /// The names of its two copies. Format 1 has only the first.
    pub(crate) const fn names(self) -> [Name; 2] {
        [self.name, self.name.other_copy()]
    }
}

impl Name {
    pub(crate) const fn other_copy(self) -> Self {
        Self { random: !self.random, ..self }
    }

    pub(crate) fn folder(number: u64) -> String {
        format!("{OBJECTS}/{number:010}")
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (folder, random) = text.strip_prefix(OBJECTS)?.strip_prefix('/')?.split_once('/')?;
        let name =
            Self { folder: folder.parse().ok()?, random: u64::from_str_radix(random, 16).ok()? };
        (name.to_string() == text).then_some(name)
    }
}

impl Trim {
    pub(crate) fn furthest(self, other: Self) -> Self {
        if other.first_offset > self.first_offset { other } else { self }
    }

    /// Where the stream starts after it. The size is unknown.
    pub(crate) const fn position(self) -> Position {
        Position { version: self.through, offset: self.first_offset, bytes: 0 }
    }
}
