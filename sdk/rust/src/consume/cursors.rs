//! A consumer's cursors on several streams.
//!
//! They change in one transaction, because a crash between two could leave them apart, and the consumer would
//! then replay parts of transactions. Above `pull_streams_max` they take several, and the one with the
//! [main cursor](common::internal::CursorTags) moves the position of all.

mod change;
mod remote;
mod single;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use client::Error;
use common::Refusal;
use common::catalog::check_name;
use common::internal::SubscriptionId;
use common::retention::Expiry;
use futures_util::future::BoxFuture;

pub(super) use self::change::{AFTER_DELETION, Stored};
use self::change::{Changed, Target, Write};
use super::cursor_writes::CursorWrites;
use super::positions::{Positions, SnapshotCursor};
use super::prefix::Separate;
use super::reset::OnReset;
use super::{Batch, OnDeletion};
use crate::{Code, Database, Result, StreamId, Version, lock};

/// What the record of a cursor takes of a transaction, beside its name. A stream may have two.
const CURSOR_BYTES: u64 = 128;

#[derive(Clone, Debug)]
pub(super) struct Cursors {
    pub(super) db: Database,
    /// With [`OnDeletion::Continue`], a change leaves out the deleted streams.
    pub(super) on_deletion: OnDeletion,
    pub(super) on_reset: OnReset,
    /// Replaces the main cursor's [tag](common::internal::CursorTags::accepted_through).
    pub(super) accepted_through: Option<Version>,
    /// Set if no cursor may be created.
    pub(super) refusal_of_new: Option<Refusal>,
    /// For the cursors that it creates.
    pub(super) new_lease: Lease,
    /// Whether a change removes a lease that would drop the cursor.
    pub(super) ends_leases: bool,
    /// Through this version, the consumer reads rows from before its cursors.
    pub(super) rows_at: Version,
    /// Empty for a reader without cursors, whose starts are only checked.
    name: String,
    streams: Arc<Mutex<BTreeSet<StreamId>>>,
    /// The ledger's id has precedence, if only `began` differs.
    subscription: Option<SubscriptionId>,
    /// The cursors that checkpoints must write, each until one has reached its version.
    due: Arc<Mutex<BTreeMap<StreamId, Version>>>,
    /// Of a prefix: deleted streams whose cursors may lag. A checkpoint at their ends drops those.
    deleted: Arc<Mutex<BTreeSet<StreamId>>>,
    /// Delivered deletions that no checkpoint has reached. Earlier ones still move those streams' cursors.
    deletions: Arc<Mutex<BTreeSet<(Version, StreamId)>>>,
    /// Of a subscription or a feed: [`Cursors::advance`] then fails if another consumer has advanced them.
    writes: Option<Arc<CursorWrites>>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Lease {
    /// 0 for none.
    pub(super) ms: u64,
    pub(super) expiry: Expiry,
}

impl Default for Lease {
    fn default() -> Self {
        Self { ms: 0, expiry: Expiry::Hold }
    }
}

impl Cursors {
    pub(super) fn new(
        db: &Database,
        name: &str,
        streams: impl Iterator<Item = StreamId>,
    ) -> Result<Self> {
        check_name(name).map_err(Error::from)?;
        Ok(Self { name: name.to_owned(), ..Self::unnamed(db, streams) })
    }

    pub(super) fn unnamed(db: &Database, streams: impl Iterator<Item = StreamId>) -> Self {
        Self {
            db: db.clone(),
            on_deletion: OnDeletion::Fail,
            on_reset: OnReset::Fail,
            accepted_through: None,
            refusal_of_new: None,
            new_lease: Lease::default(),
            ends_leases: false,
            rows_at: Version::ZERO,
            name: String::new(),
            streams: Arc::new(Mutex::new(streams.collect())),
            subscription: None,
            due: Arc::default(),
            deleted: Arc::default(),
            deletions: Arc::default(),
            writes: None,
        }
    }

    /// Makes them the cursors of a subscription, which include its main one.
    pub(super) fn of(self, subscription: Option<SubscriptionId>) -> Self {
        lock(&self.streams).extend(subscription.map(|id| id.main));
        Self { subscription, ..self }
    }

    pub(super) fn with_deletions(self, on_deletion: OnDeletion) -> Self {
        Self { on_deletion, ..self }
    }

    /// For a consumer that must be the only one of its name. Call it before [`Cursors::open`].
    pub(super) fn exclusive(self) -> Self {
        let writes = self.db.0.subscriptions.add(&self.name, &self.all());
        Self { writes: Some(writes), ..self }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// The stream of the main cursor, if that stands for a prefix.
    pub(super) fn prefix_stream(&self) -> Option<StreamId> {
        self.subscription.filter(|id| id.has_prefix).map(|id| id.main)
    }

    /// Creates or moves all cursors.
    pub(super) async fn open(&self, through: Version) -> Result<()> {
        self.open_each(&[], |_, _| (through, None)).await.map(drop)
    }

    /// Creates or moves each stream's cursors to where `start` says. A new one on a stream of `trimmed`,
    /// which is sorted, is marked as after a trim.
    pub(super) async fn open_each(
        &self,
        trimmed: &[StreamId],
        start: impl Fn(StreamId, Stored) -> (Version, Option<SnapshotCursor>),
    ) -> Result<Positions> {
        let mut streams = self.all();
        // The others inherit a later position at once, but an earlier one only once they are there. A new
        // main cursor comes last too, and so tells a complete set of cursors from an interrupted one.
        if streams.len() > self.commit_streams_max() {
            let main = self.db.retrying(|| self.read(&[])).await?.stored.pop_first();
            if main.is_some_and(|(id, stored)| {
                stored.position.is_none_or(|old| start(id, stored).0 < old)
            }) {
                streams.rotate_left(1);
            }
        }
        let Changed { mut positions, separate, skipped } =
            self.begin(&streams, trimmed, start).await?;
        if self.writes.is_some() {
            // An interrupted checkpoint may have left records above a stored position.
            let through = positions.starts.values().copied().max().unwrap_or_default();
            let behind = self.with_records(&skipped, through).await?;
            self.add_due(separate.into_iter().chain(behind), Version::ZERO);
        }
        if let Some(main) = self.prefix_stream() {
            positions.starts.remove(&main);
        }
        Ok(positions)
    }

    /// Creates cursors on further streams of a subscription by prefix that was opened at `opened`. The
    /// streams were created after `through`.
    pub(super) async fn add(
        &self,
        streams: &[StreamId],
        opened: Version,
        through: Version,
    ) -> Result<()> {
        self.check_count(streams.len())?;
        self.writes.iter().for_each(|own| own.add(streams));
        // They start at the checkpoint, because a floor above it would refuse a restart there.
        let start = |stream, stored: Stored| match stored.main_position.unwrap_or(opened) {
            checkpoint if Some(stream) == self.prefix_stream() => (checkpoint, None),
            checkpoint => (checkpoint.max(stored.floor).min(through), None),
        };
        let changed = self.begin(streams, &[], start).await?;
        self.add_due(changed.separate, Version::ZERO);
        lock(&self.streams).extend(streams);
        Ok(())
    }

    /// Takes over a prefix's separate cursors on deleted streams, before it opens. It moves those on the
    /// tables that it reads, and drops its others once it has passed them.
    pub(super) fn add_deleted(&self, separate: &Separate, read: &BTreeSet<StreamId>) {
        let live = lock(&self.streams);
        let moved = read.iter().filter(|id| separate.contains(id) && !live.contains(id));
        let passed = separate.own.iter().filter(|id| !read.contains(id) && !live.contains(id));
        let (moved, passed) = (Vec::from_iter(moved.copied()), Vec::from_iter(passed.copied()));
        drop(live);
        self.writes.iter().for_each(|own| own.add(&moved));
        lock(&self.streams).extend(moved);
        lock(&self.deleted).extend(passed);
    }

    /// Fails if these cursors and `extra` more would have to change in one transaction, and cannot.
    pub(super) fn check_count(&self, extra: usize) -> Result<()> {
        let (count, max) =
            (lock(&self.streams).len() + extra, self.db.0.knobs.pull_streams_max as usize);
        if count > max && self.prefix_stream().is_none() && !self.name.is_empty() {
            let detail =
                format!("the subscription would read {count} streams; pull_streams_max is {max}");
            return Err(Error::new(Code::LimitExceeded, detail).into());
        }
        Ok(())
    }

    /// Refuses to resume after `version` in a recreated stream that this consumer has never read, unless it
    /// is `exempt`.
    pub(super) async fn check_not_replaced(
        &self,
        version: Version,
        exempt: &BTreeSet<StreamId>,
    ) -> Result<()> {
        let stored = self.stored().await?;
        let unread = stored.keys().copied().filter(|id| stored[id].position.is_none());
        let unread = unread.filter(|id| !exempt.contains(id));
        let (unread, session) = (Vec::from_iter(unread), &self.db.0.session);
        self.db.retrying(|| session.check_not_replaced(unread.clone(), version)).await
    }

    /// Must precede a checkpoint of the batch.
    pub(super) fn note_delivered(&self, batch: &Batch) {
        self.add_due(batch.records.iter().map(|record| record.stream), batch.version);
        for &stream in &batch.deleted {
            if lock(&self.due).contains_key(&stream) {
                lock(&self.deletions).insert((batch.version, stream));
            } else {
                self.forget(stream);
            }
        }
    }

    /// Takes over from the cursors of a subscription that was opened again, after what it had delivered.
    pub(super) fn succeed(&self, earlier: &Self) {
        let streams = lock(&self.streams).clone();
        let due = lock(&earlier.due).clone();
        lock(&self.due).extend(due.into_iter().filter(|(stream, _)| streams.contains(stream)));
        earlier.release();
    }

    /// Says that the subscription reads no more.
    pub(super) fn release(&self) {
        self.writes.iter().for_each(|own| own.is_dropped.store(true, Ordering::Relaxed));
    }

    /// Never moves a cursor back. Renews its lease, if it has one.
    pub(super) fn advance(&self, through: Version) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let passed =
                Vec::from_iter(lock(&self.deletions).extract_if(.., |(at, _)| *at <= through));
            passed.into_iter().for_each(|(_, stream)| self.forget(stream));
            let streams = match self.subscription.filter(|_| self.is_sparse()) {
                Some(id) => main_first(Some(id.main), lock(&self.due).keys().copied()),
                None => self.all(),
            };
            let changed = self
                .change(&streams, |stream, stored| self.advanced(stream, stored, through))
                .await?;
            let is_separate = |stream: &StreamId| changed.separate.contains(stream);
            let is_written = |stream: &StreamId| changed.positions.starts.contains_key(stream);
            lock(&self.due).retain(|stream, last| {
                *last > through || !is_written(stream) || is_separate(stream)
            });
            self.drop_deleted(through).await
        })
    }

    pub(super) fn remove(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { self.remove_of(&self.all()).await })
    }

    async fn remove_of(&self, streams: &[StreamId]) -> Result<()> {
        let gone = Target {
            through: Version::ZERO,
            snapshot: None,
            is_after_trim: false,
            write: Write::Drop,
        };
        self.change(streams, |_, _| Ok(gone)).await.map(drop)
    }

    pub(super) async fn stored(&self) -> Result<BTreeMap<StreamId, Stored>> {
        self.stored_of(&self.all()).await
    }

    /// It also has the main cursor.
    pub(super) async fn stored_of(
        &self,
        streams: &[StreamId],
    ) -> Result<BTreeMap<StreamId, Stored>> {
        Ok(self.db.retrying(|| self.read(streams)).await?.stored)
    }

    pub(super) fn unknown(&self, stream: StreamId) -> Error {
        Error::new(Code::UnknownCursor, format!("{stream} has no consumer named {:?}", self.name))
    }

    /// Drops the cursors on the deleted streams that end through `through`, so that a restart does not take
    /// their records for unread.
    async fn drop_deleted(&self, through: Version) -> Result<()> {
        let deleted = Vec::from_iter(lock(&self.deleted).iter().copied());
        if deleted.is_empty() {
            return Ok(());
        }
        let states = self.db.describe_all(&deleted, through).await?;
        let read = states.iter().filter(|of| of.last_version <= through).map(|of| of.stream);
        let read = BTreeSet::from_iter(read);
        Self::new(&self.db, &self.name, read.iter().copied())?.remove().await?;
        lock(&self.deleted).retain(|stream| !read.contains(stream));
        Ok(())
    }

    async fn begin(
        &self,
        streams: &[StreamId],
        trimmed: &[StreamId],
        start: impl Fn(StreamId, Stored) -> (Version, Option<SnapshotCursor>),
    ) -> Result<Changed> {
        let is_sparse = self.is_sparse();
        self.change(streams, |stream, stored| {
            let (through, snapshot) = start(stream, stored);
            let is_after_trim = match stored.position {
                Some(position) => stored.tags.is_after_trim && position == through,
                None => trimmed.binary_search(&stream).is_ok(),
            };
            let write = match self.subscription {
                _ if self.ends_leases && stored.has_lease => Write::Always,
                Some(id) if is_sparse && stream != id.main => Write::UnlessInherited,
                // Conflicts with a predecessor's delayed checkpoint, which would look like a rival's.
                _ if self.writes.is_some() => Write::Always,
                // Opening it again renews a lease that would drop it.
                _ if self.new_lease.expiry == Expiry::Drop => Write::Always,
                _ => Write::IfChanged,
            };
            Ok(Target { through, snapshot, is_after_trim, write })
        })
        .await
    }

    fn advanced(
        &self,
        stream: StreamId,
        stored: Stored,
        through: Version,
    ) -> Result<Target, Error> {
        let old = stored.position.ok_or_else(|| self.unknown(stream))?;
        let checkpoint = stored.checkpoint().unwrap_or(old);
        let main = self.subscription.map(|id| id.main);
        let written = stored.inherited_from.filter(|from| Some(*from) == main).unwrap_or(stream);
        if self.own_writes().is_some_and(|own| own.is_foreign(written, checkpoint)) {
            let detail = format!(
                "another consumer named {:?} has moved the cursor to {checkpoint} in {stream}",
                self.name
            );
            return Err(Error::new(Code::CursorMoved, detail));
        }
        let snapshot = stored
            .snapshot
            .filter(|_| through < old)
            .map(|of| SnapshotCursor { checkpoint: through.max(of.checkpoint), ..of });
        // A pull of the API starts its snapshots over if their cursors have changed. Its consumer may have
        // given up a deleted table.
        if self.writes.is_none() && snapshot.is_some() && !lock(&self.deleted).contains(&stream) {
            let detail = format!("{through} is partial: the snapshot of {stream} ends at {old}");
            return Err(Error::new(Code::Malformed, detail));
        }
        // Changing a snapshot cursor must conflict with a successor that has opened the snapshot.
        let is_forced = stored.has_lease || snapshot != stored.snapshot;
        Ok(Target {
            through: through.max(old),
            snapshot,
            is_after_trim: stored.tags.is_after_trim && through <= old,
            write: if is_forced { Write::Always } else { Write::IfChanged },
        })
    }

    /// The streams that have records after their positions, at least as of `version`.
    async fn with_records(
        &self,
        positions: &BTreeMap<StreamId, Version>,
        version: Version,
    ) -> Result<Vec<StreamId>> {
        let states =
            self.db.describe_all(&Vec::from_iter(positions.keys().copied()), version).await?;
        let behind = states.iter().filter(|of| of.last_version > positions[&of.stream]);
        Ok(behind.map(|of| of.stream).collect())
    }

    /// Only a consumer in this process checkpoints through this value.
    fn add_due(&self, streams: impl IntoIterator<Item = StreamId>, through: Version) {
        if self.writes.is_some() && self.subscription.is_some() {
            lock(&self.due).extend(streams.into_iter().map(|stream| (stream, through)));
        }
    }

    /// For a deleted stream, whose cursor the purge will drop.
    fn forget(&self, stream: StreamId) {
        lock(&self.streams).remove(&stream);
        let was_due = lock(&self.due).remove(&stream).is_some();
        // Without a prefix's main cursor, this one may be the consumer's only position.
        if was_due && self.prefix_stream().is_some() {
            lock(&self.deleted).insert(stream);
        }
        self.writes.iter().for_each(|own| own.remove(stream));
    }

    /// With the main cursor's stream first.
    pub(super) fn all(&self) -> Vec<StreamId> {
        main_first(self.subscription.map(|id| id.main), lock(&self.streams).iter().copied())
    }

    fn is_sparse(&self) -> bool {
        lock(&self.streams).len() as u64 >= self.db.0.knobs.sparse_streams_min
    }

    /// Only a main cursor keeps the position whole over several commits.
    fn commit_streams_max(&self) -> usize {
        let knobs = &self.db.0.knobs;
        let by_bytes = knobs.transaction_bytes_max / (2 * (CURSOR_BYTES + self.name.len() as u64));
        let count = self.subscription.map_or(u64::MAX, |_| by_bytes.max(1));
        count.min(knobs.pull_streams_max) as usize
    }

    /// `None` also for a dropped subscription that shares a cursor with another on this connection.
    fn own_writes(&self) -> Option<&Arc<CursorWrites>> {
        let own = self.writes.as_ref()?;
        let shares = |other: &Arc<CursorWrites>| {
            !Arc::ptr_eq(own, other) && lock(&self.streams).iter().any(|stream| other.has(*stream))
        };
        let is_replaced = own.is_dropped.load(Ordering::Relaxed)
            && self.db.0.subscriptions.named(&self.name).iter().any(shares);
        (!is_replaced).then_some(own)
    }
}

fn main_first(main: Option<StreamId>, streams: impl Iterator<Item = StreamId>) -> Vec<StreamId> {
    main.into_iter().chain(streams.filter(|stream| Some(*stream) != main)).collect()
}
