//! Routes messages and timers to the roles, and the roles' outputs to other local roles or to the shell.

use common::message::{Message, Refused};
use common::wire::Envelope;
use common::{
    Code, Cx, Endpoint, Epoch, Event, Halt, Incarnation, InjectedBug, Output, Peer, Refusal,
    RequestId, Role, Timer,
};
use logserver::LogServer;
use proxy::internal::CatalogServer;
use sequencer::leader::Leader;

use crate::internal::{Action, Context};
use crate::{CATALOG, CONTINUE, LOCAL_MESSAGES_MAX, Node, TimerKey};

impl Node {
    /// The bytes of blocks that this node has received for catch-up, rebuilds and moves.
    #[must_use]
    pub const fn copied_bytes(&self) -> u64 {
        self.copied_bytes
    }

    pub(crate) fn drain_local(&mut self, s: &mut Context<'_>) {
        for _ in 0..LOCAL_MESSAGES_MAX {
            let Some(envelope) = self.local.pop_front() else { return };
            self.route(s, envelope);
        }
        if !self.local.is_empty() {
            let key = TimerKey { role: Role::Node, epoch: Epoch::ZERO, timer: CONTINUE };
            s.out.push(Action::Arm { key, at: s.now });
        }
    }

    pub(crate) fn route(&mut self, s: &mut Context<'_>, envelope: Envelope) {
        let to = envelope.to;
        assert_eq!(to.node, self.peer.node, "{to:?} is not on {}", self.peer.node);
        if to.incarnation != Incarnation::ZERO && to.incarnation != self.peer.incarnation {
            return;
        }
        let Envelope { from, epoch, message, .. } = envelope;
        if from.role != Role::Client && self.is_from_other_cluster(s, from.peer(), &message) {
            return;
        }
        // A shell that serves these takes them itself.
        if matches!(message, Message::ReadRows(_) | Message::ReadLedger(_)) {
            let why = (epoch, Code::Unsupported);
            return self.refuse(s, to.role, from, &message, why, "this node does not serve it");
        }
        // Roles trust each other's messages, so a faulty client could otherwise lock a log or end an epoch.
        if from.role == Role::Client && !is_for_clients(&message) {
            let why = (epoch, Code::Malformed);
            return self.refuse(s, to.role, from, &message, why, "no message of a client");
        }
        match to.role {
            Role::Node => self.handle_node_message(s, from, epoch, message),
            Role::LogServer => {
                if let (Message::FindId(_), Some(scope)) =
                    (&message, self.id_scopes.get(&from.peer()))
                {
                    self.log_server.set_id_scope(from.peer(), *scope);
                }
                if let (Message::FindChanges(_), Some(catalog)) = (&message, self.catalog.catalog())
                {
                    self.log_server.observe_catalog(catalog);
                }
                self.copied_bytes += match &message {
                    Message::Copied(copied) => copied.payload.len() as u64,
                    Message::CopiedWithEvictions(of) => of.copied.payload.len() as u64,
                    Message::CopiedPage(of) => of.copied.payload.len() as u64,
                    _ => 0,
                };
                let event = Event::Message { from, epoch, message };
                self.with_log_server(s, |log_server, cx| log_server.step(cx, event));
            }
            Role::Leader if self.leader.is_some() => {
                let event = Event::Message { from, epoch, message };
                self.with_leader(s, |leader, cx| leader.step(cx, event));
            }
            Role::Sequencer | Role::Proxy(_) | Role::Resolver(_) => {
                self.route_to_epoch(s, to.role, from, epoch, message);
            }
            Role::Leader | Role::Client => {
                let why = (epoch, Code::NotHere);
                self.refuse(s, to.role, from, &message, why, "no such role here");
            }
        }
    }

    /// I36. A node without a register learns from the leader that it is the stranger.
    fn is_from_other_cluster(
        &mut self,
        s: &mut Context<'_>,
        from: Peer,
        message: &Message,
    ) -> bool {
        let Some(identity) = self.identity.as_mut().filter(|_| from.node != self.peer.node) else {
            return false;
        };
        let in_register = || Some(self.leader.as_ref()?.register_state().record()?.id);
        let ids = identity.id().or_else(in_register).zip(identity.cluster_of(from, message));
        let Some((own, theirs)) = ids.filter(|(own, theirs)| {
            own != theirs && !s.knobs.plants.is_active(InjectedBug::ForeignLogAccepted)
        }) else {
            return false;
        };
        if let Message::NodeHeartbeat(heartbeat) = message
            && heartbeat.leader.is_some_and(|(leader, _)| leader == from.node)
            && self.leader.is_none()
            && !identity.has_served
        {
            let detail = format!(
                "the log belongs to cluster {own}, and the leader {} to cluster {theirs}; check the \
                 volume",
                from.node
            );
            s.out.push(Action::Halt(Halt { reason: "foreign_log", detail }));
        }
        true
    }

    /// Delivers a message to the sequencer, a proxy or a resolver, if the message belongs to their epoch.
    fn route_to_epoch(
        &mut self,
        s: &mut Context<'_>,
        role: Role,
        from: Endpoint,
        epoch: Epoch,
        message: Message,
    ) {
        let here = self.epoch();
        let is_from_client = from.role == Role::Client;
        // A client may omit the epoch. It does so only for requests that no older epoch could have decided.
        if epoch != here && !(is_from_client && epoch == Epoch::ZERO) {
            if epoch < here || is_from_client {
                let detail = format!("this is {here}, not {epoch}");
                self.refuse(s, role, from, &message, (epoch, Code::WrongEpoch), &detail);
            }
            return;
        }
        if self.hosts(role) {
            self.with_epoch_role(s, role, Event::Message { from, epoch, message });
        } else {
            self.refuse(s, role, from, &message, (epoch, Code::NotHere), "no such role here");
        }
    }

    /// Whether this node runs `role` in the current epoch.
    fn hosts(&self, role: Role) -> bool {
        self.hosted.as_ref().is_some_and(|hosted| match role {
            Role::Sequencer => hosted.sequencer.is_some(),
            Role::Proxy(index) => hosted.proxies.contains_key(&index),
            Role::Resolver(index) => hosted.resolvers.contains_key(&index),
            Role::Node | Role::Leader | Role::LogServer | Role::Client => false,
        })
    }

    /// Refuses a message of `epoch`. The refusal carries that epoch, so a sender that has moved to a newer
    /// epoch ignores it.
    pub(crate) fn refuse(
        &mut self,
        s: &mut Context<'_>,
        by: Role,
        to: Endpoint,
        message: &Message,
        (epoch, code): (Epoch, Code),
        detail: &str,
    ) {
        // Two nodes would otherwise refuse each other's refusals forever.
        if matches!(message, Message::Refused(_)) {
            return;
        }
        let refusal = Refusal::new(code, format!("{}: {detail}", message.name()));
        let refused = Refused { request: request_of(message), refusal };
        self.send(s, self.peer.endpoint(by), to, epoch, refused.into());
    }

    pub(crate) fn send(
        &mut self,
        s: &mut Context<'_>,
        from: Endpoint,
        to: Endpoint,
        epoch: Epoch,
        message: Message,
    ) {
        let envelope = self.for_old_peer(Envelope { from, to, epoch, message });
        if envelope.to.node == self.peer.node {
            self.local.push_back(envelope);
        } else {
            s.out.push(Action::Send(envelope));
        }
    }

    pub(crate) fn handle_timer(&mut self, s: &mut Context<'_>, key: TimerKey) {
        let event = Event::Timer(key.timer);
        match key.role {
            Role::Node if key.timer == crate::health::TICK => self.handle_tick(s),
            Role::Node if key.timer == CATALOG => self.with_catalog(s, CatalogServer::handle_timer),
            // `CONTINUE` needs no handler, because `step` drains the local messages after every event.
            Role::Node | Role::Client => {}
            Role::LogServer => self.with_log_server(s, |log_server, cx| log_server.step(cx, event)),
            Role::Leader => self.with_leader(s, |leader, cx| leader.step(cx, event)),
            role => {
                // Timers of an earlier epoch are ignored.
                if self.hosted.as_ref().is_some_and(|hosted| hosted.plan.epoch == key.epoch) {
                    self.with_epoch_role(s, role, event);
                }
            }
        }
    }

    pub(crate) fn handle_peer_down(&mut self, s: &mut Context<'_>, peer: Peer) {
        self.watchers.retain(|watcher| watcher.peer() != peer);
        self.id_scopes.remove(&peer);
        self.identity.iter_mut().for_each(|identity| identity.forget_peer(peer));
        if let Some(detector) = &mut self.detector {
            detector.note_closed(peer);
        }
        let event = || Event::PeerDown(peer);
        self.with_log_server(s, |log_server, cx| log_server.step(cx, event()));
        self.with_leader(s, |leader, cx| leader.step(cx, event()));
        for role in self.epoch_roles() {
            self.with_epoch_role(s, role, event());
        }
    }

    pub(crate) fn epoch_roles(&self) -> Vec<Role> {
        let Some(hosted) = &self.hosted else { return Vec::new() };
        let sequencer = hosted.sequencer.iter().map(|_| Role::Sequencer);
        let proxies = hosted.proxies.keys().map(|index| Role::Proxy(*index));
        let resolvers = hosted.resolvers.keys().map(|index| Role::Resolver(*index));
        sequencer.chain(proxies).chain(resolvers).collect()
    }

    pub(crate) fn with_log_server(
        &mut self,
        s: &mut Context<'_>,
        run: impl FnOnce(&mut LogServer, &mut Cx<'_>),
    ) {
        let mut out = core::mem::take(&mut self.outputs);
        run(&mut self.log_server, &mut role_cx(s, self.peer, Role::LogServer, &mut out));
        self.carry_out(s, Role::LogServer, Epoch::ZERO, out);
    }

    pub(crate) fn with_catalog(
        &mut self,
        s: &mut Context<'_>,
        run: impl FnOnce(&mut CatalogServer, &mut Cx<'_>),
    ) {
        self.share_catalog();
        let mut out = core::mem::take(&mut self.outputs);
        run(&mut self.catalog, &mut role_cx(s, self.peer, Role::Node, &mut out));
        self.carry_out(s, Role::Node, Epoch::ZERO, out);
    }

    pub(crate) fn with_leader(
        &mut self,
        s: &mut Context<'_>,
        run: impl FnOnce(&mut Leader, &mut Cx<'_>),
    ) {
        let Some(leader) = &mut self.leader else { return };
        let mut out = core::mem::take(&mut self.outputs);
        run(leader, &mut role_cx(s, self.peer, Role::Leader, &mut out));
        self.carry_out(s, Role::Leader, Epoch::ZERO, out);
    }

    /// Steps a role of the current epoch, if this node runs it.
    pub(crate) fn with_epoch_role(&mut self, s: &mut Context<'_>, role: Role, event: Event) {
        let Some(hosted) = &mut self.hosted else { return };
        let mut out = core::mem::take(&mut self.outputs);
        let mut cx = role_cx(s, self.peer, role, &mut out);
        let epoch = hosted.plan.epoch;
        match role {
            Role::Sequencer => {
                if let Some(sequencer) = &mut hosted.sequencer {
                    sequencer.step(&mut cx, event);
                }
            }
            Role::Proxy(index) => {
                if let Some(proxy) = hosted.proxies.get_mut(&index) {
                    let scope = match &event {
                        Event::Message { from, .. } => self.id_scopes.get(&from.peer()).copied(),
                        _ => None,
                    };
                    proxy.set_id_scope(scope.unwrap_or_default());
                    proxy.set_prepared(self.prepared.take());
                    proxy.step(&mut cx, event);
                }
            }
            Role::Resolver(index) => {
                if let Some(resolver) = hosted.resolvers.get_mut(&index) {
                    resolver.step(&mut cx, event);
                }
            }
            Role::Node | Role::Leader | Role::LogServer | Role::Client => {}
        }
        self.carry_out(s, role, epoch, out);
    }

    pub(crate) fn carry_out(
        &mut self,
        s: &mut Context<'_>,
        role: Role,
        key_epoch: Epoch,
        mut out: Vec<Output>,
    ) {
        let me = self.peer.endpoint(role);
        let key = |timer: Timer| TimerKey { role, epoch: key_epoch, timer };
        for output in out.drain(..) {
            match output {
                Output::Send { to, epoch, message } => self.send(s, me, to, epoch, message),
                Output::Arm { timer, at } => s.out.push(Action::Arm { key: key(timer), at }),
                Output::Disarm(timer) => s.out.push(Action::Disarm(key(timer))),
                Output::Disk(request) => {
                    self.disk_latency.submit(s.now, &request);
                    s.out.push(Action::Disk(request));
                }
                Output::Register(request) => s.out.push(Action::Register(request)),
                Output::Halt(halt) => s.out.push(Action::Halt(halt)),
                Output::Note(note) => s.out.push(Action::Note(me, note)),
                Output::Mark(mark) => s.out.push(Action::Mark(mark)),
            }
        }
        self.outputs = out;
    }
}

pub(crate) const fn role_cx<'a>(
    s: &'a mut Context<'_>,
    peer: Peer,
    role: Role,
    out: &'a mut Vec<Output>,
) -> Cx<'a> {
    Cx { now: s.now, wall: s.wall, knobs: s.knobs, rng: s.rng, me: peer.endpoint(role), out }
}

/// Whether a client may send this message.
const fn is_for_clients(message: &Message) -> bool {
    matches!(
        message,
        Message::CommitRequest(_)
            | Message::AppendBatch(_)
            | Message::CommitBatch(_)
            | Message::KafkaCommit(_)
            | Message::RepeatCommit(_)
            | Message::CommitProbe(_)
            | Message::Reserve(_)
            | Message::EndReservation(_)
            | Message::ReadVersionRequest(_)
            | Message::Pull(_)
            | Message::FindChanges(_)
            | Message::Trim(_)
            | Message::Describe(_)
            | Message::FindId(_)
            | Message::Locate(_)
            | Message::ReadCatalog(_)
            | Message::FindCluster(_)
            | Message::Status(_)
            | Message::ChangeMember(_)
            | Message::Configure(_)
            | Message::Join(_)
            | Message::Refused(_)
    )
}

/// The request id for a refusal of this message; zero unless the message is a client's request.
#[must_use]
pub const fn request_of(message: &Message) -> RequestId {
    if let Some(commit) = message.commit_request() {
        return commit.request;
    }
    match message {
        Message::ReadVersionRequest(request) => request.request,
        Message::Reserve(request) => request.request,
        Message::Pull(request) => request.request,
        Message::FindChanges(request) => request.request,
        Message::Trim(request) => request.request,
        Message::Describe(request) => request.request,
        Message::FindId(request) => request.request,
        Message::Locate(request) => request.request,
        Message::FindCluster(request) => request.request,
        Message::Status(request) => request.request,
        Message::ChangeMember(request) => request.request,
        Message::Configure(request) => request.request,
        Message::Join(request) => request.request,
        Message::ReadRows(request) => request.request,
        Message::ReadCatalog(request) => request.request,
        Message::ReadLedger(request) => request.request,
        _ => RequestId::ZERO,
    }
}

#[cfg(test)]
mod tests {
    use common::message::{Announce, Lock};
    use common::{Knobs, NodeId, Prng, Time, WallTime};

    use super::*;
    use crate::{NodeEvent, NodeOutput, Surroundings};

    #[test]
    fn what_only_roles_may_say_is_refused_to_clients_in_their_epoch() {
        let me = Peer { node: NodeId(1), incarnation: Incarnation(1) };
        let (mut node, mut out, mut rng) = (Node::new(me, None), Vec::new(), Prng::new(1));
        let knobs = Knobs::small();
        let (now, wall) = (Time(1), WallTime(1));
        let client = Peer { node: NodeId(9), incarnation: Incarnation(1) }.endpoint(Role::Client);
        let announce = Announce { known_committed: common::Version(7) };
        for message in [Message::from(Lock { generation: Epoch(1) }), announce.into()] {
            let to = me.endpoint(Role::LogServer);
            let envelope = Envelope { from: client, to, epoch: Epoch(99), message };
            let mut s = Surroundings { now, wall, knobs: &knobs, rng: &mut rng, out: &mut out };
            node.step(&mut s, NodeEvent::Message(envelope));
        }
        let refused: Vec<_> = out
            .iter()
            .map(|output| match output {
                NodeOutput::Send(Envelope {
                    to, epoch, message: Message::Refused(why), ..
                }) => (*to, *epoch, why.refusal.code()),
                other => panic!("{other:?}"),
            })
            .collect();
        assert_eq!(refused, [(client, Epoch(99), Code::Malformed); 2]);
    }
}
