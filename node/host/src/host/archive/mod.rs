//! Connects a node to its archive. One thread answers the log server's requests, and another one runs the
//! archiver while this node is on duty.

mod archiver;
mod identity;
mod nodes;
mod reads;
mod state;

use std::collections::BTreeSet;
use std::rc::Rc;
use std::task::Context;
use std::time::{Duration, Instant};

use anyhow::Result;
use archive::internal::Home;
use archive::{Reader, Runtime, Settings};
use backup::{S3Options, Store};
use common::archive::{Eviction, REQUESTS_MAX, Request, Response};
use common::internal::{self, Setting};
use common::{Halt, NodeId, Version, WallTime};
use node::{ArchiveRequestId, Node};
use ring::rand::{SystemRandom, generate};
use status::Status;
use tokio::sync::{Notify, mpsc, oneshot, watch};

use self::archiver::Duty;
use self::identity::IdFile;
pub use self::identity::has_archive;
use self::nodes::Nodes;
use self::reads::Reads;
use self::state::SharedState;
use super::config::Config;
use super::service::{Service, ServiceEvent, receive};
use super::wall;
use crate::health::Overview;
use crate::own_client::OwnClient;
use crate::worker::Worker;

/// The parts of objects that the log server's reads keep in memory.
const CACHE_BYTES: usize = 256 << 20;
/// The archiver reads only directories twice.
const ARCHIVER_CACHE_BYTES: u64 = 8 << 20;
/// The pause after an error.
const RETRY: Duration = Duration::from_secs(1);
/// How long a start waits for the check of the location. A later refusal is only reported.
const CHECK_DEADLINE: Duration = Duration::from_secs(5);
/// How long a stop waits for the last commits to be archived.
const FLUSH_DEADLINE: Duration = Duration::from_secs(10);

/// The `--archive` options of a node.
#[derive(Clone, Debug)]
pub struct ArchiveOptions {
    /// The bucket or directory.
    pub store: Store,
    /// Also for the archive from which this one was restored.
    pub s3: S3Options,
    /// Without it, the log server starts no eviction.
    pub budget_bytes: Option<u64>,
    /// See [`Settings::interval`].
    pub interval: Duration,
    /// See [`Settings::purge_interval`].
    pub purge_interval: Duration,
}

/// The clocks and randomness of this process.
#[derive(Debug)]
pub struct SystemRuntime(Instant);

pub(super) struct ArchiveThreads {
    requests: mpsc::Sender<(ArchiveRequestId, Request)>,
    events: mpsc::Receiver<Event>,
    phase: Phase,
    /// Starts the check of the location, with the log's newest eviction.
    check: Option<oneshot::Sender<Option<Eviction>>>,
    /// Dropping these lets the archiver connect, and archive the last commits.
    until_serving: Option<oneshot::Sender<()>>,
    until_stopping: Option<oneshot::Sender<()>>,
    /// The cluster's, which may be longer than that in `options`.
    purge_interval: watch::Sender<Duration>,
    home: Home,
    options: ArchiveOptions,
    state: SharedState,
    _workers: [Worker; 2],
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Starting,
    Checking { until: Instant },
    Running,
    Flushing { until: Instant },
    Flushed,
}

/// What the threads tell the node.
pub(super) enum Event {
    Response(ArchiveRequestId, Response),
    /// With the reason if the location is wrong.
    Checked(Option<archive::Error>),
    Flushed(archive::Result<()>),
}

impl ArchiveThreads {
    pub(super) fn start(
        node: NodeId,
        options: &ArchiveOptions,
        host: &Config,
        cluster: OwnClient,
    ) -> Result<Self> {
        let address = host.place.as_ref().and_then(|place| Some(&*place.known(node)?.address));
        let home = identity::home(&host.directory, address)?;
        let file = IdFile::read(&host.directory, &options.bucket().location())?;
        let (requests, queue) = mpsc::channel(REQUESTS_MAX);
        let (sender, events) = mpsc::channel(REQUESTS_MAX);
        let (check, newest) = oneshot::channel();
        let (until_serving, serving) = oneshot::channel();
        let (until_stopping, stopping) = oneshot::channel();
        let (purge_interval, purge_intervals) = watch::channel(options.purge_interval);
        let state = SharedState::default();
        // Until a manifest is read, the lag counts from the start.
        state.lock().status.time = wall();

        let cache_bytes = host.knobs.memory.share(CACHE_BYTES) as u64;
        let for_reads = (options.clone(), options.settings(host), state.clone(), sender);
        let for_archiver = for_reads.clone();
        let reads = Worker::start("archive reads", async move || {
            let (options, settings, state, events) = for_reads;
            let reader = Reader::new(options.bucket(), cache_bytes);
            Reads { reader, settings, state, events, refusal: None.into() }
                .run(queue, newest, file)
                .await;
        })?;
        let archiver = Worker::start("archiver", async move || {
            let (options, settings, state, events) = for_archiver;
            let _dropped = serving.await;
            let client = cluster.connect().await;
            let reader = Reader::new(options.bucket(), ARCHIVER_CACHE_BYTES);
            Duty { node, client, reader, state, wake: Notify::new() }
                .run(settings, purge_intervals, stopping, events)
                .await;
        })?;
        Ok(Self {
            requests,
            events,
            phase: Phase::Starting,
            check: Some(check),
            until_serving: Some(until_serving),
            until_stopping: Some(until_stopping),
            purge_interval,
            home,
            options: options.clone(),
            state,
            _workers: [reads, archiver],
        })
    }

    /// Has the location checked. Returns whether that is done.
    pub(super) fn poll_start(&mut self, node: &Node) -> bool {
        if let Some(check) = self.check.take_if(|_| self.phase == Phase::Starting) {
            let _stopped = check.send(node.log_server().eviction_status().newest);
            self.phase = Phase::Checking { until: Instant::now() + CHECK_DEADLINE };
        }
        if !matches!(self.phase, Phase::Checking { until } if until <= Instant::now()) {
            return false;
        }
        self.phase = Phase::Running;
        true
    }

    /// Has the last commits archived. Returns whether the node may shut down.
    pub(super) fn poll_stop(&mut self, node: &Node) -> bool {
        match self.phase {
            Phase::Running if node.serving_epoch().is_none() => {
                self.end_flush(Some("the cluster does not serve".to_owned()));
            }
            Phase::Running => {
                self.until_stopping = None;
                self.phase = Phase::Flushing { until: Instant::now() + FLUSH_DEADLINE };
            }
            Phase::Flushing { until } if until <= Instant::now() => {
                self.end_flush(Some(format!("they were not archived within {FLUSH_DEADLINE:?}")));
            }
            Phase::Flushing { .. } => {}
            _ => self.phase = Phase::Flushed,
        }
        self.phase == Phase::Flushed
    }

    /// Whether a commit would come too late to be archived.
    pub(super) fn refuses_commits(&self) -> bool {
        self.until_stopping.is_none() && self.state.lock().nodes.are_others_stopping()
    }

    /// The log server has no more open requests than the queue holds.
    pub(super) fn submit(&self, id: ArchiveRequestId, request: Request) -> Result<(), Halt> {
        self.requests.try_send((id, request)).map_err(|_| Halt {
            reason: "archive_ended",
            detail: "the thread that reads the archive has stopped".to_owned(),
        })
    }

    pub(super) fn damaged_versions(&self) -> BTreeSet<Version> {
        self.state.lock().damaged_versions()
    }

    /// These versions count as damaged until they are read again.
    pub(super) fn suspect(&self, versions: BTreeSet<Version>) {
        self.state.lock().suspects = versions;
    }

    pub(super) fn note_nodes(&self, cluster: &Overview) {
        self.state.lock().nodes = Nodes::of(cluster);
    }

    fn end_flush(&mut self, failure: Option<String>) {
        self.phase = Phase::Flushed;
        if let Some(why) = failure {
            let archived = self.state.lock().status.version;
            tracing::warn!(
                code = "archive_incomplete",
                "the archive may lack commits after {archived}: {why}"
            );
        }
    }
}

impl Service for ArchiveThreads {
    fn serve(&mut self) -> Result<(), Halt> {
        self.until_serving = None;
        Ok(())
    }

    fn apply_settings(&mut self, settings: &internal::Settings) {
        if let Some(new) =
            settings.value(Setting::ArchivePurgeIntervalMs).map(Duration::from_millis)
        {
            self.purge_interval.send_if_modified(|old| std::mem::replace(old, new) != new);
        }
    }

    fn poll_event(&mut self, cx: &mut Context<'_>) -> Option<ServiceEvent> {
        match (receive(&mut self.events, cx)?, self.phase) {
            (Event::Response(id, response), _) => return Some(ServiceEvent::Archive(id, response)),
            (Event::Checked(Some(error)), Phase::Checking { .. }) => {
                let halt = Halt { reason: error.kind.name(), detail: error.detail };
                return Some(ServiceEvent::Halt(halt));
            }
            (Event::Checked(None), Phase::Checking { .. }) => {
                self.phase = Phase::Checking { until: Instant::now() }
            }
            (Event::Flushed(result), Phase::Flushing { .. }) => {
                self.end_flush(result.err().map(|error| error.detail))
            }
            (Event::Checked(_) | Event::Flushed(_), _) => {}
        }
        Some(ServiceEvent::Progress)
    }

    fn report(&self, status: &mut Status) {
        status.archive = self.state.lock().status(&self.options, self.home, &status.archive);
    }
}

impl ArchiveOptions {
    fn bucket(&self) -> Rc<dyn archive::Bucket> {
        self.store.clone().into_bucket(&self.s3)
    }

    fn settings(&self, host: &Config) -> Settings {
        let mut settings = Settings::default();
        settings.interval = self.interval;
        settings.purge_interval = self.purge_interval;
        settings.object_bytes = host.knobs.segment_bytes;
        settings.streams_max = host.knobs.pull_streams_max as usize;
        settings
    }
}

impl SystemRuntime {
    /// Its monotonic time starts now.
    #[must_use]
    pub fn new() -> Rc<Self> {
        Rc::new(Self(Instant::now()))
    }
}

impl Runtime for SystemRuntime {
    fn now(&self) -> Duration {
        self.0.elapsed()
    }

    fn wall(&self) -> WallTime {
        wall()
    }

    fn random(&self) -> u64 {
        u64::from_le_bytes(
            generate(&SystemRandom::new()).expect("the system has randomness").expose(),
        )
    }
}
