//! Tables that are dropped beside a subscription by prefix, which must get all their records (I38).
//!
//! Each transaction writes the table and a stream, so a version has as many records of one as of the other.

use common::catalog::PREFIX_STREAMS;
use common::retention::Expiry;
use millrace_client::{Code, Database, Error, Result, Stream, SubscribeOptions, Version};

use super::Application;

/// The catalog is never trimmed, and simulated disks are small.
const DROPS_MAX: usize = 3;
const CONSUMER: &str = "audit";

impl Application {
    pub(super) async fn write_or_drop_table(&self, db: &Database) -> Result<()> {
        let prefix = self.prefix_of_dropped();
        let main = self.session.find_stream(format!("{PREFIX_STREAMS}{prefix}")).await?;
        let Some(main) = main else { return Ok(()) };
        if self.session.retention(main).await?.cursors.is_empty()
            || db.deleted_with_prefix(&prefix).await?.len() >= DROPS_MAX
        {
            return Ok(());
        }
        let log = self.log_of_dropped(db).await?;
        let table = db.table(&format!("{prefix}table")).await?;
        let change = async {
            db.run(async |tx| tx.put(&table, "key", "row").and(tx.append(&log, "event"))).await?;
            if self.below(3) == 0 {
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
        self.audit_through(db, version).await
    }

    /// Reads to the end, after which the purge must finish (I39).
    pub(super) async fn check_dropped_tables(&self, db: &Database) -> Result<()> {
        let version = db.latest_version().await?;
        let dropped = db.deleted_with_prefix(&self.prefix_of_dropped()).await?;
        self.audit_through(db, version).await?;
        let ids = Vec::from_iter(dropped.into_iter().map(|(_, id)| id));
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
        // With a lease, it never counts as abandoned.
        let options = SubscribeOptions::new()
            .prefix(self.prefix_of_dropped())
            .continue_after_deletions()
            .lease_of_new_cursors(u32::MAX.into(), Expiry::Hold)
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
        audit.await.inspect_err(|error| {
            let is_loss = [Code::UnknownStream, Code::Trimmed].contains(&error.code());
            assert!(!is_loss, "I38: a dropped table is not readable: {error}");
        })
    }

    async fn log_of_dropped(&self, db: &Database) -> Result<Stream> {
        db.stream(&format!("{}log", self.prefix_of_dropped())).await
    }

    fn prefix_of_dropped(&self) -> String {
        format!("dropped.{}.", self.node)
    }
}
