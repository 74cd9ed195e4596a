//! The tables mode: every client process is an application of `millrace-client`.
//!
//! ```text
//! transactions, blind writers --> table + journal <-- subscription      compactors --> snapshots
//! API callers --> gateway -------^   `--> table server --> reads
//! services --> sequence --> their feeds          orders --> a stream each --> projection by prefix
//! ```
//!
//! Each commit appends its attempt's number to the journal, which gives the order that `history` replays.

mod consumers;
mod counters;
mod dropped;
mod events;
mod gateway;
mod history;
mod leases;
mod load;
mod orders;
mod reader;
mod resets;
mod retention;
mod served;
mod typed;
mod writers;

use core::cell::{Cell, RefCell};
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use api::Gateway;
use client::handle::SessionHandle;
use client::internal::CompactionShare;
use client::snapshot::TableCompactor;
use common::ages::VersionAges;
use common::retention::Policy;
use common::{Code, NodeId, Prng};
use futures_util::future::{join, join_all, join3, join4, join5};
use millrace_client::gateway::RowSource;
use millrace_client::{Database, Error, Limits, PullOptions, Range, Result, Stream, Table};

use self::consumers::Stored;
use self::history::History;
pub(crate) use self::load::Load;
use crate::lags::TableLags;
use crate::services::Promises;
use crate::tasks::{Executor, Tasks, is_transient};
use crate::workload::Shared;

/// What outlives the processes.
#[derive(Debug, Default)]
pub(crate) struct Workload {
    /// Once set, each writer commits once more and ends.
    pub(crate) is_stopping: Cell<bool>,
    pub(crate) counts: RefCell<BTreeMap<&'static str, u64>>,
    /// The stream whose trim the last check awaits.
    pub(crate) awaited: RefCell<Option<String>>,
    /// If set, the processes run the retention mode's workload instead.
    promises: Option<Rc<Promises>>,
    /// If set, they run the load mode's.
    pub(crate) load: Option<Rc<Load>>,
    tick: Duration,
    process_count: usize,
    has_damage: Rc<Cell<bool>>,
    lags: TableLags,
    has_old_connections: bool,
    has_compaction_shares: bool,
    /// The processes that have reached each phase.
    reached: RefCell<BTreeMap<Phase, BTreeSet<NodeId>>>,
    has_typed_table: Cell<bool>,
    history: RefCell<History>,
    adds: RefCell<counters::Adds>,
    disks: RefCell<BTreeMap<NodeId, Rc<Stored>>>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Phase {
    Opened,
    Written,
    Checked,
}

/// One life of a process.
struct Application {
    workload: Rc<Workload>,
    node: NodeId,
    executor: Rc<Executor>,
    session: SessionHandle,
    stored: Rc<Stored>,
    /// From the API's last refused commit.
    retry_token: Cell<String>,
    lease_number: Cell<u64>,
}

struct Connection {
    db: Database,
    table: Table,
    journal: Stream,
    sequence: Stream,
    gateway: Gateway,
    source: RowSource,
}

impl Workload {
    pub(crate) fn new(process_count: usize, tick: Duration, run: &Shared) -> Self {
        let (has_damage, has_old_connections) = (run.has_damage.clone(), run.has_old_connections());
        let promises = run.services.promises.get().cloned();
        let has_compaction_shares = run.has_batches_and_jobs();
        Self {
            promises,
            tick,
            has_damage,
            lags: run.table_lags.clone(),
            has_old_connections,
            has_compaction_shares,
            process_count,
            ..Self::default()
        }
    }

    pub(crate) fn start_process(self: Rc<Self>, node: NodeId, rng: &mut Prng) -> Tasks {
        let (tasks, session) = Tasks::new(rng);
        let stored = self.disks.borrow_mut().entry(node).or_default().clone();
        let application = Application {
            workload: self,
            node,
            executor: tasks.executor.clone(),
            session,
            stored,
            retry_token: Cell::default(),
            lease_number: rng.next().into(),
        };
        tasks.executor.spawn(Box::pin(application.run()));
        tasks
    }

    pub(crate) fn have_all_reached(&self, phase: Phase) -> bool {
        self.reached.borrow().get(&phase).is_some_and(|nodes| nodes.len() == self.process_count)
    }

    fn count(&self, what: &'static str) {
        *self.counts.borrow_mut().entry(what).or_default() += 1;
    }
}

impl Application {
    async fn run(self) {
        if let Some(promises) = &self.workload.promises {
            return Box::pin(self.run_retention(promises)).await;
        }
        if let Some(load) = &self.workload.load {
            return Box::pin(self.run_load(load)).await;
        }
        let source = self.start_table_server(self.retrying(async || self.database().await).await);
        let open = self.retrying(async || self.connect(source.clone()).await).await;
        // The last check, and a service that starts late, read these streams from the start.
        for stream in [&open.journal, &open.sequence] {
            self.retrying(async || {
                Ok(self.session.set_policy(stream.id(), Policy::UNLIMITED).await?)
            })
            .await;
        }
        let (service, feed) = self.retrying(async || self.start_service(&open).await).await;
        // The final check waits for this consumer, so its cursor must exist.
        self.retrying(async || self.subscribe(&open).await).await;
        self.retrying(async || self.subscribe_to_orders(&open.db, false).await).await;
        self.reach(Phase::Opened);
        let write_and_check = async {
            let transactions = join_all(
                (0..=self.below(3)).map(|_| self.repeat(async || self.transact(&open).await)),
            );
            let orders = join(
                self.repeat(async || self.write_orders(&open.db).await),
                self.repeat(async || self.project_orders(&open.db).await),
            );
            let sequence = self.repeat(async || self.extend_sequence(&open, &service).await);
            let others = Box::pin(join4(
                self.repeat(async || Box::pin(self.use_typed_table(&open.db)).await),
                self.repeat(async || self.add_concurrently(&open).await),
                self.repeat(async || self.if_supported(self.append_event(&open).await)),
                self.repeat(async || self.if_supported(self.renew_lease(&open.db).await)),
            ));
            let reloads = Box::pin(join3(
                self.repeat(async || self.change_reloaded_table(&open.db).await),
                self.repeat(async || self.read_tables(&open).await),
                self.repeat(async || self.follow_reloaded_table(&open.db).await),
            ));
            join5(transactions, orders, sequence, others, reloads).await;
            self.wait_for_writers().await;
            self.retrying(async || self.check(&open).await).await;
            self.retrying(async || self.check_orders(&open.db).await).await;
            self.retrying(async || Box::pin(self.check_tombstones(&open.db)).await).await;
            self.reach(Phase::Checked);
        };
        let consume = self.retrying(async || self.consume(&open).await);
        let copy = self.repeat(async || self.copy_table(&open).await);
        let pull = self.repeat(async || self.pull_table(&open.gateway).await);
        let scan = Box::pin(self.repeat(async || self.scan_in_pages(&open.gateway).await));
        let others = join4(copy, pull, scan, self.repeat(async || self.renew_row(&open.db).await));
        let ages = RefCell::default();
        let upkeep =
            Box::pin(join(self.compact(&open.db, &ages), self.expire_leases(&open.db, &ages)));
        join5(write_and_check, others, self.apply_feed(feed), consume, upkeep).await;
    }

    async fn connect(&self, source: RowSource) -> Result<Connection> {
        let (db, of_gateway) = (self.database().await?, self.database().await?);
        db.set_row_source(source.clone());
        of_gateway.set_row_source(source.clone());
        let (journal, sequence) = (db.stream("journal").await?, db.stream("sequence").await?);
        let gateway = Gateway::new(of_gateway);
        Ok(Connection { table: db.table("table").await?, db, journal, sequence, gateway, source })
    }

    async fn database(&self) -> Result<Database> {
        let mut limits = Limits::default();
        limits.timeout = self.workload.tick * 100;
        limits.table_load_bytes_max *= self.below(2) as usize;
        limits.table_replay_ratio_max *= self.below(3).min(1);
        limits.history_versions = self.below(2) << self.below(24);
        Database::on_session(self.session.clone(), self.executor.clock.clone(), limits).await
    }

    /// Every process compacts and expires rows, so these race.
    async fn compact(&self, db: &Database, measured: &RefCell<VersionAges>) {
        let (mut compactor, mut expirer) =
            (TableCompactor::default(), ::tables::Expirer::default());
        compactor.dirty_bytes_min = 0;
        compactor.space.compactors = (1..=3).map(NodeId).collect();
        compactor.unestimated_bytes_max = 0;
        (compactor.trim_delay, compactor.tombstone_retention) = (self.ticks(20), self.ticks(50));
        while !self.workload.have_all_reached(Phase::Written) {
            self.pause(30).await;
            let Ok(version) = self.session.read_version().await else { continue };
            measured.borrow_mut().observe(self.executor.now(), version);
            let ages = measured.borrow().clone();
            for (_, error) in expirer.pass(db, &ages).await.unwrap_or_default() {
                self.assert_transient(&error);
            }
            if self.below(8) == 0 {
                db.unload_tables(0);
            }
            compactor.share =
                (self.workload.has_compaction_shares && self.below(2) == 0).then(|| {
                    CompactionShare {
                        node: NodeId(1 + self.below(3)),
                        is_coordinator: self.below(2) == 0,
                    }
                });
            for (_, error) in compactor.pass(&self.session, &ages).await.unwrap_or_default() {
                // Another compactor may have trimmed this one's input.
                if error.code() != Code::Trimmed {
                    self.assert_transient(&error.into());
                }
            }
        }
    }

    /// Checks the history, with scans by this process's view and by one that is loaded anew.
    async fn check(&self, open: &Connection) -> Result<()> {
        for Connection { db, table, .. } in [open, &self.connect(open.source.clone()).await?] {
            db.run(async |tx| {
                let rows = tx.scan(table, Range::all()).await?;
                let version = tx.read_version().await?;
                self.workload.history.borrow_mut().record_scan(version, rows);
                Ok(())
            })
            .await?;
        }
        let Connection { db, table, journal, sequence, .. } = open;
        let latest = db.latest_version().await?;
        db.wait_applied(&self.name(), &[journal, sequence], latest).await?;
        let (mut pull, mut commits) = (db.pull(&[journal], PullOptions::new()).await?, Vec::new());
        while let Some(batch) = pull.next_batch().await? {
            commits.extend(
                batch
                    .records
                    .iter()
                    .map(|found| (batch.version, number(&found.record.value) as usize)),
            );
        }
        let applied = commits.partition_point(|(version, _)| *version <= latest) as u64;
        assert!(
            self.stored.consumed.get() >= applied,
            "the wait for {latest} ended before offset {applied}"
        );
        self.workload.history.borrow().check(&commits, latest);
        if db.offsets(table.stream()).await?.start.0 > 0 {
            self.count("tables.loads_after_trim");
        }
        Ok(())
    }

    /// Runs `step` until the workload stops, and then until it succeeds.
    async fn repeat(&self, step: impl AsyncFn() -> Result<()>) {
        while !self.workload.is_stopping.get() {
            self.pause(15).await;
            step().await.unwrap_or_else(|error| self.assert_transient(&error));
        }
        self.retrying(step).await;
    }

    async fn retrying<T>(&self, step: impl AsyncFn() -> Result<T>) -> T {
        loop {
            match step().await {
                Ok(value) => return value,
                Err(error) => self.assert_transient(&error),
            }
            self.pause(5).await;
        }
    }

    fn assert_transient(&self, error: &Error) {
        assert!(error.code() != Code::UnknownStream, "I30: a lookup missed a creation: {error}");
        assert!(is_transient(error, self.workload.has_damage.get()), "a final error: {error}");
    }

    /// A client must refuse some calls while a connection leads to an old release.
    fn if_supported(&self, result: Result<()>) -> Result<()> {
        match result {
            Err(error)
                if error.code() == Code::Unsupported && self.workload.has_old_connections =>
            {
                Ok(())
            }
            result => result,
        }
    }

    async fn wait_for_writers(&self) {
        self.reach(Phase::Written);
        while !self.workload.have_all_reached(Phase::Written) {
            self.pause(5).await;
        }
    }

    fn reach(&self, phase: Phase) {
        self.workload.reached.borrow_mut().entry(phase).or_default().insert(self.node);
    }

    fn count(&self, what: &'static str) {
        self.workload.count(what);
    }

    fn name(&self) -> String {
        self.node.to_string()
    }

    async fn pause(&self, ticks_max: u32) {
        self.executor.pause(self.workload.tick * ticks_max).await;
    }

    fn ticks(&self, ticks_max: u64) -> Duration {
        self.executor.ticks(self.workload.tick, ticks_max)
    }

    fn below(&self, bound: u64) -> u64 {
        self.executor.rng.borrow_mut().below(bound)
    }
}

fn number(value: &[u8]) -> u64 {
    u64::from_be_bytes(value.try_into().expect("the workload writes eight bytes"))
}
