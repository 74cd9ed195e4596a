//! The thread that runs the crate `retention`, compacts tables and expires rows, as a client of its own node.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};
use std::task;
use std::time::{Duration, Instant};

use anyhow::Result;
use client::Client;
use client::internal::{CompactionShare, LogSpace};
use client::snapshot::TableCompactor;
use common::ages::VersionAges;
use common::internal::{Setting, Settings};
use common::message::ReadLedger;
use common::{Code, Endpoint, Halt, NodeId, Offset, Refusal, StreamId, Time, Version, WallTime};
use futures_util::future::LocalBoxFuture;
use status::Status;
use tokio::sync::watch;
use tokio::task::spawn_local;

use super::ages::AgesFile;
use super::config::Config;
use super::forwarded::{Forwarded, Queues, RUNNING_MAX};
use super::groups::Groups;
use super::service::{Service, ServiceEvent};
use super::{row_expiry, tables};
use crate::access::Access;
use crate::clock::{elapsed_ms, wall};
use crate::own_client::OwnClient;
use crate::worker::Worker;

pub(super) struct Enforcer {
    /// The thread takes it when the first epoch serves.
    setup: Option<Setup>,
    running: Option<(Arc<Mutex<Report>>, Worker)>,
    lookups: Forwarded<ReadLedger>,
    settings: watch::Sender<Settings>,
    space: tables::SharedSpace,
}

struct Setup {
    node: NodeId,
    cluster: OwnClient,
    access: Option<Access>,
    lookups: Queues<ReadLedger>,
    retention: retention::Settings,
    settings: watch::Receiver<Settings>,
    compactor: TableCompactor,
    ages: AgesFile,
    space: tables::SharedSpace,
    report: Arc<Mutex<Report>>,
}

struct RetentionHost {
    node: NodeId,
    client: Client,
    started: Instant,
    access: Option<Access>,
    settings: watch::Receiver<Settings>,
    ages: RefCell<AgesFile>,
    groups: Rc<Groups>,
    duty: watch::Sender<tables::Assignment>,
    report: Arc<Mutex<Report>>,
}

/// What the last pass found.
#[derive(Debug, Default)]
struct Report {
    found: status::Retention,
    last_pass: Option<Instant>,
}

impl Enforcer {
    pub(super) fn new(
        node: NodeId,
        config: &Config,
        ages: AgesFile,
        access: Option<&Access>,
        cluster: OwnClient,
    ) -> Self {
        let (lookups, queues) = Forwarded::new("lookups in the ledger");
        let settings = watch::Sender::default();
        let mut compactor = TableCompactor::default();
        compactor.lag_max = config.archive.as_ref().map(|archive| archive.purge_interval);
        compactor.temporary_directory = Some(tables::temporary_directory(config));
        let setup = Setup {
            node,
            cluster,
            access: access.cloned(),
            lookups: queues,
            retention: retention::Settings::new(config.retention_pass, config.knobs.clone()),
            settings: settings.subscribe(),
            compactor,
            ages,
            space: Default::default(),
            report: Arc::default(),
        };
        Self { space: setup.space.clone(), setup: Some(setup), running: None, lookups, settings }
    }

    pub(super) fn note_space(&self, logs: LogSpace) {
        self.space.logs.send_replace(logs);
    }

    pub(super) fn submit(&mut self, client: Endpoint, read: &ReadLedger) -> Result<(), Refusal> {
        retention::check_lookup(read)?;
        if self.running.is_none() {
            return Err(Refusal::new(Code::Recovering, "no epoch has served on this node"));
        }
        self.lookups.submit(client, read.clone())
    }
}

impl Service for Enforcer {
    fn serve(&mut self) -> Result<(), Halt> {
        let setup = self.setup.take().expect("the enforcer is started once");
        let report = Arc::clone(&setup.report);
        match Worker::start("retention", async move || setup.run().await) {
            Ok(worker) => self.running = Some((report, worker)),
            Err(error) => tracing::error!("retention is not enforced: {error:#}"),
        }
        Ok(())
    }

    fn apply_settings(&mut self, settings: &Settings) {
        self.settings.send_replace(settings.clone());
    }

    fn poll_event(&mut self, cx: &mut task::Context<'_>) -> Option<ServiceEvent> {
        self.lookups.poll_event(cx)
    }

    fn report(&self, status: &mut Status) {
        let Some((report, _)) = &self.running else { return };
        status.lagging_tables.extend_from_slice(&self.space.lagging_tables.borrow());
        with(report, |report| {
            report.found.last_pass_ms = report.last_pass.map(elapsed_ms);
            report.found.full_tables.clone_from(&self.space.full_tables.borrow());
            status.retention = Some(report.found.clone());
        });
    }
}

impl Setup {
    async fn run(self) {
        let client = self.connect().await;
        let groups = Rc::new(Groups::new(self.cluster.catalog().clone()));
        let (duty, has_duty) = watch::channel(None);
        spawn_local(tables::compact(
            client.clone(),
            groups.clone(),
            has_duty,
            self.space,
            self.compactor,
        ));
        spawn_local(row_expiry::run(self.node, client.clone(), self.ages.clone()));
        spawn_local(serve_lookups(client.clone(), self.lookups));
        let host = RetentionHost {
            node: self.node,
            client,
            started: Instant::now(),
            access: self.access,
            settings: self.settings,
            ages: self.ages.into(),
            groups,
            duty,
            report: self.report,
        };
        retention::enforce(self.node, host.client.handle(), &host, &self.retention).await;
    }

    /// Afterwards the client reconnects by itself.
    async fn connect(&self) -> Client {
        loop {
            let error = match self.cluster.try_connect().await {
                Ok(client) => return client,
                Err(error) => format!("{error:#}"),
            };
            tracing::debug!("retention is not enforced: {error}");
            with(&self.report, |report| report.found.last_error = Some(error));
            tokio::time::sleep(retention::RETRY).await;
        }
    }
}

impl retention::Host for RetentionHost {
    fn now(&self) -> Time {
        Time::ZERO.plus(self.started.elapsed())
    }

    fn wall(&self) -> WallTime {
        wall()
    }

    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }

    fn observe(&self, committed: Version) {
        let mut file = self.ages.borrow_mut();
        file.observe(committed);
        file.save();
    }

    fn ages(&self) -> Arc<VersionAges> {
        self.ages.borrow().ages()
    }

    fn audit_age_ms(&self) -> Option<u64> {
        self.settings.borrow().value(Setting::AuditAgeMs)
    }

    fn group_offsets(&self) -> LocalBoxFuture<'_, Result<BTreeMap<StreamId, Offset>>> {
        Box::pin(self.groups.lowest(&self.client))
    }

    fn count_cursors(&self, counts: Vec<(String, usize)>) {
        if let Some(access) = &self.access {
            access.count_cursors(counts);
        }
    }

    fn publish(&self, found: &status::Retention) {
        let share = CompactionShare { node: self.node, is_coordinator: found.enforces };
        // Only a pass can tell whether retention is paused.
        let is_active = found.enforces || (found.passes > 0 && !found.paused);
        self.duty.send_replace(is_active.then(|| (share, self.ages())));
        with(&self.report, |report| {
            if found.passes > report.found.passes {
                report.last_pass = Some(Instant::now());
            }
            report.found.clone_from(found);
        });
    }
}

async fn serve_lookups(client: Client, (mut queue, respond): Queues<ReadLedger>) {
    let mut reads = Vec::new();
    while !reads.is_empty() || queue.recv_many(&mut reads, RUNNING_MAX).await > 0 {
        for response in retention::serve_lookups(client.handle(), &mut reads).await {
            let _stopping = respond.send(response).await;
        }
    }
}

fn with<R>(report: &Mutex<Report>, change: impl FnOnce(&mut Report) -> R) -> R {
    change(&mut report.lock().unwrap_or_else(PoisonError::into_inner))
}
