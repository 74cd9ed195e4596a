//! Keeps the blocks that a plan has, checks that their offsets are dense (I12), and marks the fork.

use std::collections::BTreeMap;

use bytes::Bytes;
use common::archive::ArchivedBlock;
use common::catalog::Fork;
use common::internal::{ConsumerMarks, LedgerRepair, Losses};
use common::{Offset, StreamId, Version, WallTime};

use super::RestoredCatalog;
use super::extents::{Extent, Plan};

/// Turns the blocks of a source into those of the restored log.
pub struct Selection {
    version: Version,
    /// With each stream's next offset.
    streams: BTreeMap<StreamId, (Extent, Offset)>,
    catalog: RestoredCatalog,
    incomplete: Vec<StreamId>,
    ledger: LedgerRepair,
}

/// Where the restored cluster continues, above all that the lost one may have used.
#[derive(Clone, Copy)]
pub struct ForkPoint {
    /// The version of the fork's first record.
    pub version: Version,
    /// Above the id of every stream in the source.
    pub next_stream: StreamId,
    /// The fork's commit time if there is no block.
    pub served_at: WallTime,
    /// Kafka offsets continue above those of this time.
    pub kafka_shifted_at: Option<WallTime>,
}

impl Selection {
    /// The blocks of streams that are not downloaded stay in an archive.
    pub fn new(plan: &Plan, is_downloaded: impl Fn(StreamId) -> bool) -> Self {
        let streams = plan.streams.iter().map(|(&stream, &extent)| {
            let skipped = extent.end.filter(|_| !is_downloaded(stream));
            (stream, (extent, skipped.map_or(extent.trim.first_offset, |end| end.offset)))
        });
        Self {
            version: plan.version,
            streams: streams.collect(),
            catalog: RestoredCatalog::default(),
            incomplete: plan.losses.keys().copied().collect(),
            ledger: LedgerRepair::default(),
        }
    }

    /// Takes the source's next blocks, and returns those that are restored.
    pub fn select(&mut self, blocks: Vec<ArchivedBlock>) -> Result<Vec<ArchivedBlock>, String> {
        let mut selected = Vec::with_capacity(blocks.len());
        for mut block in blocks.into_iter().filter(|block| block.version <= self.version) {
            let stream = block.entry.stream;
            self.catalog.apply(&block)?;
            let planned =
                self.streams.get_mut(&stream).filter(|(extent, _)| extent.contains(block.version));
            let Some((extent, next)) = planned else { continue };
            if extent.is_renumbered {
                block.entry.base_offset = *next;
            }
            check_offset(stream, *next, block.entry.base_offset)?;
            *next = block.end_offset();
            if stream == StreamId::RETENTION {
                self.ledger.apply(&block.body);
            }
            selected.push(block);
        }
        Ok(selected)
    }

    /// Checks that every stream is complete, and returns the last blocks of the log.
    pub fn finish(&mut self, point: ForkPoint) -> Result<Vec<ArchivedBlock>, String> {
        for (stream, (extent, next)) in &self.streams {
            check_offset(*stream, *next, extent.end.map_or(*next, |end| end.offset))?;
        }
        for (stream, _) in self.streams.iter().filter(|(_, (extent, _))| extent.is_nameless) {
            self.catalog.define(*stream);
        }
        let RestoredCatalog { catalog, commit_time, creations } = &self.catalog;
        let commit_time = if *commit_time == WallTime(0) { point.served_at } else { *commit_time };
        let end = |stream| self.streams.get(&stream).map_or(Offset::ZERO, |(_, next)| *next);
        let fork = Fork::new(self.version, point.version).with_offsets(
            catalog,
            end,
            point.kafka_shifted_at,
        );
        let cursors = self.ledger.table_cursors(catalog).into_iter();
        let marks = Losses::of(catalog, self.incomplete.iter().copied())
            .marks(&fork)
            .chain(ConsumerMarks::of(&fork).initial(cursors));
        let records = fork.records_with(catalog.clone(), point.next_stream, marks);
        let records = records.iter().chain(creations).map(|record| (record.to_block(), 1));
        let (mut blocks, first) = (Vec::new(), (fork.version, commit_time));
        append(&mut blocks, first, (StreamId::CATALOG, end(StreamId::CATALOG)), records);
        let floor =
            |id| (id, self.streams.get(&id).map_or(Version::ZERO, |(extent, _)| extent.floor));
        let changes = if self.incomplete.contains(&StreamId::RETENTION) {
            self.ledger.changes(catalog.iter().map(|(_, id)| floor(id)))
        } else {
            let live =
                self.incomplete.iter().filter(|id| !id.is_system() && catalog.contains(**id));
            live.map(|id| floor(*id)).filter_map(|(id, trim)| self.ledger.raise(id, trim)).collect()
        };
        let start = (StreamId::RETENTION, end(StreamId::RETENTION));
        append(&mut blocks, first, start, LedgerRepair::bodies(&changes));
        Ok(blocks)
    }
}

/// Gives each body, which comes with its record count, the next version. `first` is that of `blocks[0]`.
fn append(
    blocks: &mut Vec<ArchivedBlock>,
    (first, commit_time): (Version, WallTime),
    (stream, mut offset): (StreamId, Offset),
    bodies: impl Iterator<Item = (Bytes, u32)>,
) {
    for body in bodies {
        let version = first.plus(blocks.len() as u64);
        let block = ArchivedBlock::of_body((version, commit_time), (stream, offset), body);
        offset = block.end_offset();
        blocks.push(block);
    }
}

fn check_offset(stream: StreamId, next: Offset, found: Offset) -> Result<(), String> {
    if found == next { Ok(()) } else { Err(format!("{stream} lacks {next}, which is not trimmed")) }
}
