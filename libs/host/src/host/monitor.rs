//! Observes the cluster once a second: exchanges summaries with the linked nodes, logs events, and publishes
//! a snapshot for the page.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use common::message::{self, StatusReply};
use common::wire::Envelope;
use common::{Endpoint, Epoch, Incarnation, NodeId, Note, RequestId, Role};
use status::Status;
use tokio::sync::watch;

use super::{Host, HostOptions, ServeOptions};
use crate::health::{Events, History, Overview};
use crate::http::page::{Exposure, Page, Snapshot};
use crate::own_client::OwnClient;

/// Marks a node's status request as one for the summary. An older release responds with its full status.
pub(super) const SUMMARY_REQUEST: RequestId = RequestId(1);
const INTERVAL: Duration = Duration::from_secs(1);
/// Nodes that one tick asks. A cluster of more than 17 nodes is polled less often than each [`INTERVAL`].
const POLLS_PER_TICK_MAX: usize = 4;

pub(super) struct Monitor {
    /// The latest summary of each other node.
    heard: BTreeMap<String, Arc<Status>>,
    /// When each linked node was last asked.
    polled: BTreeMap<NodeId, Option<Instant>>,
    /// This node's summary, encoded once for all peers.
    encoded: Option<String>,
    sampled: Option<Instant>,
    /// The next observation does not wait for its interval.
    is_outdated: bool,
    events: Events,
    history: History,
    snapshots: watch::Sender<Option<Arc<Snapshot>>>,
    page: Arc<Page>,
}

impl Monitor {
    pub(super) fn new(options: &HostOptions, serve: &ServeOptions, own_client: &OwnClient) -> Self {
        let (snapshots, receiver) = watch::channel(None);
        // A policy has checked the request before it reaches the page.
        let exposure = if serve.http_records || serve.access.is_some() {
            Exposure::Everyone
        } else if !options.http.is_some_and(|listen| listen.ip().is_loopback()) {
            Exposure::Nobody("--http is not a loopback address")
        } else if options.tls.as_ref().is_some_and(|tls| tls.client_ca.is_some()) {
            Exposure::Nobody("clients need a certificate (--tls-client-ca)")
        } else {
            Exposure::LocalRequests
        };
        Self {
            heard: BTreeMap::new(),
            polled: BTreeMap::new(),
            encoded: None,
            sampled: None,
            is_outdated: false,
            events: Events::default(),
            history: History::default(),
            snapshots,
            page: Page::new(receiver, own_client.another(), exposure),
        }
    }

    pub(super) fn routes(&self) -> axum::Router {
        self.page.routes()
    }

    /// A new epoch is observed at the next tick, so that short ones are seen too.
    pub(super) fn note(&mut self, note: &Note) {
        if matches!(note, Note::Serving { .. }) {
            self.refresh_soon();
        }
    }

    /// The next tick observes, and asks the other nodes.
    pub(super) fn refresh_soon(&mut self) {
        self.is_outdated = true;
        self.polled.clear();
    }

    pub(super) fn encoded_summary(&self) -> Option<String> {
        self.encoded.clone()
    }

    /// Combines this node's `status` with what the others have said.
    pub(super) fn overview(&self, status: Status) -> Overview {
        Overview::new(status, &self.heard)
    }

    fn take_links(&mut self, own: &Status) {
        let up = own.links().iter().filter(|link| link.is_up());
        let ids = up.filter_map(|link| link.node.strip_prefix('n')?.parse().ok()).map(NodeId);
        self.polled = ids.map(|id| (id, self.polled.get(&id).copied().flatten())).collect();
    }

    /// Those that have waited longest come first.
    fn take_due_polls(&mut self, now: Instant) -> Vec<NodeId> {
        let mut due: Vec<_> = self.polled.iter_mut().filter(|(_, at)| is_due(**at, now)).collect();
        due.sort_by_key(|(_, at)| **at);
        due.truncate(POLLS_PER_TICK_MAX);
        due.iter_mut().for_each(|(_, at)| **at = Some(now));
        due.into_iter().map(|(node, _)| *node).collect()
    }
}

impl Host {
    pub(super) fn monitor_tick(&mut self, now: Instant) {
        if std::mem::take(&mut self.monitor.is_outdated) || is_due(self.monitor.sampled, now) {
            self.observe(now);
        }
        let from = self.node.peer().endpoint(Role::Node);
        for node in self.monitor.take_due_polls(now) {
            let to = Endpoint { node, incarnation: Incarnation::ZERO, role: Role::Node };
            let message = message::Status { request: SUMMARY_REQUEST }.into();
            self.peers.send(&Envelope { from, to, epoch: Epoch::ZERO, message });
        }
    }

    /// Takes another node's response to a poll for its summary, or for readiness.
    pub(super) fn handle_status_reply(&mut self, from: NodeId, reply: &StatusReply) {
        if reply.request != SUMMARY_REQUEST {
            return self.readiness.handle_reply(self.now(), reply);
        }
        match Status::parse(&reply.json) {
            Ok(summary) => drop(self.monitor.heard.insert(from.to_string(), Arc::new(summary))),
            Err(error) => tracing::debug!(%from, %error, "cannot read a node's summary"),
        }
    }

    pub(super) fn observe(&mut self, now: Instant) {
        let report = self.local_report();
        let cluster = self.monitor.overview(report);
        self.archive.iter().for_each(|archive| archive.note_nodes(&cluster));
        let (monitor, health) = (&mut self.monitor, cluster.health());
        monitor.take_links(&cluster.own);
        monitor.encoded = Some(cluster.own.to_summary_json().to_string());
        for event in monitor.events.observe(&cluster, &health) {
            event.log();
        }
        if is_due(monitor.sampled, now) {
            monitor.sampled = Some(now);
            monitor.history.sample(&cluster);
        }
        let snapshot = Snapshot { taken: now, cluster, health, samples: monitor.history.samples() };
        monitor.snapshots.send_replace(Some(Arc::new(snapshot)));
    }
}

fn is_due(last: Option<Instant>, now: Instant) -> bool {
    last.is_none_or(|last| now >= last + INTERVAL)
}
