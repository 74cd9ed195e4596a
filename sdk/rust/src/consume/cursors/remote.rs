//! Moves the cursors of a subscription that runs in another process, and is known only from the ledger.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::{Error, PullFrom};
use common::catalog::is_under_prefix;
use common::catalog::{Kind, PREFIX_STREAMS};
use common::internal::{LedgerReplica, LedgerScope, Selector, SubscriptionId};
use futures_util::future::BoxFuture;

use super::Cursors;
use crate::catalog::Effect;
use crate::consume::OnDeletion;
use crate::consume::deleted::has_loss;
use crate::consume::prefix::{prefix_of, progress};
use crate::{Code, Result, StreamId, Version, lock};

impl Cursors {
    /// Like [`Cursors::advance`]. It moves the whole subscription if that skips no record of its other
    /// streams, such as those that the caller has not heard of yet.
    pub(in crate::consume) async fn advance_remote(self, through: Version) -> Result<()> {
        let first = lock(&self.streams).first().copied();
        match self.complete_subscription(first, through).await? {
            Some(id) => self.advance_as(id, through).await,
            None => self.advance(through).await,
        }
    }

    /// Advances these cursors, and all of the consumer's under `prefix`.
    pub(in crate::consume) async fn advance_prefix(
        self,
        prefix: &str,
        through: Version,
    ) -> Result<()> {
        let main = self.find_prefix_stream(prefix).await?;
        let id = self.complete_subscription(main, through).await?;
        let all = self.with_prefix(prefix).await?;
        let Some(id) = id else {
            if lock(&all.streams).is_empty() {
                let detail = format!("the prefix {prefix:?} has no consumer named {:?}", all.name);
                return Err(Error::new(Code::UnknownCursor, detail).into());
            }
            return all.advance(through).await;
        };
        all.advance_as(id, through).await
    }

    /// Removes these cursors, and all of the consumer's under `prefix`.
    pub(in crate::consume) async fn remove_prefix(self, prefix: &str) -> Result<()> {
        let main = self.find_prefix_stream(prefix).await?;
        let all = self.with_prefix(prefix).await?;
        all.remove().await?;
        Self::new(&all.db, &all.name, main.into_iter())?.remove().await
    }

    async fn find_prefix_stream(&self, prefix: &str) -> Result<Option<StreamId>> {
        let (session, name) = (&self.db.0.session, format!("{PREFIX_STREAMS}{prefix}"));
        match self.db.retrying(|| session.find_of_kind(name.clone(), Kind::Internal)).await {
            Err(error) if error.code() == Code::WrongKind => Ok(None),
            found => found,
        }
    }

    /// Adds the streams under `prefix` on which the consumer has a cursor.
    async fn with_prefix(self, prefix: &str) -> Result<Self> {
        let matching = self.db.streams_with_prefix(prefix).await?;
        let streams = Vec::from_iter(matching.iter().map(|stream| stream.id));
        let name = self.name.clone();
        let own = self.read_own(move |ledger| {
            Vec::from_iter(streams.iter().copied().filter(|id| ledger.cursor(*id, &name).is_some()))
        });
        let own = own.await?;
        lock(&self.streams).extend(own);
        Ok(self.with_deletions(OnDeletion::Continue))
    }

    /// The subscription of the cursor on `stream`. One by prefix first gets cursors on the streams that were
    /// created through `through`, or its position would pass records that it still has to deliver.
    async fn complete_subscription(
        &self,
        stream: Option<StreamId>,
        through: Version,
    ) -> Result<Option<SubscriptionId>> {
        let Some(stream) = stream else { return Ok(None) };
        let id = self.stored_of(&[stream]).await?[&stream].tags.subscription;
        let Some(SubscriptionId { main, began, has_prefix: true, .. }) = id else { return Ok(id) };
        let own = Self::new(&self.db, &self.name, [].into_iter())?;
        let own = own.of(id).with_deletions(OnDeletion::Continue);
        let Some(position) = own.stored().await?[&main].position else { return Ok(id) };
        let mut changes = self.db.catalog_changes(position.max(began), through).await?;
        if changes.is_empty() {
            return Ok(id);
        }
        let prefix = prefix_of(&self.db, main).await?;
        changes.retain(|of| {
            matches!(&of.effect, Effect::Created(name) if is_under_prefix(name, Kind::Plain, &prefix))
        });
        let mut created = Vec::from_iter(changes.iter().map(|of| of.stream));
        let stored = own.stored_of(&created).await?;
        created.retain(|stream| stored[stream].position.is_none());
        own.add(&created, position, position.max(began)).await?;
        Ok(id)
    }

    /// A list of live streams says nothing about the unread records of deleted ones.
    async fn has_loss(&self, main: StreamId) -> Result<bool> {
        let prefix = prefix_of(&self.db, main).await?;
        has_loss(&self.db, &prefix, &progress(self, &prefix).await?).await
    }

    /// Finds the deleted streams on which a subscription by prefix still has cursors. A checkpoint by prefix
    /// moves those that the purge keeps.
    async fn find_deleted(&self, id: SubscriptionId) -> Result<()> {
        let (name, streams) = (self.name.clone(), lock(&self.streams).clone());
        let others = self.read_own(move |ledger| {
            let own = ledger.streams_of(&name).filter(|(_, tags)| tags.subscription == Some(id));
            Vec::from_iter(own.filter(|(id, _)| !streams.contains(id)))
        });
        let others = others.await?;
        let catalog =
            self.db.look_up(others.iter().map(|(id, _)| Selector::Deleted(*id)).collect()).await?;
        for (stream, tags) in others.into_iter().filter(|(id, _)| catalog.is_deleted(*id)) {
            lock(&self.deleted).insert(stream);
            let is_kept = !tags.inherits && catalog.may_be_deleted_table(stream);
            if is_kept && self.on_deletion == OnDeletion::Continue {
                lock(&self.streams).insert(stream);
                lock(&self.due).insert(stream, Version::ZERO);
            }
        }
        Ok(())
    }

    /// A checkpoint by prefix also takes back the cursors that were moved on their own.
    fn advance_as(self, id: SubscriptionId, through: Version) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move {
            if id.has_prefix {
                self.find_deleted(id).await?;
            }
            let (name, streams) = (self.name.clone(), lock(&self.streams).clone());
            let (is_by_prefix, deleted) =
                (self.on_deletion == OnDeletion::Continue, lock(&self.deleted).clone());
            let found = self.read_own(move |ledger| {
                let (mut separate, mut inheriting, mut omitted) =
                    (Vec::new(), Vec::new(), Vec::new());
                let mut omits_separate = false;
                for (stream, tags) in ledger.streams_of(&name) {
                    match (streams.contains(&stream), tags.inherits) {
                        _ if tags.subscription != Some(id) || deleted.contains(&stream) => {}
                        _ if id.has_prefix && stream == id.main => {}
                        (true, true) => {
                            inheriting.push((stream, ledger.cursor(stream, &name)?.through))
                        }
                        (true, false) => separate.push(stream),
                        (false, true) if id.has_prefix => {
                            omitted.push((stream, ledger.inherited_cursor(stream, &name)?.through));
                        }
                        (false, false) if id.has_prefix => omits_separate = true,
                        (false, _) => return None,
                    }
                }
                let has_main = ledger.tags(id.main, &name).subscription == Some(id);
                let is_own =
                    |stream: &StreamId| ledger.tags(*stream, &name).subscription == Some(id);
                let strays = Vec::from_iter(streams.iter().copied().filter(|id| !is_own(id)));
                let is_whole = has_main && (strays.is_empty() || is_by_prefix);
                separate.extend(strays);
                omitted.retain(|(_, position)| *position < through);
                is_whole.then_some((
                    separate,
                    BTreeMap::from_iter(inheriting),
                    omitted,
                    omits_separate,
                ))
            });
            let Some((separate, inheriting, omitted, omits_separate)) = found.await? else {
                return self.advance(through).await;
            };
            let listed = self.all();
            let whole = self.of(Some(id));
            // The check for a loss comes after `find_deleted`, so that it covers those streams.
            if omits_separate
                || !whole.db.retrying(|| whole.are_idle(&omitted, through)).await?
                || (id.has_prefix && !is_by_prefix && whole.has_loss(id.main).await?)
            {
                let own = |stream| if stream == id.main { Version::ZERO } else { through };
                let advanced = |stream, stored| whole.advanced(stream, stored, own(stream));
                return whole.change(&listed, advanced).await.map(drop);
            }
            lock(&whole.due).extend(separate.into_iter().map(|id| (id, through)));
            if whole.is_sparse() {
                let behind = whole.with_records(&inheriting, through).await?;
                lock(&whole.due).extend(behind.into_iter().map(|id| (id, through)));
            }
            whole.advance(through).await
        })
    }

    /// Reads a ledger that has all cursors of this consumer.
    async fn read_own<T: Send + 'static>(
        &self,
        read: impl Fn(&LedgerReplica) -> T + Send + Sync + 'static,
    ) -> Result<T> {
        let read = Arc::new(read);
        let attempt = || {
            let (scope, read) = (LedgerScope::consumer(&self.name), Arc::clone(&read));
            self.db.0.session.ledger_of(scope, move |ledger: &LedgerReplica| read(ledger))
        };
        Ok(self.db.retrying(attempt).await?.1)
    }

    /// Whether the streams have no records from their lowest position through `through`.
    async fn are_idle(
        &self,
        positions: &[(StreamId, Version)],
        through: Version,
    ) -> Result<bool, Error> {
        let Some(after) = positions.iter().map(|(_, position)| *position).min() else {
            return Ok(true);
        };
        let from = PullFrom::after(positions.iter().map(|(stream, _)| *stream).collect(), after);
        match self.db.0.session.reader(from.bytes_max(1).unlimited()).await?.next(through).await {
            Err(error) if [Code::Trimmed, Code::PermissionDenied].contains(&error.code()) => {
                Ok(false)
            }
            pulled => Ok(pulled?.batches.first().is_none_or(|first| first.version > through)),
        }
    }
}
