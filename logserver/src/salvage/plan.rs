//! Decides which records of each stream a salvage keeps, and writes them to new logs.
//!
//! | stream | after a hole |
//! |---|---|
//! | a user's | trimmed through the hole; records keep their offsets and positions (I12) |
//! | a user's with an eviction | ends before the hole, because a trim would delete the evicted records |
//! | catalog, retention | all intact records are kept and renumbered: they are state, not history |
//! | idempotency ids | trimmed completely unless the logs are whole, so that an open outcome is unknown |

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::PathBuf;

use bytes::Bytes;
use common::catalog::{Catalog, Fork, Kind};
use common::internal::snapshot_format::Coverage;
use common::internal::{ConsumerHash, ConsumerMarks, LedgerRepair, Losses};
use common::record::Record;
use common::retention::{Change, Subject};
use common::{Epoch, FENCE_JUMP_VERSIONS, NodeId, Offset, StreamId, Version, WallTime};

use super::evictions::check_evictions;
use super::ledger::Ledger;
use super::merge::Merge;
use super::stream::Stream;
use super::writer::{Block, Writer};
use super::{Survey, catalog};
use crate::format::contents::PageEntry;
use crate::format::meta::StreamTrim;

/// Versions skipped when no file tells when the log was last written: about nine years of operation.
const UNKNOWN_HISTORY_VERSIONS: u64 = 1 << 48;
/// No log reaches this version; it leaves room for every addition here.
const VERSION_MAX: Version = Version(1 << 62);

/// The plan of a salvage: the records that can be saved from the replicas of a log.
#[derive(Debug)]
pub struct Salvage<'a> {
    pub(super) logs: Vec<&'a Survey>,
    pub(super) streams: BTreeMap<StreamId, Stream>,
    pub(super) catalog: Catalog,
    renamed: BTreeSet<StreamId>,
    /// Catalog blocks that are left out although their checksum is right.
    rejected: BTreeSet<Version>,
    /// See [`Ledger::repair`].
    ledger_repairs: Vec<Change>,
    table_cursors: Vec<(StreamId, ConsumerHash)>,
    shifted_at: Option<WallTime>,
    abandoned_until: Option<WallTime>,
    /// Every stream has an intact replica through here. Later versions are left out: they may be partial.
    whole_through: Option<Version>,
}

/// The known losses of a stream.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct StreamLoss {
    /// The stream.
    pub stream: StreamId,
    /// Its name afterwards; `None` for a system stream.
    pub name: Option<String>,
    /// Whether the original name is lost.
    pub is_renamed: bool,
    /// Records that no replica has intact.
    pub lost: Vec<Range<Offset>>,
    /// Intact records that remain only in the old directories: those before a hole or, in a stream with an
    /// eviction, after it.
    pub left_behind: Vec<Range<Offset>>,
    /// Records that the new log serves, including evicted ones.
    pub kept: Range<Offset>,
    /// The trim in the new log.
    pub trimmed_through: Version,
    /// The version of its last known record. Later records may be lost without a trace.
    pub last_version: Version,
    /// Whether it now retains all records, because the ledger may have lost its policy.
    pub is_retained_forever: bool,
    /// Whether it is a table that has lost its first records or their snapshot, and so cannot be read.
    pub is_unreadable_table: bool,
    /// Whether it is a plain stream that lacks the keys before `kept`, if it was compacted.
    pub may_lack_keys: bool,
}

/// A log to write.
#[derive(Clone, Debug)]
pub struct Target {
    /// The log server.
    pub node: NodeId,
    /// An empty directory.
    pub path: PathBuf,
}

impl<'a> Salvage<'a> {
    /// Reads all `logs` and finds the holes that none of them can fill.
    ///
    /// # Errors
    /// If a file cannot be opened.
    pub fn plan(logs: &[&'a Survey]) -> io::Result<Self> {
        Self::plan_through(logs, None)
    }

    /// Like [`Salvage::plan`], for an earlier copy of the logs. Readers of the versions that the originals
    /// may have reached by `now` are refused. If every stream has an intact replica through a version, pass
    /// that as `end`: transactions then stay whole, and idempotency ids are kept.
    ///
    /// # Errors
    /// If a file cannot be opened.
    pub fn plan_rollback(
        logs: &[&'a Survey],
        end: Option<Version>,
        now: WallTime,
    ) -> io::Result<Self> {
        Ok(Self { abandoned_until: Some(now), ..Self::plan_through(logs, end)? })
    }

    /// The first range of records that one log has lost. A snapshot is no evidence here, because other log
    /// servers may hold its stream.
    ///
    /// # Errors
    /// If a file cannot be opened.
    #[doc(hidden)]
    pub fn first_loss(log: &'a Survey) -> io::Result<Option<(StreamId, Range<Offset>)>> {
        let mut plan = Self::with_trims(&[log], None);
        plan.read_blocks()?;
        let mut streams = plan.streams.range(StreamId::CATALOG..);
        Ok(streams.find_map(|(id, stream)| Some((*id, stream.lost.first()?.clone()))))
    }

    fn plan_through(logs: &[&'a Survey], whole_through: Option<Version>) -> io::Result<Self> {
        let mut plan = Self::with_trims(logs, whole_through);
        // Before holes add to them.
        let trims = BTreeMap::from_iter(plan.streams.iter().map(|(id, of)| (*id, of.through)));
        let ledger = plan.read_blocks()?;
        let lost = &plan.streams.entry(StreamId::CATALOG).or_default().lost;
        let lost_count = lost.iter().map(|range| range.end.since(range.start)).sum();
        let seen = plan.streams.keys().copied();
        plan.renamed = catalog::define_missing(&mut plan.catalog, seen, lost_count);
        for (_, id) in plan.catalog.iter() {
            plan.streams.entry(id).or_default();
        }
        plan.find_tails_by_snapshots();
        let floors = plan.bound_holes_by_snapshots();
        plan.table_cursors = ledger.table_cursors(&plan.catalog);
        if plan.may_have_lost_policies() {
            let live = plan
                .catalog
                .iter()
                .map(|(_, id)| (id, trims.get(&id).copied().unwrap_or_default()));
            plan.ledger_repairs =
                ledger.repair(plan.streams.entry(StreamId::RETENTION).or_default(), live);
        }
        if !floors.is_empty() {
            plan.streams.entry(StreamId::RETENTION).or_default();
            plan.ledger_repairs.extend(floors);
        }
        Ok(plan)
    }

    fn with_trims(logs: &[&'a Survey], whole_through: Option<Version>) -> Self {
        let mut plan = Self {
            logs: logs.to_vec(),
            streams: BTreeMap::from([(StreamId::IDS, Stream::default())]),
            catalog: Catalog::default(),
            renamed: BTreeSet::new(),
            rejected: BTreeSet::new(),
            ledger_repairs: Vec::new(),
            table_cursors: Vec::new(),
            shifted_at: None,
            abandoned_until: None,
            whole_through,
        };
        for trim in logs.iter().flat_map(|log| log.real_trims()) {
            plan.streams.entry(trim.stream).or_default().trim(trim);
        }
        plan
    }

    /// Merges the logs' blocks, and notes the records that none has intact.
    fn read_blocks(&mut self) -> io::Result<Ledger> {
        let (logs, limit) = (self.logs.clone(), self.whole_through.unwrap_or(Version::MAX));
        self.take_evictions(limit);
        let (mut merge, mut ledger) = (Merge::new(&logs), Ledger::default());
        while let Some((version, blocks)) = merge.next_version()?
            && version <= limit
        {
            blocks.into_values().for_each(|(block, body)| self.take(&mut ledger, &block, body));
        }
        for (id, (version, end)) in logs.iter().flat_map(|log| &log.sealed_ends) {
            let stream = self.streams.entry(*id).or_default();
            if *version > stream.last_version && *version <= limit {
                stream.lose(*id, *version, *end);
            }
        }
        Ok(ledger)
    }

    /// Makes Kafka offsets continue above all that the old logs may have used by `now`.
    pub const fn shift_kafka_offsets(&mut self, now: WallTime) {
        self.shifted_at = Some(now);
    }

    /// Every stream but the idempotency ids and the marks of earlier forks, ascending.
    pub fn streams(&self) -> impl Iterator<Item = StreamLoss> {
        let deleted: BTreeMap<_, _> = self.catalog.deleted().map(|(name, id)| (id, name)).collect();
        let policies = self.ledger_repairs.iter().filter(|of| of.subject == Subject::Policy);
        let retained = BTreeSet::from_iter(policies.map(|of| of.stream));
        let listed = self
            .streams
            .range(StreamId::CATALOG..)
            .filter(|(id, _)| !self.catalog.is_fork_mark(**id));
        listed.map(move |(id, stream)| StreamLoss {
            stream: *id,
            name: self
                .catalog
                .name(*id)
                .map(str::to_owned)
                .or_else(|| deleted.get(id).map(|name| format!("{name} (deleted)"))),
            is_renamed: self.renamed.contains(id),
            lost: stream.lost.clone(),
            left_behind: stream.left_behind.clone(),
            kept: stream.kept.clone(),
            trimmed_through: stream.through,
            last_version: stream.last_version,
            is_retained_forever: retained.contains(id),
            is_unreadable_table: self.catalog.kind(*id) == Some(Kind::Table)
                && self.lacks_start(*id, stream),
            may_lack_keys: self.may_lack_keys(*id, stream),
        })
    }

    /// Writes durable logs of generation `epoch`, each with the streams that `holders` assigns to its node.
    /// Returns their common last version, which is above `floor` and every version that the sources name.
    ///
    /// # Errors
    /// If a file cannot be read or written, or the new logs would lose evicted records.
    pub fn write(
        &self,
        targets: &[Target],
        epoch: Epoch,
        floor: Version,
        holders: impl Fn(StreamId) -> Vec<NodeId>,
    ) -> io::Result<Version> {
        check_evictions(self, false, |_| self.logs.clone())?;
        let logs = || self.logs.iter();
        let highest = logs().map(|log| log.highest).fold(floor, Version::max);
        if highest > VERSION_MAX {
            return Err(io::Error::other(format!("corrupt_log: {highest} is out of range")));
        }
        let bytes = logs().map(|log| log.segment_bytes).max().unwrap_or_default();
        let mut writers: Vec<_> = targets.iter().map(|to| Writer::new(to, epoch, bytes)).collect();
        let placement: BTreeMap<_, _> = self.streams.keys().map(|id| (*id, holders(*id))).collect();
        let holds = |node, stream| placement.get(&stream).is_some_and(|of| of.contains(&node));
        let mut next: BTreeMap<_, _> =
            self.streams.iter().map(|(id, stream)| (*id, stream.first_offset_on_disk())).collect();
        let mut append = |version, time, mut blocks: Vec<Block>| {
            for Block { entry, .. } in &mut blocks {
                let next = next.entry(entry.stream).or_default();
                if !entry.stream.is_system() && entry.base_offset != *next {
                    return Err(changed(entry.stream));
                }
                entry.base_offset = *next;
                *next = next.plus(u64::from(entry.record_count));
            }
            for (target, writer) in targets.iter().zip(&mut writers) {
                let own = blocks.iter().filter(|block| holds(target.node, block.entry.stream));
                let own: Vec<&Block> = own.collect();
                if !own.is_empty() {
                    writer.append(version, time, &own)?;
                }
            }
            Ok(())
        };
        self.copy(&mut append)?;

        // The next recovery skips versions for the time since `served_at`. New versions then lie above those
        // of any lost tail.
        let time = logs().map(|log| log.commit_time).max().unwrap_or_default();
        let served_at = logs().map(|log| log.served_at).max().filter(|at| *at != WallTime(0));
        let mut served_at = served_at.unwrap_or(time);
        let unknown = if served_at == WallTime(0) { UNKNOWN_HISTORY_VERSIONS } else { 0 };
        let mut last = highest.plus(FENCE_JUMP_VERSIONS + unknown);
        let mut restored = None;
        if let Some(now) = self.abandoned_until {
            let copied = logs().map(|log| log.highest).max().unwrap_or_default();
            // Counted without `floor`, so that a second rollback to this copy ends above the first.
            last = last
                .max(copied.plus(Fork::VERSION_MARGIN + Fork::versions_between(served_at, now)));
            served_at = served_at.max(now);
            restored = Some(self.whole_through.unwrap_or(copied));
        }
        for (body, count) in LedgerRepair::bodies(&self.ledger_repairs) {
            append(last, time, vec![Block::new(StreamId::RETENTION, Offset::ZERO, count, body)])?;
            last = last.plus(1);
        }
        for record in self.new_catalog_records(last, restored) {
            let block = Block::new(StreamId::CATALOG, Offset::ZERO, 1, record.to_block());
            append(last, time, vec![block])?;
            last = last.plus(1);
        }
        let mut users = self.streams.range(StreamId::FIRST_USER..);
        if let Some((id, _)) = users.find(|(id, stream)| next[*id] != stream.kept.end) {
            return Err(changed(*id));
        }
        for (target, mut writer) in targets.iter().zip(writers) {
            writer.append(last, time, &[])?;
            if self.keeps_ids() {
                writer.reset_id_ages();
            }
            let trims = self.trims(last).filter(|trim| holds(target.node, trim.stream));
            let evictions = self.streams.values().filter_map(|stream| stream.eviction);
            let evictions = evictions.filter(|eviction| holds(target.node, eviction.stream));
            writer.finish(trims, evictions, served_at)?;
        }
        Ok(last)
    }

    /// One for each version from `first` on: the generated names, a fork, because any stream may have
    /// lost its tail and will then use offsets again, and the marks of its [`Losses`] and consumers.
    fn new_catalog_records(&self, first: Version, restored: Option<Version>) -> Vec<Record> {
        let renamed = self.catalog.iter().filter(|(_, id)| self.renamed.contains(id));
        let mut records = Vec::from_iter(renamed.map(|(name, id)| catalog::definition(name, id)));
        let version = first.plus(records.len() as u64);
        // Only a rollback abandons positions. Versions are not used again, so no reader by version skips any.
        let fork = Fork::new(restored.unwrap_or(version.minus_saturating(1)), version);
        let fork =
            fork.with_offsets(&self.catalog, |id| self.streams[&id].kept.end, self.shifted_at);
        let incomplete = self.streams.iter().filter(|(_, stream)| !stream.lost.is_empty());
        let mut losses = Losses::of(&self.catalog, incomplete.map(|(id, _)| *id));
        losses.pauses_retention |= self.may_have_lost_policies();
        let consumers = ConsumerMarks::of(&fork).initial(self.table_cursors.iter().copied());
        let marks = losses.marks(&fork).chain(consumers);
        records.extend(fork.records_with(self.catalog.clone(), self.catalog.next_id(), marks));
        records
    }

    /// A snapshot shows that a stream had records after its last known one, and replaces them.
    fn find_tails_by_snapshots(&mut self) {
        for (_, id) in self.catalog.iter() {
            let end = (id, self.streams[&id].kept.end);
            let later = |of: &Stream| of.manifests.beyond(&self.catalog, end, of.through);
            let manifest = self.snapshots(id).and_then(later);
            // A trim would delete the evicted records.
            let stream = self.streams.get_mut(&id).filter(|of| !of.has_evicted);
            if let (Some(manifest), Some(stream)) = (manifest, stream) {
                stream.lose(id, manifest.through, manifest.end_offset);
            }
        }
    }

    /// A hole is known to end only before the next intact block. If a snapshot has its records, it ends
    /// within the snapshot, whose readers can then continue in the stream. Returns the floors by which they
    /// know to look for it.
    fn bound_holes_by_snapshots(&mut self) -> Vec<Change> {
        let mut floors = Vec::new();
        for (_, id) in self.catalog.iter() {
            let manifest = self.covering_manifest(id);
            let is_intact = self.has_intact_snapshot(id);
            if let (Some(manifest), Some(stream)) = (manifest, self.streams.get_mut(&id)) {
                stream.last_gone = stream.last_gone.min(manifest.through);
                let is_due =
                    is_intact && !stream.lost.is_empty() && stream.last_gone > Version::ZERO;
                floors.extend(is_due.then(|| Change::floor(id, stream.last_gone)));
            }
        }
        floors
    }

    /// Whether it may lack keys whose records compaction has trimmed.
    fn may_lack_keys(&self, id: StreamId, stream: &Stream) -> bool {
        let is_incomplete = |store| !self.streams[&store].lost.is_empty();
        let is_damaged =
            self.catalog.may_have_lost_snapshot(id, !self.renamed.is_empty(), is_incomplete);
        self.catalog.kind(id) == Some(Kind::Plain) && is_damaged && self.lacks_start(id, stream)
    }

    fn lacks_start(&self, id: StreamId, stream: &Stream) -> bool {
        stream.kept.start > Offset::ZERO && !self.has_intact_snapshot(id)
    }

    fn has_intact_snapshot(&self, id: StreamId) -> bool {
        self.snapshots(id).is_some_and(|of| {
            // The bucket may have a manifest.
            let may_be_evicted =
                of.manifests.is_empty() && of.eviction.is_some() && of.lost.is_empty();
            let is_intact = |last: Coverage| last.is_intact(self.catalog.kind(id), of.through);
            self.covering_manifest(id).map_or(may_be_evicted, is_intact)
        })
    }

    fn covering_manifest(&self, id: StreamId) -> Option<Coverage> {
        self.snapshots(id)?.manifests.covering(&self.catalog, id, &self.streams.get(&id)?.kept)
    }

    fn snapshots(&self, id: StreamId) -> Option<&Stream> {
        self.streams.get(&self.catalog.snapshot_stream(id)?)
    }

    fn may_have_lost_policies(&self) -> bool {
        let Some(ledger) = self.streams.get(&StreamId::RETENTION) else {
            return self.may_lack_frames();
        };
        match self.whole_through {
            _ if !ledger.lost.is_empty() => true,
            // A later copy of a log may have the trim of a compaction that is left out.
            Some(end) => {
                let has_later =
                    |log: &&Survey| log.last_committed.get(&StreamId::RETENTION) > Some(&end);
                ledger.through > Version::ZERO && self.logs.iter().any(has_later)
            }
            None => self.may_lack_frames(),
        }
    }

    fn may_lack_frames(&self) -> bool {
        self.logs.iter().any(|log| !log.unreadable.is_empty() || !log.has_meta)
    }

    fn take(&mut self, ledger: &mut Ledger, block: &PageEntry, mut body: Option<Bytes>) {
        let PageEntry { stream: id, version, .. } = *block;
        match (id, &body) {
            (StreamId::CATALOG, Some(bytes)) if !catalog::apply(&mut self.catalog, bytes) => {
                self.rejected.insert(version);
                body = None;
            }
            (StreamId::RETENTION, Some(bytes)) => {
                for retained in ledger.take(self.streams.entry(id).or_default(), block, bytes) {
                    self.streams.entry(retained).or_default();
                }
            }
            _ => {}
        }
        let stream = self.streams.entry(id).or_default();
        stream.take(block, body.is_some());
        if let Some(body) =
            body.filter(|_| self.catalog.is_snapshot_stream(id) && stream.copies(version))
        {
            stream.manifests.note(version, &body);
        }
    }

    /// Merges the logs again, and passes the kept blocks of each version to `append`.
    fn copy(
        &self,
        mut append: impl FnMut(Version, WallTime, Vec<Block>) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut merge = Merge::new(&self.logs);
        while let Some((version, blocks)) = merge.next_version()?
            && self.whole_through.is_none_or(|end| version <= end)
        {
            let (mut kept, mut time) = (Vec::new(), WallTime(0));
            for (id, (block, body)) in blocks {
                let is_kept = match id {
                    StreamId::IDS if !self.keeps_ids() => false,
                    StreamId::CATALOG => !self.rejected.contains(&version),
                    _ => self.streams.get(&id).is_some_and(|stream| stream.copies(version)),
                };
                if let Some(body) = body.filter(|_| is_kept) {
                    kept.push(Block::new(id, block.base_offset, block.record_count, body));
                    time = block.commit_time;
                }
            }
            append(version, time, kept)?;
        }
        Ok(())
    }

    fn keeps_ids(&self) -> bool {
        self.whole_through.is_some() && self.streams[&StreamId::IDS].lost.is_empty()
    }

    fn trims(&self, last: Version) -> impl Iterator<Item = StreamTrim> {
        self.streams.iter().filter_map(move |(&stream, of)| {
            let (through, last_gone, first_offset) = match stream {
                StreamId::IDS if !self.keeps_ids() => (last, last, of.kept.end),
                _ => (of.through, of.last_gone, of.kept.start),
            };
            let trim = StreamTrim { stream, through, first_offset, last_gone };
            (through > Version::ZERO).then_some(trim)
        })
    }
}

fn changed(stream: StreamId) -> io::Error {
    io::Error::other(format!("two reads of {stream} differ; copy the logs to a healthy disk"))
}
