//! Runs the capture loop, which the archive shares, until one round completes.

use std::collections::BTreeMap;
use std::time::Duration;

use archive::internal::{Capture, CaptureError, Copied, Step, Target};
use common::archive::ArchivedBlock;
use common::catalog::Catalog;
use common::message::StreamState;
use common::{Epoch, Knobs, Offset, StreamId, Version};

use crate::restore::restore_count;
use crate::source::{Source, retry};
use crate::upload::Uploader;
use crate::{Batch, Error, ErrorKind, Gap, Manifest, Result};

/// Consecutive rounds that may end no closer to their version than an earlier one did.
const STALLED_ROUNDS_MAX: u32 = 64;
/// After a round without progress: a trim may have reached only some replicas yet.
const STALL_PAUSE: Duration = Duration::from_millis(250);
/// The streams that are compared within one timeout.
const COMPARED_MAX: usize = 256;

/// The manifest of a running backup.
struct Draft {
    manifest: Manifest,
    /// Each stream's last gap, by its index in the manifest.
    open_gaps: BTreeMap<StreamId, usize>,
    pulls_ids_apart: bool,
}

/// Copies what `manifest` lacks, and returns it complete. It may be the progress of an earlier attempt.
pub(crate) async fn capture(
    source: Source<'_>,
    uploader: &mut Uploader,
    mut manifest: Manifest,
) -> Result<Manifest> {
    let position = Version(manifest.position.take().unwrap_or(manifest.after));
    let streams_max = Knobs::default().pull_streams_max as usize;
    let mut capture =
        Capture::new(source.session.clone(), streams_max, position, Version(manifest.version));
    let gaps = manifest.gaps.iter().enumerate();
    let open_gaps = gaps.map(|(index, gap)| (StreamId(gap.stream), index)).collect();
    let mut draft = Draft { manifest, open_gaps, pulls_ids_apart: false };
    if draft.manifest.number > 1 || position > Version::ZERO {
        check_history(&source, &mut capture, &draft).await?;
    }
    let mut lag_min = u64::MAX;
    let mut stalled = 0;
    loop {
        let start = capture.position();
        let Some(trimmed) = run_round(&source, &mut capture, &mut draft, uploader).await? else {
            break;
        };
        let lag = draft.manifest.version - capture.position().0;
        stalled = if lag < lag_min { 0 } else { stalled + 1 };
        lag_min = lag_min.min(lag);
        if stalled >= STALLED_ROUNDS_MAX {
            return Err(ErrorKind::Overtaken.with(format!(
                "trims overtook the backup {STALLED_ROUNDS_MAX} times and it is not catching up \
                ({trimmed}). Hold that stream with a cursor, or use a faster target"
            )));
        }
        tracing::info!("a trim overtook the backup at {}: {trimmed}", capture.position());
        draft.pulls_ids_apart = capture.position() == start && stalled > 0;
        if draft.pulls_ids_apart {
            source.target.sleep(STALL_PAUSE).await;
        }
    }
    draft.manifest.streams.retain(|_, stream| stream.next_offset > 0);
    draft.manifest.objects = uploader.finish().await?;
    Ok(draft.manifest)
}

/// Returns the refusal if a trim overtakes it.
async fn run_round(
    source: &Source<'_>,
    capture: &mut Capture,
    draft: &mut Draft,
    uploader: &mut Uploader,
) -> Result<Option<client::Error>> {
    draft.manifest.time_us = source.target.wall().await.0;
    let mut round = retry!(source, capture.begin_round(draft))?;
    loop {
        let blocks = match retry!(source, capture.next(&mut round, draft))? {
            Step::Blocks(blocks) => blocks,
            Step::Overtaken(trimmed) => return Ok(Some(trimmed)),
            Step::Complete => return Ok(None),
        };
        blocks.iter().for_each(|block| draft.count(block));
        for batch in Batch::all_of(&blocks) {
            uploader.push(batch).await?;
        }
        uploader.note_progress(&draft.manifest, capture.position()).await?;
    }
}

/// Checks that the cluster has the last block of each stream where the previous backup has it.
async fn check_history(source: &Source<'_>, capture: &mut Capture, draft: &Draft) -> Result<()> {
    let manifest = &draft.manifest;
    // The trims in an attempt's progress are those of its version.
    let after = capture.position().max(Version(manifest.version));
    let now = source.read_version_reaching(after).await?;
    if now < after {
        return Err(Error::diverged(format!(
            "the last backup is at {after}, the cluster at {now}"
        )));
    }
    if retry!(source, source.session.catalog(restore_count))? != manifest.restores {
        return Err(Error::diverged(
            "the cluster and the last backup differ by a restore or salvage",
        ));
    }
    let streams = Vec::from_iter(manifest.streams.keys().copied().map(StreamId));
    let states = retry!(source, capture.describe(&streams, now))?;
    // A progress may have a trim without the snapshot that allowed it, which a copied cluster lacks.
    let lacks_trim = |state: &StreamState| {
        state.stream != StreamId::IDS
            && state.trimmed_through < draft.copied(state.stream).trimmed_through
    };
    if capture.position().0 > manifest.after && states.iter().any(lacks_trim) {
        return Err(Error::diverged("the cluster lacks a trim of the interrupted backup"));
    }
    for some in states.chunks(COMPARED_MAX) {
        retry!(source, capture.compare(some, draft))?;
    }
    Ok(())
}

impl Draft {
    fn count(&mut self, block: &ArchivedBlock) {
        self.manifest.require_codec_of(&block.body);
        let known = self.manifest.streams.entry(block.entry.stream.0).or_default();
        known.next_offset = block.end_offset().0;
        known.last_version = block.version.0;
        if !block.entry.stream.is_system() {
            self.manifest.records += u64::from(block.entry.record_count);
        }
    }
}

impl Target for Draft {
    type Listing = Catalog;

    fn list(catalog: &Catalog) -> Catalog {
        catalog.clone()
    }

    fn copied(&self, stream: StreamId) -> Copied {
        self.manifest.streams.get(&stream.0).map_or_else(Copied::default, |known| Copied {
            trimmed_through: Version(known.trimmed_through),
            first_offset: Offset(known.first_offset),
            last_version: Version(known.last_version),
            end_offset: Offset(known.next_offset),
        })
    }

    /// Each replica trims the ids by itself. Alone, they are pulled from a random one.
    fn is_pulled_apart(&self, stream: StreamId) -> bool {
        self.pulls_ids_apart && stream == StreamId::IDS
    }

    fn note_round(
        &mut self,
        catalog: Catalog,
        version: Version,
        epoch: Epoch,
    ) -> Result<(), CaptureError> {
        let manifest = &mut self.manifest;
        manifest.version = version.0;
        manifest.epoch = manifest.epoch.max(epoch.0);
        manifest.restores = restore_count(&catalog);
        manifest.next_stream = catalog.next_id().0;
        for (stream, name) in catalog.all_streams() {
            name.clone_into(&mut manifest.streams.entry(stream.0).or_default().name);
        }
        Ok(())
    }

    fn note_trim(&mut self, state: &StreamState, gap_after: Option<Version>) {
        let StreamState {
            stream,
            trimmed_through: Version(through),
            first_offset: Offset(end_offset),
            ..
        } = *state;
        let known = self.manifest.streams.entry(stream.0).or_default();
        known.trimmed_through = through;
        known.first_offset = end_offset;
        let Some(Version(after)) = gap_after else { return };
        let start_offset = std::mem::replace(&mut known.next_offset, end_offset);
        known.last_version = through;
        let gaps = &mut self.manifest.gaps;
        match self.open_gaps.get(&stream).map(|index| &mut gaps[*index]) {
            Some(gap) if gap.end_offset == start_offset => {
                *gap = Gap { through, end_offset, ..*gap }
            }
            _ => {
                self.open_gaps.insert(stream, gaps.len());
                gaps.push(Gap { stream: stream.0, after, through, start_offset, end_offset });
            }
        }
    }
}
