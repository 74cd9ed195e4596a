//! The thread that runs the archiver while this node is on duty, and archives the last commits at a stop.

use std::time::{Duration, Instant};

use archive::internal::{Location, Upkeep};
use archive::{Archiver, ErrorKind, Reader, Settings};
use client::Client;
use common::NodeId;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{sleep, timeout};

use super::state::{FAILURE_PATIENCE, SharedState};
use super::{Event, RETRY, SystemRuntime};

/// How long a node that has failed to archive leaves that to others.
const PROBE_INTERVAL: Duration = Duration::from_secs(20);
/// So many errors of the cluster in a row are no failover, and are reported.
const REFUSALS_MAX: u64 = 5;
const STOP_POLL: Duration = Duration::from_millis(50);
/// Nodes that are stopping have heard each other's reports after this time.
const REPORT_DELAY: Duration = Duration::from_secs(1);

pub(super) struct Duty {
    pub(super) node: NodeId,
    pub(super) client: Client,
    pub(super) reader: Reader,
    pub(super) state: SharedState,
    /// Ends the archiver's pause.
    pub(super) wake: Notify,
}

impl Duty {
    pub(super) async fn run(
        &self,
        settings: Settings,
        purge_intervals: watch::Receiver<Duration>,
        stop: oneshot::Receiver<()>,
        events: mpsc::Sender<Event>,
    ) {
        let flush = async {
            let _dropped = stop.await;
            let _stopped = events.send(Event::Flushed(self.flush().await)).await;
        };
        tokio::join!(self.follow_settings(settings, purge_intervals), self.probe(), flush);
    }

    /// A new grace period ends the term, as a restart would.
    async fn follow_settings(
        &self,
        mut settings: Settings,
        mut purge_intervals: watch::Receiver<Duration>,
    ) {
        loop {
            settings.purge_interval = *purge_intervals.borrow_and_update();
            let session = self.client.handle().clone();
            let mut archiver =
                Archiver::new(session, self.reader.clone(), SystemRuntime::new(), settings.clone());
            let upkeep = Upkeep::take_from(&mut archiver);
            tokio::select! {
                biased;
                Ok(()) = purge_intervals.changed() => {}
                () = self.archive(archiver) => {}
                () = self.keep_up(upkeep) => {}
            }
        }
    }

    async fn archive(&self, mut archiver: Archiver) {
        let mut worked_at = Instant::now();
        let mut refused_count = 0;
        loop {
            let mut pause = RETRY;
            if self.is_on_duty().await {
                self.state.tell(Location(&self.reader));
                let before = self.reader.manifest_number();
                let stepped = archiver.step().await.inspect_err(|error| self.state.note(error));
                let refusal =
                    stepped.as_ref().err().filter(|error| error.kind == ErrorKind::Cluster);
                refused_count = refusal.map_or(0, |_| refused_count + 1);
                if let Some(error) = refusal.filter(|_| refused_count >= REFUSALS_MAX) {
                    self.state.report(error);
                }
                let has_failed = match stepped.as_ref().map_err(|error| error.kind) {
                    Err(ErrorKind::Diverged | ErrorKind::Owner | ErrorKind::Moved) => true,
                    Err(kind)
                        if kind != ErrorKind::Cluster
                            && self.reader.manifest_number() == before =>
                    {
                        worked_at.elapsed() >= FAILURE_PATIENCE
                    }
                    _ => {
                        worked_at = Instant::now();
                        false
                    }
                };
                let mut state = self.state.lock();
                state.write_failed_at = has_failed.then(Instant::now);
                state.archiver_damage = Location(&self.reader).into();
                pause = stepped.unwrap_or(RETRY);
            } else {
                archiver.resign();
                self.state.lock().keep_archiver_damage();
                worked_at = Instant::now();
            }
            self.state.lock().holds = archiver.holds().to_vec();
            let _paused = timeout(pause, self.wake.notified()).await;
        }
    }

    async fn is_on_duty(&self) -> bool {
        let first_proxy =
            self.client.handle().with(|session, _| session.view()?.proxies.first().copied()).await;
        let mut state = self.state.lock();
        // During a recovery no node has a proxy, and the term goes on.
        if let Ok(Some(proxy)) = first_proxy
            && let Some(is_on_duty) = state.nodes.is_on_duty(self.node, proxy.node)
        {
            let may_write = state.is_checked && (state.is_owned || !state.nodes.has_old_release);
            state.is_archiver = is_on_duty && may_write;
        }
        state.is_archiver
    }

    async fn keep_up(&self, mut upkeep: Upkeep) {
        loop {
            sleep(upkeep.step().await.inspect_err(|error| self.state.note(error)).unwrap_or(RETRY))
                .await;
        }
    }

    /// Finds out when a node that has handed over can write again.
    async fn probe(&self) {
        loop {
            sleep(RETRY).await;
            if self.state.lock().write_failed_at.is_some_and(|at| at.elapsed() >= PROBE_INTERVAL) {
                let probed = Location(&self.reader).probe(&*SystemRuntime::new()).await;
                let has_failed = probed.inspect_err(|error| self.state.note(error)).is_err();
                self.state.lock().write_failed_at = has_failed.then(Instant::now);
            }
        }
    }

    /// Archives the commits so far. If all nodes are stopping they take no more, and a second round has the
    /// last ones.
    async fn flush(&self) -> archive::Result<()> {
        let delay = if self.state.lock().nodes.is_alone() { Duration::ZERO } else { REPORT_DELAY };
        tokio::join!(self.archive_latest(), sleep(delay)).0?;
        if self.state.lock().nodes.are_others_stopping() {
            sleep(delay).await;
            self.archive_latest().await?;
            // The others need this node for their second round.
            sleep(2 * delay).await;
        }
        Ok(())
    }

    /// Asks the node on duty to commit now, and waits for that.
    async fn archive_latest(&self) -> archive::Result<()> {
        let session = self.client.handle();
        if session.log_id().await?.is_none() {
            return Ok(());
        }
        let version = session.read_version().await?;
        self.state.lock().awaited = version;
        self.wake.notify_one();
        let location = Location(&self.reader);
        while location.member().archived < version || !location.is_consistent() {
            if !self.state.lock().can_archive() {
                return Err(ErrorKind::Unavailable.with("this node cannot use the archive"));
            }
            sleep(STOP_POLL).await;
            if !self.state.lock().is_archiver {
                let _repeated = self.reader.refresh().await;
            }
        }
        Ok(())
    }
}
