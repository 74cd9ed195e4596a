//! The table reader against compactions, trims and deletions.

use core::pin::pin;
use std::collections::BTreeMap;

use common::catalog::{Catalog, Kind, priority_name};
use common::{Code, StreamId, Version};

use super::shell::Shell;
use crate::handle::SessionHandle;
use crate::internal::{SnapshotSink, TableOptions, TableReader, Update};
use crate::snapshot::{Compaction, compact};
use crate::{Error, PullFrom, RecordRun, Transaction};

#[derive(Clone)]
struct Table {
    handle: SessionHandle,
    id: StreamId,
}

#[derive(Default)]
struct Rows {
    values: BTreeMap<u8, u8>,
    load_count: u32,
    /// This table is changed and compacted after the first chunk.
    compacts: Option<Table>,
}

impl Table {
    /// With the keys 1 and 2.
    fn create() -> (Shell, Self) {
        let (mut shell, handle) = Shell::new();
        let id = shell.run(handle.create_of_kind("t".to_owned(), Kind::Table)).unwrap();
        let table = Self { handle, id };
        shell.run(table.put(1, 10));
        shell.run(table.put(2, 20));
        (shell, table)
    }

    fn reader(&self) -> TableReader {
        let options = TableOptions {
            id: self.id,
            name: "t".to_owned(),
            pull_bytes_max: 1,
            lost_rows_code: Code::Corrupt,
        };
        TableReader::table(self.handle.clone(), options)
    }

    async fn put(&self, key: u8, value: u8) -> Version {
        let mut transaction = Transaction::new();
        transaction.put(self.id, vec![key], vec![value]);
        self.handle.commit(transaction).await.unwrap().position.version
    }

    async fn compact(&self) {
        let settings = Compaction { chunk_bytes: 1, ..Compaction::default() };
        compact(&self.handle, self.id, &settings).await.unwrap();
    }

    /// Writes the catalog directly, because the fake's proxies refuse no probes.
    async fn delete(&self) -> Version {
        let id = self.id;
        let entry = self
            .handle
            .catalog(move |catalog: &Catalog| catalog.deletion(id))
            .await
            .unwrap()
            .unwrap();
        let mut transaction = Transaction::new();
        transaction.read_version(self.handle.read_version().await.unwrap());
        transaction.record(StreamId::CATALOG, &entry.to_record());
        self.handle.commit(transaction).await.unwrap().position.version
    }
}

impl Rows {
    async fn reach(&mut self, reader: &mut TableReader, version: Version) -> Result<(), Code> {
        while reader.through() < version {
            let before = reader.through();
            match reader.next(version).await.map_err(|error| error.code())? {
                Update::NeedsLoad => reader.load(self).await.map_err(|error| error.code())?,
                Update::Changes(pulled) => {
                    assert_eq!((pulled.after, pulled.through), (before, reader.through()));
                    pulled
                        .batches
                        .iter()
                        .flat_map(|batch| batch.runs())
                        .for_each(|run| self.apply(&run));
                }
            }
        }
        Ok(())
    }

    fn apply(&mut self, run: &RecordRun) {
        for (_, record) in run.records().map(Result::unwrap) {
            let old = self.values.insert(record.key[0], record.value[0]);
            assert!(old < Some(record.value[0]), "a key's values ascend, and each arrives once");
        }
    }
}

impl SnapshotSink for Rows {
    fn begin(&mut self, _through: Version) -> Result<(), Error> {
        self.values.clear();
        self.load_count += 1;
        Ok(())
    }

    async fn extend(&mut self, runs: &[RecordRun]) -> Result<(), Error> {
        runs.iter().for_each(|run| self.apply(run));
        if let Some(table) = self.compacts.take() {
            table.put(2, 21).await;
            table.compact().await;
        }
        Ok(())
    }
}

#[test]
fn a_reader_resumes_without_a_load_until_a_compaction_overtakes_it() {
    let (mut shell, table) = Table::create();
    shell.run(async {
        let mut reader = table.reader();
        let mut rows = Rows::default();
        reader.resume(table.put(3, 30).await).await.unwrap();
        rows.reach(&mut reader, table.put(1, 11).await).await.unwrap();
        assert_eq!((&rows.values, rows.load_count), (&[(1, 11)].into(), 0));

        table.put(2, 21).await;
        table.compact().await;
        rows.reach(&mut reader, table.put(3, 31).await).await.unwrap();
        assert_eq!((rows.values, rows.load_count), ([(1, 11), (2, 21), (3, 31)].into(), 1));
    });
}

#[test]
fn a_load_starts_over_when_its_snapshot_is_replaced() {
    let (mut shell, table) = Table::create();
    shell.run(table.compact());
    let mut rows = Rows { compacts: Some(table.clone()), ..Rows::default() };
    shell.run(table.reader().load(&mut rows)).unwrap();
    assert_eq!((rows.values, rows.load_count), ([(1, 10), (2, 21)].into(), 2));
}

#[test]
fn a_trim_beyond_the_snapshot_fails_instead_of_loading_for_ever() {
    let (mut shell, table) = Table::create();
    shell.run(async {
        table.compact().await;
        let version = table.put(3, 30).await;
        table.handle.trim_up_to(table.id, version).await.unwrap();
        let mut plain = TableReader::new(table.handle.clone(), vec![table.id], PullFrom::after);
        assert_eq!(Rows::default().reach(&mut plain, version).await, Err(Code::Trimmed));
        assert_eq!(Rows::default().reach(&mut table.reader(), version).await, Err(Code::Corrupt));
    });
}

#[test]
fn catalog_changes_are_seen_before_and_after_the_start() {
    let (mut shell, table) = Table::create();
    shell.run(async {
        let [mut early, mut loaded, mut resumed] = [(); 3].map(|()| table.reader());
        let mut rows = Rows::default();
        early.load(&mut rows).await.unwrap();
        assert_eq!(early.priority_stream(), None);

        let priority = table.handle.ensure_internal(priority_name(table.id)).await.unwrap();
        let version = table.put(1, 11).await;
        rows.reach(&mut early, version).await.unwrap();
        assert_eq!(rows.values, [(1, 11), (2, 20)].into(), "the catalog's records are no rows");
        table.compact().await;
        loaded.load(&mut rows).await.unwrap();
        resumed.resume(version).await.unwrap();
        assert_eq!(
            [&early, &loaded, &resumed].map(TableReader::priority_stream),
            [Some(priority); 3]
        );

        let deleted = table.delete().await;
        for _ in 0..2 {
            assert_eq!(rows.reach(&mut early, deleted).await, Err(Code::UnknownStream));
        }
        assert_eq!(resumed.resume(deleted).await.unwrap_err().code(), Code::UnknownStream);
    });
}

#[test]
fn a_load_does_not_replay_the_catalog() {
    for stream_count in [5, 50] {
        let (mut shell, table) = Table::create();
        shell.run(async {
            for number in 0..stream_count {
                table.handle.create_of_kind(format!("order-{number}"), Kind::Plain).await.unwrap();
            }
            let (version, mut reader) = (table.put(3, 30).await, table.reader());
            reader.load(&mut Rows::default()).await.unwrap();
            let mut batch_count = 0;
            while reader.through() < version {
                let Ok(Update::Changes(pulled)) = reader.next(version).await else { panic!() };
                batch_count += pulled.batches.len().max(1);
            }
            assert_eq!(batch_count, 3, "beside {stream_count} streams");
        });
    }
}

#[test]
fn a_deletion_right_after_a_load_is_not_passed() {
    let (mut shell, table) = Table::create();
    shell.run(async {
        let (mut reader, mut rows) = (table.reader(), Rows::default());
        reader.load(&mut rows).await.unwrap();
        let deleted = table.delete().await;
        assert_eq!(rows.reach(&mut reader, deleted).await, Err(Code::UnknownStream));
        assert!(reader.through() < deleted);
    });
}

#[test]
fn a_future_that_is_dropped_at_any_step_loses_nothing() {
    for steps in 1.. {
        let (mut shell, table) = Table::create();
        shell.run(table.compact());
        shell.run(table.put(1, 11));
        let version = shell.run(table.put(3, 30));
        let mut reader = table.reader();
        let mut rows = Rows::default();
        let finished = shell.run_for(steps, pin!(rows.reach(&mut reader, version)));
        shell.run(rows.reach(&mut reader, version)).unwrap();
        assert_eq!(rows.values, [(1, 11), (2, 20), (3, 30)].into(), "after {steps} steps");
        if finished.is_some() {
            return assert!(steps > 10, "only {steps} steps");
        }
    }
}
