//! A table server in each process, on an engine that loses unflushed writes and reports damage. And rows that
//! expire.

use core::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use ::tables::{Engine, Entries, Settings, Store, TableServer};
use bytes::Bytes;
use client::Error;
use common::{Code, StreamId};
use millrace_client::gateway::RowSource;
use millrace_client::{Clock, Database};

use super::{Application, Workload};
use crate::lags::Reporting;
use crate::tasks::Executor;

const EXPIRY_TICKS: u32 = 40;

type Map = BTreeMap<Bytes, Bytes>;
/// Each table's last flush.
pub(super) type Files = Rc<RefCell<BTreeMap<StreamId, Map>>>;

#[derive(Clone)]
struct MapStore {
    files: Files,
    executor: Rc<Executor>,
    workload: Rc<Workload>,
}

struct MapEngine {
    store: MapStore,
    table: StreamId,
    map: Map,
    flushing: Option<Map>,
    excess_run_count: usize,
}

impl Application {
    pub(super) fn start_table_server(&self, db: Database) -> RowSource {
        let (files, executor) = (self.stored.files.clone(), self.executor.clone());
        let store = MapStore { files, executor, workload: self.workload.clone() };
        let mut settings = Settings::new(self.node);
        settings.history = self.workload.tick * 10 + self.ticks(300);
        settings.recent_bytes_max = 1 << self.below(20);
        let (workload, node) = (self.workload.clone(), self.node);
        settings.report_lags = Box::new(move |lags| {
            lags.iter().for_each(|_| workload.count("tables.lags"));
            workload.lags.set(node, lags);
        });
        let (server, run) = TableServer::new(db, Box::new(store), settings);
        let reporting = Reporting(self.workload.lags.clone(), node);
        self.executor.spawn(Box::pin(async move {
            let _reporting = reporting;
            run.await
        }));
        let (clock, tick) = (self.executor.clock.clone(), self.workload.tick);
        Arc::new(move |read| {
            let (server, clock) = (server.clone(), clock.clone());
            Box::pin(async move {
                match server.read(read).await {
                    // A session would retry until its timeout.
                    Err(error) if error.is_retryable() && error.code() != Code::TooOld => {
                        clock.sleep(tick).await;
                        Err(Error::new(Code::TimedOut, error.to_string()))
                    }
                    result => result,
                }
            })
        })
    }

    /// Writes this process's row again, which must not expire with its old value.
    pub(super) async fn renew_row(&self, db: &Database) -> millrace_client::Result<()> {
        let (table, age) = (db.table("expiring").await?, self.workload.tick * EXPIRY_TICKS);
        if db.row_expiry(&table).await?.is_none() {
            db.expire_rows(&table, Some(age)).await?;
        }
        let began = self.executor.now();
        db.run(async |tx| tx.put(&table, self.name(), "")).await?;
        for ticks in [5, 3 * EXPIRY_TICKS] {
            self.pause(ticks).await;
            if db.run(async |tx| tx.get(&table, self.name()).await).await?.is_none() {
                // The clocks of processes drift.
                let lived = self.executor.now().since(began);
                assert!(lived > age * 3 / 4, "a row expired after {lived:?} of {age:?}");
                self.count("tables.expired_rows");
            }
        }
        Ok(())
    }
}

impl Store for MapStore {
    fn tables(&self) -> Vec<StreamId> {
        self.files.borrow().keys().copied().collect()
    }

    fn open(&self, table: StreamId) -> Result<Box<dyn Engine>, Error> {
        let map = self.files.borrow().get(&table).cloned();
        let map =
            map.inspect(|_| self.workload.count("tables.engines_resumed")).unwrap_or_default();
        Ok(Box::new(MapEngine {
            store: self.clone(),
            table,
            map,
            flushing: None,
            excess_run_count: 0,
        }))
    }

    fn check_space(&self) -> Result<(), Error> {
        Ok(())
    }

    fn remove(&self, table: StreamId) {
        self.files.borrow_mut().remove(&table);
    }
}

impl MapEngine {
    fn read<T>(&self, value: T) -> Result<T, Error> {
        if !self.store.workload.is_stopping.get() && self.one_in(300) {
            self.store.workload.count("tables.engine_errors");
            return Err(Error::new(Code::Internal, "a damaged block"));
        }
        Ok(value)
    }

    fn scan(&self, begin: Vec<u8>, end: Vec<u8>, is_reverse: bool) -> Entries<'_> {
        let mut range = self.map.range(Bytes::from(begin)..Bytes::from(end));
        let entries =
            core::iter::from_fn(move || if is_reverse { range.next_back() } else { range.next() });
        Box::new(entries.map(|(key, value)| self.read((key.clone(), value.clone()))))
    }

    fn one_in(&self, count: u64) -> bool {
        self.store.executor.random().is_multiple_of(count)
    }
}

impl Engine for MapEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.read(self.map.get(key).cloned())
    }

    fn range(&self, begin: Vec<u8>, end: Vec<u8>, is_reverse: bool) -> Entries<'_> {
        self.store.workload.count("tables.served_scans");
        self.scan(begin, end, is_reverse)
    }

    fn snapshot(&self) -> Box<dyn tables::Snapshot> {
        assert!(self.flushing.is_none(), "a snapshot of an engine that is not ready");
        Box::new(Self {
            store: self.store.clone(),
            table: self.table,
            map: self.map.clone(),
            flushing: None,
            excess_run_count: 0,
        })
    }

    fn write(&mut self, writes: Vec<tables::Write>) -> Result<(), Error> {
        assert!(self.flushing.is_none(), "a write to an engine that is not ready");
        let map = self.flushing.insert(self.map.clone());
        for write in writes {
            let key = Bytes::copy_from_slice(write.key());
            map.remove(&key);
            map.extend(write.value().map(|value| (key, Bytes::copy_from_slice(value))));
        }
        Ok(())
    }

    fn clear(&mut self) -> Result<(), Error> {
        (self.map, self.flushing, self.excess_run_count) = Default::default();
        self.store.remove(self.table);
        Ok(())
    }

    /// Reads may see a write before this reports it.
    fn poll(&mut self) -> Result<bool, Error> {
        if self.excess_run_count > 0 && self.one_in(4) {
            self.excess_run_count /= 4;
        }
        if !self.one_in(4)
            && let Some(map) = self.flushing.take()
        {
            if self.one_in(20) {
                self.store.workload.count("tables.excess_runs");
                self.excess_run_count = (self.store.executor.random() % 40) as usize + 1;
            }
            self.store.files.borrow_mut().insert(self.table, map.clone());
            self.map = map;
            return Ok(!self.one_in(4));
        }
        Ok(self.flushing.is_none())
    }

    fn has_finished_work(&self) -> bool {
        self.flushing.is_some() || self.excess_run_count > 0
    }

    fn excess_run_count(&self) -> usize {
        self.excess_run_count
    }
}

impl tables::Snapshot for MapEngine {
    fn range(&self, begin: Vec<u8>, end: Vec<u8>, is_reverse: bool) -> Entries<'_> {
        self.store.workload.count("tables.snapshot_scans");
        self.scan(begin, end, is_reverse)
    }
}
