//! Copies the log. It only reads, so it holds no data back, and a trim can overtake it at any time.
//!
//! Each round notes all trims, *then* takes a read version, and copies through that version. Whatever allowed
//! a trim (a floor, a snapshot, rewritten cursors, a deletion) was committed before it, so the backup holds
//! that too. A pull that fails with `trimmed` starts another round, which keeps what was copied, records the
//! missed records as a gap, and moves to a later version.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use client::MergedPull;
use common::message::StreamState;
use common::packed::is_zstd;
use common::{Code, Offset, StreamId, Version};
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::manifest::ZSTD_FORMAT;
use crate::restore::restore_count;
use crate::source::Source;
use crate::upload::Uploader;
use crate::{Batch, Error, ErrorKind, Gap, Manifest, Result};

/// Consecutive rounds that may end no closer to their version than an earlier one did.
const STALLED_ROUNDS_MAX: u32 = 64;
/// After a round without progress: a trim may have reached only some replicas yet.
const STALL_PAUSE: Duration = Duration::from_millis(250);
const LOOKUPS_IN_FLIGHT_MAX: usize = 32;

/// Copies what `manifest` lacks, and returns it complete. It may be the progress of an earlier attempt.
pub(crate) async fn capture(
    source: Source<'_>,
    uploader: &mut Uploader,
    mut manifest: Manifest,
) -> Result<Manifest> {
    let gaps = manifest.gaps.iter().enumerate();
    let open_gaps = gaps.map(|(index, gap)| (StreamId(gap.stream), index)).collect();
    let position = Version(manifest.position.take().unwrap_or(manifest.after));
    let mut capture = Capture { source, uploader, manifest, position, open_gaps };
    capture.run().await?;
    Ok(capture.manifest)
}

struct Capture<'a> {
    source: Source<'a>,
    uploader: &'a mut Uploader,
    manifest: Manifest,
    /// Everything through here is copied or in a gap.
    position: Version,
    /// Each stream's last gap, by its index in the manifest.
    open_gaps: BTreeMap<StreamId, usize>,
}

impl Capture<'_> {
    async fn run(&mut self) -> Result<()> {
        if self.manifest.number > 1 || self.position > Version::ZERO {
            self.check_history().await?;
        }
        let (mut lag_min, mut stalled, mut pulls_ids_apart) = (u64::MAX, 0, false);
        loop {
            let (start, ends) = (self.position, self.begin_round().await?);
            let trimmed = match self.copy(&ends, pulls_ids_apart).await {
                Ok(()) => return self.finish(&ends).await,
                Err(Error::Cluster(error)) if error.code() == Code::Trimmed => error,
                Err(error) => return Err(error),
            };
            let lag = self.manifest.version - self.position.0;
            stalled = if lag < lag_min { 0 } else { stalled + 1 };
            lag_min = lag_min.min(lag);
            if stalled >= STALLED_ROUNDS_MAX {
                return Err(ErrorKind::Overtaken.with(format!(
                    "trims overtook the backup {STALLED_ROUNDS_MAX} times and it is not catching up \
                    ({trimmed}). Hold that stream with a cursor, or use a faster target"
                )));
            }
            tracing::info!("a trim overtook the backup at {}: {trimmed}", self.position);
            self.source.replica += 1;
            // Each replica trims the ids by itself. Alone, they are pulled from a random one.
            pulls_ids_apart = self.position == start && stalled > 0;
            if pulls_ids_apart {
                tokio::time::sleep(STALL_PAUSE).await;
            }
        }
    }

    /// Checks that the cluster has the last block of each stream where the previous backup has it.
    async fn check_history(&mut self) -> Result<()> {
        // The trims in an attempt's progress are those of its version.
        let after = self.position.max(Version(self.manifest.version));
        let now = self.source.read_version().await?;
        if now < after {
            return Err(Error::diverged(format!(
                "the last backup is at {after}, the cluster at {now}"
            )));
        }
        if restore_count(&self.source.catalog().await?) != self.manifest.restores {
            return Err(Error::diverged(
                "the cluster and the last backup differ by a restore or salvage",
            ));
        }
        let known = &self.manifest.streams;
        let streams: Vec<_> = known.keys().map(|id| StreamId(*id)).collect();
        let states = self.source.describe(&streams, now).await?;
        // A progress may have a trim without the snapshot that allowed it, which a copied cluster lacks.
        let lacks_trim = |state: &StreamState| {
            state.stream != StreamId::IDS
                && state.trimmed_through.0 < known[&state.stream.0].trimmed_through
        };
        if self.position.0 > self.manifest.after && states.iter().any(lacks_trim) {
            return Err(Error::diverged("the cluster lacks a trim of the interrupted backup"));
        }
        let source = &self.source;
        let compare = |state: StreamState| async move {
            let (stream, known) = (state.stream, &known[&state.stream.0]);
            let end = Offset(known.next_offset);
            let is_comparable = stream != StreamId::IDS && known.first_offset < known.next_offset;
            let found = match state {
                _ if !is_comparable || state.first_offset >= end => return Ok(None),
                _ if state.next_offset <= end => state.last_version,
                _ => source.version_before(stream, end).await?,
            };
            Ok::<_, Error>((found.0 != known.last_version).then_some(stream))
        };
        let differing = stream::iter(states).map(compare).buffer_unordered(LOOKUPS_IN_FLIGHT_MAX);
        let differing: Vec<_> = differing.try_collect().await?;
        let differing: Vec<_> = differing.into_iter().flatten().collect();
        // A block may have been trimmed before its lookup.
        for state in self.source.describe(&differing, now).await? {
            let known = &known[&state.stream.0];
            if state.first_offset.0 < known.next_offset {
                let (name, version) = (&known.name, Version(known.last_version));
                return Err(Error::diverged(format!("the cluster lacks {version} of {name}")));
            }
        }
        Ok(())
    }

    /// Notes the trims and then chooses the version. Returns all streams at that version or later.
    async fn begin_round(&mut self) -> Result<Vec<StreamState>> {
        let streams: Vec<_> = self.source.catalog().await?.all_streams().into_keys().collect();
        let mut version = self.position;
        for state in self.source.describe(&streams, self.position).await? {
            self.note_trim(&state)?;
            version = version.max(state.trimmed_through);
        }
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        self.manifest.time_us = now.as_micros() as u64;
        version = version.max(self.source.read_version().await?);
        self.manifest.version = self.manifest.version.max(version.0);
        self.manifest.epoch = self.source.epoch().await?.0;

        let catalog = self.source.catalog().await?;
        self.manifest.restores = restore_count(&catalog);
        self.manifest.next_stream = catalog.next_id().0;
        let names = catalog.all_streams();
        for (stream, name) in &names {
            (*name).clone_into(&mut self.manifest.streams.entry(stream.0).or_default().name);
        }
        let streams: Vec<_> = names.into_keys().collect();
        self.source.describe(&streams, Version(self.manifest.version)).await
    }

    fn note_trim(&mut self, state: &StreamState) -> Result<()> {
        let StreamState { stream, trimmed_through: through, first_offset, .. } = *state;
        let known = self.manifest.streams.entry(stream.0).or_default();
        if through.0 <= known.trimmed_through {
            return Ok(());
        }
        let (start_offset, end_offset) = (known.next_offset, first_offset.0);
        let fits = match through.cmp(&self.position) {
            std::cmp::Ordering::Greater => end_offset >= start_offset,
            _ => end_offset <= start_offset,
        };
        if !fits || end_offset < known.first_offset {
            return Err(Error::diverged(format!(
                "{stream} starts at {first_offset} after {through}"
            )));
        }
        (known.trimmed_through, known.first_offset) = (through.0, end_offset);
        if end_offset <= start_offset {
            return Ok(());
        }
        (known.next_offset, known.last_version) = (end_offset, through.0);
        let (gaps, after, through) = (&mut self.manifest.gaps, self.position.0, through.0);
        match self.open_gaps.get(&stream).map(|index| &mut gaps[*index]) {
            Some(gap) if gap.end_offset == start_offset => {
                (gap.through, gap.end_offset) = (through, end_offset);
            }
            _ => {
                self.open_gaps.insert(stream, gaps.len());
                gaps.push(Gap { stream: stream.0, after, through, start_offset, end_offset });
            }
        }
        Ok(())
    }

    async fn copy(&mut self, ends: &[StreamState], pulls_ids_apart: bool) -> Result<()> {
        let end = Version(self.manifest.version);
        while self.position < end {
            let mut groups: BTreeMap<(Version, bool), Vec<StreamId>> = BTreeMap::new();
            for StreamState { stream, next_offset, .. } in ends {
                let known = &self.manifest.streams[&stream.0];
                if known.next_offset < next_offset.0 {
                    let after = self.position.max(Version(known.trimmed_through));
                    let is_apart = pulls_ids_apart && *stream == StreamId::IDS;
                    groups.entry((after, is_apart)).or_default().push(*stream);
                }
            }
            let groups = Vec::from_iter(groups.into_iter().map(|(key, streams)| (key.0, streams)));
            let (session, streams_max) = (self.source.client.handle(), self.source.streams_max);
            let mut merge =
                MergedPull::open(session, &groups, streams_max, self.position, end).await?;
            while let Some(batches) = self.source.wait(merge.next()).await? {
                for client::Batch { version, commit_time, blocks } in batches {
                    let blocks =
                        blocks.into_iter().map(|of| of.into_raw().expect("the pull is raw"));
                    let batch = Batch { version, commit_time, blocks: blocks.collect() };
                    self.count(&batch)?;
                    self.uploader.push(batch).await?;
                }
                self.position = merge.position();
                self.uploader.note_progress(&self.manifest, self.position).await?;
            }
        }
        Ok(())
    }

    /// Checks that the blocks continue their streams.
    fn count(&mut self, batch: &Batch) -> Result<()> {
        for (entry, body) in &batch.blocks {
            if is_zstd(body) {
                self.manifest.format = self.manifest.format.max(ZSTD_FORMAT);
            }
            let known = self.manifest.streams.entry(entry.stream.0).or_default();
            if entry.base_offset.0 != known.next_offset {
                return Err(offsets_differ(&known.name, entry.base_offset, known.next_offset));
            }
            known.next_offset += u64::from(entry.record_count);
            known.last_version = batch.version.0;
            if !entry.stream.is_system() {
                self.manifest.records += u64::from(entry.record_count);
            }
        }
        Ok(())
    }

    /// Checks that no stream ends early, and waits for the uploads.
    async fn finish(&mut self, ends: &[StreamState]) -> Result<()> {
        for state in ends {
            let known = &self.manifest.streams[&state.stream.0];
            let has_later_blocks = state.last_version.0 > self.manifest.version;
            let end = state.next_offset;
            if end.0 < known.next_offset || (end.0 > known.next_offset && !has_later_blocks) {
                return Err(offsets_differ(&known.name, end, known.next_offset));
            }
        }
        self.manifest.streams.retain(|_, stream| stream.next_offset > 0);
        self.manifest.objects = self.uploader.finish().await?;
        Ok(())
    }
}

fn offsets_differ(name: &str, found: Offset, expected: u64) -> Error {
    Error::diverged(format!(
        "{name} is at {found} in the cluster, and at o{expected} in the backup"
    ))
}
