//! The failure detector: all nodes exchange heartbeats, and each peer has an adaptive timeout.
//!
//! - Silence is counted in this node's own ticks, so a pause of this process does not make its peers look
//!   failed.
//! - A heartbeat that was late, rather than lost, shows that its sender was only slow. The peer's timeout
//!   then grows to twice that delay, by at most a doubling at a time, and decays over minutes.
//! - A peer whose process is known to have ended counts as dead at once.

use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::Arc;

use common::connectivity::{Connectivity, HUNG_TICKS, LinkState, SILENT_TICKS_MAX};
use common::message::NodeHeartbeat;
use common::{Cx, Endpoint, Epoch, Incarnation, InjectedBug, Mark, NodeId, Peer, Role, Time};

/// The limit of a learned timeout. The configured timeout applies if it is longer.
const TIMEOUT_MAX: Duration = Duration::from_secs(5);
/// The time constant of the decay: a learned timeout halves in about a minute.
const DECAY: Duration = Duration::from_secs(90);
/// The evidence that a process has ended arrives on another connection, and can overtake the process's last
/// heartbeats by up to this many ticks.
const OVERTAKEN_TICKS: u32 = 2;
/// After this many ticks a dead peer counts only as unreachable, because it may have restarted on the other
/// side of a partition.
const DEAD_TICKS_MAX: u32 = 100;

/// This node's view of its peers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Detector {
    peers: BTreeMap<NodeId, PeerState>,
    tick: u64,
    ticked_at: Option<Time>,
    /// Learned from the delays of this node's own ticks.
    own_timeout: Timeout,
    /// The last heartbeat that was sent.
    sent: Arc<NodeHeartbeat>,
}

#[derive(Clone, Debug, Default)]
struct PeerState {
    incarnation: Incarnation,
    /// The last heartbeat from `incarnation`.
    heartbeat: Option<Arc<NodeHeartbeat>>,
    silent_ticks: u32,
    timeout: Timeout,
    /// The peer is connected, but runs a release that sends no heartbeats.
    is_unmonitored: bool,
    is_dead: bool,
    /// The value of `hears_receiver` in the last heartbeat sent to the peer.
    was_heard: bool,
}

/// A timeout that can grow above the configured value.
#[derive(Clone, Copy, Debug, Default)]
struct Timeout {
    learned: Duration,
}

impl Detector {
    /// Starts to monitor those of `nodes` that are new.
    pub(crate) fn add(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        for node in nodes {
            self.peers.entry(node).or_default();
        }
    }

    pub(crate) fn retain(&mut self, is_kept: impl Fn(NodeId) -> bool) {
        self.peers.retain(|node, _| is_kept(*node));
    }

    /// Advances the detector by one interval.
    pub(crate) fn tick(&mut self, cx: &Cx<'_>) {
        let took = cx.now.since(self.ticked_at.replace(cx.now).unwrap_or(cx.now));
        self.tick += 1;
        self.own_timeout.decay(took);
        self.own_timeout.learn(cx, took);
        let ticks = match cx.has_bug(InjectedBug::TimeoutsFixed) {
            true => took.div_duration_f32(interval(cx)).round() as u32,
            false => 1,
        };
        for peer in self.peers.values_mut() {
            peer.silent_ticks = peer.silent_ticks.saturating_add(ticks);
            peer.timeout.decay(took);
            peer.is_dead &= peer.silent_ticks <= DEAD_TICKS_MAX;
        }
    }

    /// Records a heartbeat. Returns whether it changes anything that the roles must act on at once.
    pub(crate) fn hear(&mut self, cx: &mut Cx<'_>, from: Peer, heartbeat: NodeHeartbeat) -> bool {
        let peer = self.peers.entry(from.node).or_default();
        let last = peer.heartbeat.clone().filter(|_| peer.incarnation == from.incarnation);
        let is_outdated = last.as_ref().is_some_and(|last| heartbeat.tick < last.tick);
        let is_overtaken = peer.is_dead
            && peer.heartbeat.is_none()
            && from.incarnation == peer.incarnation
            && peer.silent_ticks < OVERTAKEN_TICKS;
        if from.incarnation < peer.incarnation || is_outdated || is_overtaken {
            return false;
        }
        let link = peer.link(cx);
        if let Some(last) = &last {
            let lost_count = (heartbeat.tick - last.tick).saturating_sub(1);
            let late_ticks = u64::from(peer.silent_ticks).saturating_sub(lost_count);
            if peer.timeout.learn(cx, interval(cx) * late_ticks as u32) {
                cx.mark(Mark::TimeoutRaised);
            }
        }
        let is_news = last.is_none_or(|last| differ(&last, &heartbeat));
        (peer.incarnation, peer.silent_ticks) = (from.incarnation, 0);
        (peer.is_dead, peer.is_unmonitored) = (heartbeat.is_stopping, false);
        peer.heartbeat = Some(Arc::new(heartbeat));
        is_news || peer.link(cx) != link
    }

    /// Records that the process of `dead` has ended.
    pub(crate) fn note_dead(&mut self, dead: Peer) {
        let peer = self.peers.get_mut(&dead.node);
        if let Some(peer) = peer.filter(|peer| peer.incarnation <= dead.incarnation) {
            (peer.is_dead, peer.is_unmonitored, peer.silent_ticks) = (true, false, 0);
            peer.heartbeat = None;
        }
    }

    /// Records that `old` has connected with a release that sends no heartbeats.
    pub(crate) fn note_unmonitored(&mut self, old: Peer) {
        let state = PeerState { incarnation: old.incarnation, ..PeerState::default() };
        self.peers.insert(old.node, PeerState { is_unmonitored: true, ..state });
    }

    /// Records a closed connection. For a peer without heartbeats, that is the only sign of a failure.
    pub(crate) fn note_closed(&mut self, closed: Peer) {
        let peer = self.peers.get_mut(&closed.node);
        if let Some(peer) = peer.filter(|peer| peer.incarnation == closed.incarnation) {
            peer.is_unmonitored = false;
        }
    }

    pub(crate) fn is_unmonitored(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.is_unmonitored)
    }

    /// Builds the connectivity view. `own` has this node's local state, and is completed with the peers'
    /// state.
    pub(crate) fn connectivity(&self, cx: &Cx<'_>, mut own: NodeHeartbeat) -> Connectivity {
        let is_hung = |of: &NodeHeartbeat| of.disk_wait_ms >= HUNG_TICKS * cx.knobs.watch_ms.max(1);
        if is_hung(&own) {
            own.hung.push(cx.me.node);
        }
        own.tick = self.tick;
        let mut view = Connectivity::new(cx.me.node);
        let leads = own.leader.is_some();
        for (node, peer) in &self.peers {
            let link = peer.link(cx);
            let heartbeat = peer.heartbeat.clone().filter(|_| link == LinkState::Up);
            if link.is_down() {
                own.unreachable.push(*node);
            }
            if heartbeat.as_deref().is_some_and(is_hung) {
                own.hung.push(*node);
            }
            // Only a leader's own heartbeat counts. Otherwise nodes could keep relaying a dead leader to each
            // other.
            let leader = heartbeat.as_ref().and_then(|of| of.leader).filter(|of| of.0 == *node);
            if !leads && leader.map(|of| of.1) > own.leader.map(|of| of.1) {
                own.leader = leader;
            }
            if peer.timeout.length(cx) > Timeout::default().length(cx) {
                view.set_late(*node);
            }
            view.insert(*node, link, heartbeat);
        }
        view.insert(cx.me.node, LinkState::Up, Some(Arc::new(own)));
        view.set_timeout_factor(self.timeout_factor(cx, &view));
        view
    }

    /// Sends the heartbeats that are due: one for each tick, and any whose contents have changed.
    pub(crate) fn send(&mut self, cx: &mut Cx<'_>, own: &NodeHeartbeat) {
        let is_due = own.tick != self.sent.tick || differ(own, &self.sent);
        for (node, peer) in self.peers.iter_mut().filter(|(_, peer)| !peer.is_unmonitored) {
            let is_heard = peer.is_heard(cx);
            if core::mem::replace(&mut peer.was_heard, is_heard) != is_heard || is_due {
                let mut heartbeat = own.clone();
                heartbeat.hears_receiver = is_heard;
                let to = Endpoint { node: *node, incarnation: Incarnation::ZERO, role: Role::Node };
                cx.send(to, Epoch::ZERO, heartbeat);
            }
        }
        self.sent = Arc::new(own.clone());
    }

    /// The factor by which the longest learned timeout exceeds the configured one. Starved peers do not
    /// count, because the other nodes should continue without them at normal speed.
    fn timeout_factor(&self, cx: &Cx<'_>, view: &Connectivity) -> u32 {
        let counts = |node: NodeId| view.link(node) == LinkState::Up && !view.is_starved(node);
        let up = self.peers.iter().filter(|(node, _)| counts(**node)).map(|(_, peer)| peer);
        let longest =
            up.fold(self.own_timeout.length(cx), |of, peer| of.max(peer.timeout.length(cx)));
        longest.div_duration_f32(interval(cx) * SILENT_TICKS_MAX).round() as u32
    }
}

impl PeerState {
    fn link(&self, cx: &Cx<'_>) -> LinkState {
        match &self.heartbeat {
            _ if self.is_dead => LinkState::Dead,
            _ if self.is_unmonitored => LinkState::Unmonitored,
            _ if !self.is_heard(cx) => LinkState::Broken,
            None => LinkState::Starting,
            Some(heartbeat) if heartbeat.hears_receiver => LinkState::Up,
            Some(_) => LinkState::Broken,
        }
    }

    fn is_heard(&self, cx: &Cx<'_>) -> bool {
        // The first heartbeat has to wait for a connection.
        let timeouts = if self.heartbeat.is_some() { 1 } else { 2 };
        let silence = interval(cx).saturating_mul(self.silent_ticks);
        !self.is_dead && silence <= timeouts * self.timeout.length(cx)
    }
}

impl Timeout {
    fn length(self, cx: &Cx<'_>) -> Duration {
        self.learned.max(interval(cx) * SILENT_TICKS_MAX)
    }

    /// Adapts the timeout to `delay`. Returns whether it grew.
    fn learn(&mut self, cx: &Cx<'_>, delay: Duration) -> bool {
        let length = self.length(cx);
        let wanted = (2 * delay.min(length)).min(TIMEOUT_MAX);
        let grows = wanted > length && !cx.has_bug(InjectedBug::TimeoutsFixed);
        if grows {
            self.learned = wanted;
        }
        grows
    }

    fn decay(&mut self, elapsed: Duration) {
        self.learned = self.learned.mul_f32(1.0 - elapsed.min(DECAY).div_duration_f32(DECAY));
    }
}

/// The time between two ticks.
pub(crate) fn interval(cx: &Cx<'_>) -> Duration {
    Duration::from_millis(cx.knobs.watch_ms.max(1))
}

/// Whether two heartbeats differ in more than their measurements.
fn differ(a: &NodeHeartbeat, b: &NodeHeartbeat) -> bool {
    (&a.unreachable, &a.hung, a.leader, a.can_lead, a.is_stopping)
        != (&b.unreachable, &b.hung, b.leader, b.can_lead, b.is_stopping)
}

#[cfg(test)]
mod tests;
