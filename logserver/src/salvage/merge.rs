//! Merges the blocks of several replicas by version, taking each block from a replica that has it intact.

use std::collections::BTreeMap;
use std::{io, slice};

use bytes::Bytes;
use common::{StreamId, Version};

use super::Survey;
use super::segment::SegmentFile;
use crate::format::contents::PageEntry;
use crate::format::history::Series;

/// The blocks of one version. A body is `None` if no replica has it intact.
pub(super) type Blocks = BTreeMap<StreamId, (PageEntry, Option<Bytes>)>;

/// A pass over the versions that have blocks, ascending.
pub(super) struct Merge<'a> {
    readers: Vec<Reader<'a>>,
    after: Version,
}

/// Reads the segments of a log, or one series of its history files.
struct Reader<'a> {
    log: &'a Survey,
    files: slice::Iter<'a, SegmentFile>,
    through: Version,
    /// The rest of the current segment.
    versions: BTreeMap<Version, Blocks>,
}

impl<'a> Merge<'a> {
    pub(super) fn new(logs: &[&'a Survey]) -> Self {
        let readers = |log: &'a Survey| {
            // A log that missed a published epoch does not know which of its last frames were dropped.
            let mut others = logs.iter().filter(|other| other.node != log.node);
            let is_stale = others.any(|other| other.published > log.epoch());
            let through = match log.boundary {
                Some(boundary) => log.last.min(boundary),
                None if is_stale => log.known_committed,
                None => log.last,
            };
            let series = log.files.chunk_by(|a, b| Series::of(a.id) == Series::of(b.id));
            series.map(move |files| Reader {
                log,
                files: files.iter(),
                through,
                versions: BTreeMap::new(),
            })
        };
        Self { readers: logs.iter().copied().flat_map(readers).collect(), after: Version::ZERO }
    }

    pub(super) fn next_version(&mut self) -> io::Result<Option<(Version, Blocks)>> {
        for reader in &mut self.readers {
            reader.fill(self.after)?;
        }
        let firsts = self.readers.iter().filter_map(|reader| reader.versions.keys().next());
        let Some(version) = firsts.min().copied() else { return Ok(None) };
        let mut merged = Blocks::new();
        for reader in &mut self.readers {
            for (stream, block) in reader.versions.remove(&version).unwrap_or_default() {
                if merged.get(&stream).is_none_or(|(_, body)| body.is_none()) {
                    merged.insert(stream, block);
                }
            }
        }
        self.after = version;
        Ok(Some((version, merged)))
    }
}

impl Reader<'_> {
    fn fill(&mut self, after: Version) -> io::Result<()> {
        while self.versions.is_empty()
            && let Some(file) = self.files.next()
        {
            let segment = file.read(self.log.node)?;
            for (epoch, block) in segment.blocks() {
                let version = block.version;
                let is_in_range = after < version && version <= self.through;
                let is_void = self.log.is_dropped(epoch, version)
                    || self.log.released.binary_search(&block.stream).is_ok()
                    || self.log.meta_trims.is_superseded(file.id, block.stream, version);
                if is_in_range && block.record_count > 0 && !is_void {
                    let blocks = self.versions.entry(version).or_default();
                    blocks.entry(block.stream).or_insert_with(|| (*block, segment.body(block)));
                }
            }
        }
        Ok(())
    }
}
