//! Passes the failure detector's view to the roles, and adapts messages for peers of older protocols.

use core::time::Duration;

use common::message::{Message, NodeHeartbeat};
use common::wire::Envelope;
use common::{Code, Cx, Epoch, NodeId, Peer, Refusal, Role, Timer};

use crate::Node;
use crate::detector::{Detector, interval};
use crate::internal::{Context, Identity};
use crate::routing::role_cx;

/// The node's timer for heartbeats.
pub(crate) const TICK: Timer = Timer(1);

impl Node {
    /// Makes the node exchange heartbeats with `nodes`, and with all nodes that join later. Without this,
    /// only the leader's polls detect failures.
    #[must_use]
    pub fn with_peers(mut self, nodes: impl IntoIterator<Item = NodeId>) -> Self {
        let me = self.peer.node;
        self.detector.get_or_insert_default().add(nodes.into_iter().filter(|node| *node != me));
        self
    }

    pub(crate) fn handle_tick(&mut self, s: &mut Context<'_>) {
        self.disk_latency.tick();
        self.stalls.tick(s.now, Duration::from_millis(s.knobs.watch_ms));
        self.with_detector(s, |detector, cx| {
            detector.tick(cx);
            cx.arm_after(TICK, interval(cx));
        });
        self.update_health(s);
    }

    pub(crate) fn handle_heartbeat(
        &mut self,
        s: &mut Context<'_>,
        from: Peer,
        heartbeat: NodeHeartbeat,
    ) {
        if self.with_detector(s, |detector, cx| detector.hear(cx, from, heartbeat)) == Some(true) {
            self.update_health(s);
        }
    }

    /// Sends the heartbeats that are due, and passes the detector's current view to the roles.
    pub(crate) fn update_health(&mut self, s: &mut Context<'_>) {
        let mut own = NodeHeartbeat::default();
        own.cluster = self.identity.as_ref().and_then(Identity::id);
        if let Some(leader) = &self.leader {
            own.leader = leader.led_epoch(s.now, s.knobs).map(|epoch| (self.peer.node, epoch));
            own.can_lead = leader.has_register(s.now, s.knobs);
        }
        (own.is_stopping, own.stalled_percent) = (self.is_stopping, self.stalls.percent());
        own.flush_us = self.disk_latency.flush_time(s.now).map(|took| took.as_micros() as u64);
        let tick = Duration::from_millis(s.knobs.watch_ms);
        own.disk_wait_ms = self.disk_latency.wait_time(tick).as_millis() as u64;
        let Some(view) = self.with_detector(s, |detector, cx| {
            let view = detector.connectivity(cx, own);
            detector.send(cx, view.heartbeat(cx.me.node).expect("the view has this node"));
            view
        }) else {
            return;
        };
        self.with_log_server(s, |log_server, cx| log_server.observe(cx, &view));
        if !self.is_stopping {
            self.with_leader(s, |leader, cx| leader.observe(cx, view.clone()));
        }
        self.connectivity = view;
        let shortage = self.replica_shortage();
        for proxy in self.proxies_mut() {
            proxy.set_replica_shortage(shortage.clone());
        }
    }

    /// The refusal for writers, if this node reaches fewer replicas than `min_replicas`.
    pub(crate) fn replica_shortage(&self) -> Option<Refusal> {
        let me = self.peer.node;
        let of_plan = || {
            let plan = &self.hosted.as_ref()?.plan;
            let minimum = plan.seats.configuration().min_replicas?;
            let mut missing = plan.placed();
            missing.retain(|node| !self.connectivity.are_linked(me, *node));
            let is_short = !plan.seats.keeps_minimum(plan.replication, missing.iter().copied());
            is_short.then_some((minimum, missing))
        };
        // A serving epoch may commit although this node reaches few of its log servers. This node's links
        // therefore count only if it hosts a proxy or knows of no leader on another node.
        let has_proxy = self.hosted.as_ref().is_some_and(|hosted| !hosted.proxies.is_empty());
        let is_led = self.connectivity.leaders().next().is_some();
        let of_leader = self.leader.as_ref().and_then(|leader| leader.replica_shortage());
        let (minimum, missing) =
            of_leader.or_else(|| of_plan().filter(|_| has_proxy || !is_led))?;
        let missing: Vec<String> = missing.iter().map(ToString::to_string).collect();
        let detail =
            format!("min_replicas is {minimum}, and {me} cannot write to {}", missing.join(", "));
        Some(Refusal::new(Code::NotEnoughReplicas, detail))
    }

    /// Adapts a message for a peer below protocol 4. This node responds to a probe in place of the peer, so
    /// the sender falls back to resending with backoff.
    pub(crate) fn for_old_peer(&self, envelope: Envelope) -> Envelope {
        let Envelope { from, to, epoch, message } = envelope;
        let is_old = || self.detector.as_ref().is_some_and(|of| of.is_unmonitored(to.node));
        match message {
            Message::PagedCopy(paged) if !paged.is_move && is_old() => {
                Envelope { from, to, epoch, message: paged.sized.copy.into() }
            }
            Message::CommitProbe(probe) if is_old() => {
                Envelope { from: to, to: from, epoch, message: probe.reply().into() }
            }
            Message::PullProbe(probe) if is_old() => {
                Envelope { from: to, to: from, epoch, message: probe.reply().into() }
            }
            message => Envelope { from, to, epoch, message },
        }
    }

    pub(crate) fn with_detector<T>(
        &mut self,
        s: &mut Context<'_>,
        run: impl FnOnce(&mut Detector, &mut Cx<'_>) -> T,
    ) -> Option<T> {
        let detector = self.detector.as_mut()?;
        let mut out = core::mem::take(&mut self.outputs);
        let result = run(detector, &mut role_cx(s, self.peer, Role::Node, &mut out));
        self.carry_out(s, Role::Node, Epoch::ZERO, out);
        Some(result)
    }
}
