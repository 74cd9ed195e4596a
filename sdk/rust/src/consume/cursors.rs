//! A consumer's cursors on several streams, created and advanced in one transaction.
//!
//! Separate commits could leave them apart after a crash, and the consumer would then replay parts of
//! transactions. The ledger is read after the read version, and the proxy makes the commit conflict with any
//! later change of these cursors or floors (I13).
//!
//! A consumer that starts from a stream's snapshot has its cursor at the snapshot's end, and a second one
//! before the snapshot's chunks. That *snapshot cursor* retains them, and holds the checkpoint until one
//! reaches the snapshot's end. See [`Cursor::on_snapshot`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use client::{Error, Transaction};
use common::catalog::{LastCursor, check_name};
use common::internal::Selector;
use common::retention::{
    CURSORS_OF_STREAM_MAX, Change, Cursor, ENTRIES_MAX, Expiry, Ledger, Retention, after_trim,
};

use super::cursor_writes::CursorWrites;
use super::follower::Starts;
use crate::{Code, Database, Result, StreamId, Version, WallTime, lock};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct SnapshotCursor {
    /// See [`Snapshot::position`](client::snapshot::Snapshot::position).
    pub(super) position: (StreamId, Version),
    /// The snapshot's records through this version are not delivered again.
    pub(super) checkpoint: Version,
}

impl SnapshotCursor {
    pub(super) const fn new(position: (StreamId, Version)) -> Self {
        Self { position, checkpoint: Version::ZERO }
    }

    const fn decode(store: StreamId, cursor: &Cursor) -> Self {
        Self { position: (store, cursor.through), checkpoint: cursor.snapshot_checkpoint() }
    }

    const fn encode(self) -> Cursor {
        Cursor::on_snapshot(self.position.1, self.checkpoint)
    }
}

#[derive(Default)]
pub(super) struct Positions {
    pub(super) starts: Starts,
    pub(super) snapshots: BTreeMap<StreamId, SnapshotCursor>,
    /// The streams whose cursors are [after a trim](after_trim).
    pub(super) trimmed_streams: Vec<StreamId>,
}

impl Positions {
    /// Moves the starts that are not after `version` to it.
    pub(super) fn skip_through(&mut self, version: Version) {
        self.snapshots.retain(|stream, _| self.starts[stream] > version);
        self.snapshots.values_mut().for_each(|of| of.checkpoint = version.max(of.checkpoint));
        self.starts.values_mut().for_each(|start| *start = version.max(*start));
    }

    /// For each stream, the last version that is not delivered, from its snapshot or otherwise.
    pub(super) fn checkpoints(&self) -> Starts {
        let mut checkpoints = self.starts.clone();
        checkpoints.extend(self.snapshots.iter().map(|(stream, of)| (*stream, of.checkpoint)));
        checkpoints
    }

    /// The ids, starts and snapshots of the streams that are not read from their creation.
    pub(super) fn numbers(&self) -> Vec<u64> {
        let later = self.starts.iter().filter(|(_, start)| **start > Version::ZERO);
        let snapshot = |stream| {
            self.snapshots.get(stream).map_or([0; 2], |of| [of.position.1.0, of.checkpoint.0])
        };
        later
            .flat_map(|(stream, start)| [[stream.0, start.0], snapshot(stream)])
            .flatten()
            .collect()
    }
}

/// What the ledger has for one stream.
#[derive(Clone, Copy)]
pub(super) struct Stored {
    pub(super) position: Option<Version>,
    pub(super) snapshot: Option<SnapshotCursor>,
    is_after_trim: bool,
}

/// The part of the ledger that concerns a consumer.
struct Found {
    read_version: Version,
    /// Of its streams, and of those on which it has a cursor.
    retentions: BTreeMap<StreamId, Retention>,
    stored: BTreeMap<StreamId, Stored>,
    /// Of all consumers.
    cursor_count: usize,
}

impl Stored {
    /// The last version that is not delivered again.
    pub(super) fn checkpoint(self) -> Option<Version> {
        self.snapshot.map(|of| of.checkpoint).or(self.position)
    }
}

/// A stream's cursors after a commit, and the change of the one on the stream itself.
struct Target {
    through: Version,
    snapshot: Option<SnapshotCursor>,
    change: Option<Change>,
    is_after_trim: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Cursors {
    pub(super) db: Database,
    /// Empty for a reader without cursors, whose starts are only checked.
    name: String,
    streams: Arc<Mutex<Vec<StreamId>>>,
    /// Of a subscription or a feed: [`Cursors::advance`] then fails if another consumer has advanced them.
    writes: Option<Arc<CursorWrites>>,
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
        let streams = Arc::new(Mutex::new(streams.collect()));
        Self { db: db.clone(), name: String::new(), streams, writes: None }
    }

    /// Creates or moves all cursors.
    pub(super) async fn open(&self, through: Version) -> Result<()> {
        self.open_each(&[], |_, _| (through, None)).await.map(drop)
    }

    /// Creates or moves each stream's cursors to where `start` says. A new one on a stream of `trimmed`,
    /// which is sorted, is [after a trim](after_trim).
    pub(super) async fn open_each(
        &self,
        trimmed: &[StreamId],
        start: impl Fn(StreamId, Stored) -> (Version, Option<SnapshotCursor>),
    ) -> Result<Positions> {
        self.change(|stream, retention, stored| {
            let (through, snapshot) = start(stream, stored);
            let change =
                match retention.cursors.get(&self.name).filter(|old| old.through == through) {
                    // Conflicts with a predecessor's delayed checkpoint, which would look like a rival's.
                    Some(old) => self.writes.is_some().then(|| {
                        Change::cursor(stream, &self.name, Cursor { renewed: WallTime(0), ..*old })
                    }),
                    None => Some(self.begin(stream, retention, through)?),
                };
            let is_after_trim = match stored.position {
                Some(position) => stored.is_after_trim && position == through,
                None => trimmed.binary_search(&stream).is_ok(),
            };
            Ok(Target { through, snapshot, change, is_after_trim })
        })
        .await
    }

    /// Creates cursors on further streams of a subscription by prefix.
    pub(super) async fn add(&self, streams: &[StreamId], through: Version) -> Result<()> {
        // It also reads the catalog.
        self.check_count(streams.len() + 1)?;
        self.writes.iter().for_each(|own| own.add(streams));
        Self { streams: Arc::new(streams.to_vec().into()), ..self.clone() }.open(through).await?;
        lock(&self.streams).extend(streams);
        Ok(())
    }

    /// Fails if one pull cannot read these streams and `extra` more.
    pub(super) fn check_count(&self, extra: usize) -> Result<()> {
        let (count, max) = (lock(&self.streams).len() + extra, self.db.0.knobs.pull_streams_max);
        if count as u64 > max {
            let detail =
                format!("the subscription would read {count} streams; pull_streams_max is {max}");
            return Err(Error::new(Code::LimitExceeded, detail).into());
        }
        Ok(())
    }

    /// For a consumer that must be the only one of its name. Call it before [`Cursors::open`].
    pub(super) fn exclusive(self) -> Self {
        let writes = self.db.0.subscriptions.add(&self.name, &lock(&self.streams));
        Self { writes: Some(writes), ..self }
    }

    /// Refuses to resume after `version` in a recreated stream that this consumer has never read.
    pub(super) async fn check_not_replaced(&self, version: Version) -> Result<()> {
        let stored = self.stored().await?;
        let unread = stored.keys().copied().filter(|id| stored[id].position.is_none());
        let (unread, session) = (Vec::from_iter(unread), &self.db.0.session);
        self.db.retrying(|| session.check_not_replaced(unread.clone(), version)).await
    }

    /// The consumer's cursors on deleted streams, whether or not they are purged.
    pub(super) async fn on_deleted(&self) -> Result<Vec<LastCursor>> {
        let session = &self.db.0.session;
        let find = || async {
            // The ledger comes first: the catalog records the last cursors before they are dropped.
            let mut ledger = session.list_retention().await?;
            ledger.retain(|(_, retention)| retention.cursors.contains_key(&self.name));
            let deleted = ledger.iter().map(|(id, _)| Selector::Deleted(*id));
            let selectors = deleted.chain([Selector::recorded_cursors()]).collect();
            let catalog = session.look_up(selectors).await?;
            let remaining = catalog.remaining_cursors(&ledger).into_iter();
            let own = remaining.filter_map(|(of, cursor)| (of == self.name).then_some(cursor));
            Ok(own.chain(catalog.recorded_cursors(&self.name)).collect())
        };
        self.db.retrying(find).await
    }

    /// Says that the subscription reads no more.
    pub(super) fn release(&self) {
        self.writes.iter().for_each(|own| own.is_dropped.store(true, Ordering::Relaxed));
    }

    /// Never moves a cursor back. Renews its lease, if it has one.
    pub(super) async fn advance(&self, through: Version) -> Result<()> {
        let advanced = self.change(|stream, retention, stored| {
            let old = *retention.cursors.get(&self.name).ok_or_else(|| self.unknown(stream))?;
            let checkpoint = stored.checkpoint().unwrap_or(old.through);
            if self.own_writes().is_some_and(|own| own.is_foreign(stream, checkpoint)) {
                let detail = format!(
                    "another consumer named {:?} has moved the cursor to {checkpoint} in {stream}",
                    self.name
                );
                return Err(Error::new(Code::CursorMoved, detail));
            }
            let new = Cursor { through: through.max(old.through), renewed: WallTime(0), ..old };
            let snapshot = stored
                .snapshot
                .filter(|_| through < old.through)
                .map(|of| SnapshotCursor { checkpoint: through.max(of.checkpoint), ..of });
            // A pull of the API starts its snapshots over if their cursors have changed.
            if self.writes.is_none() && snapshot.is_some() {
                let detail = format!(
                    "{through} is partial: the snapshot of {stream} ends at {}",
                    old.through
                );
                return Err(Error::new(Code::Malformed, detail));
            }
            // Changing a snapshot cursor must conflict with a successor that has opened the snapshot.
            let is_needed =
                through > old.through || old.lease_ms > 0 || snapshot != stored.snapshot;
            let change = is_needed.then(|| Change::cursor(stream, &self.name, new));
            Ok(Target { through: new.through, snapshot, change, is_after_trim: false })
        });
        advanced.await.map(drop)
    }

    pub(super) async fn remove(&self) -> Result<()> {
        let removed = self.change(|stream, _, stored| {
            let change = stored.position.map(|_| Change::drop_cursor(stream, &self.name));
            Ok(Target { through: Version::ZERO, snapshot: None, change, is_after_trim: false })
        });
        removed.await.map(drop)
    }

    pub(super) async fn stored(&self) -> Result<BTreeMap<StreamId, Stored>> {
        Ok(self.db.retrying(|| self.read()).await?.stored)
    }

    pub(super) fn unknown(&self, stream: StreamId) -> Error {
        Error::new(Code::UnknownCursor, format!("{stream} has no consumer named {:?}", self.name))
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

    async fn change(
        &self,
        decide: impl Fn(StreamId, &Retention, Stored) -> Result<Target, Error>,
    ) -> Result<Positions> {
        let session = &self.db.0.session;
        let attempt = || async {
            let Found { read_version, mut retentions, stored: all, cursor_count } =
                self.read().await?;
            let (mut transaction, mut positions) = (Transaction::new(), Positions::default());
            transaction.read_version(read_version);
            let (mut new_count, mut new_snapshots) = (0, Vec::new());
            for (stream, stored) in all {
                let Target { through, snapshot, change, is_after_trim } =
                    decide(stream, retentions.entry(stream).or_default(), stored)?;
                positions.starts.insert(stream, through);
                positions.trimmed_streams.extend(is_after_trim.then_some(stream));
                new_count += usize::from(stored.position.is_none() && change.is_some());
                positions.snapshots.extend(snapshot.map(|snapshot| (stream, snapshot)));
                let of_snapshot = match (snapshot, stored.snapshot) {
                    _ if snapshot == stored.snapshot => None,
                    (Some(new), Some(old)) if new.position == old.position => {
                        Some(Change::cursor(new.position.0, &self.name, new.encode()))
                    }
                    (Some(new @ SnapshotCursor { position: (store, after), .. }), _) => {
                        new_snapshots.push((store, after));
                        Some(Change::begin_cursor(store, &self.name, new.encode()))
                    }
                    (None, old) => old.map(|old| Change::drop_cursor(old.position.0, &self.name)),
                };
                let record = change.map(|change| change.to_record());
                let record = if is_after_trim { record.map(after_trim) } else { record };
                for record in record.into_iter().chain(of_snapshot.map(|of| of.to_record())) {
                    transaction.record(StreamId::RETENTION, &record);
                }
            }
            self.check_snapshot_starts(new_snapshots).await?;
            if self.name.is_empty() {
                return Ok(positions);
            }
            if new_count > 0 && cursor_count + new_count > ENTRIES_MAX {
                let detail =
                    format!("the cluster has {cursor_count} cursors; the limit is {ENTRIES_MAX}");
                return Err(Error::new(Code::LimitExceeded, detail));
            }
            if !transaction.is_empty() {
                let writes = match self.own_writes() {
                    Some(own) => vec![Arc::clone(own)],
                    None => self.db.0.subscriptions.named(&self.name),
                };
                let checkpoints = positions.checkpoints();
                writes.iter().for_each(|own| own.begin(&checkpoints));
                let outcome = session.commit(transaction).await;
                if !matches!(outcome, Err(Error::Unknown(_))) {
                    writes.iter().for_each(|own| own.end(&checkpoints, outcome.is_ok()));
                }
                outcome?;
            }
            Ok(positions)
        };
        self.db.retrying(attempt).await
    }

    async fn read(&self) -> Result<Found, Error> {
        // Before the ledger, which then has the cursor of each stream that was added.
        let (streams, session) = (lock(&self.streams).clone(), &self.db.0.session);
        let (name, own) = (self.name.clone(), streams.clone());
        let read = move |ledger: &Ledger| {
            let marked = ledger.streams_of(&name).filter(|id| ledger.is_after_trim(*id, &name));
            let ids = BTreeSet::from_iter(own.into_iter().chain(ledger.streams_of(&name)));
            (select(ledger, ids), BTreeSet::from_iter(marked), ledger.cursor_count())
        };
        let (read_version, (ledger, marked, cursor_count)) = session.ledger(read).await?;
        let cursor = |id: &StreamId| ledger.get(id)?.cursors.get(&self.name);
        let position = |id: &StreamId| Some(cursor(id)?.through);
        let mut all = BTreeMap::from_iter(streams.iter().map(|id| {
            let is_after_trim = marked.contains(id);
            (*id, Stored { position: position(id), snapshot: None, is_after_trim })
        }));
        // Most checkpoints need no catalog.
        if ledger.keys().any(|id| position(id).is_some() && !all.contains_key(id)) {
            let selectors = all.keys().copied().map(Selector::snapshot_of).collect();
            let catalog = session.look_up(selectors).await?;
            for (id, stored) in &mut all {
                let store = catalog.snapshot_stream(*id);
                stored.snapshot =
                    store.and_then(|store| Some(SnapshotCursor::decode(store, cursor(&store)?)));
            }
        }
        Ok(Found { read_version, retentions: ledger, stored: all, cursor_count })
    }

    async fn check_snapshot_starts(&self, starts: Vec<(StreamId, Version)>) -> Result<(), Error> {
        if starts.is_empty() {
            return Ok(());
        }
        let stores = Vec::from_iter(starts.iter().map(|(store, _)| *store));
        let (_, mut found) = self.db.0.session.ledger(|ledger| select(ledger, stores)).await?;
        starts.into_iter().try_for_each(|(store, after)| {
            self.check_start(store, found.entry(store).or_default(), after)
        })
    }

    fn begin(
        &self,
        stream: StreamId,
        retention: &Retention,
        through: Version,
    ) -> Result<Change, Error> {
        self.check_start(stream, retention, through)?;
        let old = retention.cursors.get(&self.name);
        let (lease_ms, expiry) = old.map_or((0, Expiry::Hold), |old| (old.lease_ms, old.expiry));
        Ok(Change::begin_cursor(
            stream,
            &self.name,
            Cursor { through, lease_ms, expiry, renewed: WallTime(0) },
        ))
    }

    fn check_start(
        &self,
        stream: StreamId,
        retention: &Retention,
        through: Version,
    ) -> Result<(), Error> {
        let (floor, old) = (retention.floor, retention.cursors.get(&self.name));
        if through < floor {
            let detail =
                format!("cannot start after {through}: {stream} is trimmed through {floor}");
            return Err(Error::new(Code::Trimmed, detail));
        }
        if old.is_none()
            && !self.name.is_empty()
            && retention.cursors.len() >= CURSORS_OF_STREAM_MAX
        {
            let detail =
                format!("{stream} has reached its limit of {CURSORS_OF_STREAM_MAX} cursors");
            return Err(Error::new(Code::LimitExceeded, detail));
        }
        Ok(())
    }
}

/// The entries of these streams.
pub(super) fn select(
    ledger: &Ledger,
    streams: impl IntoIterator<Item = StreamId>,
) -> BTreeMap<StreamId, Retention> {
    streams.into_iter().filter_map(|id| Some((id, ledger.stream(id)?.clone()))).collect()
}

#[test]
fn the_format_of_a_snapshot_cursor_is_frozen() {
    for (checkpoint, lease_ms) in [(0, 0), (7, 0x8000_0000_0000_0007)] {
        let cursor = SnapshotCursor {
            position: (StreamId(17), Version(9)),
            checkpoint: Version(checkpoint),
        };
        let stored =
            Cursor { through: Version(9), lease_ms, expiry: Expiry::Hold, renewed: WallTime(0) };
        assert_eq!(
            (cursor.encode(), SnapshotCursor::decode(StreamId(17), &stored)),
            (stored, cursor)
        );
        assert_eq!(stored.overdue_ms(WallTime(u64::MAX)), None);
    }
}
