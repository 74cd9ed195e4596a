//! A table that processes truncate, replace and give another key, and their copies of it.
//!
//! A copy must equal a scan, whether its consumer was running or stopped (I42). Nobody deletes a row, so each
//! delete is a tombstone. It must find no row, and in the end a Kafka consumer must lack none (I43).

use core::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use client::internal::{Served, write_tombstones};
use client::snapshot::{Compaction, Snapshot};
use common::catalog::KAFKA_TABLES;
use common::internal::change::Change;
use millrace_client::{
    Batch, Bytes, Code, Database, Error, Range, Result, Schema, Start, SubscribeOptions, Table,
    Version,
};

use super::Application;

pub(super) const TABLE: &str = "reloaded";
const CHANGES: &str = "tables.replacements_and_new_keys";
/// The catalog is never trimmed, and simulated disks are small.
const CHANGES_MAX: u64 = 8;
const KEY_COUNT: u64 = 4;
/// Column `b` is so much greater than `a`.
const B_OFFSET: u64 = 100;
/// The errors of a process whose table another has changed or compacted.
const OUTDATED: [Code; 4] =
    [Code::UnknownStream, Code::SchemaMismatch, Code::StreamExists, Code::Trimmed];

/// In a process's own database.
#[derive(Debug, Default)]
pub(super) struct Replica {
    rows: RefCell<BTreeMap<Bytes, Bytes>>,
    /// What a consumer has that ignores truncates.
    kafka_keys: RefCell<BTreeSet<Bytes>>,
    through: Cell<Version>,
    last_truncate: Cell<Version>,
}

impl Application {
    pub(super) async fn change_reloaded_table(&self, db: &Database) -> Result<()> {
        let may_change = self.workload.counts.borrow().get(CHANGES) < Some(&CHANGES_MAX);
        let step = async {
            let table = &self.open_reloaded(db).await?;
            match self.below(12) {
                0 if may_change => self.replace_reloaded(db, table).await,
                1 if may_change => self.change_key(db, table).await,
                2..=4 => db.run(async |tx| tx.truncate(table)).await,
                5..=7 => self.write_tombstones(db, table).await,
                _ => self.put_reloaded(db, table).await,
            }
        };
        self.if_supported(unless_outdated(step.await))
    }

    pub(super) async fn follow_reloaded_table(&self, db: &Database) -> Result<()> {
        self.pause(30).await;
        self.if_supported(unless_outdated(self.follow(db).await))
    }

    /// Once nobody writes. A commit that was given up may still land.
    pub(super) async fn check_tombstones(&self, db: &Database) -> Result<()> {
        let check = async {
            let began = db.latest_version().await?;
            self.write_tombstones(db, &self.open_reloaded(db).await?).await?;
            self.follow(db).await?;
            let Replica { rows, kafka_keys, last_truncate, .. } = &self.stored.reloaded;
            if last_truncate.get() > began {
                return Err(Error::new(Code::TooOld, "the table was truncated meanwhile"));
            }
            let (rows, keys) = (rows.borrow(), kafka_keys.borrow());
            assert!(rows.keys().eq(keys.iter()), "I43: a Kafka consumer has {keys:?} for {rows:?}");
            Result::<()>::Ok(())
        };
        match check.await {
            Err(error) if OUTDATED.contains(&error.code()) => {
                Err(Error::new(Code::TooOld, error.detail()))
            }
            checked => self.if_supported(checked),
        }
    }

    async fn open_reloaded(&self, db: &Database) -> Result<Table> {
        match db.existing_table(TABLE).await {
            Err(error) if error.code() == Code::UnknownStream => {
                self.session.ensure_internal(KAFKA_TABLES.to_owned()).await?;
                db.typed_table(TABLE, &schema_with_key("a")).await
            }
            found => found,
        }
    }

    /// Without a read, so that only the proxy can notice a new key.
    async fn put_reloaded(&self, db: &Database, table: &Table) -> Result<()> {
        for _ in 0..=self.below(8) {
            let (key, row) = row_of(table, self.below(KEY_COUNT));
            db.run(async |tx| tx.put(table, &key, &row)).await?;
        }
        Ok(())
    }

    async fn replace_reloaded(&self, db: &Database, old: &Table) -> Result<()> {
        let replace = db.run(async |tx| {
            tx.delete_table(old).await?;
            let new = tx.create_table(TABLE, &schema_with_key("a")).await?;
            (0..self.below(2))
                .map(|a| row_of(&new, a))
                .try_for_each(|(key, row)| tx.put(&new, key, row))
        });
        replace.await.map(|()| self.count(CHANGES))
    }

    async fn change_key(&self, db: &Database, old: &Table) -> Result<()> {
        let schema = &schema_with_key(if key_column(old) == "a" { "b" } else { "a" });
        let change = db.run(async |tx| {
            let new = tx.change_key(old, schema).await?;
            let (key, row) = row_of(&new, 0);
            tx.put(&new, key, row)
        });
        match change.await {
            // The seed may hold the feature level, or have an older node.
            Err(error) if error.code() == Code::Unsupported => Ok(()),
            changed => changed.map(|()| self.count(CHANGES)),
        }
    }

    /// As a Kafka gateway does.
    async fn write_tombstones(&self, db: &Database, table: &Table) -> Result<()> {
        let (id, session) = (table.stream().id(), &self.session);
        let state = session.describe_at(vec![id], db.latest_version().await?).await?[0];
        let mut snapshot = Snapshot::latest(session, id).await?.unwrap_or_default();
        snapshot.stream = id;
        let offsets = state.first_offset..state.next_offset;
        let served = Served { snapshot: &snapshot, after: state.trimmed_through, offsets };
        let mut settings = Compaction::within(db.knobs());
        settings.key_bytes_max = 100 << self.below(4);
        Ok(write_tombstones(session, &served, &settings).await.map(drop)?)
    }

    /// Applies the batches through the version of a scan, and compares the rows.
    async fn follow(&self, db: &Database) -> Result<()> {
        let replica = &self.stored.reloaded;
        let start = match replica.through.get() {
            Version::ZERO => Start::Oldest,
            through => Start::After(through),
        };
        let options =
            SubscribeOptions::new().start(start).watermarks(self.ticks(5)).deliver_resets();
        let (name, table) = (format!("reloaded-{}", self.node), self.open_reloaded(db).await?);
        if start == Start::Oldest {
            db.unsubscribe(&name, &[table.stream()]).await?;
        }
        let mut subscription = match self.below(2) {
            0 => db.subscribe_with(&name, &[table.stream()], options).await?,
            _ => db.subscribe_with(&name, &[], options.prefix(TABLE)).await?,
        };
        let mut is_whole = true;
        self.pause(20).await;
        let scan = db.run(async |tx| {
            let table = tx.table(TABLE).await?.expect("I41: a replacement keeps the name in use");
            Ok((tx.scan(&table, Range::all()).await?, tx.read_version().await?, table))
        });
        let (rows, version, scanned) = scan.await?;
        for (key, row) in &rows {
            let fits = (0..KEY_COUNT).any(|a| row_of(&scanned, a) == (key.clone(), row.clone()));
            assert!(fits, "I34: the key is {:?}, but {row:?} has {key:?}", key_column(&scanned));
        }
        loop {
            let batch = subscription.next_batch().await?;
            if batch.version > version {
                break;
            }
            // After a reset of the running subscription, rows may come from a later snapshot.
            is_whole = !batch.may_be_partial || (is_whole && batch.created.is_empty());
            self.apply_to_replica(&batch);
            if self.below(5) == 0 {
                subscription.checkpoint(batch.version).await?;
            }
        }
        if is_whole {
            let copy = Vec::from_iter(replica.rows.borrow().clone());
            assert!(copy == rows, "I42: at {version}, a copy has {copy:?} for {rows:?}");
        }
        Ok(())
    }

    fn apply_to_replica(&self, batch: &Batch) {
        let replica = &self.stored.reloaded;
        let (mut rows, mut keys) = (replica.rows.borrow_mut(), replica.kafka_keys.borrow_mut());
        if !batch.reset.is_empty() {
            self.count("tables.resets");
            rows.clear();
            keys.clear();
        }
        for found in &batch.records {
            let key = &found.record.key;
            match Change::of_owned(&found.record) {
                Change::Truncate => {
                    replica.last_truncate.set(batch.version);
                    rows.clear();
                }
                Change::Delete { .. } => {
                    self.count("tables.tombstones");
                    assert!(
                        !rows.contains_key(key),
                        "I43: {} deletes the row {key:?}",
                        batch.version
                    );
                    keys.remove(key);
                }
                _ => {
                    rows.insert(key.clone(), found.record.value.clone());
                    keys.insert(key.clone());
                }
            }
        }
        replica.through.set(batch.version);
    }
}

pub(super) fn unless_outdated(result: Result<()>) -> Result<()> {
    result.or_else(|error| if OUTDATED.contains(&error.code()) { Ok(()) } else { Err(error) })
}

fn schema_with_key(column: &str) -> Schema {
    format!("a bigint, b bigint, primary key ({column})").parse().expect("it is valid")
}

fn key_column(table: &Table) -> &str {
    &table.stream().known_schema().expect("it was created with one").key[0]
}

fn row_of(table: &Table, a: u64) -> (Bytes, Bytes) {
    let b = a + B_OFFSET;
    let key = if key_column(table) == "a" { a } else { b };
    (format!("[{key}]").into(), format!(r#"{{"a":{a},"b":{b}}}"#).into())
}
