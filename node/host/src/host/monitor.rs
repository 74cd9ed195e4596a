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

use crate::health::{Events, History, Overview};
use crate::http::page::Snapshot;

/// Marks a node's status request as one for the summary. An older release responds with its full status.
pub(super) const SUMMARY_REQUEST: RequestId = RequestId(1);
const INTERVAL: Duration = Duration::from_secs(1);
/// Nodes that one tick asks. A cluster of more than 17 nodes is polled less often than each [`INTERVAL`].
const POLLS_PER_TICK_MAX: usize = 4;

#[derive(Default)]
pub(super) struct Monitor {
    /// The latest summary of each other node.
    heard: BTreeMap<String, Arc<Status>>,
    /// When each linked node was last asked.
    polled: BTreeMap<NodeId, Option<Instant>>,
    /// The wall clock at each node's oldest unanswered request.
    asked_ms: BTreeMap<NodeId, u64>,
    clock_offsets_ms: BTreeMap<String, i64>,
    /// This node's summary, built once for all peers.
    summary: Option<serde_json::Value>,
    sampled: Option<Instant>,
    /// The next observation does not wait for its interval.
    is_outdated: bool,
    events: Events,
    history: History,
    snapshots: watch::Sender<Option<Arc<Snapshot>>>,
}

impl Monitor {
    pub(super) fn snapshots(&self) -> watch::Receiver<Option<Arc<Snapshot>>> {
        self.snapshots.subscribe()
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

    pub(super) fn encoded_summary(&mut self) -> Option<String> {
        let summary = self.summary.as_mut()?;
        summary["clock_ms"] = clock_ms().into();
        Some(summary.to_string())
    }

    pub(super) fn report(&self, status: &mut Status) {
        for link in status.cluster.iter_mut().flat_map(|cluster| &mut cluster.nodes) {
            link.clock_offset_ms = self.clock_offsets_ms.get(&link.node).copied();
        }
    }

    /// Combines this node's `status` with what the others have said.
    pub(super) fn overview(&self, status: Status) -> Overview {
        Overview::new(status, &self.heard)
    }

    /// Whether it is time for [`Monitor::observe`].
    pub(super) fn take_due(&mut self, now: Instant) -> bool {
        std::mem::take(&mut self.is_outdated) || is_due(self.sampled, now)
    }

    pub(super) fn observe(&mut self, now: Instant, cluster: Overview) {
        let health = cluster.health();
        self.take_links(&cluster.own);
        self.summary = Some(cluster.own.to_summary_json());
        for event in self.events.observe(&cluster, &health) {
            event.log();
        }
        if is_due(self.sampled, now) {
            self.sampled = Some(now);
            self.history.sample(&cluster);
        }
        let snapshot = Snapshot { taken: now, cluster, health, samples: self.history.samples() };
        self.snapshots.send_replace(Some(Arc::new(snapshot)));
    }

    /// The requests for summaries that are due.
    pub(super) fn polls(&mut self, now: Instant, from: Endpoint) -> impl Iterator<Item = Envelope> {
        let due = self.take_due_polls(now);
        for node in &due {
            self.asked_ms.entry(*node).or_insert_with(clock_ms);
        }
        due.into_iter().map(move |node| Envelope {
            from,
            to: Endpoint { node, incarnation: Incarnation::ZERO, role: Role::Node },
            epoch: Epoch::ZERO,
            message: message::Status { request: SUMMARY_REQUEST }.into(),
        })
    }

    pub(super) fn handle_summary(&mut self, from: NodeId, reply: &StatusReply) {
        match Status::parse(&reply.json) {
            Ok(summary) => {
                // The peer read its clock between the request and now, so a delay is no offset.
                if let Some((asked, theirs)) = self.asked_ms.remove(&from).zip(summary.clock_ms) {
                    let nearest = theirs.max(asked).min(clock_ms());
                    self.clock_offsets_ms
                        .insert(from.to_string(), theirs.wrapping_sub(nearest).cast_signed());
                }
                self.heard.insert(from.to_string(), Arc::new(summary));
            }
            Err(error) => tracing::debug!(%from, %error, "cannot read a node's summary"),
        }
    }

    fn take_links(&mut self, own: &Status) {
        let is_member = |node: &String| own.links().iter().any(|link| link.node == *node);
        self.heard.retain(|node, _| is_member(node));
        self.clock_offsets_ms.retain(|node, _| is_member(node));
        self.asked_ms.retain(|node, _| is_member(&node.to_string()));
        let up = own.links().iter().filter(|link| link.is_up());
        let ids = up.filter_map(|link| node_id(&link.node));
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

pub(super) fn clock_ms() -> u64 {
    crate::clock::wall().0 / 1000
}

/// Parses a node's name in a status.
pub(super) fn node_id(name: &str) -> Option<NodeId> {
    name.strip_prefix('n')?.parse().ok().map(NodeId)
}

fn is_due(last: Option<Instant>, now: Instant) -> bool {
    last.is_none_or(|last| now >= last + INTERVAL)
}
