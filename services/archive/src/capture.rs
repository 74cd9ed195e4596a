//! The loop that copies the log, for backups and for the archive. It only reads, so a trim can overtake it.
//!
//! Each round notes all trims, *then* takes a read version, and pulls through that version. Whatever allowed
//! a trim (a floor, a snapshot, rewritten cursors, a deletion) was committed before it, so the copy has that
//! too. After a pull fails with `trimmed`, the next round records the missed records as a *gap*.

use std::collections::BTreeMap;

use client::handle::SessionHandle;
use client::{Batch, MergedPull};
use common::archive::ArchivedBlock;
use common::catalog::Catalog;
use common::message::{Place, StreamState};
use common::{Code, Epoch, Offset, StreamId, Version};
use futures_util::future::try_join_all;

use crate::Error;

const LOOKUPS_MAX: usize = 32;

type Result<T> = core::result::Result<T, CaptureError>;

/// Why a capture failed.
#[derive(Debug, thiserror::Error)]
pub enum CaptureError {
    /// The cluster refused a request, or did not respond.
    #[error(transparent)]
    Cluster(#[from] client::Error),
    /// The cluster's history does not continue the copy.
    #[error("{0}")]
    Diverged(String),
}

/// The state of a copy.
pub trait Target {
    /// What it needs of the catalog.
    type Listing: Send + 'static;

    /// Runs on the session's thread.
    fn list(catalog: &Catalog) -> Self::Listing;

    /// What is copied of a stream.
    fn copied(&self, stream: StreamId) -> Copied;

    /// Whether a stream is pulled apart from the others.
    fn is_pulled_apart(&self, stream: StreamId) -> bool;

    /// Notes a round that will pull through `version`.
    fn note_round(&mut self, listing: Self::Listing, version: Version, epoch: Epoch) -> Result<()>;

    /// Notes a further trim. With `gap_after`, it has removed uncopied records above that version, and the
    /// stream continues at the trim.
    fn note_trim(&mut self, state: &StreamState, gap_after: Option<Version>);
}

/// One stream of a copy.
#[derive(Clone, Copy, Debug, Default)]
pub struct Copied {
    /// The version of its trim.
    pub trimmed_through: Version,
    /// The first offset that the trim leaves.
    pub first_offset: Offset,
    /// The version of its last block, unless that is trimmed.
    pub last_version: Version,
    /// The offset after that block.
    pub end_offset: Offset,
}

/// The position of a copy in the cluster's log.
pub struct Capture {
    session: SessionHandle,
    /// Streams per request. It is lowered if the nodes refuse that many.
    streams_max: usize,
    /// The replica to describe. It changes with each pull that was refused for an unknown trim.
    replica: usize,
    /// Everything through here was returned, or is in a gap.
    position: Version,
    /// The version of the last round. Every known trim is at or below it.
    version: Version,
    /// The furthest trims above the position that any replica has reported.
    trims: BTreeMap<StreamId, Version>,
}

/// The pulls through one version.
pub struct Round {
    /// All streams, at that version or later.
    ends: Vec<StreamState>,
    pull: Option<MergedPull>,
}

/// The result of [`Capture::next`].
#[must_use]
pub enum Step {
    /// Whole versions, which the target must have before the next call.
    Blocks(Vec<ArchivedBlock>),
    /// A trim has ended the round early.
    Overtaken(client::Error),
    /// The copy is consistent at the round's version.
    Complete,
}

/// Whether a stream loses its records by age or size alone, so that nothing else depends on its trims.
#[must_use]
pub fn is_expiring(stream: StreamId) -> bool {
    [StreamId::IDS, StreamId::AUDIT].contains(&stream)
}

impl Capture {
    /// Continues a copy that has everything through `position`, and the trims of `version`.
    #[must_use]
    pub fn new(
        session: SessionHandle,
        streams_max: usize,
        position: Version,
        version: Version,
    ) -> Self {
        let version = version.max(position);
        Self { session, streams_max, replica: 0, position, version, trims: BTreeMap::new() }
    }

    /// Everything through this version was returned, or is in a gap.
    #[must_use]
    pub const fn position(&self) -> Version {
        self.position
    }

    /// Notes the trims, and then chooses the version. It can be repeated after an error.
    pub async fn begin_round<T: Target>(&mut self, target: &mut T) -> Result<Round> {
        let streams = self.session.catalog(all_streams).await?;
        let starts = self.describe(&streams, self.position).await?;
        let trimmed =
            starts.iter().map(|state| state.trimmed_through).fold(self.version, Version::max);
        let version = self.session.read_version().await?.max(trimmed);
        let list: fn(&Catalog) -> T::Listing = T::list;
        let (streams, listing) =
            self.session.catalog(move |catalog| (all_streams(catalog), list(catalog))).await?;
        let ends = self.describe(&streams, version).await?;
        let epoch = self.session.with(|session, _| session.view().map(|view| view.epoch)).await?;
        let epoch =
            epoch.ok_or_else(|| client::Error::new(Code::Recovering, "no epoch is known"))?;
        self.version = version;
        target.note_round(listing, version, epoch)?;
        self.trims.retain(|_, through| *through > self.position);
        starts.iter().try_for_each(|state| self.note_trim(target, state))?;
        Ok(Round { ends, pull: None })
    }

    /// Pulls the round's next versions, and checks that they continue their streams (I12).
    pub async fn next(&mut self, round: &mut Round, target: &impl Target) -> Result<Step> {
        while self.position < self.version {
            let mut pull = match round.pull.take() {
                Some(pull) => pull,
                None => {
                    let groups = self.groups(round, target);
                    let Self { session, streams_max, position, version, .. } = &*self;
                    MergedPull::open(session, &groups, *streams_max, *position, *version).await?
                }
            };
            match pull.next().await {
                Ok(Some(batches)) => {
                    let blocks = blocks_of(batches);
                    check_offsets(&blocks, target)?;
                    self.position = pull.position();
                    round.pull = Some(pull);
                    return Ok(Step::Blocks(blocks));
                }
                Ok(None) => {}
                Err(error) if error.code() == Code::Trimmed => {
                    self.replica += 1;
                    return Ok(Step::Overtaken(error));
                }
                Err(error) => return Err(error.into()),
            }
        }
        self.check_ends(round, target).map(|()| Step::Complete)
    }

    /// Checks that the cluster has the last copied block of each stream, unless it has trimmed that block.
    pub async fn compare(&mut self, states: &[StreamState], target: &impl Target) -> Result<()> {
        for some in states.chunks(LOOKUPS_MAX) {
            let mut lookups = Vec::new();
            for state in some {
                lookups.push(lacks_end(&self.session, *state, target.copied(state.stream)));
            }
            let differing = Vec::from_iter(try_join_all(lookups).await?.into_iter().flatten());
            // The replica of the lookup may have had a further trim.
            for replica in self.describe_replicas(&differing).await? {
                let stream = replica[0].stream;
                let Copied { last_version, end_offset, .. } = target.copied(stream);
                if replica.iter().all(|state| state.first_offset < end_offset) {
                    let what = format!("the cluster lacks {last_version} of {stream}");
                    return Err(CaptureError::Diverged(what));
                }
            }
        }
        Ok(())
    }

    /// Includes at least every commit through `version`.
    pub async fn describe(
        &mut self,
        streams: &[StreamId],
        version: Version,
    ) -> Result<Vec<StreamState>> {
        self.describe_replica(streams, version, self.replica).await
    }

    /// For each stream, its state on every replica that serves.
    pub(crate) async fn describe_replicas(
        &mut self,
        streams: &[StreamId],
    ) -> Result<Vec<Vec<StreamState>>> {
        let view = || {
            self.session
                .with(|session, _| session.view().map(|view| (view.epoch, view.replication)))
        };
        let before = view().await?;
        let mut all = vec![Vec::new(); streams.len()];
        for replica in 0..before.map_or(1, |(_, replication)| replication.max(1)) {
            let states = self.describe_replica(streams, self.position, replica.into()).await?;
            all.iter_mut().zip(states).for_each(|(replicas, state)| replicas.push(state));
        }
        let after = self.session.with(|session, _| session.view().map(|view| view.epoch)).await?;
        if !streams.is_empty() && after != before.map(|(epoch, _)| epoch) {
            return Err(client::Error::new(Code::Recovering, "the replicas have changed").into());
        }
        Ok(all)
    }

    async fn describe_replica(
        &mut self,
        streams: &[StreamId],
        version: Version,
        replica: usize,
    ) -> Result<Vec<StreamState>> {
        let mut states = Vec::with_capacity(streams.len());
        while let Some(some) = streams[states.len()..].chunks(self.streams_max).next() {
            match self.session.describe_replica(some.to_vec(), version, replica).await {
                Ok(described) => states.extend(described),
                Err(error) if error.code() == Code::LimitExceeded && some.len() > 1 => {
                    self.streams_max = some.len() / 2;
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(states)
    }

    fn note_trim(&mut self, target: &mut impl Target, state: &StreamState) -> Result<()> {
        let StreamState { stream, trimmed_through: through, first_offset, .. } = *state;
        let copied = target.copied(stream);
        if through <= copied.trimmed_through {
            return Ok(());
        }
        let fits = if through > self.position {
            let known = self.trims.entry(stream).or_default();
            *known = through.max(*known);
            first_offset >= copied.end_offset
        } else {
            (copied.first_offset..=copied.end_offset).contains(&first_offset)
        };
        if !fits {
            let what = format!("{stream} starts at {first_offset} after {through}");
            return Err(CaptureError::Diverged(what));
        }
        target.note_trim(state, (first_offset > copied.end_offset).then_some(self.position));
        Ok(())
    }

    /// The streams with blocks to pull, by the version after which to pull them.
    fn groups(&self, round: &Round, target: &impl Target) -> Vec<(Version, Vec<StreamId>)> {
        let mut groups = BTreeMap::<(Version, bool), Vec<StreamId>>::new();
        for &StreamState { stream, next_offset, .. } in &round.ends {
            let copied = target.copied(stream);
            if copied.end_offset < next_offset {
                let reported = self.trims.get(&stream).copied().unwrap_or_default();
                let after = self.position.max(copied.trimmed_through).max(reported);
                groups.entry((after, target.is_pulled_apart(stream))).or_default().push(stream);
            }
        }
        groups.into_iter().map(|((after, _), streams)| (after, streams)).collect()
    }

    /// Checks that no stream ends elsewhere than in the cluster (I21).
    fn check_ends(&self, round: &Round, target: &impl Target) -> Result<()> {
        for &StreamState { stream, next_offset, last_version, .. } in &round.ends {
            let end = target.copied(stream).end_offset;
            if next_offset < end || (next_offset > end && last_version <= self.version) {
                return Err(offsets_differ(stream, next_offset, end));
            }
        }
        Ok(())
    }
}

impl Copied {
    /// Whether both the copy and the cluster must have the last copied block.
    pub(crate) fn is_comparable(&self, state: &StreamState) -> bool {
        state.stream != StreamId::IDS && self.first_offset.max(state.first_offset) < self.end_offset
    }
}

pub(crate) fn all_streams(catalog: &Catalog) -> Vec<StreamId> {
    catalog.all_streams().into_keys().collect()
}

/// The blocks of a raw pull.
pub(crate) fn blocks_of(batches: Vec<Batch>) -> Vec<ArchivedBlock> {
    let mut all = Vec::new();
    for Batch { version, commit_time, blocks } in batches {
        let raw = blocks.into_iter().map(|block| block.into_raw().expect("the pull is raw"));
        all.extend(raw.map(|(entry, body)| ArchivedBlock::new(version, commit_time, entry, body)));
    }
    all
}

/// Returns the stream if the cluster has another block than the copy before the copy's end.
async fn lacks_end(
    session: &SessionHandle,
    state: StreamState,
    copied: Copied,
) -> Result<Option<StreamId>> {
    if !copied.is_comparable(&state) {
        return Ok(None);
    }
    let found = if state.next_offset <= copied.end_offset {
        (state.last_version, state.next_offset)
    } else {
        session.locate(state.stream, Place::Offset(copied.end_offset)).await?
    };
    Ok((found != (copied.last_version, copied.end_offset)).then_some(state.stream))
}

fn check_offsets(blocks: &[ArchivedBlock], target: &impl Target) -> Result<()> {
    let mut ends = BTreeMap::new();
    for block in blocks {
        let stream = block.entry.stream;
        let end = ends.insert(stream, block.end_offset());
        let end = end.unwrap_or_else(|| target.copied(stream).end_offset);
        if block.entry.base_offset != end {
            return Err(offsets_differ(stream, block.entry.base_offset, end));
        }
    }
    Ok(())
}

fn offsets_differ(stream: StreamId, found: Offset, copied: Offset) -> CaptureError {
    CaptureError::Diverged(format!(
        "{stream} is at {found} in the cluster, and at {copied} in the copy"
    ))
}

impl From<CaptureError> for Error {
    fn from(error: CaptureError) -> Self {
        match error {
            CaptureError::Cluster(error) => error.into(),
            CaptureError::Diverged(what) => Self::diverged(what),
        }
    }
}
