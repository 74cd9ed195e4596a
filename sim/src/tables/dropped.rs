//! Tables that are dropped beside two consumers, which must get all their records (I38). One has a prefix,
//! and the other lists the table.
//!
//! Each transaction writes the table and a stream, so a version has as many records of one as of the other.

use client::internal::stores_of_deleted;
use client::snapshot::{Compaction, compact};
use common::catalog::PREFIX_STREAMS;
use common::internal::Selector;
use common::retention::Expiry;
use millrace_client::{
    Code, Database, Error, Offset, Result, Start, Stream, StreamId, SubscribeOptions, Version,
};

use super::Application;

/// The catalog is never trimmed, and simulated disks are small.
const DROPS_MAX: usize = 3;
const CONSUMER: &str = "audit";
/// With a lease, a consumer never counts as abandoned.
const LEASE_MS: u64 = u32::MAX as u64;

impl Application {
    pub(super) async fn write_or_drop_table(&self, db: &Database) -> Result<()> {
        let prefix = self.prefix_of_dropped();
        let main = self.session.find_stream(format!("{PREFIX_STREAMS}{prefix}")).await?;
        let Some(main) = main else { return Ok(()) };
        let drop_count = db.deleted_with_prefix(&prefix).await?.len();
        let audited = self.session.retention(main).await?.cursors.remove(CONSUMER);
        let Some(audited) = audited.filter(|_| drop_count < DROPS_MAX) else { return Ok(()) };
        let log = self.log_of_dropped(db).await?;
        let table = db.table(&format!("{prefix}table")).await?;
        let change = async {
            let list = async || {
                let options = SubscribeOptions::new().lease_of_new_cursors(LEASE_MS, Expiry::Hold);
                db.subscribe_with(&lister_of(table.stream().id()), &[table.stream()], options).await
            };
            // Only every second table gets its consumer now. The others can be trimmed before theirs starts.
            if drop_count % 2 == 1 && db.offsets(table.stream()).await?.end == Offset::ZERO {
                list().await?;
            }
            db.run(async |tx| tx.put(&table, "key", "row").and(tx.append(&log, "event"))).await?;
            if self.below(3) == 0 {
                let mut settings = Compaction::within(db.knobs());
                settings.through = audited.through;
                compact(&self.session, table.stream().id(), &settings).await?;
                list().await?;
                db.run(async |tx| tx.delete_table(&table).await).await?;
            }
            Result::<()>::Ok(())
        };
        match change.await {
            // An earlier attempt has dropped it.
            Err(error) if error.code() == Code::UnknownStream => Ok(()),
            changed => self.if_supported(changed),
        }
    }

    /// Stops for long enough that a purge comes first, and then reads for a while.
    pub(super) async fn audit_dropped_tables(&self, db: &Database) -> Result<()> {
        let version = db.latest_version().await?;
        self.pause(100).await;
        // Either may be the last to hold a table.
        if self.below(2) == 0 {
            self.finish_dropped_tables(db).await?;
        }
        self.audit_through(db, version).await
    }

    /// Reads to the end, after which the purge must finish (I39).
    pub(super) async fn check_dropped_tables(&self, db: &Database) -> Result<()> {
        let version = db.latest_version().await?;
        let dropped = db.deleted_with_prefix(&self.prefix_of_dropped()).await?;
        self.audit_through(db, version).await?;
        self.finish_dropped_tables(db).await?;
        let mut ids = Vec::from_iter(dropped.into_iter().map(|(_, id)| id));
        ids.extend(stores_of_deleted(&self.session, ids.clone()).await?.into_values());
        let states = self.session.describe_at(ids, version).await?;
        match states.iter().find(|of| of.first_offset < of.next_offset) {
            Some(kept) => {
                self.workload.awaited.replace(Some(format!("the dropped table {}", kept.stream)));
                Err(Error::new(Code::TooOld, "the purge has yet to come"))
            }
            None => Ok(()),
        }
    }

    async fn audit_through(&self, db: &Database, version: Version) -> Result<()> {
        let log = self.log_of_dropped(db).await?;
        let options = SubscribeOptions::new()
            .prefix(self.prefix_of_dropped())
            .continue_after_deletions()
            .lease_of_new_cursors(LEASE_MS, Expiry::Hold)
            .watermarks(self.ticks(20));
        let audit = async {
            let opened = db.latest_version().await?;
            let mut subscription = db.subscribe_with(CONSUMER, &[], options).await?;
            while subscription.position() < version {
                let batch = subscription.next_batch().await?;
                let events = batch.records.iter().filter(|of| of.stream == log.id()).count();
                let rows = batch.records.len() - events;
                assert_eq!(rows, events, "I38: {} lacks a dropped table's rows", batch.version);
                if !batch.deleted.is_empty() && batch.version <= opened {
                    self.count("retention.dropped_table_read");
                }
                subscription.checkpoint(batch.version).await?;
            }
            Result::<()>::Ok(())
        };
        audit.await.inspect_err(assert_no_loss)
    }

    /// Reads each dropped table from its consumer's cursor, and checkpoints one batch at a time.
    async fn finish_dropped_tables(&self, db: &Database) -> Result<()> {
        for (_, id) in db.deleted_with_prefix(&self.prefix_of_dropped()).await? {
            let consumer = lister_of(id);
            let end = self.session.describe_at(vec![id], db.latest_version().await?).await?[0];
            let Some(table) = db.dropped_tables(&consumer).await?.pop() else {
                let catalog = self.session.look_up(vec![Selector::recorded_cursors()]).await?;
                let lost =
                    catalog.recorded_cursors(&consumer).find(|of| of.checkpoint < end.last_version);
                assert!(lost.is_none(), "I38: a dropped table was purged at {lost:?}: {end:?}");
                continue;
            };
            let mut subscription = db.subscribe(&consumer, &[&table], Start::Oldest).await?;
            while subscription.position() < end.last_version {
                let batch = subscription.next_batch().await.inspect_err(assert_no_loss)?;
                // Without watermarks, each has a row.
                assert!(!batch.records.is_empty(), "I38: {id} lacks a row at {}", batch.version);
                if batch.may_be_partial {
                    self.count("retention.dropped_snapshot_read");
                }
                subscription.checkpoint(batch.version).await?;
                self.count("retention.dropped_table_listed");
            }
        }
        Ok(())
    }

    async fn log_of_dropped(&self, db: &Database) -> Result<Stream> {
        db.stream(&format!("{}log", self.prefix_of_dropped())).await
    }

    fn prefix_of_dropped(&self) -> String {
        format!("dropped.{}.", self.node)
    }
}

fn lister_of(table: StreamId) -> String {
    format!("lister-of-{table}")
}

fn assert_no_loss(error: &Error) {
    let is_loss = [Code::UnknownStream, Code::Trimmed].contains(&error.code());
    assert!(!is_loss, "I38: a dropped table is not readable: {error}");
}
