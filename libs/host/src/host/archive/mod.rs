//! Connects a node to its archive. One thread answers the log server's requests, and another one runs the
//! archiver while this node has the first proxy.

use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Result;
use archive::{Archiver, ErrorKind, Reader, Runtime, Settings, Status};
use backup::{S3Options, Store};
use client::{Client, ConnectOptions};
use common::archive::{REQUESTS_MAX, Request, Response};
use common::wire::ARCHIVE_PROTOCOL;
use common::{Knobs, NodeId, WallTime};
use futures_util::{StreamExt, stream};
use node::ArchiveRequestId;
use ring::rand::{SystemRandom, generate};
use serde_json::{Value, json};
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::{Host, wall};
use crate::worker::Worker;

/// The parts of objects that the log server's reads keep in memory.
const CACHE_BYTES: u64 = 256 << 20;
/// The archiver reads only directories twice.
const ARCHIVER_CACHE_BYTES: u64 = 8 << 20;
/// The pause after an error.
const RETRY: Duration = Duration::from_secs(1);
/// An error is a problem of the node for this long, and is logged once in that time.
const ERROR_LIFE: Duration = Duration::from_secs(30);
/// The archive lags once it is this much more than two intervals behind.
const LAG_MARGIN: Duration = Duration::from_mins(1);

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
    responses: mpsc::Receiver<(ArchiveRequestId, Response)>,
    /// Dropping it lets the archiver connect.
    until_serving: Option<oneshot::Sender<()>>,
    options: ArchiveOptions,
    report: SharedReport,
    _workers: [Worker; 2],
}

#[derive(Clone, Default)]
struct SharedReport(Arc<Mutex<Report>>);

#[derive(Default)]
struct Report {
    status: Status,
    is_archiver: bool,
    holds: Vec<String>,
    reads: u64,
    failures: u64,
    last_error: Option<(Instant, String)>,
    logged_at: Option<Instant>,
}

impl ArchiveThreads {
    pub(super) fn start(
        node: NodeId,
        options: &ArchiveOptions,
        knobs: &Knobs,
        cluster: (Vec<String>, ConnectOptions),
    ) -> Result<Self> {
        let mut settings = Settings::default();
        (settings.interval, settings.purge_interval) = (options.interval, options.purge_interval);
        (settings.object_bytes, settings.streams_max) =
            (knobs.segment_bytes, knobs.pull_streams_max as usize);
        let ((requests, queue), (respond, responses)) =
            (mpsc::channel(REQUESTS_MAX), mpsc::channel(REQUESTS_MAX));
        let (report, (until_serving, serving)) = (SharedReport::default(), oneshot::channel());
        // Until a manifest is read, the lag counts from the start.
        report.lock().status.time = wall();

        let (own, shared, poll_interval) =
            (options.clone(), report.clone(), settings.poll_interval());
        let reads = Worker::start("archive reads", async move || {
            let reader = own.reader(CACHE_BYTES);
            tokio::join!(
                follow(&reader, &shared, poll_interval),
                answer(&reader, &shared, queue, respond)
            );
        })?;
        let (own, shared) = (options.clone(), report.clone());
        let archiver = Worker::start("archiver", async move || {
            let _dropped = serving.await;
            let client = connect(&cluster).await;
            let (session, reader) = (client.handle().clone(), own.reader(ARCHIVER_CACHE_BYTES));
            archive(
                Archiver::new(session, reader, SystemRuntime::new(), settings),
                &client,
                node,
                &shared,
            )
            .await;
        })?;
        let (options, until_serving) = (options.clone(), Some(until_serving));
        Ok(Self {
            requests,
            responses,
            until_serving,
            options,
            report,
            _workers: [reads, archiver],
        })
    }

    pub(super) fn start_archiver(&mut self) {
        self.until_serving = None;
    }
}

impl Host {
    /// Passes the log server's requests on. It has no more of them than the queue holds.
    pub(super) fn send_archive_requests(&mut self) {
        let Some(archive) = &self.archive else { return };
        while let Some(request) = self.node.take_archive_request() {
            if archive.requests.try_send(request).is_err() {
                let detail = "the thread that reads the archive has stopped".to_owned();
                self.halt.get_or_insert(common::Halt { reason: "archive_ended", detail });
            }
        }
    }

    pub(super) fn handle_archive_response(&mut self, id: ArchiveRequestId, mut response: Response) {
        // A node without the archive could not copy or serve a stream with evictions.
        if let Response::Checked(_, evictions) = &mut response
            && (self.peers.node_below(ARCHIVE_PROTOCOL).is_some()
                || self.monitor.sees_node_without_archive())
        {
            evictions.clear();
        }
        self.with_node(|node, s| node.handle_archive_response(s, id, response));
    }

    pub(super) fn archive_report(&self) -> Value {
        let log = self.node.log_server().eviction_status();
        let threads = self.archive.as_ref();
        let shared = threads.map(|of| of.report.clone()).unwrap_or_default();
        let Report { status, is_archiver, holds, reads, failures, last_error, .. } =
            &*shared.lock();
        let lag =
            Duration::from_micros(threads.map_or(0, |_| wall().0.saturating_sub(status.time.0)));
        json!({
            "enabled": threads.is_some(),
            "is_archiver": is_archiver,
            "version": status.version.0,
            "lag_ms": lag.as_millis() as u64,
            "is_lagging": threads.is_some_and(|of| lag > 2 * of.options.interval + LAG_MARGIN),
            "manifest": status.manifest,
            "objects": status.objects,
            "bytes": status.bytes,
            // An operator deletes the source of a restore at 0, so an unknown number must not look like it.
            "bytes_to_copy": (status.version.0 > 0).then_some(status.bytes_to_copy),
            "holds": holds,
            "disk_budget_bytes": threads.and_then(|of| of.options.budget_bytes),
            "local_bytes": log.local_bytes,
            "evicted_bytes": log.evicted_bytes,
            "reads": reads,
            "failures": failures,
            "error": last_error.as_ref().filter(|(at, _)| at.elapsed() < ERROR_LIFE).map(|(_, text)| text),
        })
    }
}

/// The next response for the log server; never, without an archive.
pub(super) async fn next_response(
    archive: &mut Option<ArchiveThreads>,
) -> Option<(ArchiveRequestId, Response)> {
    archive.as_mut()?.responses.recv().await
}

async fn answer(
    reader: &Reader,
    report: &SharedReport,
    mut queue: mpsc::Receiver<(ArchiveRequestId, Request)>,
    respond: mpsc::Sender<(ArchiveRequestId, Response)>,
) {
    let read_aheads = Semaphore::new(REQUESTS_MAX);
    let handle = async |(id, request): (ArchiveRequestId, Request)| {
        let response = reader.respond(&request).await.inspect_err(|error| report.note(error));
        let response = response.unwrap_or_else(Response::from);
        let read_through =
            if let Response::Blocks(through, _) = response { Some(through) } else { None };
        report.lock().reads += u64::from(read_through.is_some());
        let _stopping = respond.send((id, response)).await;
        if let (Some(through), Ok(_permit)) = (read_through, read_aheads.try_acquire()) {
            reader.read_ahead(&request, through).await;
        }
    };
    stream::poll_fn(|cx| queue.poll_recv(cx)).for_each_concurrent(None, handle).await;
}

async fn follow(reader: &Reader, report: &SharedReport, poll_interval: Duration) {
    loop {
        reader.refresh().await.unwrap_or_else(|error| report.note(&error));
        if reader.manifest_number() > report.lock().status.manifest {
            let status = reader.status();
            report.lock().status = status;
        }
        tokio::time::sleep(poll_interval).await;
    }
}

async fn archive(mut archiver: Archiver, client: &Client, node: NodeId, report: &SharedReport) {
    loop {
        let view = client
            .handle()
            .with(|session, _| session.view().map(|view| view.proxies.first().copied()));
        // During a recovery no node has a proxy, and the term goes on.
        if let Ok(Some(Some(proxy))) = view.await {
            report.lock().is_archiver = proxy.node == node;
        }
        let is_archiver = report.lock().is_archiver;
        let pause = if is_archiver {
            archiver.step().await.inspect_err(|error| report.note(error)).unwrap_or(RETRY)
        } else {
            archiver.resign();
            RETRY
        };
        report.lock().holds = archiver.holds().to_vec();
        tokio::time::sleep(pause).await;
    }
}

async fn connect((addresses, options): &(Vec<String>, ConnectOptions)) -> Client {
    loop {
        match Client::connect(addresses.clone(), options.clone()).await {
            Ok(client) => return client,
            Err(error) => tracing::info!("the archiver cannot connect to its cluster: {error}"),
        }
        tokio::time::sleep(RETRY).await;
    }
}

impl ArchiveOptions {
    fn reader(&self, cache_bytes: u64) -> Reader {
        Reader::new(self.store.clone().into_bucket(&self.s3), cache_bytes)
    }
}

impl SharedReport {
    fn lock(&self) -> MutexGuard<'_, Report> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note(&self, error: &archive::Error) {
        // Every failover causes these. If they last, the lag shows it.
        if matches!(error.kind, ErrorKind::Cluster | ErrorKind::Fenced) {
            return tracing::info!("the archiver starts over: {error}");
        }
        let mut report = self.lock();
        if report.logged_at.is_none_or(|at| at.elapsed() >= ERROR_LIFE) {
            tracing::warn!(code = error.kind.name(), "{}", error.detail);
            report.logged_at = Some(Instant::now());
        }
        report.failures += 1;
        report.last_error = Some((Instant::now(), error.to_string()));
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
