//! Starts the roles that the leader recruits on this node, and ends them with their epoch. Also handles the
//! other messages to the node itself, such as the requests by which clients find the proxies.

use std::collections::BTreeMap;

use common::joined::JoinedNodes;
use common::membership::SlotMap;
use common::message::{
    ClusterView, EpochPlan, FindCluster, Message, NodeAddress, NodeView, Recruit, Recruited, Serve,
    Serving, StatusReply,
};
use common::{Code, Endpoint, Epoch, Event, InjectedBug, NodeId, Note, RequestId, Role, Version};
use resolver::role::Resolver;
use sequencer::leader::Leader;
use sequencer::versions::Sequencer;

use crate::identity::Identity;
use crate::internal::{Action, Context};
use crate::routing::role_cx;
use crate::{Hosted, Node};

impl Node {
    pub(crate) fn handle_node_message(
        &mut self,
        s: &mut Context<'_>,
        from: Endpoint,
        epoch: Epoch,
        message: Message,
    ) {
        match message {
            Message::FindCluster(find) => self.handle_find_cluster(s, from, epoch, find),
            Message::Status(status) => {
                let json = self.status_json(s.now).to_string();
                let reply = StatusReply { request: status.request, json };
                self.send_as_node(s, from, epoch, reply.into());
            }
            Message::Recruit(recruit) => self.handle_recruit(s, from, epoch, *recruit),
            Message::Members(members) => self.handle_members(s, members.joined),
            Message::Serve(serve) => self.handle_serve(s, from, epoch, *serve),
            Message::NodeHeartbeat(heartbeat) => self.handle_heartbeat(s, from.peer(), *heartbeat),
            Message::CommitProbe(probe) => self.send_as_node(s, from, epoch, probe.reply().into()),
            Message::PullProbe(probe) => self.send_as_node(s, from, epoch, probe.reply().into()),
            Message::ReadCatalog(_)
            | Message::Pulling(_)
            | Message::Pulled(_)
            | Message::Refused(_) => {
                self.with_catalog(s, |catalog, cx| catalog.handle_message(cx, from, message));
            }
            other => {
                let why = (epoch, Code::NotHere);
                self.refuse(s, Role::Node, from, &other, why, "not a node's message");
            }
        }
    }

    fn send_as_node(&mut self, s: &mut Context<'_>, to: Endpoint, epoch: Epoch, message: Message) {
        self.send(s, self.peer.endpoint(Role::Node), to, epoch, message);
    }

    fn handle_find_cluster(
        &mut self,
        s: &mut Context<'_>,
        from: Endpoint,
        epoch: Epoch,
        find: FindCluster,
    ) {
        // A stopping node hides from remote leaders, because an epoch that recruited it would soon end.
        if self.is_stopping && from.role == Role::Leader && from.node != self.peer.node {
            return;
        }
        let has_room = (self.watchers.len() as u64) < s.knobs.proxy_clients_max;
        if from.role == Role::Client && has_room {
            self.watchers.insert(from);
        }
        let mut view = self.view(find.request);
        // Only clients need the addresses. Nodes already have them.
        if from.role == Role::Client {
            (view.addresses, view.cluster) = (self.known_addresses(), self.cluster.clone());
        }
        let message = match &self.identity {
            Some(identity) if from.role == Role::Leader => {
                NodeView { view, profile: identity.profile(self.peer.node) }.into()
            }
            _ => ClusterView { seats: self.client_slots(), ..view }.into(),
        };
        self.send_as_node(s, from, epoch, message);
    }

    /// Takes the leader's list of joined nodes, if it is newer.
    pub(crate) fn handle_members(&mut self, s: &mut Context<'_>, joined: JoinedNodes) {
        if joined.changes <= self.joined.changes {
            return;
        }
        s.out.push(Action::Members(joined.clone()));
        self.joined = joined;
        if let Some(mut detector) = self.detector.take() {
            let nodes = self.joined.nodes().iter().map(|joined| joined.node);
            detector.add(nodes.filter(|node| *node != self.peer.node));
            detector.retain(|node| !self.has_forgotten(node));
            self.detector = Some(detector);
        }
    }

    /// Whether `node` once joined, and the register no longer has it.
    fn has_forgotten(&self, node: NodeId) -> bool {
        self.joined.may_have_forgotten(node)
            && self.identity.as_ref().is_some_and(|identity| !identity.may_be_file_node(node))
    }

    /// The addresses of all known nodes. A joined node's entry in the register is newer than the addresses
    /// that this node was started with, so it takes precedence.
    pub(crate) fn known_addresses(&self) -> Vec<NodeAddress> {
        let joined = self.joined.nodes();
        let has_joined = |node| joined.iter().any(|joined| joined.node == node);
        let defined = self
            .addresses
            .iter()
            .filter(|address| !has_joined(address.node) && !self.has_forgotten(address.node));
        defined.cloned().chain(joined.iter().map(NodeAddress::from)).collect()
    }

    /// The view for clients. It names no epoch and no roles until the generation is in the register (I10).
    fn view(&self, request: RequestId) -> ClusterView {
        let phase = match self.replica_shortage() {
            Some(refusal) => refusal.code().name(),
            None => self.leader.as_ref().map_or("following", Leader::phase),
        };
        let mut view = ClusterView {
            request,
            epoch: Epoch::ZERO,
            recovery_version: Version::ZERO,
            proxies: Vec::new(),
            log_servers: Vec::new(),
            absent: Vec::new(),
            replication: 0,
            seats: SlotMap::new(),
            phase: phase.to_owned(),
            addresses: Vec::new(),
            cluster: String::new(),
            joined_changes: self.joined.changes,
        };
        if let Some(hosted) = self.hosted.as_ref().filter(|hosted| hosted.is_serving) {
            view.epoch = hosted.plan.epoch;
            view.recovery_version = hosted.plan.recovery_version;
            view.proxies.clone_from(&hosted.plan.proxies);
            view.log_servers.clone_from(&hosted.plan.log_servers);
            view.absent.clone_from(&hosted.plan.absent);
            view.replication = hosted.plan.replication;
        }
        view
    }

    fn client_slots(&self) -> SlotMap {
        match self.hosted.as_ref().filter(|hosted| hosted.is_serving) {
            Some(hosted) => hosted.plan.seats.for_clients(),
            None => self.identity.as_ref().and_then(Identity::for_clients).unwrap_or_default(),
        }
    }

    fn tell_watchers(&mut self, s: &mut Context<'_>) {
        let mut view = ClusterView { seats: self.client_slots(), ..self.view(RequestId::ZERO) };
        // A node that joined after the client connected may have a role.
        if !self.joined.nodes().is_empty() {
            view.addresses = self.known_addresses();
        }
        for watcher in self.watchers.clone() {
            self.send_as_node(s, watcher, view.epoch, view.clone().into());
        }
    }

    fn handle_recruit(
        &mut self,
        s: &mut Context<'_>,
        from: Endpoint,
        epoch: Epoch,
        recruit: Recruit,
    ) {
        let here = self.epoch();
        if self.is_stopping && recruit.plan.epoch > here {
            return;
        }
        if recruit.plan.epoch < here {
            let detail = format!("this is {here}");
            let message = Message::from(recruit);
            let why = (epoch, Code::WrongEpoch);
            return self.refuse(s, Role::Node, from, &message, why, &detail);
        }
        recruit.plan.check();
        if recruit.plan.epoch > here {
            self.begin_epoch(s, recruit.plan.clone());
        }
        if self.hosted.as_ref().is_some_and(|hosted| hosted.plan != recruit.plan) {
            // An epoch is claimed twice only if the register was rolled back. After this refusal, the next
            // epoch is claimed.
            let why = (epoch, Code::WrongEpoch);
            return self.refuse(
                s,
                Role::Node,
                from,
                &recruit.into(),
                why,
                "the epoch has another plan",
            );
        }
        let Recruit { role, plan } = recruit;
        match role {
            // The log server responds by itself, after it has persisted its state for the epoch.
            Role::LogServer => {
                let message = Message::from(Recruit { role, plan });
                let event = Event::Message { from, epoch, message };
                self.with_log_server(s, |log_server, cx| log_server.step(cx, event));
            }
            role => {
                self.begin_role(s, role, &plan);
                self.send_as_node(s, from, epoch, Recruited { role }.into());
            }
        }
    }

    /// Ends the roles of the previous epoch, and notifies watching clients that no epoch is serving.
    fn begin_epoch(&mut self, s: &mut Context<'_>, plan: EpochPlan) {
        let epoch = self.epoch();
        for role in self.epoch_roles() {
            self.note(s, role, Note::RoleChanged { role, epoch, began: false });
        }
        let was_serving = self.serving_epoch().is_some();
        self.earlier_commits = self.commit_count();
        self.with_catalog(s, |catalog, cx| catalog.begin_epoch(cx, &plan));
        self.hosted = Some(Hosted {
            plan,
            sequencer: None,
            proxies: BTreeMap::new(),
            resolvers: BTreeMap::new(),
            is_serving: false,
        });
        if was_serving {
            self.tell_watchers(s);
        }
    }

    /// Starts a role. A repeated request leaves the running role unchanged.
    fn begin_role(&mut self, s: &mut Context<'_>, role: Role, plan: &EpochPlan) {
        let hosted = self.hosted.as_mut().expect("the epoch has begun");
        assert_eq!(hosted.plan, *plan, "an epoch has one plan");
        let mut out = Vec::new();
        let mut cx = role_cx(s, self.peer, role, &mut out);
        match role {
            Role::Sequencer if hosted.sequencer.is_none() => {
                hosted.sequencer.insert(Sequencer::new(plan)).start(&mut cx);
            }
            Role::Proxy(index) if !hosted.proxies.contains_key(&index) => {
                let mut proxy = self.catalog.new_proxy(plan, index);
                proxy.set_block_job_bytes_min(self.block_job_bytes_min);
                hosted.proxies.entry(index).or_insert(proxy).start(&mut cx);
            }
            Role::Resolver(index) if !hosted.resolvers.contains_key(&index) => {
                hosted.resolvers.entry(index).or_insert(Resolver::new(plan, index)).start(&mut cx);
            }
            _ => return,
        }
        self.carry_out(s, role, plan.epoch, out);
        self.note(s, role, Note::RoleChanged { role, epoch: plan.epoch, began: true });
    }

    pub(crate) fn note(&self, s: &mut Context<'_>, role: Role, note: Note) {
        s.out.push(Action::Note(self.peer.endpoint(role), note));
    }

    fn handle_serve(&mut self, s: &mut Context<'_>, from: Endpoint, epoch: Epoch, serve: Serve) {
        let here = self.epoch();
        if serve.plan.epoch < here {
            let (message, detail) = (Message::from(serve), format!("this is {here}"));
            let why = (epoch, Code::WrongEpoch);
            return self.refuse(s, Role::Node, from, &message, why, &detail);
        }
        if serve.plan.epoch > here {
            // A node without a role in the epoch still needs the plan, to direct clients to the roles.
            self.begin_epoch(s, serve.plan.clone());
        }
        let hosted = self.hosted.as_mut().expect("the epoch has begun");
        if !hosted.is_serving {
            hosted.is_serving = true;
            // Persisted before a role can use a feature of the plan's level.
            let copy = self
                .identity
                .as_mut()
                .and_then(|identity| identity.adopt(&serve.plan, &self.joined));
            let copy =
                copy.filter(|_| !s.knobs.plants.is_active(InjectedBug::RegisterCopyUnstored));
            s.out.extend(copy.map(|copy| Action::Store(Box::new(copy.clone()))));
            // The log server may serve this epoch's versions to consumers only from now on (I10, I11).
            let event = Event::Message { from, epoch, message: serve.clone().into() };
            self.with_log_server(s, |log_server, cx| log_server.step(cx, event));
            for role in self.epoch_roles() {
                let message = serve.clone().into();
                self.with_epoch_role(s, role, Event::Message { from, epoch, message });
            }
            self.with_catalog(s, |catalog, cx| catalog.follow(cx, &serve.plan));
            self.note(s, Role::Node, Note::Serving { epoch: serve.plan.epoch });
            self.tell_watchers(s);
        }
        self.send_as_node(s, from, epoch, Serving {}.into());
    }
}
