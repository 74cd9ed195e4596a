//! A chain of backups as the source of a restore.
//!
//! At a backup's own version, its trims apply. At a version between two backups, the trims of the earlier one
//! apply, because what allowed the later trims may not be committed yet. The later backup must then have no
//! gap before that version.

use std::collections::BTreeMap;

use archive::internal::{
    self, EPOCH_MARGIN, ForkPoint, Plan, Position, Selection, StreamHistory, Survey,
};
use common::archive::ArchivedBlock;
use common::catalog::{Catalog, Fork};
use common::{Epoch, Offset, StreamId, Version, WallTime};

use crate::scan::{Scan, Scanned};
use crate::{Batch, Chain, Error, ErrorKind, Manifest, Result, Target};

/// What a restore produces.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RestorePoint {
    /// The last version that is restored.
    pub version: Version,
    /// The number of the backup that has it.
    pub backup: u64,
    /// An epoch above those of the lost cluster.
    pub epoch: Epoch,
    /// When the newest known backup was taken, or the time given to [`Restore::abandon_until`].
    pub served_at: WallTime,
    /// Streams that end before `version`.
    pub cut: BTreeMap<StreamId, CutStream>,
}

/// A stream that is restored to an earlier version than the others.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CutStream {
    /// Its name.
    pub name: String,
    /// Its last restored version.
    pub through: Version,
}

/// A trim of the restored log.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Trim {
    /// Inclusive.
    pub through: Version,
    /// The first offset that is left.
    pub first_offset: Offset,
    /// The version of the last trimmed block, or an upper bound if no backup has that block.
    pub last_trimmed: Version,
}

/// Yields the versions of a restored log.
pub struct Restore {
    /// What is restored.
    pub point: RestorePoint,
    /// Final once [`Restore::next`] has returned `None`.
    pub trims: BTreeMap<StreamId, Trim>,
    /// Records returned so far, without those of system streams.
    pub records: u64,
    /// Bytes of the blocks returned so far.
    pub bytes: u64,
    plan: Plan,
    selection: Selection,
    scan: Scan,
    /// The last versions of the lost objects that the plan avoids.
    skipped: Vec<Version>,
    /// Until its blocks are returned.
    fork: Option<ForkPoint>,
}

/// A restore that yields blocks, and can skip lost objects.
pub struct Blocks(pub Restore);

/// Reads the manifests, and plans a restore to `version` or to the last backup.
pub async fn plan_restore(
    target: &Target,
    version: Option<Version>,
    accept_loss: bool,
) -> Result<Restore> {
    let mut chain = Chain::open_for_reading(target).await?;
    let (previous, backup, newest) = find(&mut chain, version).await?;
    let version = version.unwrap_or(Version(backup.version));
    if version.0 < backup.version && backup.is_base() {
        let what =
            format!("cannot restore {version}: the backups before v{} are pruned", backup.version);
        return Err(ErrorKind::Version.with(what));
    }
    let histories = histories(&previous, &backup);
    let plan = Plan::new(&histories, version);
    if !accept_loss {
        plan.check_whole(&histories, Version(backup.version))
            .map_err(|what| ErrorKind::Gap.with(what))?;
    }
    let cut = plan.early_ends().map(|(stream, through)| {
        (stream, CutStream { name: backup.stream_name(stream.0).to_owned(), through })
    });
    let epoch = Epoch(newest.epoch + EPOCH_MARGIN);
    let served_at = WallTime(newest.time_us);
    Ok(Restore {
        point: RestorePoint {
            version,
            backup: backup.number,
            epoch,
            served_at,
            cut: cut.collect(),
        },
        trims: trims_of(&plan),
        records: 0,
        bytes: 0,
        selection: Selection::new(&plan, |_| true),
        plan,
        scan: Scan::new(&chain, backup.number, version),
        skipped: Vec::new(),
        fork: Some(ForkPoint {
            version: Version(newest.version + Fork::VERSION_MARGIN),
            next_stream: StreamId(newest.next_stream),
            served_at,
            kafka_shifted_at: None,
        }),
    })
}

impl Restore {
    /// Puts the fork above the versions that the lost cluster may have reached by `now`, so that readers of
    /// those are refused too. Call it before [`Restore::next`].
    pub fn abandon_until(&mut self, now: WallTime) {
        let served_at = &mut self.point.served_at;
        if let Some(ForkPoint { version, .. }) = &mut self.fork {
            *version = version.plus(Fork::versions_between(*served_at, now));
            *served_at = now.max(*served_at);
        }
    }

    /// Makes Kafka offsets continue above all that the lost cluster may have used by `now`.
    pub fn shift_kafka_offsets(&mut self, now: WallTime) {
        if let Some(fork) = &mut self.fork {
            fork.kafka_shifted_at = Some(now.max(self.point.served_at));
        }
    }

    /// The next versions, verified. The last ones mark the fork, above every version of the chain.
    ///
    /// # Errors
    /// Names an object that is missing or damaged.
    pub async fn next(&mut self) -> Result<Option<Vec<Batch>>> {
        Ok(self.next_blocks().await?.as_deref().map(Batch::all_of))
    }

    async fn next_blocks(&mut self) -> Result<Option<Vec<ArchivedBlock>>> {
        while let Some(fork) = self.fork {
            match self.scan.next().await? {
                Scanned::Blocks(blocks) => return self.select(blocks).map(Some),
                Scanned::Gaps(gaps) => {
                    for gap in gaps {
                        self.note_end(
                            StreamId(gap.stream),
                            Version(gap.through),
                            Offset(gap.end_offset),
                        );
                    }
                }
                Scanned::Lost { through, .. } if self.skipped.contains(&through) => {
                    self.scan.skip()
                }
                Scanned::Lost { error, .. } => return Err(error),
                Scanned::End => {
                    let blocks = self.selection.finish(fork).map_err(|what| self.damaged(what))?;
                    self.fork = None;
                    return Ok(Some(blocks));
                }
            }
        }
        Ok(None)
    }

    fn select(&mut self, blocks: Vec<ArchivedBlock>) -> Result<Vec<ArchivedBlock>> {
        for block in &blocks {
            self.note_end(block.entry.stream, block.version, block.end_offset());
        }
        let blocks = self.selection.select(blocks).map_err(|what| self.damaged(what))?;
        for ArchivedBlock { entry, body, .. } in &blocks {
            self.records +=
                if entry.stream.is_system() { 0 } else { u64::from(entry.record_count) };
            self.bytes += body.len() as u64;
        }
        Ok(blocks)
    }

    /// The record before `end_offset` has at most this version.
    fn note_end(&mut self, stream: StreamId, version: Version, end_offset: Offset) {
        if let Some(trim) =
            self.trims.get_mut(&stream).filter(|trim| trim.first_offset == end_offset)
        {
            trim.last_trimmed = trim.last_trimmed.min(version);
        }
    }

    fn damaged(&self, what: String) -> Error {
        Error::damaged(&Manifest::name(self.point.backup), what)
    }
}

impl Blocks {
    /// Reads all objects, and narrows each stream to intact blocks. Returns the errors of the lost objects.
    /// Call it before [`Blocks::next`].
    pub async fn skip_damage(&mut self) -> Result<Vec<Error>> {
        let restore = &mut self.0;
        let mut scan = restore.scan.restart();
        let mut survey = Survey::default();
        let mut damage = Vec::new();
        loop {
            match scan.next().await? {
                Scanned::Blocks(blocks) => {
                    let noted =
                        blocks.iter().try_for_each(|block| survey.note(&restore.plan, block));
                    noted.map_err(|what| restore.damaged(what))?;
                }
                Scanned::Gaps(_) => {}
                Scanned::Lost { error, through } => {
                    restore.skipped.push(through);
                    damage.push(error);
                    scan.skip();
                }
                Scanned::End => break,
            }
        }
        survey.narrow(&mut restore.plan, restore.skipped.last().copied().unwrap_or_default());
        restore.trims = trims_of(&restore.plan);
        restore.selection = Selection::new(&restore.plan, |_| true);
        Ok(damage)
    }

    /// Has the streams that lack records.
    #[must_use]
    pub const fn plan(&self) -> &Plan {
        &self.0.plan
    }

    /// Like [`Restore::next`].
    pub async fn next(&mut self) -> Result<Option<Vec<ArchivedBlock>>> {
        self.0.next_blocks().await
    }
}

/// How many restores and salvages a cluster's history has.
pub(crate) fn restore_count(catalog: &Catalog) -> u64 {
    catalog.deleted().filter(|(name, _)| name.starts_with(Fork::NAME_PREFIX)).count() as u64
}

/// The backup before the one with `version`, that backup, and the newest readable one.
async fn find(
    chain: &mut Chain,
    version: Option<Version>,
) -> Result<(Manifest, Manifest, Manifest)> {
    let (mut previous, mut target) = (Manifest::default(), Manifest::default());
    while let Some(manifest) = chain.next().await? {
        previous = std::mem::replace(&mut target, manifest);
        if version.is_some_and(|version| version.0 <= target.version) {
            break;
        }
    }
    if let Some(version) = version.filter(|version| version.0 > target.version) {
        let what = format!("cannot restore {version}: the last backup is at v{}", target.version);
        return Err(ErrorKind::Version.with(what));
    }
    let mut newest = target.clone();
    // Later backups only tighten the margins, so damage in them is no obstacle.
    while let Ok(Some(manifest)) = chain.next().await {
        newest = manifest;
    }
    Ok((previous, target, newest))
}

/// The streams as far as a version after `previous` and through `backup` depends on them.
fn histories<'a>(
    previous: &Manifest,
    backup: &'a Manifest,
) -> BTreeMap<StreamId, StreamHistory<'a>> {
    let trim = |manifest: &Manifest, through, first_offset| internal::Trim {
        through: Version(through),
        first_offset: Offset(first_offset),
        noted_at: Version(manifest.version),
    };
    let mut histories = BTreeMap::new();
    for (id, stream) in &backup.streams {
        let earlier = previous
            .streams
            .get(id)
            .map(|known| trim(previous, known.trimmed_through, known.first_offset));
        let history = StreamHistory {
            name: &stream.name,
            may_exist: true,
            end: Position {
                version: Version(stream.last_version),
                offset: Offset(stream.next_offset),
                bytes: 0,
            },
            trims: vec![trim(backup, stream.trimmed_through, stream.first_offset)],
            removed: earlier.unwrap_or_default(),
            gaps: Vec::new(),
        };
        histories.insert(StreamId(*id), history);
    }
    for gap in &backup.gaps {
        if let Some(history) = histories.get_mut(&StreamId(gap.stream)) {
            history.gaps.push((Version(gap.after), trim(backup, gap.through, gap.end_offset)));
            history.end.version = history.end.version.max(Version(gap.through));
        }
    }
    histories
}

fn trims_of(plan: &Plan) -> BTreeMap<StreamId, Trim> {
    let trimmed = plan.streams.iter().filter(|(_, extent)| extent.trim.through > Version::ZERO);
    let trims = trimmed.map(|(stream, extent)| {
        let internal::Trim { through, first_offset, .. } = extent.trim;
        let last_trimmed = if first_offset == Offset::ZERO { Version::ZERO } else { through };
        (*stream, Trim { through, first_offset, last_trimmed })
    });
    trims.collect()
}
