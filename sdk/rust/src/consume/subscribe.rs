//! Opens a subscription: chooses its streams, and where each of them starts.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use common::Refusal;
use common::catalog::check_name;
use common::internal::SubscriptionId;
use common::retention::Expiry;
use xxhash_rust::xxh3::xxh3_64;

use super::annotations::Annotations;
use super::cursors::{Cursors, Lease, Stored};
use super::deleted::{check_deleted, check_replaced, has_loss};
use super::delivery::Delivery;
use super::dropped::{Dropped, PastChange};
use super::follower::{Starts, resolve};
use super::oldest::{self, Oldest};
use super::positions::{Positions, SnapshotCursor};
use super::prefix::{self, Progress};
use super::reset::{OnReset, Reset, Resumer};
use super::rewind::rewind_tables;
use super::{OnDeletion, Pull, Start, Subscription};
use crate::{Code, Database, Error, Filter, Offset, Result, Schema, Stream, StreamId, Version};

/// Each watermark costs a read version and a pull.
const WATERMARK_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// Options of [`Database::subscribe_with`].
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct SubscribeOptions {
    start: Start,
    pub(super) prefix: Option<String>,
    watermarks: Option<Duration>,
    skip_deleted_through: Version,
    on_deletion: OnDeletion,
    on_reset: OnReset,
    /// Whether one that delivers resets opens as [`Opener::Reader`].
    pub(super) is_remote: bool,
    annotates: bool,
    with_rows: bool,
    trusts_deletions: bool,
    refusal_of_new: Option<Refusal>,
    new_lease: Lease,
    ends_leases: bool,
    filter: Filter,
}

/// Who opens a subscription. That decides what a start after a version does to the cursors.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Opener {
    /// Moves them to that version.
    Consumer,
    /// Moves only the later ones.
    Reader,
    /// A running subscription, which has delivered that version. It moves none.
    Itself,
}

/// The parts of a subscription.
pub(super) struct Opened {
    pub(super) cursors: Cursors,
    pub(super) streams: Vec<Stream>,
    pub(super) pull: Pull,
    /// The version after which the first batch comes.
    pub(super) after: Version,
    pub(super) whole_after: Version,
    pub(super) begins_unfinished: bool,
    pub(super) origin: Origin,
    pub(super) reset: Reset,
    pub(super) warning: Option<String>,
    /// See [`Positions::numbers`].
    numbers: Vec<u64>,
}

/// What the consumer of an annotated subscription without a prefix has before the first batch.
#[derive(Debug, Default)]
pub(super) struct Origin {
    /// As of the earliest checkpoint.
    pub(super) schemas: BTreeMap<StreamId, Arc<Schema>>,
    pub(super) checkpoints: Starts,
}

impl Database {
    /// Resumes the consumer of this name on up to 10,000 streams. [`Start::After`] moves its cursors; the
    /// other starts apply only where it has none. Run one consumer for each name: two subscriptions both get
    /// every record, until a checkpoint of one fails with [`Code::CursorMoved`].
    ///
    /// By default, records are deleted once every consumer has checkpointed them; see [`Database::retain`].
    ///
    /// ```no_run
    /// # use millrace_client::*;
    /// # async fn example(db: Database, orders: Stream) -> Result<()> {
    /// let mut billing = db.subscribe("billing", &[&orders], Start::Oldest).await?;
    /// loop {
    ///     let batch = billing.next_batch().await?;
    ///     println!("{} orders", batch.records.len());
    ///     billing.checkpoint(batch.version).await?;
    /// }
    /// # }
    /// ```
    pub async fn subscribe(
        &self,
        consumer: &str,
        streams: &[&Stream],
        start: Start,
    ) -> Result<Subscription> {
        self.subscribe_with(consumer, streams, SubscribeOptions::new().start(start)).await
    }

    /// Like [`Database::subscribe`], with options. With a prefix, `streams` may be empty.
    pub async fn subscribe_with(
        &self,
        consumer: &str,
        streams: &[&Stream],
        options: SubscribeOptions,
    ) -> Result<Subscription> {
        let subscription = match options.on_reset {
            OnReset::Fail => Subscription::new(
                self.open_subscription(Some(consumer), streams, options, Opener::Consumer).await?,
            ),
            OnReset::Deliver => Box::pin(Resumer::open(self, consumer, streams, options)).await?,
        };
        subscription.warning().inspect(|warning| tracing::warn!("{warning}"));
        self.warn_of_incomplete_topics(&Vec::from_iter(subscription.streams())).await;
        Ok(subscription)
    }

    /// A subscription that advances no cursor, and has none without a consumer. Two of them with equal
    /// numbers deliver the same partial batches.
    #[doc(hidden)]
    pub async fn subscribe_read_only(
        &self,
        consumer: Option<&str>,
        streams: &[&Stream],
        options: SubscribeOptions,
    ) -> Result<(Subscription, Vec<u64>)> {
        let options = SubscribeOptions { on_reset: OnReset::Fail, ..options };
        let mut opened = self.open_subscription(consumer, streams, options, Opener::Reader).await?;
        let numbers = core::mem::take(&mut opened.numbers);
        Ok((Subscription::new(opened), numbers))
    }

    pub(super) async fn open_subscription(
        &self,
        consumer: Option<&str>,
        streams: &[&Stream],
        mut options: SubscribeOptions,
        opener: Opener,
    ) -> Result<Opened> {
        options.check(streams.len(), self.0.knobs.pull_streams_max)?;
        let lost = options.on_reset.lost_position(self, options.start.given()).await?;
        if lost.is_some() {
            options.start = Start::Oldest;
        }
        let SubscribeOptions { start, ref prefix, on_deletion, .. } = options;
        let given = start.given();
        // The listing has every stream that was created through this version, and so before `main`.
        let (mut listed_at, mut matching, mut main) = (None, Vec::new(), None);
        let mut warning = None;
        if let Some(prefix) = prefix {
            if consumer.is_some_and(|name| check_name(name).is_ok()) {
                match prefix::stream_of(self, prefix).await? {
                    Ok(stream) => main = Some(stream),
                    Err(text) => warning = Some(text),
                }
            }
            listed_at = Some(self.latest_at_least(given).await?);
            matching = self.streams_with_prefix(prefix).await?;
        }
        let mut all = Vec::from_iter(streams.iter().copied().chain(&matching));
        let required = if on_deletion == OnDeletion::Continue { streams } else { &all };
        let (unfinished, required): (Vec<&Stream>, Vec<_>) =
            required.iter().partition(|of| of.dropped_at.is_some());
        unfinished.iter().try_for_each(|table| table.id_in(self).map(drop))?;
        let latest = match listed_at {
            // Only a subscription without a prefix uses it.
            Some(_) if required.is_empty() => Version::ZERO,
            None if required.is_empty() && !all.is_empty() => self.latest_at_least(given).await?,
            _ => resolve(self, &required, Start::After(given)).await?.latest,
        };
        let ids = all.iter().map(|stream| stream.id);
        let listed = BTreeSet::from_iter(streams.iter().map(|stream| stream.id));
        let cursors = match consumer {
            Some(name) => Cursors::new(self, name, ids)?,
            None => Cursors::unnamed(self, ids),
        };
        let is_reader = opener == Opener::Reader;
        let skips = start == Start::Newest || (is_reader && given > Version::ZERO);
        let stored = match consumer {
            Some(_) if skips || (is_reader && prefix.is_none()) => cursors.stored().await?,
            _ => BTreeMap::new(),
        };
        // A reader of some streams leaves their cursors to the prefix, as Flink's checkpoints need.
        let is_of_prefix = |of: &Stored| of.tags.subscription.is_some_and(|id| id.has_prefix);
        if prefix.is_none()
            && consumer.is_some()
            && !(is_reader && stored.values().any(is_of_prefix))
        {
            main = listed.first().copied();
        }
        let mut cursors = cursors.with_deletions(on_deletion).of(main.map(|main| SubscriptionId {
            main,
            has_prefix: prefix.is_some(),
            selection: xxh3_64(&Vec::from_iter(listed.iter().flat_map(|id| id.0.to_be_bytes()))),
            began: listed_at.unwrap_or(latest),
        }));
        if !is_reader {
            cursors = cursors.exclusive();
        }
        cursors.on_reset = options.on_reset;
        cursors.new_lease = options.new_lease;
        cursors.check_count(0)?;
        let position = (start, lost);
        let mut reset = Box::pin(Reset::find(&cursors, &all, prefix.as_deref(), position)).await?;
        if reset.is_restore {
            options.start = Start::Oldest;
        }
        let is_plain = cursors.needs_admission() && !all.iter().any(|stream| stream.is_table());
        if let Some(prefix) = prefix.as_ref().filter(|_| is_plain) {
            let lost = Box::pin(cursors.warning_of_lost_tables(prefix)).await?;
            warning = warning
                .into_iter()
                .chain(lost)
                .reduce(|first, second| format!("{first}; {second}"));
        }
        let (start, given) = (options.start, options.start.given());
        let (mut progress, mut dropped) =
            options.check_losses(&mut cursors, (streams, &all), listed_at).await?;
        cursors.add_deleted(&progress.separate, &dropped.streams().map(Stream::id).collect());
        reset.drop_cursors(&cursors).await?;
        let is_unseen =
            |of: &&Stream| skips && stored.get(&of.id).is_some_and(|of| of.position.is_none());
        let unseen = Vec::from_iter(all.iter().copied().filter(is_unseen));
        progress.covered = prefix::covering_positions(&cursors, &unseen).await?;
        // The purge may have dropped a finished cursor meanwhile.
        progress.covered.extend(dropped.starts());
        cursors.refusal_of_new = options.refusal_of_new.clone();
        cursors.ends_leases = options.ends_leases;
        let mut positions =
            open_cursors(&cursors, (start, &reset), opener, latest, &matching, &progress).await?;
        cursors.refusal_of_new = None;
        cursors.ends_leases = false;
        // A stream that was deleted meanwhile is not read, so it must have no unread records either.
        let is_read = |stream: &Stream| positions.starts.contains_key(&stream.id);
        if let Some(prefix) = prefix.as_ref().filter(|_| !all.iter().copied().all(is_read)) {
            self.0.session.check_not_deleted(listed.iter().copied().collect()).await?;
            dropped = options.check_deleted(&cursors, prefix, &progress).await?;
            all.retain(|stream| is_read(stream));
        }
        all.retain(|stream| !dropped.contains(stream.id));
        all.extend(dropped.streams());
        dropped.add_starts(&mut positions, &progress);
        let past_changes = dropped.changes(&all, listed_at.unwrap_or(latest));
        positions.skip_through(given);
        if options.with_rows && opener != Opener::Itself {
            Box::pin(rewind_tables(self, &all, &mut positions)).await?;
            cursors.rows_at = positions.rows_at;
        }
        let checkpoints = positions.checkpoints();
        reset.add_unread(options.on_reset, &all, |id| {
            checkpoints[&id] == Version::ZERO
                || positions.trimmed_streams.binary_search(&id).is_ok()
        });
        if prefix.is_some() {
            reset.add_lost(options.on_reset, &all);
        }
        let mut trimmed_streams = core::mem::take(&mut positions.trimmed_streams);
        trimmed_streams.retain(|_| start == Start::Oldest);
        let numbers = positions.numbers();

        let whole_after = positions.whole_after().unwrap_or(given);
        let checkpoint = checkpoints.values().copied().min().unwrap_or(given);
        // Without the catalog among its streams, a pull notices a deletion only some versions later.
        let has_tables = all.iter().any(|stream| stream.is_table());
        let joined = listed_at.or((options.annotates || has_tables).then_some(latest));
        positions.starts.extend(joined.map(|version| (StreamId::CATALOG, version)));
        let after = checkpoints.values().copied().chain(joined).min().unwrap_or(given);
        let mut annotations = None;
        if let Some(joined) = joined.filter(|_| options.annotates) {
            // Only the listing's handles are known to be current.
            let described = all.iter().filter(|of| of.schema.is_some() || listed.contains(&of.id));
            let described = described.map(|stream| stream.id).collect();
            annotations = Some(Box::pin(Annotations::open(self, described, after, joined)).await?);
        }
        let begins_unfinished = annotations.as_ref().is_some_and(Annotations::is_unfinished);
        let origin = annotations.as_ref().filter(|_| prefix.is_none());
        let origin =
            origin.map(|of| Origin { schemas: of.schemas(), checkpoints }).unwrap_or_default();
        let unlisted = dropped.streams().map(Stream::id);
        let prefix =
            prefix.clone().map(|prefix| (prefix, listed.into_iter().chain(unlisted).collect()));
        let end_of_scan = match consumer {
            _ if options.refusal_of_new.is_some() => Version::ZERO,
            // The cursors may be at a newer snapshot than the one that it reads.
            _ if options.with_rows => whole_after,
            None => listed_at.unwrap_or(latest).max(whole_after),
            Some(_) => Version::ZERO,
        };
        // A name has one stream at a time.
        let successors = past_changes.iter().filter_map(|(_, change)| match change {
            PastChange::Created(stream, _) => Some(*stream),
            PastChange::Deleted(_) => None,
        });
        let successors = BTreeSet::from_iter(successors);
        let batches =
            Delivery::new(cursors.clone(), &all, positions, annotations, (after, end_of_scan))
                .with_past_changes(past_changes)
                .with_admission_due(!has_tables && cursors.needs_admission())
                .with_filter(options.filter, Offset::ZERO)
                .into_subscription(checkpoint, reset.deletions.clone(), prefix, options.watermarks);
        all.retain(|stream| !successors.contains(&stream.id));
        let streams =
            BTreeMap::from_iter(all.into_iter().map(|stream| (stream.id, stream.clone())));
        let streams = streams.into_values().collect();
        let pull = Pull::of(batches, trimmed_streams);
        let whole_after = whole_after.max(reset.whole_from());
        Ok(Opened {
            cursors,
            streams,
            pull,
            after,
            whole_after,
            begins_unfinished,
            origin,
            reset,
            warning,
            numbers,
        })
    }
}

impl SubscribeOptions {
    /// From the oldest record, without a prefix or watermarks.
    pub fn new() -> Self {
        Self::default()
    }

    /// Where to begin.
    pub fn start(self, start: Start) -> Self {
        Self { start, ..self }
    }

    /// Also reads all streams and tables whose names start with `prefix`. Those that are created later are
    /// read from their first record; see [`Batch::created`](crate::Batch::created). It cannot be combined
    /// with [`Start::Newest`].
    pub fn prefix(self, prefix: impl Into<String>) -> Self {
        Self { prefix: Some(prefix.into()), ..self }
    }

    /// Accepts that deleted streams under the prefix, or with the names of its streams, have lost their
    /// records through `version`. Otherwise resuming before such a record fails with [`Code::UnknownStream`].
    pub fn skip_deleted_through(self, version: Version) -> Self {
        Self { skip_deleted_through: version, ..self }
    }

    /// Continues when one of its streams is deleted, and names it in
    /// [`Batch::deleted`](crate::Batch::deleted). It needs a [prefix](SubscribeOptions::prefix). It gets all
    /// records of a [dropped](crate::Transaction::delete_table) table, also after a restart. Those of other
    /// deleted streams are soon trimmed, and it fails with [`Code::Trimmed`] if it has not read them by then.
    pub fn continue_after_deletions(self) -> Self {
        Self { on_deletion: OnDeletion::Continue, ..self }
    }

    /// Follows tables by name through replacements and restores, also while the consumer is stopped.
    /// [`Batch::reset`](crate::Batch::reset) then says when to discard a table's rows. Without it, those fail
    /// with [`Code::UnknownStream`] and [`Code::AbandonedVersion`]. After a restore, versions start over, so
    /// checkpoint none from before the reset. It cannot be combined with [`Start::Newest`].
    pub fn deliver_resets(self) -> Self {
        Self { on_reset: OnReset::Deliver, ..self }
    }

    /// Sets [`Batch::is_unfinished`](crate::Batch::is_unfinished) and [`schemas`](crate::Batch::schemas).
    /// A version that changes only these has a batch without records. In a subscription to idle streams,
    /// such a batch also follows the [partial](crate::Batch::may_be_partial) ones.
    pub fn annotate(self) -> Self {
        Self { annotates: true, ..self }
    }

    /// Begins with the rows that each table has at the start, for a consumer that has lost them. They come
    /// in [partial](crate::Batch::may_be_partial) batches, which cannot be checkpointed, so set this again
    /// if the consumer stops among them. A cursor retains those rows; without one, it may fail with
    /// [`Code::Trimmed`].
    pub fn with_rows(self) -> Self {
        Self { with_rows: true, ..self }
    }

    /// Whether the caller checks for deleted streams itself. That accepts no loss.
    #[doc(hidden)]
    pub fn trust_deletions(self, trusts_deletions: bool) -> Self {
        Self { trusts_deletions, ..self }
    }

    /// Fails to open with this if it needs a new cursor.
    #[doc(hidden)]
    pub fn refuse_new_cursors(self, refusal: Option<Refusal>) -> Self {
        Self { refusal_of_new: refusal, ..self }
    }

    /// Gives its new cursors a lease, unless `ms` is 0.
    #[doc(hidden)]
    pub fn lease_of_new_cursors(self, ms: u64, expiry: Expiry) -> Self {
        Self { new_lease: Lease { ms, expiry }, ..self }
    }

    /// Delivers only the records that match.
    #[doc(hidden)]
    pub fn filter(self, filter: Filter) -> Self {
        Self { filter, ..self }
    }

    /// Removes the leases that would drop its cursors.
    #[doc(hidden)]
    pub fn end_leases(self) -> Self {
        Self { ends_leases: true, ..self }
    }

    /// After this long without records, but at least 10 ms, delivers an empty batch with the latest version.
    /// It has the previous batch's commit time.
    pub fn watermarks(self, interval: Duration) -> Self {
        Self { watermarks: Some(interval.max(WATERMARK_INTERVAL_MIN)), ..self }
    }
}

impl SubscribeOptions {
    /// `count` streams are listed, and `max` may be.
    fn check(&self, count: usize, max: u64) -> Result<()> {
        let Self { start, ref prefix, on_deletion, .. } = *self;
        if prefix.is_some() && start == Start::Newest {
            let detail = "a prefix cannot start at the newest version, because a restart would skip the \
                          records of new streams: start after a version instead";
            return Err(Error::new(Code::Malformed, detail));
        }
        if self.on_reset == OnReset::Deliver && start == Start::Newest {
            let detail = "resets cannot start at the newest version, because all rows follow each";
            return Err(Error::new(Code::Malformed, detail));
        }
        if prefix.is_none() && on_deletion == OnDeletion::Continue {
            return Err(Error::new(Code::Malformed, "continue_after_deletions needs a prefix"));
        }
        // A subscription by prefix also names the catalog.
        if (count + usize::from(prefix.is_some())) as u64 > max {
            let detail =
                format!("the subscription lists {count} streams; pull_streams_max is {max}");
            return Err(Error::new(Code::LimitExceeded, detail));
        }
        Ok(())
    }

    /// Fails if the start would pass unread records of deleted streams, unless the caller accepts that.
    async fn check_losses(
        &self,
        cursors: &mut Cursors,
        (listed, all): (&[&Stream], &[&Stream]),
        listed_at: Option<Version>,
    ) -> Result<(Progress, Dropped)> {
        let (given, unchecked_through) = (self.start.given(), self.unchecked_through());
        let (mut progress, mut dropped) = (Progress::default(), Dropped::default());
        if let Some(prefix) = &self.prefix {
            progress = prefix::progress(cursors, prefix).await?;
            dropped = self.check_deleted(cursors, prefix, &progress).await?;
        }
        let dropped_names = BTreeSet::from_iter(dropped.streams().map(Stream::name));
        let exempt = all
            .iter()
            .filter(|of| !self.on_reset.checks(of.kind) || dropped_names.contains(of.name()));
        let exempt = BTreeSet::from_iter(exempt.map(|of| of.id));
        let listed = &BTreeSet::from_iter(listed.iter().map(|of| of.id)) - &exempt;
        if given > Version::ZERO {
            cursors.check_not_replaced(given.max(unchecked_through), &exempt).await?;
        } else if self.start == Start::Oldest && !cursors.name().is_empty() && !listed.is_empty() {
            check_replaced(cursors, &listed, unchecked_through).await?;
        }
        let Some((prefix, now)) = self.prefix.as_ref().zip(listed_at) else {
            return Ok((progress, dropped));
        };
        let accepted = given.max(self.skip_deleted_through).min(now);
        if cursors.prefix_stream().is_some()
            && accepted > progress.accepted
            && has_loss(&cursors.db, prefix, &progress).await?
        {
            cursors.accepted_through = Some(accepted);
        }
        Ok((progress, dropped))
    }

    async fn check_deleted(
        &self,
        cursors: &Cursors,
        prefix: &str,
        progress: &Progress,
    ) -> Result<Dropped> {
        // `with_rows` would also need the dropped tables that have no unread records, and are purged.
        let reads_dropped = self.on_deletion == OnDeletion::Continue
            && cursors.prefix_stream().is_some()
            && !self.with_rows
            && !self.trusts_deletions;
        let position = (self.start, progress);
        check_deleted(&cursors.db, prefix, position, self.unchecked_through(), reads_dropped).await
    }

    const fn unchecked_through(&self) -> Version {
        if self.trusts_deletions { Version::MAX } else { self.skip_deleted_through }
    }
}

/// Starts over while trims and compactions overtake the oldest records that it has found.
async fn open_cursors(
    cursors: &Cursors,
    (start, reset): (Start, &Reset),
    opener: Opener,
    latest: Version,
    matching: &[Stream],
    progress: &Progress,
) -> Result<Positions> {
    let (db, matching) = (&cursors.db, BTreeSet::from_iter(matching.iter().map(Stream::id)));
    let (deadline, mut found) = (db.deadline(db.0.limits.timeout), BTreeMap::new());
    let finds_oldest = start == Start::Oldest || reset.restarts_any();
    loop {
        let trimmed_streams = oldest::trimmed_streams(db, &found).await?;
        let opened =
            cursors.open_each(&trimmed_streams, |id, Stored { position, snapshot, floor, .. }| {
                let is_main = Some(id) == cursors.prefix_stream();
                let start = if reset.restarts(id) { Start::Oldest } else { start };
                // A caller that starts after a version has accepted the trims through it.
                let accepted = floor.min(start.given());
                let position = position.or(progress.covered.get(&id).map(|of| accepted.max(*of)));
                match (start, progress.main.filter(|_| is_main).or(position)) {
                    (_, Some(position)) if opener == Opener::Itself => (position, snapshot),
                    (Start::After(version), Some(end)) if snapshot.is_some() && version < end => {
                        let moved = |of: SnapshotCursor| match opener {
                            Opener::Reader if of.checkpoint < version => of,
                            _ => SnapshotCursor { checkpoint: version, ..of },
                        };
                        (end, snapshot.map(moved))
                    }
                    (Start::After(version), Some(position)) if opener == Opener::Reader => {
                        (position.min(version), snapshot)
                    }
                    (Start::After(version), _) => (version, None),
                    (_, Some(position)) => (position, snapshot),
                    (Start::Newest, None) => (latest, None),
                    (Start::Oldest, None) => match (found.get(&id), progress.lowest) {
                        // A stream that the prefix has gained must have lost nothing since the checkpoint.
                        (Some(Oldest::After(floor)), Some(checkpoint))
                            if matching.contains(&id) =>
                        {
                            (Version::min(*floor, checkpoint), None)
                        }
                        (Some(Oldest::After(floor)), _) => (*floor, None),
                        (Some(Oldest::Snapshot(through, cursor)), _) => (*through, Some(*cursor)),
                        (Some(Oldest::Unreadable) | None, _) => (Version::ZERO, None),
                    },
                }
            });
        let trimmed = match opened.await {
            Err(error) if error.code() == Code::Trimmed && finds_oldest => error,
            opened => return opened,
        };
        let stored = cursors.stored().await?;
        let unread =
            Vec::from_iter(stored.keys().copied().filter(|id| stored[id].position.is_none()));
        let newer = oldest::find(db, unread.into_iter()).await?;
        if !found.is_empty() && newer == found {
            return Err(trimmed);
        }
        if !found.is_empty() && db.0.clock.now() >= deadline {
            return Err(Error::new(Code::TimedOut, trimmed.detail()));
        }
        found = newer;
    }
}
