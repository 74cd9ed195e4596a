//! Reads a consumer's cursors from the ledger, and commits their changes.
//!
//! The ledger is read after the read version, and the proxy makes the commit conflict with any later change
//! of the cursors that it writes, and of the floors under new ones (I13).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use client::internal::{Rollback, stores_of_deleted};
use client::{Error, Transaction};
use common::internal::{
    ConsumerCursors, CursorTags, LedgerReplica, LedgerScope, Selector, SubscriptionId,
};
use common::retention::{CURSORS_MAX, CURSORS_OF_STREAM_MAX, Change, Cursor, Expiry};
use futures_util::future::BoxFuture;

use super::{Cursors, Lease};
use crate::consume::OnDeletion;
use crate::consume::follower::Starts;
use crate::consume::positions::{Positions, SnapshotCursor};
use crate::{Code, Result, StreamId, Version, WallTime};

/// Of the deleted streams, only tables and their snapshots take cursors. A purge drops the old ones, and
/// trims. Without its cursor on the snapshot, a consumer that was in that seems to have moved.
pub(in crate::consume) const AFTER_DELETION: [Code; 4] =
    [Code::UnknownStream, Code::UnknownCursor, Code::Trimmed, Code::CursorMoved];

/// What the ledger has for one stream.
#[derive(Clone, Copy, Default)]
pub(in crate::consume) struct Stored {
    /// As inherited.
    pub(in crate::consume) position: Option<Version>,
    pub(in crate::consume) snapshot: Option<SnapshotCursor>,
    pub(in crate::consume) tags: CursorTags,
    /// The stream of the main cursor, if this one has its position.
    pub(super) inherited_from: Option<StreamId>,
    pub(super) has_lease: bool,
    /// That of the subscription that is reading it.
    pub(super) main_position: Option<Version>,
    pub(in crate::consume) floor: Version,
    cursor: Option<Cursor>,
    pub(super) inherited: Option<Cursor>,
    /// Of all consumers.
    pub(in crate::consume) cursor_count: usize,
}

/// A stream's cursors after a commit.
#[derive(Clone, Copy)]
pub(super) struct Target {
    pub(super) through: Version,
    pub(super) snapshot: Option<SnapshotCursor>,
    pub(super) is_after_trim: bool,
    pub(super) write: Write,
}

/// When the cursor on the stream itself is written.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Write {
    Always,
    IfChanged,
    /// Also not if the main cursor gives it that position.
    UnlessInherited,
    Drop,
}

/// The cursors after their changes.
#[derive(Default)]
pub(super) struct Changed {
    pub(super) positions: Positions,
    /// Those that do not inherit, so that each checkpoint must write them.
    pub(super) separate: BTreeSet<StreamId>,
    /// Those that only inherit their positions, with the stored ones.
    pub(super) skipped: Starts,
}

/// The part of the ledger that concerns some streams.
pub(super) struct Found {
    read_version: Version,
    pub(super) stored: BTreeMap<StreamId, Stored>,
    /// Of all consumers.
    cursor_count: usize,
}

impl Cursors {
    /// `decide` also gets the main cursor, which is changed only if it is among `streams`.
    pub(super) async fn change(
        &self,
        streams: &[StreamId],
        decide: impl Fn(StreamId, Stored) -> Result<Target, Error>,
    ) -> Result<Changed> {
        let mut all = Changed::default();
        for some in streams.chunks(self.commit_streams_max()) {
            let Changed { positions, separate, skipped } =
                self.change_at_once(some, &decide).await?;
            all.positions.starts.extend(positions.starts);
            all.positions.snapshots.extend(positions.snapshots);
            all.positions.trimmed_streams.extend(positions.trimmed_streams);
            all.separate.extend(separate);
            all.skipped.extend(skipped);
        }
        all.positions.trimmed_streams.sort_unstable();
        Ok(all)
    }

    /// Always includes the main cursor.
    pub(super) fn read<'a>(
        &'a self,
        streams: &'a [StreamId],
    ) -> BoxFuture<'a, Result<Found, Error>> {
        Box::pin(async move {
            let own = streams.iter().copied().chain(self.subscription.map(|id| id.main));
            let own = Arc::new(BTreeSet::from_iter(own));
            let mut stores = BTreeMap::new();
            loop {
                let (found, has_others) = self.read_with(own.clone(), stores.clone()).await?;
                // Most checkpoints need no catalog. A cursor that inherits has no snapshot.
                let candidates =
                    found.stored.iter().filter(|(_, of)| has_others && !of.tags.inherits);
                let candidates = Vec::from_iter(candidates.map(|(id, _)| *id));
                if candidates.iter().all(|id| stores.contains_key(id)) {
                    return Ok(found);
                }
                let known_count = stores.len();
                stores.extend(self.stores_of(candidates).await?);
                if stores.len() == known_count {
                    return Ok(found);
                }
            }
        })
    }

    /// The snapshot streams of those that have one. A deleted stream has the one that was deleted with it.
    async fn stores_of(
        &self,
        streams: Vec<StreamId>,
    ) -> Result<BTreeMap<StreamId, StreamId>, Error> {
        let session = &self.db.0.session;
        let selectors =
            streams.iter().flat_map(|id| [Selector::snapshot_of(*id), Selector::Deleted(*id)]);
        let catalog = session.look_up(selectors.collect()).await?;
        let (deleted, live): (Vec<_>, Vec<_>) =
            streams.into_iter().partition(|id| catalog.is_deleted(*id));
        let mut stores = stores_of_deleted(session, deleted).await?;
        stores.extend(live.into_iter().filter_map(|id| Some((id, catalog.snapshot_stream(id)?))));
        Ok(stores)
    }

    /// `stores` has the known snapshot streams. Also returns whether the consumer has a cursor that may be on
    /// another one.
    async fn read_with(
        &self,
        own: Arc<BTreeSet<StreamId>>,
        stores: BTreeMap<StreamId, StreamId>,
    ) -> Result<(Found, bool), Error> {
        let known = BTreeSet::from_iter(own.iter().chain(stores.values()).copied());
        let scope = LedgerScope::streams(known.iter().copied());
        let scope = scope.with_consumer(&self.name, ConsumerCursors::Sample);
        let (name, main) = (self.name.clone(), self.subscription.map(|id| id.main));
        let read = move |ledger: &LedgerReplica| {
            let main_position =
                main.and_then(|id| Some(ledger.inherited_cursor(id, &name)?.through));
            let stored = own.iter().map(|id| {
                let stored = Stored::read(ledger, *id, &name);
                let store = stores.get(id).filter(|store| {
                    !stored.tags.inherits
                        && !own.contains(store)
                        && ledger.tags(**store, &name).subscription.is_none()
                });
                let snapshot = store.and_then(|store| {
                    Some(SnapshotCursor::decode(*store, &ledger.cursor(*store, &name)?))
                });
                (*id, Stored { snapshot, main_position, ..stored })
            });
            let has_others = ledger.separate_streams_of(&name).any(|id| !known.contains(&id));
            (BTreeMap::from_iter(stored), ledger.cursor_count(), has_others)
        };
        let (read_version, (stored, cursor_count, has_others)) =
            self.db.0.session.ledger_of(scope, read).await?;
        Ok((Found { read_version, stored, cursor_count }, has_others))
    }

    async fn change_at_once(
        &self,
        streams: &[StreamId],
        decide: impl Fn(StreamId, Stored) -> Result<Target, Error>,
    ) -> Result<Changed> {
        let mut streams = streams.to_vec();
        loop {
            let error = match self.db.retrying(|| self.try_change(&streams, &decide)).await {
                Err(error) if AFTER_DELETION.contains(&error.code()) => error,
                changed => return changed,
            };
            if self.on_deletion == OnDeletion::Fail {
                return Err(error);
            }
            let catalog =
                self.db.look_up(streams.iter().copied().map(Selector::Deleted).collect()).await?;
            let mut deleted = streams.clone();
            deleted.retain(|id| Some(*id) != self.prefix_stream() && catalog.is_deleted(*id));
            // A cursor that the purge keeps must go on moving.
            let stored = self.stored_of(&deleted).await?;
            // Before the subscription has opened its cursors, every position looks foreign.
            let writes = self.own_writes().filter(|_| error.code() == Code::CursorMoved);
            let is_purged = |id: &StreamId| {
                let is_moved = |at| writes.is_some_and(|own| own.is_foreign(*id, at));
                !catalog.may_be_deleted_table(*id) || stored[id].checkpoint().is_none_or(is_moved)
            };
            // A node of 0.4.0 takes no cursor on a deleted table either.
            if error.code() != Code::UnknownStream || deleted.iter().any(is_purged) {
                deleted.retain(is_purged);
            }
            if deleted.is_empty() {
                return Err(error);
            }
            let deleted = BTreeSet::from_iter(deleted);
            streams.retain(|id| !deleted.contains(id));
            deleted.into_iter().for_each(|stream| self.forget(stream));
        }
    }

    async fn try_change(
        &self,
        streams: &[StreamId],
        decide: impl Fn(StreamId, Stored) -> Result<Target, Error>,
    ) -> Result<Changed, Error> {
        let Found { read_version, stored: all, cursor_count } = self.read(streams).await?;
        let main = match self.subscription {
            Some(own) => {
                let is_same =
                    |id: &SubscriptionId| *id == SubscriptionId { began: id.began, ..own };
                let id = all[&own.main].tags.subscription.filter(is_same).unwrap_or(own);
                Some((id, decide(id.main, all[&id.main])?.through))
            }
            None => None,
        };
        let (mut transaction, mut changed) = (Transaction::new(), Changed::default());
        let (mut new_count, mut new_snapshots) = (0, Vec::new());
        for &stream in streams {
            let stored = all[&stream];
            let target @ Target { through, snapshot, is_after_trim, .. } = decide(stream, stored)?;
            let may_inherit = snapshot.is_none() && !stored.has_lease && self.new_lease.ms == 0;
            let inherits = may_inherit && main.is_some_and(|(_, position)| position <= through);
            let accepted_through = match self.prefix_stream() {
                Some(id) if id == stream => {
                    self.accepted_through.unwrap_or(stored.tags.accepted_through)
                }
                _ => Version::ZERO,
            };
            let subscription = main.map(|(id, _)| id);
            let tags = CursorTags { is_after_trim, subscription, inherits, accepted_through };
            let change = self.change_of(stream, stored, (target, tags), main.map(|of| of.1))?;
            changed.positions.starts.insert(stream, through);
            changed.positions.snapshots.extend(snapshot.map(|snapshot| (stream, snapshot)));
            changed.positions.trimmed_streams.extend(is_after_trim.then_some(stream));
            changed.separate.extend((!inherits).then_some(stream));
            let lagging = stored.cursor.filter(|old| change.is_none() && old.through < through);
            changed.skipped.extend(lagging.map(|old| (stream, old.through)));
            new_count += usize::from(stored.cursor.is_none() && change.is_some());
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
            let record = change.map(|change| tags.add_to(change.to_record()));
            for record in record.into_iter().chain(of_snapshot.map(|of| of.to_record())) {
                transaction.record(StreamId::RETENTION, &record);
            }
        }
        self.check_snapshot_starts(new_snapshots).await?;
        if self.name.is_empty() {
            return Ok(changed);
        }
        if let Some(refusal) = self.refusal_of_new.as_ref().filter(|_| new_count > 0) {
            return Err(refusal.clone().into());
        }
        if new_count > 0 && cursor_count + new_count > CURSORS_MAX {
            let detail =
                format!("the cluster has {cursor_count} cursors; the limit is {CURSORS_MAX}");
            return Err(Error::new(Code::LimitExceeded, detail));
        }
        transaction.read_version(read_version);
        self.commit(transaction, &changed.positions.checkpoints()).await.map(|()| changed)
    }

    /// `main_position` is that of the main cursor after the commit.
    fn change_of(
        &self,
        stream: StreamId,
        stored: Stored,
        (Target { through, snapshot, write, .. }, tags): (Target, CursorTags),
        main_position: Option<Version>,
    ) -> Result<Option<Change>, Error> {
        let kept = stored.cursor.map(|old| Lease { ms: old.lease_ms, expiry: old.expiry });
        let kept = kept.filter(|old| !self.ends_leases || old.expiry != Expiry::Drop);
        let Lease { ms: lease_ms, expiry } = kept.unwrap_or(self.new_lease);
        let cursor = Cursor { through, lease_ms, expiry, renewed: WallTime(0) };
        let old = match stored.cursor {
            old if write == Write::Drop => {
                return Ok(old.map(|_| Change::drop_cursor(stream, &self.name)));
            }
            Some(old) if old.through <= through => old,
            _ => {
                self.check_start(stream, stored, through)?;
                return Ok(Some(Change::begin_cursor(stream, &self.name, cursor)));
            }
        };
        let is_inherited = tags.inherits && main_position == Some(through);
        let is_current = match write {
            Write::Always => false,
            // A call that changes nothing leaves the cursor to its subscription.
            _ if tags.subscription.is_none() => {
                stored.position == Some(through) && snapshot == stored.snapshot
            }
            _ if stored.tags != tags => false,
            Write::UnlessInherited => tags.inherits && (is_inherited || old.through == through),
            Write::IfChanged | Write::Drop => old.through == through,
        };
        Ok((!is_current).then(|| Change::cursor(stream, &self.name, cursor)))
    }

    async fn commit(&self, transaction: Transaction, checkpoints: &Starts) -> Result<(), Error> {
        if transaction.is_empty() {
            self.own_writes().iter().for_each(|own| own.end(checkpoints, true));
            return Ok(());
        }
        let writes = match self.own_writes() {
            Some(own) => vec![Arc::clone(own)],
            None => self.db.0.subscriptions.named(&self.name),
        };
        writes.iter().for_each(|own| own.begin(checkpoints));
        let outcome = self.db.0.session.commit(transaction).await;
        if !matches!(outcome, Err(Error::Unknown(_))) {
            writes.iter().for_each(|own| own.end(checkpoints, outcome.is_ok()));
        }
        outcome.map(drop)
    }

    async fn check_snapshot_starts(&self, starts: Vec<(StreamId, Version)>) -> Result<(), Error> {
        if starts.is_empty() {
            return Ok(());
        }
        let (name, scope) = (self.name.clone(), LedgerScope::streams(starts.iter().map(|of| of.0)));
        let read = move |ledger: &LedgerReplica| {
            Vec::from_iter(
                starts.iter().map(|&(id, after)| (id, Stored::read(ledger, id, &name), after)),
            )
        };
        let (_, found) = self.db.0.session.ledger_of(scope, read).await?;
        found
            .into_iter()
            .try_for_each(|(store, stored, after)| self.check_start(store, stored, after))
    }

    fn check_start(&self, stream: StreamId, stored: Stored, through: Version) -> Result<(), Error> {
        let Stored { cursor, floor, cursor_count, .. } = stored;
        if through < floor {
            let detail =
                format!("cannot start after {through}: {stream} is trimmed through {floor}");
            return Err(Error::new(Code::Trimmed, detail));
        }
        if cursor.is_none() && !self.name.is_empty() && cursor_count >= CURSORS_OF_STREAM_MAX {
            let detail =
                format!("{stream} has reached its limit of {CURSORS_OF_STREAM_MAX} cursors");
            return Err(Error::new(Code::LimitExceeded, detail));
        }
        Ok(())
    }
}

impl Stored {
    /// The last version that is not delivered again.
    pub(in crate::consume) fn checkpoint(self) -> Option<Version> {
        self.snapshot.map(|of| of.checkpoint).or(self.position)
    }

    /// Whether a restore has set it back, so that its consumer may be further.
    pub(in crate::consume) fn is_restored(self, rollback: Rollback) -> bool {
        self.inherited.is_some_and(|cursor| rollback.has_restored(&cursor))
    }

    fn read(ledger: &LedgerReplica, stream: StreamId, name: &str) -> Self {
        let (cursor, mut tags) = (ledger.cursor(stream, name), ledger.tags(stream, name));
        let inherited = ledger.inherited_cursor(stream, name);
        let position = inherited.map(|of| of.through);
        tags.is_after_trim &= position == cursor.map(|of| of.through);
        let main = tags.subscription.filter(|_| tags.inherits).map(|id| id.main);
        let is_at =
            |main: &StreamId| ledger.inherited_cursor(*main, name).map(|of| of.through) == position;
        Self {
            position,
            snapshot: None,
            tags,
            inherited_from: main.filter(is_at),
            has_lease: cursor.is_some_and(|of| of.lease_ms > 0),
            main_position: None,
            cursor,
            inherited,
            floor: ledger.floor(stream),
            cursor_count: ledger.consumers_of(stream).count(),
        }
    }
}
