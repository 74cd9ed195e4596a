//! Enforces retention: a client of the node itself, on a thread of its own.
//!
//! ```text
//!  each PASS   follow the ledger --> for each stream that is due: enforce, IN_FLIGHT at a time
//!              node of the first proxy: does it       others: only look, for the alarm of the overdue
//!              at the end: purge deleted streams, tidy the ledger, look for abandoned consumers
//!
//!  report <--- what was found: streams, cursors, who is overdue, the last error ---> status, metrics
//! ```
//!
//! Two that enforce at once do no harm: floors are raised by transactions (I13).
//!
//! While nobody serves, no consumer can renew its lease. So leases run from the last pass that could not even
//! read the ledger, at the earliest, and from the start of the node.
//!
//! Ages and leases are measured on the monotonic clock: see `common::ages`. Every node measures, because any
//! of them may enforce next. Only the alarm for overdue cursors reads the wall clock.

use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};
use std::task;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use client::Enforced;
use client::async_client::{Client, Tidied};
use client::internal::{LogSpace, TemporaryDirectory};
use client::internal::{take_ledger_changes, unseen_streams};
use client::snapshot::TableCompactor;
use common::internal::LedgerReplica;
use common::internal::Settings;
use common::message::ReadLedger;
use common::retention::{CURSORS_MAX, Expiry};
use common::{Code, Endpoint, Halt, NodeId, Refusal, StreamId, Version};
use status::Status;
use tokio::sync::watch;
use tokio::task::spawn_local;

use super::abandoned::Abandoned;
use super::ages::AgesFile;
use super::audit::AuditRetention;
use super::config::Config;
use super::due::DueStreams;
use super::forwarded::{Forwarded, Queues};
use super::groups::Groups;
use super::purge::Purge;
use super::service::{Service, ServiceEvent};
use super::{ledger_reads, row_expiry, tables};
use crate::access::Access;
use crate::clock::elapsed_ms;
use crate::own_client::OwnClient;
use crate::worker::Worker;

/// Streams that are enforced at once. Their floors share versions, and their trims share meta writes.
pub(super) const IN_FLIGHT: usize = 256;
/// Streams in one `Describe` request.
const DESCRIBED_MAX: u64 = 1024;
/// Overdue cursors, and abandoned consumers, that the report names.
const NAMED_MAX: usize = 100;
/// Steps of tidying the ledger in one pass, at most.
const TIDY_STEPS_MAX: usize = 64;
/// After a pass that failed.
const RETRY: Duration = Duration::from_secs(1);

/// The settings of the passes, and what each leaves for the next.
struct Passes {
    node: NodeId,
    cluster: OwnClient,
    access: Option<Access>,
    /// Until it has connected.
    lookups: Option<Queues<ReadLedger>>,
    /// Between two passes.
    interval: Duration,
    /// With an archive, its grace period.
    compaction_lag_max: Option<Duration>,
    temporary_directory: TemporaryDirectory,
    ages: AgesFile,
    audit: AuditRetention,
    purge: Purge,
    due: DueStreams,
    abandoned: Abandoned,
    /// The ledger could be read since.
    served_since: Instant,
    duty: watch::Sender<tables::Duty>,
    space: tables::SharedSpace,
    report: Arc<Mutex<Report>>,
}

pub(super) struct Enforcer {
    /// The thread takes them when the first epoch serves.
    passes: Option<Passes>,
    running: Option<(Arc<Mutex<Report>>, Worker)>,
    lookups: Forwarded<ReadLedger>,
    settings: watch::Sender<Settings>,
    space: tables::SharedSpace,
}

/// What every node's pass takes from the ledger.
struct Summary {
    held_count: usize,
    cursor_count: usize,
    highest_floor: Version,
    /// The cursors that hold their data although their lease is over.
    overdue: Vec<status::OverdueCursor>,
    /// The number of cursors of each name, if an owner may have more than its share.
    consumers: Vec<(String, usize)>,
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
        let described_max = config.knobs.pull_streams_max.clamp(1, DESCRIBED_MAX) as usize;
        let settings = watch::Sender::default();
        let passes = Passes {
            node,
            cluster,
            access: access.cloned(),
            lookups: Some(queues),
            interval: config.retention_pass,
            compaction_lag_max: config.archive.as_ref().map(|archive| archive.purge_interval),
            temporary_directory: tables::temporary_directory(config),
            ages,
            audit: AuditRetention::new(node, &config.knobs, settings.subscribe()),
            purge: Purge::new(described_max),
            due: DueStreams::new(described_max),
            abandoned: Abandoned::new(&config.knobs, described_max),
            served_since: Instant::now(),
            duty: watch::Sender::new(None),
            space: Default::default(),
            report: Arc::default(),
        };
        Self { space: passes.space.clone(), passes: Some(passes), running: None, lookups, settings }
    }

    pub(super) fn note_space(&self, logs: LogSpace) {
        self.space.logs.send_replace(logs);
    }

    pub(super) fn submit(&mut self, client: Endpoint, read: &ReadLedger) -> Result<(), Refusal> {
        ledger_reads::check(read)?;
        if self.running.is_none() {
            return Err(Refusal::new(Code::Recovering, "no epoch has served on this node"));
        }
        self.lookups.submit(client, read.clone())
    }
}

impl Service for Enforcer {
    fn serve(&mut self) -> Result<(), Halt> {
        let passes = self.passes.take().expect("the enforcer is started once");
        let report = Arc::clone(&passes.report);
        match Worker::start("retention", async move || passes.run().await) {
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
        with(report, |report| {
            report.found.last_pass_ms = report.last_pass.map(elapsed_ms);
            report.found.full_tables.clone_from(&self.space.full_tables.borrow());
            status.retention = Some(report.found.clone());
        });
    }
}

impl Passes {
    async fn run(mut self) {
        // Once connected, it finds its way back by itself. Files of certificates are read once, as by the
        // node.
        let mut client = None;
        let groups = Rc::new(Groups::new(self.cluster.catalog().clone()));
        self.served_since = Instant::now();
        loop {
            let passed = match &client {
                Some(client) => self.pass(client, &groups).await,
                None => match self.cluster.try_connect().await {
                    Ok(connected) => {
                        let duty = self.duty.subscribe();
                        let mut compactor = TableCompactor::default();
                        compactor.lag_max = self.compaction_lag_max;
                        compactor.temporary_directory = Some(self.temporary_directory.clone());
                        let groups = Rc::clone(&groups);
                        let space = self.space.clone();
                        spawn_local(tables::compact(
                            connected.clone(),
                            groups,
                            duty,
                            space,
                            compactor,
                        ));
                        spawn_local(row_expiry::run(
                            self.node,
                            connected.clone(),
                            self.ages.clone(),
                        ));
                        let lookups = self.lookups.take().expect("it connects once");
                        spawn_local(ledger_reads::serve(connected.clone(), lookups));
                        client = Some(connected);
                        continue;
                    }
                    Err(error) => {
                        self.served_since = Instant::now();
                        Err(error)
                    }
                },
            };
            let wait = if passed.is_ok() { self.interval } else { RETRY };
            let error = passed.err().map(|error| format!("{error:#}"));
            if let Some(error) = &error {
                tracing::debug!("retention is not enforced: {error}");
            }
            with(&self.report, |report| report.found.last_error = error);
            tokio::time::sleep(wait).await;
        }
    }

    async fn pass(&mut self, client: &Client, groups: &Groups) -> Result<()> {
        let looked =
            async { Ok((client.cluster().await?, client.handle().ledger(Summary::of).await?)) }
                .await;
        let (view, (committed, summary)) =
            looked.inspect_err(|_: &anyhow::Error| self.served_since = Instant::now())?;
        self.ages.observe(committed);
        self.ages.save();
        let enforces = view.proxies.first().is_some_and(|proxy| proxy.node == self.node);
        self.duty.send_replace(enforces.then(|| self.ages.ages()));
        let Summary { held_count, cursor_count, highest_floor, overdue, consumers } = summary;
        if let Some(access) = &self.access {
            access.count_cursors(consumers);
        }
        with(&self.report, |report| {
            report.found.enforces = enforces;
            report.found.streams = held_count as u64;
            let count = overdue.len() as u64;
            if count > report.found.overdue_cursors {
                tracing::warn!(
                    code = "cursors_overdue",
                    "{count} cursors with expired leases are retaining data"
                );
            }
            report.found.cursors = cursor_count as u64;
            report.found.overdue_cursors = count;
            report.found.overdue = overdue.into_iter().take(NAMED_MAX).collect();
        });
        let mut failed = None;
        if enforces {
            let selected = self.due.select(client, committed, &self.ages.ages()).await?;
            with(&self.report, |report| {
                report.found.streams_examined += selected.examined_count as u64
            });
            let (due, passed) =
                (selected.streams, groups.passed(client, &selected.by_cursors).await);
            // Policies are enforced even if the groups' offsets are unknown.
            let known = passed.as_ref().ok();
            let read_through = |stream| {
                known.and_then(|passed| passed.get(&stream)).copied().unwrap_or(Version::ZERO)
            };
            let unseen = unseen_streams(client.handle(), &due).await?;
            let seen = Vec::from_iter(due.iter().copied().filter(|id| !unseen.contains_key(id)));
            for some in seen.chunks(IN_FLIGHT) {
                failed = self.enforce(client, some, read_through).await.err().or(failed);
            }
            failed = passed.err().or(failed);
            // Before tidying, which cannot rewrite the cursors and policies of deleted streams.
            failed = self.purge.pass(client).await.err().or(failed);
            failed = tidy(client).await.err().or(failed);
            match self.abandoned.pass(client, &unseen, &self.ages.ages()).await {
                Ok((abandoned, dropped_count)) => self.report_abandoned(abandoned, dropped_count),
                Err(error) => failed = Some(error),
            }
        } else {
            self.report_abandoned(Vec::new(), 0);
            self.due.reset();
            take_ledger_changes(client.handle()).await?;
        }
        let floor = highest_floor.max(self.purge.highest_floor);
        let audited = self.audit.pass(client, (&view, committed), floor, &self.ages.ages()).await;
        failed = failed.or(audited.err());
        with(&self.report, |report| report.found.audit_differs = self.audit.differs());
        if let Some(error) = failed {
            return Err(error);
        }
        with(&self.report, |report| {
            report.found.passes += 1;
            report.last_pass = Some(Instant::now());
        });
        Ok(())
    }

    fn report_abandoned(&self, mut abandoned: Vec<status::AbandonedConsumer>, dropped_count: u64) {
        let count = abandoned.len() as u64;
        abandoned.truncate(NAMED_MAX);
        with(&self.report, |report| {
            if count > report.found.abandoned_consumers {
                tracing::warn!(
                    code = "consumers_abandoned",
                    consumers = ?Vec::from_iter(abandoned.iter().take(10).map(|of| &of.consumer)),
                    "{count} idle consumers are retaining data"
                );
            }
            report.found.abandoned_consumers = count;
            report.found.abandoned = abandoned;
            report.found.cursors_dropped += dropped_count;
        });
    }

    /// Enforces some streams at once; all of them, whatever becomes of one.
    async fn enforce(
        &mut self,
        client: &Client,
        streams: &[StreamId],
        read_through: impl Fn(StreamId) -> Version,
    ) -> Result<()> {
        let served_for = self.served_since.elapsed();
        let mut enforcing = tokio::task::JoinSet::new();
        for stream in streams.iter().copied() {
            let (client, clock, limit) =
                (client.clone(), (self.ages.ages(), served_for), read_through(stream));
            enforcing.spawn(async move {
                (stream, client.enforce_retention_within(stream, clock, limit).await)
            });
        }
        let mut result = Ok(());
        while let Some(enforced) = enforcing.join_next().await {
            let (stream, enforced) = enforced?;
            match enforced {
                Ok(Enforced { floor, dropped }) => {
                    for name in &dropped {
                        tracing::warn!(%stream, cursor = name, "cursor dropped: its lease expired");
                    }
                    with(&self.report, |report| {
                        report.found.cursors_dropped += dropped.len() as u64
                    });
                    self.due.carried_out.insert(stream, floor);
                }
                Err(error) => result = Err(error).with_context(|| format!("{stream}")),
            }
        }
        result
    }
}

async fn tidy(client: &Client) -> Result<()> {
    for _ in 0..TIDY_STEPS_MAX {
        if client.tidy_retention().await? == Tidied::Done {
            break;
        }
    }
    Ok(())
}

impl Summary {
    fn of(ledger: &LedgerReplica) -> Self {
        let (now, cursor_count) = (super::wall(), ledger.cursor_count());
        let overdue = ledger.leased().filter_map(|(stream, name, cursor)| {
            let overdue_ms = cursor.overdue_ms(now).filter(|_| cursor.expiry == Expiry::Hold)?;
            let (stream, through) = (stream.0, cursor.through.0);
            Some(status::OverdueCursor { stream, cursor: name.to_owned(), through, overdue_ms })
        });
        let consumers = ledger.consumers().take_while(|_| cursor_count >= CURSORS_MAX / 2);
        Self {
            held_count: ledger.held_count(),
            cursor_count,
            highest_floor: ledger.highest_floor(),
            overdue: overdue.collect(),
            consumers: consumers.map(|(name, count)| (name.to_owned(), count)).collect(),
        }
    }
}

fn with<R>(report: &Mutex<Report>, change: impl FnOnce(&mut Report) -> R) -> R {
    change(&mut report.lock().unwrap_or_else(PoisonError::into_inner))
}
