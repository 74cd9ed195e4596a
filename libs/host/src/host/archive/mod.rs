//! Connects a node to its archive. One thread answers the log server's requests, and another one runs the
//! archiver while this node is on duty.

mod archiver;
mod identity;
mod nodes;
mod reads;
mod state;

use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::Result;
use archive::internal::Home;
use archive::{Reader, Runtime, Settings};
use backup::{S3Options, Store};
use common::archive::{Eviction, REQUESTS_MAX, Request, Response};
use common::wire::ARCHIVE_PROTOCOL;
use common::{Halt, NodeId, WallTime};
use node::ArchiveRequestId;
use ring::rand::{SystemRandom, generate};
use tokio::sync::{Notify, mpsc, oneshot};

use self::archiver::Duty;
use self::identity::IdFile;
pub use self::identity::has_archive;
use self::nodes::Nodes;
use self::reads::Reads;
use self::state::SharedState;
use super::{Host, HostOptions, wall};
use crate::health::Overview;
use crate::own_client::OwnClient;
use crate::worker::Worker;

/// The parts of objects that the log server's reads keep in memory.
const CACHE_BYTES: u64 = 256 << 20;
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
        host: &HostOptions,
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
        let state = SharedState::default();
        // Until a manifest is read, the lag counts from the start.
        state.lock().status.time = wall();

        let for_reads = (options.clone(), options.settings(host), state.clone(), sender);
        let for_archiver = for_reads.clone();
        let reads = Worker::start("archive reads", async move || {
            let (options, settings, state, events) = for_reads;
            let reader = Reader::new(options.bucket(), CACHE_BYTES);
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
                .run(settings, stopping, events)
                .await;
        })?;
        Ok(Self {
            requests,
            events,
            phase: Phase::Starting,
            check: Some(check),
            until_serving: Some(until_serving),
            until_stopping: Some(until_stopping),
            home,
            options: options.clone(),
            state,
            _workers: [reads, archiver],
        })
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

impl Host {
    /// Has the location checked, and then starts the archiver. Returns whether that is done.
    pub(super) fn poll_archive_start(&mut self) -> bool {
        let Some(archive) = &mut self.archive else { return true };
        if let Some(check) = archive.check.take_if(|_| archive.phase == Phase::Starting) {
            let _stopped = check.send(self.node.log_server().eviction_status().newest);
            archive.phase = Phase::Checking { until: Instant::now() + CHECK_DEADLINE };
        }
        if !matches!(archive.phase, Phase::Checking { until } if until <= Instant::now()) {
            return false;
        }
        archive.phase = Phase::Running;
        let until_serving = archive.until_serving.take();
        // The archiver must know of this node's evictions.
        self.observe(Instant::now());
        drop(until_serving);
        true
    }

    /// Has the last commits archived. Returns whether the node may shut down.
    pub(super) fn poll_archive_stop(&mut self) -> bool {
        let Some(archive) = &mut self.archive else { return true };
        match archive.phase {
            Phase::Running if self.node.serving_epoch().is_none() => {
                archive.end_flush(Some("the cluster does not serve".to_owned()));
            }
            Phase::Running => {
                archive.until_stopping = None;
                archive.phase = Phase::Flushing { until: Instant::now() + FLUSH_DEADLINE };
            }
            Phase::Flushing { until } if until <= Instant::now() => {
                archive
                    .end_flush(Some(format!("they were not archived within {FLUSH_DEADLINE:?}")));
            }
            Phase::Flushing { .. } => self.monitor.refresh_soon(),
            _ => archive.phase = Phase::Flushed,
        }
        archive.phase == Phase::Flushed
    }

    /// Whether a commit would come too late to be archived.
    pub(super) fn refuses_commits_for_archive(&self) -> bool {
        self.archive.as_ref().is_some_and(|archive| {
            archive.until_stopping.is_none() && archive.state.lock().nodes.are_others_stopping()
        })
    }

    /// Passes the log server's requests on. It has no more of them than the queue holds.
    pub(super) fn send_archive_requests(&mut self) {
        let Some(archive) = &self.archive else { return };
        while let Some(request) = self.node.take_archive_request() {
            if archive.requests.try_send(request).is_err() {
                let detail = "the thread that reads the archive has stopped".to_owned();
                self.halt.get_or_insert(Halt { reason: "archive_ended", detail });
            }
        }
    }

    pub(super) fn handle_archive_event(&mut self, event: Event) {
        let Some(archive) = &mut self.archive else { return };
        match (event, archive.phase) {
            (Event::Response(id, mut response), _) => {
                // Such a node could not copy or serve a stream with evictions.
                if let Response::Checked(_, evictions) = &mut response
                    && self.peers.node_below(ARCHIVE_PROTOCOL).is_some()
                {
                    evictions.clear();
                }
                self.with_node(|node, s| node.handle_archive_response(s, id, response));
            }
            (Event::Checked(Some(error)), Phase::Checking { .. }) => {
                self.halt.get_or_insert(Halt { reason: error.kind.name(), detail: error.detail });
            }
            (Event::Checked(None), Phase::Checking { .. }) => {
                archive.phase = Phase::Checking { until: Instant::now() }
            }
            (Event::Flushed(result), Phase::Flushing { .. }) => {
                archive.end_flush(result.err().map(|error| error.detail))
            }
            (Event::Checked(_) | Event::Flushed(_), _) => {}
        }
    }
}

/// The next event of the threads; none, without an archive.
pub(super) async fn next_event(archive: &mut Option<ArchiveThreads>) -> Option<Event> {
    archive.as_mut()?.events.recv().await
}

impl ArchiveOptions {
    fn bucket(&self) -> Rc<dyn archive::Bucket> {
        self.store.clone().into_bucket(&self.s3)
    }

    fn settings(&self, host: &HostOptions) -> Settings {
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
