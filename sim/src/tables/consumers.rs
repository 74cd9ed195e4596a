//! Subscriptions that must miss nothing, and services that append 0, 1, 2, ... under one lock.

use core::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use futures_util::future::{Either, select};
use millrace_client::{
    Bytes, Code, Delivered, Feed, Op, Result, Service, Start, SubscribeOptions, Subscription,
    Version,
};

use super::{Application, Connection, number};

/// A process's own database.
#[derive(Debug, Default)]
pub(super) struct Stored {
    /// The journal's next offset.
    pub(super) consumed: Cell<u64>,
    checkpointed: Cell<Version>,
    mark: Cell<Version>,
    next_number: Cell<u64>,
    /// A copy of the table, and the last version in it.
    rows: RefCell<BTreeMap<Bytes, Bytes>>,
    copied: Cell<Version>,
    copy_checkpoint: Cell<Version>,
    pub(super) projection: super::orders::Projection,
    pub(super) reloaded: super::resets::Replica,
    pub(super) copied_tables: super::reader::Copied,
    pub(super) files: super::served::Files,
}

impl Application {
    pub(super) async fn subscribe(&self, open: &Connection) -> Result<Subscription> {
        open.db.subscribe(&self.name(), &[&open.journal], Start::Oldest).await
    }

    pub(super) async fn consume(&self, open: &Connection) -> Result<()> {
        let Stored { consumed, checkpointed, .. } = &*self.stored;
        let mut subscription = self.subscribe(open).await?;
        let mut read = Version::ZERO;
        loop {
            let Some(batch) = self.or_cancel(subscription.next_batch()).await.transpose()? else {
                if read > checkpointed.get() {
                    subscription.checkpoint(read).await?;
                    checkpointed.set(read);
                }
                continue;
            };
            assert!(
                batch.version > read.max(checkpointed.get()),
                "{} is delivered again",
                batch.version
            );
            read = batch.version;
            for record in batch.records {
                assert!(
                    record.offset.0 <= consumed.get(),
                    "I12: {} follows {consumed:?}",
                    record.offset
                );
                consumed.set(consumed.get().max(record.offset.0 + 1));
            }
        }
    }

    /// Applies a few batches to the copy. Now and then it starts over, which needs the snapshot.
    pub(super) async fn copy_table(&self, open: &Connection) -> Result<()> {
        let (Stored { rows, copied, copy_checkpoint, .. }, name) =
            (&*self.stored, format!("copy-{}", self.node));
        let mut options = SubscribeOptions::new().prefix("tab").watermarks(self.ticks(20));
        if copied.get() == Version::ZERO || self.below(3) == 0 {
            drop((copied.take(), copy_checkpoint.take(), rows.take()));
            open.db.unsubscribe(&name, &[open.table.stream()]).await?;
            self.pause(100).await;
        } else if self.below(2) == 0 {
            options = options.start(Start::After(copied.get()));
        } else if self.below(2) == 0 {
            return self.read_rows_at_cursor(open, &name, 0).await;
        }
        let mut subscription = open.db.subscribe_with(&name, &[], options).await?;
        for _ in 0..self.below(30) {
            let batch = self.or_cancel(subscription.next_batch()).await.transpose()?;
            let Some(batch) = batch else { continue };
            assert!(batch.version > copy_checkpoint.get(), "{} is delivered again", batch.version);
            if batch.version <= copied.get() {
                continue;
            }
            copied.set(batch.version);
            apply(&mut rows.borrow_mut(), batch.records);
            if batch.may_be_partial {
                self.count("tables.snapshot_batches");
            }
            if batch.version >= subscription.whole_after() {
                self.workload
                    .history
                    .borrow_mut()
                    .record_copy(batch.version, Vec::from_iter(rows.borrow().clone()));
            }
            if self.below(5) == 0 {
                subscription.checkpoint(batch.version).await?;
                copy_checkpoint.set(batch.version);
            }
        }
        Ok(())
    }

    /// Compaction goes on meanwhile, and must leave the rows at the consumer's cursor (I45).
    async fn read_rows_at_cursor(
        &self,
        open: &Connection,
        name: &str,
        retries: usize,
    ) -> Result<()> {
        self.pause(100).await;
        let options = SubscribeOptions::new().prefix("tab").watermarks(self.ticks(20)).with_rows();
        let subscribed = open.db.subscribe_with(name, &[], options).await;
        let mut subscription = subscribed.inspect_err(|error| {
            assert!(error.code() != Code::Trimmed, "I45: a cursor has lost its rows: {error}");
        })?;
        let mut rows = BTreeMap::new();
        loop {
            let batch = match subscription.next_batch().await {
                // A newer snapshot has the rows now. Each process may have been writing one.
                Err(error) if error.code() == Code::Trimmed => {
                    assert!(
                        retries < self.workload.process_count,
                        "I45: the rows keep moving: {error}"
                    );
                    return Box::pin(self.read_rows_at_cursor(open, name, retries + 1)).await;
                }
                batch => batch?,
            };
            apply(&mut rows, batch.records);
            if batch.version >= subscription.whole_after() {
                self.workload.history.borrow_mut().record_copy(batch.version, Vec::from_iter(rows));
                self.count("tables.rows_at_cursor");
                return Ok(());
            }
        }
    }

    pub(super) async fn start_service(&self, open: &Connection) -> Result<(Service, Feed)> {
        open.db.service(&self.name(), &[&open.sequence], self.stored.mark.get()).await
    }

    pub(super) async fn extend_sequence(&self, open: &Connection, service: &Service) -> Result<()> {
        service
            .run(async |tx| {
                tx.write_lock("sequence")?;
                tx.append(&open.sequence, self.stored.next_number.get().to_be_bytes())
            })
            .await?;
        self.count("tables.service_commits");
        Ok(())
    }

    pub(super) async fn apply_feed(&self, mut feed: Feed) {
        loop {
            let Some(update) = self.or_cancel(feed.next_update()).await else { continue };
            self.executor.sleep(self.ticks(1)).await;
            let Ok(update) = update.inspect_err(|error| self.assert_transient(error)) else {
                continue;
            };
            for record in update.batches.iter().flat_map(|batch| &batch.records) {
                let found = number(&record.record.value);
                assert_eq!(
                    found,
                    self.stored.next_number.replace(found + 1),
                    "at {}",
                    record.offset
                );
            }
            self.stored.mark.set(update.mark);
            feed.confirm();
        }
    }

    /// Drops `future` after a random time.
    pub(super) async fn or_cancel<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        match select(core::pin::pin!(future), self.executor.sleep(self.ticks(50))).await {
            Either::Left((output, _)) => Some(output),
            Either::Right(_) => None,
        }
    }
}

fn apply(rows: &mut BTreeMap<Bytes, Bytes>, records: Vec<Delivered>) {
    for Delivered { record, .. } in records {
        match record.op {
            Op::Put => rows.insert(record.key, record.value),
            _ => rows.remove(&record.key),
        };
    }
}
