//! The part of the snapshot format that a salvage or restore needs. `client::snapshot` has the codec.

use core::ops::Range;

use bytes::{Buf, Bytes};

use crate::catalog::{Catalog, Kind};
use crate::record::decode_block;
use crate::{Offset, StreamId, Version};

/// The first byte of each value in a snapshot stream.
pub const FORMAT: u8 = 1;
/// The second byte of a manifest.
pub const MANIFEST: u8 = b'm';

/// The intact manifests of one snapshot stream, with their versions, ascending.
#[derive(Debug, Default)]
pub struct Manifests(Vec<(Version, Coverage)>);

/// What a manifest replaces, and where its chunks begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Coverage {
    /// The last version included.
    pub through: Version,
    /// Records below this offset were deleted, not compacted.
    pub start_offset: Offset,
    /// The offset after the last compacted record.
    pub end_offset: Offset,
    /// The version of the first chunk.
    pub first_chunk: Version,
}

impl Manifests {
    /// Takes the snapshot stream's next intact block.
    pub fn note(&mut self, version: Version, body: &Bytes) {
        let records = decode_block(body).unwrap_or_default();
        let manifest = records.first().and_then(|record| Coverage::of(&record.value));
        self.0.extend(manifest.map(|manifest| (version, manifest)));
    }

    /// Whether there is none.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The one that readers will use if `stream` keeps these offsets, unless it leaves a gap before them.
    #[must_use]
    pub fn covering(
        &self,
        catalog: &Catalog,
        stream: StreamId,
        kept: &Range<Offset>,
    ) -> Option<Coverage> {
        let last = self.valid(catalog, stream).rfind(|of| of.end_offset <= kept.end);
        last.filter(|of| kept.start <= of.end_offset)
    }

    /// The last one, if it includes records from `end` on and is [intact](Coverage::is_intact). A
    /// stream that has lost those records must continue after it, because readers would ignore it otherwise.
    #[must_use]
    pub fn beyond(
        &self,
        catalog: &Catalog,
        (stream, end): (StreamId, Offset),
        trim: Version,
    ) -> Option<Coverage> {
        self.valid(catalog, stream)
            .next_back()
            .filter(|of| of.end_offset > end && of.is_intact(catalog.kind(stream), trim))
    }

    fn valid(
        &self,
        catalog: &Catalog,
        stream: StreamId,
    ) -> impl DoubleEndedIterator<Item = Coverage> {
        let all = self.0.iter();
        all.filter(move |(at, of)| !catalog.has_lost_before(stream, of.end_offset, *at))
            .map(|of| of.1)
    }
}

impl Coverage {
    /// Whether it has lost no record, if its own stream is trimmed through `trim`. A later start offset is
    /// a loss only in a table, because retention sets that of a topic.
    #[must_use]
    pub fn is_intact(&self, kind: Option<Kind>, trim: Version) -> bool {
        self.first_chunk > trim && (self.start_offset == Offset::ZERO || kind != Some(Kind::Table))
    }

    /// `None` unless the value is a manifest.
    #[must_use]
    pub fn of(value: &[u8]) -> Option<Self> {
        let words = value.strip_prefix(&[FORMAT, MANIFEST])?.get(1..)?;
        let word = |index: usize| words.get(index * 8..)?.try_get_u64_le().ok();
        Some(Self {
            through: Version(word(0)?),
            start_offset: Offset(word(1)?),
            end_offset: Offset(word(2)?),
            first_chunk: Version(word(8)?),
        })
    }
}
