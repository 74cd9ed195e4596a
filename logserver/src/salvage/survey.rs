//! Reads a whole log directory, even one that does not open, and collects its epochs, versions, trims and
//! damage.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use common::archive::Eviction;
use common::disk::{File, PAGE_BYTES};
use common::{Epoch, Halt, NodeId, Offset, SegmentId, Sequence, StreamId, Version, WallTime};

use super::segment::{self, Segment, SegmentFile, read_file};
use crate::format::history::Series;
use crate::format::manifest::Manifest;
use crate::format::meta::{Meta, RELEASED, StreamTrim};
use crate::format::trims::Trims;
use crate::format::witness::Witness;
use crate::open_read_only;

/// The state of one log directory.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    /// The node that owns the log.
    pub node: NodeId,
    /// Why a log server would not open it.
    pub halt: Option<Halt>,
    /// The highest epoch that any file names.
    pub locked: Epoch,
    /// The newest generation that a witness names; zero in meta format 1.
    pub member_of: Epoch,
    /// The newest epoch that the log proves to have been published.
    pub published: Epoch,
    /// The version at which each epoch truncated the log, or an upper bound of it.
    pub starts: BTreeMap<Epoch, Version>,
    /// The last version before a torn tail.
    pub last: Version,
    /// The highest version that the segments show to be committed.
    pub known_committed: Version,
    /// The highest committed version according to the witness, which survives the loss of segments.
    pub witness_committed: Version,
    /// The epoch of the last frame that the witness records.
    pub witness_epoch: Epoch,
    /// The first version of each stream in the log; `Version::MAX` if only a trim is left.
    pub streams: BTreeMap<StreamId, Version>,
    /// The last version of each stream that the log holds and knows to be committed.
    pub last_committed: BTreeMap<StreamId, Version>,
    /// Versions whose frames are missing or have no readable block table: (after, through].
    pub unreadable: Vec<(Version, Version)>,
    /// Whether a meta slot is intact.
    pub has_meta: bool,
    /// The highest version that any file names.
    pub(super) highest: Version,
    /// See [`Survey::limit_to`].
    pub(super) boundary: Option<Version>,
    pub(super) served_at: WallTime,
    pub(super) commit_time: WallTime,
    pub(super) segment_bytes: u64,
    pub(super) files: Vec<SegmentFile>,
    /// Where streams start on the disk, after a trim or an eviction. Without those of released streams, and
    /// those above the boundary.
    trims: Vec<StreamTrim>,
    /// All trims and log starts of the meta.
    pub(super) meta_trims: Trims,
    /// Streams that have moved to other logs. Their remaining blocks in this log are ignored.
    pub released: Vec<StreamId>,
    /// The last version and end offset of each stream according to the footers.
    pub(super) sealed_ends: BTreeMap<StreamId, (Version, Offset)>,
}

/// The state of the pass over the frames.
#[derive(Default)]
struct Walk {
    manifest: Manifest,
    history_files: Vec<SegmentId>,
    sequence: Sequence,
    version: Version,
    first_versions: BTreeMap<Epoch, Version>,
    /// The last epoch whose recovery transaction has been read.
    proven: Epoch,
    /// The epoch of each frame that is corrupt or follows a gap, and the last version before the damage.
    breaks: Vec<(Epoch, Version)>,
    /// Blocks that no frame so far shows to be committed.
    uncommitted: Vec<(Epoch, Version, StreamId)>,
}

impl Survey {
    /// Reads the log of `node`. A missing directory is an empty log.
    ///
    /// # Errors
    /// If a file cannot be opened; `Unsupported` for a frame of a newer format.
    pub fn read(path: &Path, node: NodeId) -> io::Result<Self> {
        let mut survey = Self { node, ..Self::default() };
        if !path.try_exists()? {
            return Ok(survey);
        }
        let mut walk = survey.read_meta(path)?;
        let mut files = segment::list(path, node)?;
        let is_listed = |id| !survey.has_meta || walk.history_files.binary_search(&id).is_ok();
        files.retain(|file| !file.id.is_history() || is_listed(file.id));
        let (segments, history) = files.split_at(files.partition_point(|of| !of.id.is_history()));
        survey.take_history(&walk, history)?;
        for file in segments {
            let segment = file.read(node)?;
            survey.take_frames(&mut walk, file, &segment);
            survey.take_footer(&mut walk, file, &segment);
            survey.take_committed(&mut walk);
        }
        survey.files = files;
        survey.finish(&walk);
        match open_read_only(path, node) {
            Ok(summary) => survey.last = summary.last,
            Err(halt) => survey.halt = Some(halt),
        }
        Ok(survey)
    }

    /// Tells a salvage that the cluster kept this log's versions through `boundary`, and none after it.
    pub fn limit_to(&mut self, boundary: Version) {
        self.boundary = Some(boundary);
        self.trims.retain(|trim| trim.through <= boundary);
        self.sealed_ends.retain(|_, (version, _)| *version <= boundary);
    }

    /// The version through which each stream is trimmed or evicted.
    pub fn trimmed(&self) -> impl Iterator<Item = (StreamId, Version)> {
        self.trims.iter().map(|trim| (trim.stream, trim.through))
    }

    /// The trims through the boundary, as clients see them: an eviction is none.
    pub(super) fn real_trims(&self) -> impl Iterator<Item = StreamTrim> {
        let starts = self.meta_trims.iter().filter(|start| start.through != RELEASED);
        let trims = starts.map(|start| {
            self.meta_trims.evictions.get(start.stream).map_or(*start, |evicted| evicted.trim)
        });
        trims.filter(|trim| self.is_within_boundary(trim.through))
    }

    /// The evictions of the streams that the log serves, including any above the boundary.
    pub(super) fn evictions(&self) -> impl Iterator<Item = Eviction> {
        let evictions = self.meta_trims.evictions.iter().map(|evicted| evicted.eviction);
        evictions.filter(|eviction| self.released.binary_search(&eviction.stream).is_err())
    }

    pub(super) fn is_within_boundary(&self, version: Version) -> bool {
        self.boundary.is_none_or(|boundary| version <= boundary)
    }

    /// The latest epoch that recruited the log or that it caught up in.
    pub(super) fn epoch(&self) -> Epoch {
        self.starts.keys().next_back().copied().unwrap_or_default()
    }

    /// Whether a later epoch dropped the frame that `epoch` wrote at `version`.
    pub(super) fn is_dropped(&self, epoch: Epoch, version: Version) -> bool {
        self.starts.range(epoch..).any(|(later, start)| *later > epoch && *start < version)
    }

    fn read_meta(&mut self, path: &Path) -> io::Result<Walk> {
        let mut slots = Vec::new();
        for slot in [File::Meta(0), File::Meta(1)] {
            slots.extend(Meta::decode_all(&read_file(&path.join(slot.name()))?));
        }
        let (mut manifest, mut history_files) = (Manifest::default(), Vec::new());
        if let Some((meta, found, history)) =
            slots.into_iter().max_by_key(|(meta, ..)| meta.generation)
        {
            manifest = found.unwrap_or_default();
            (self.has_meta, self.locked) = (true, meta.locked);
            self.meta_trims = Trims::new(&meta, &history);
            self.trims = self.meta_trims.iter().copied().collect();
            history_files = history.files.into_keys().collect();
            let released = self.trims.extract_if(.., |trim| trim.through == RELEASED);
            self.released = released.map(|trim| trim.stream).collect();
            self.starts.extend(meta.epochs.iter().map(|of| (of.epoch, of.previous_version)));
        }
        let pages = read_file(&path.join(File::WITNESS.name()))?;
        let witnesses = pages.chunks(PAGE_BYTES as usize).flat_map(Witness::decode);
        for witness in witnesses.chain([manifest.witness]) {
            manifest.witness = manifest.witness.max(witness);
            self.highest = self.highest.max(witness.version);
        }
        Ok(Walk { manifest, history_files, ..Walk::default() })
    }

    /// History files have no chain, so damage makes all versions of their series suspect.
    fn take_history(&mut self, walk: &Walk, files: &[SegmentFile]) -> io::Result<()> {
        let mut intact = Vec::new();
        for file in files {
            let segment = file.read(self.node)?;
            for (_, block) in segment.blocks() {
                if !self.meta_trims.is_superseded(file.id, block.stream, block.version) {
                    let first = self.streams.entry(block.stream).or_insert(block.version);
                    *first = block.version.min(*first);
                    self.highest = self.highest.max(block.version);
                }
            }
            if segment.footer.is_some() && segment.frames.iter().all(|(_, blocks)| blocks.is_some())
            {
                intact.push(file.id);
            }
        }
        let damaged = walk.history_files.iter().filter(|id| intact.binary_search(id).is_err());
        let damaged = BTreeSet::from_iter(damaged.map(|id| Series::of(*id)));
        let mut suspect = None;
        for (series, start) in self.meta_trims.log_starts() {
            self.highest = self.highest.max(start.through);
            if start.first_offset > Offset::ZERO {
                self.sealed_ends.insert(start.stream, (start.last_gone, start.first_offset));
                self.last_committed.insert(start.stream, start.last_gone);
                self.streams.entry(start.stream).or_insert(Version::MAX);
            }
            suspect = suspect.max(damaged.contains(series).then_some(start.through));
        }
        self.unreadable.extend(suspect.map(|through| (Version::ZERO, through)));
        Ok(())
    }

    fn take_frames(&mut self, walk: &mut Walk, file: &SegmentFile, segment: &Segment) {
        self.segment_bytes = self.segment_bytes.max(segment.bytes.len() as u64);
        if let Some(header) = file.header {
            self.skip_to(walk, header.first_sequence, header.epoch, header.previous_version);
        }
        for (header, blocks) in &segment.frames {
            let (epoch, version, previous) =
                (header.epoch, header.version, header.previous_version);
            if !file.is_compacted {
                self.skip_to(walk, header.sequence, epoch, previous);
            }
            match blocks {
                Some(blocks) if blocks.iter().all(|block| segment.body(block).is_some()) => {}
                Some(_) => walk.breaks.push((epoch, previous)),
                None => {
                    walk.breaks.push((epoch, previous));
                    self.unreadable.push((previous, version));
                }
            }
            (walk.sequence, walk.version) = (header.sequence, version);
            walk.first_versions.entry(epoch).or_insert(version);
            self.highest = self.highest.max(version);
            self.commit_time = self.commit_time.max(header.commit_time);
            self.known_committed = self.known_committed.max(header.known_committed);
            self.starts.entry(epoch).or_insert(previous);
            // An epoch starts with any copied frames, which are never empty. The empty recovery transaction
            // follows. Blocks after that come from clients, so they prove that the epoch was published.
            if header.block_count == 0 {
                walk.proven = epoch;
            } else if walk.proven == epoch {
                self.published = self.published.max(epoch);
            }
        }
        for (epoch, block) in segment.blocks() {
            let is_superseded = self.meta_trims.is_superseded(file.id, block.stream, block.version);
            if !self.is_dropped(epoch, block.version) && !is_superseded {
                self.streams.entry(block.stream).or_insert(block.version);
                walk.uncommitted.push((epoch, block.version, block.stream));
            }
        }
        if let Some(end) = file.header.and_then(|header| header.condensed) {
            walk.sequence = end.sequence;
        }
    }

    fn take_footer(&mut self, walk: &mut Walk, file: &SegmentFile, segment: &Segment) {
        let Some(footer) = &segment.footer else { return };
        (walk.sequence, walk.version) = (footer.last_sequence, footer.last_version);
        self.highest = self.highest.max(footer.last_version);
        self.locked = self.locked.max(footer.last_epoch);
        self.known_committed = self.known_committed.max(footer.end);
        let summaries = footer.contents.summaries();
        let summaries =
            summaries.filter(|of| !self.meta_trims.is_superseded(file.id, of.stream, of.last));
        self.sealed_ends.extend(summaries.map(|of| (of.stream, (of.last, of.end_offset))));
    }

    fn take_committed(&mut self, walk: &mut Walk) {
        let committed = self.known_committed;
        for (epoch, version, stream) in
            walk.uncommitted.extract_if(.., |block| block.1 <= committed)
        {
            if !self.is_dropped(epoch, version) {
                self.last_committed.insert(stream, version);
            }
        }
    }

    /// Advances the pass to frame `next`, which follows version `previous`. Records any gap before it as
    /// unreadable, unless it was recycled.
    fn skip_to(&mut self, walk: &mut Walk, next: Sequence, epoch: Epoch, previous: Version) {
        let gap = Sequence(walk.sequence.0.saturating_add(1))..next;
        if !gap.is_empty() && !walk.manifest.is_recycled(gap) && walk.version < previous {
            self.unreadable.push((walk.version, previous));
            walk.breaks.push((epoch, walk.version));
        }
        (walk.sequence, walk.version) = (next.minus_saturating(1), previous);
        self.highest = self.highest.max(previous);
    }

    fn finish(&mut self, walk: &Walk) {
        let witness = walk.manifest.witness;
        (self.member_of, self.served_at) = (witness.member_of, witness.served_at);
        (self.witness_committed, self.witness_epoch) = (witness.known_committed, witness.epoch);
        if witness.sequence > walk.sequence && witness.version > walk.version {
            self.unreadable.push((walk.version, witness.version));
        }
        for stream in &self.released {
            self.streams.remove(stream);
            self.last_committed.remove(stream);
            self.sealed_ends.remove(stream);
        }
        for trim in &self.trims {
            self.highest = self.highest.max(trim.through);
            if trim.first_offset > Offset::ZERO {
                self.streams.entry(trim.stream).or_insert(Version::MAX);
            }
        }
        let latest = self.epoch();
        for (epoch, start) in &self.starts {
            // A later epoch drops all frames of an unpublished one, so a surviving frame proves publication.
            let is_published = if *epoch < latest {
                walk.first_versions.get(epoch).is_some_and(|first| !self.is_dropped(*epoch, *first))
            } else {
                self.known_committed > *start
            };
            if is_published {
                self.published = self.published.max(*epoch);
            }
            self.highest = self.highest.max(*start);
        }
        self.published = self.published.max(self.member_of);
        self.locked = self.locked.max(latest).max(witness.epoch).max(self.published);
        self.highest = self.highest.max(self.known_committed);
        // Damage that nothing proves to have been durable is a torn write, and must not count as a hole.
        let durable = witness.version.max(self.known_committed);
        let torn = walk.breaks.iter().find(|(epoch, after)| *epoch == latest && *after >= durable);
        self.last = torn.map_or(self.highest, |(_, after)| *after);
    }
}
