//! Tracks the session's connections, its newest view of the cluster, and the numbers of its commit requests.
//!
//! ```text
//!  link n1/i7 as c/i3 --- channel Proxy(0)   next 41, outstanding {38, 40}  -> answered_below 38
//!  link n2/i2 as c/i4 --- channel Proxy(1)   next  7, outstanding {}        -> answered_below 7
//!  view e5: proxies, log servers
//! ```
//!
//! Commit requests are numbered consecutively from 1 for each connection and proxy (I15). All other requests
//! share one range from [`REQUEST_NUMBERS`] on. A refusal names only a number, so the ranges must not
//! overlap.

use std::collections::BTreeMap;

use common::internal::{Feature, FeatureLevel};
use common::message::{ClusterView, UseProxy};
use common::wire::{
    APPEND_BATCH_PROTOCOL, COMMIT_BATCH_PROTOCOL, KAFKA_BATCH_PROTOCOL, PROTOCOL_MIN,
    RESERVATION_PROTOCOL, ROWS_PROTOCOL,
};
use common::{
    Backoff, Class, Code, DequeMap, Endpoint, Epoch, NodeId, Peer, Prng, Refusal, RequestId, Role,
    StreamId, placement,
};

use super::commit::upload::Uploads;
use super::ids::Key;

/// The start of the number range for requests other than commits.
pub(super) const REQUEST_NUMBERS: u64 = 1 << 62;

#[derive(Clone, Debug, Default)]
struct Channel {
    last: u64,
    /// Commit requests without a response.
    outstanding: DequeMap<RequestId, Key>,
}

#[derive(Clone, Debug)]
struct Link {
    peer: Peer,
    me: Endpoint,
    batching: Batching,
    protocol: u16,
    channels: BTreeMap<Role, Channel>,
    uploads: Uploads,
}

impl Link {
    fn outstanding(&self) -> impl Iterator<Item = Key> {
        self.channels.values().flat_map(|channel| channel.outstanding.values().copied())
    }
}

/// The transactions that may share a request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Batching {
    None,
    /// Those with one stream and no ranges.
    Appends,
    All,
}

/// How a received view differs from the known one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub(super) enum Learned {
    /// The view is older, or has the same epoch, proxies and log servers.
    Nothing,
    /// Other proxies or log servers of the same epoch.
    Change,
    /// A new epoch.
    Epoch,
}

/// The session's knowledge of the cluster.
#[derive(Clone, Debug, Default)]
pub(super) struct Cluster {
    links: BTreeMap<NodeId, Link>,
    view: Option<ClusterView>,
    pub(super) disconnect_count: u64,
    /// The proxy in use.
    proxy: Option<Endpoint>,
    /// A proxy that failed or did not respond. It is picked again only if no other is connected.
    avoid: Option<Endpoint>,
    suspected_in: Epoch,
    /// Whether the view may be stale, so that `FindCluster` must be repeated.
    pub(super) in_doubt: bool,
    pub(super) backoff: Backoff,
    /// Set when a node reports too few reachable replicas. A success or a new epoch clears it.
    pub(super) replica_shortage: Option<Refusal>,
    /// A new connection clears it.
    pub(super) certificate_refusal: Option<Refusal>,
    pub(super) preferred_replica: Option<NodeId>,
    /// The client dials only the addresses that it was given, so it may never reach some log servers.
    pub(super) has_fixed_addresses: bool,
}

impl Cluster {
    pub(super) const fn view(&self) -> Option<&ClusterView> {
        self.view.as_ref()
    }

    pub(super) fn epoch(&self) -> Epoch {
        self.view.as_ref().map_or(Epoch::ZERO, |view| view.epoch)
    }

    /// Registers a new connection to a node that has none.
    pub(super) fn connect(&mut self, peer: Peer, me: Endpoint) {
        assert_eq!(me.role, Role::Client, "{me:?} is no client");
        let link = Link {
            peer,
            me,
            batching: Batching::None,
            protocol: PROTOCOL_MIN,
            channels: BTreeMap::new(),
            uploads: Uploads::default(),
        };
        self.certificate_refusal = None;
        let old = self.links.insert(peer.node, link);
        assert!(old.is_none(), "{peer:?} is connected already");
    }

    pub(super) fn set_protocol(&mut self, node: NodeId, protocol: u16) {
        if let Some(link) = self.links.get_mut(&node) {
            link.batching = match protocol {
                COMMIT_BATCH_PROTOCOL.. => Batching::All,
                APPEND_BATCH_PROTOCOL.. => Batching::Appends,
                _ => Batching::None,
            };
            link.protocol = protocol;
        }
    }

    pub(super) fn batching(&self, proxy: Endpoint) -> Batching {
        self.links.get(&proxy.node).map_or(Batching::None, |link| link.batching)
    }

    pub(super) fn takes_kafka_batches(&self, proxy: Endpoint) -> bool {
        self.links.get(&proxy.node).is_some_and(|link| link.protocol >= KAFKA_BATCH_PROTOCOL)
    }

    pub(super) fn current_batching(&self) -> Batching {
        self.proxy.map_or(Batching::None, |proxy| self.batching(proxy))
    }

    /// Lasts as long as the current connections.
    pub(super) fn limit_batching(&mut self, most: Batching) {
        self.links.values_mut().for_each(|link| link.batching = link.batching.min(most));
    }

    /// The node's incarnation at the other end of the connection, if there is one.
    pub(super) fn peer_at(&self, node: NodeId) -> Option<Peer> {
        self.links.get(&node).map(|link| link.peer)
    }

    /// Forgets a connection; returns the commits that were in flight on it.
    pub(super) fn disconnect(&mut self, peer: Peer) -> Vec<Key> {
        if self.links.get(&peer.node).is_none_or(|link| link.peer != peer) {
            return Vec::new();
        }
        self.disconnect_count += 1;
        let link = self.links.remove(&peer.node);
        link.map(|link| link.outstanding().collect()).unwrap_or_default()
    }

    pub(super) fn is_disconnected(&self) -> bool {
        self.links.is_empty()
    }

    pub(super) fn reaches(&self, endpoint: Endpoint) -> bool {
        self.links.get(&endpoint.node).is_some_and(|link| link.peer == endpoint.peer())
    }

    /// This client's endpoint on its connection to the node.
    pub(super) fn me_at(&self, node: NodeId) -> Option<Endpoint> {
        self.links.get(&node).map(|link| link.me)
    }

    pub(super) fn learn(&mut self, mut view: ClusterView) -> Learned {
        if view.epoch > self.epoch() {
            self.replica_shortage = None;
        }
        if view.phase == Code::NotEnoughReplicas.name() {
            let detail = "fewer than min_replicas log servers are available";
            self.replica_shortage
                .get_or_insert_with(|| Refusal::new(Code::NotEnoughReplicas, detail));
        }
        if view.epoch < self.epoch() {
            return Learned::Nothing;
        }
        let learned = match &self.view {
            Some(old) if old.epoch == view.epoch => {
                let same = old.proxies == view.proxies && old.log_servers == view.log_servers;
                if same { Learned::Nothing } else { Learned::Change }
            }
            _ => Learned::Epoch,
        };
        // An unreachable log server may have restarted and joined an epoch that this client has not heard of.
        // If it has a stream's only replica, no request to another node would reveal that, so keep polling.
        // A client with fixed addresses learns that when it connects to the node, if it ever does.
        let needs_no_poll = |server: &Endpoint| {
            self.reaches(*server)
                || (self.has_fixed_addresses && !self.links.contains_key(&server.node))
        };
        let is_in_order = view.proxies.iter().any(|proxy| self.reaches(*proxy))
            && view.log_servers.iter().all(needs_no_poll);
        if is_in_order && self.replica_shortage.is_none() {
            self.in_doubt = false;
            self.backoff.reset();
        }
        if self.proxy.is_some_and(|proxy| !view.proxies.contains(&proxy)) {
            self.proxy = None;
        }
        // A node's notice of a new epoch does not repeat them.
        if let Some(old) = self.view.take().filter(|_| view.addresses.is_empty()) {
            view.addresses = old.addresses;
        }
        self.view = Some(view);
        learned
    }

    /// Records a proxy's refusal. Returns whether the proxy cannot serve now, so that another should be
    /// tried.
    pub(super) fn note_refusal(&mut self, refusal: &Refusal) -> bool {
        if refusal.code() == Code::NotEnoughReplicas {
            self.replica_shortage = Some(refusal.clone());
        }
        refusal.code().class() == Class::Fenced
            || matches!(refusal.code(), Code::Recovering | Code::NotEnoughReplicas)
    }

    /// Replaces a general reason for which no proxy served a request by the specific one, if that is known.
    pub(super) fn explain(&self, refusal: Refusal) -> Refusal {
        let is_general = matches!(refusal.code(), Code::TimedOut | Code::Recovering);
        let cause = self.certificate_refusal.as_ref().or(self.replica_shortage.as_ref());
        cause.filter(|_| is_general).cloned().unwrap_or(refusal)
    }

    /// Picks a connected proxy, and keeps the same one until it fails or names another.
    pub(super) fn pick_proxy(&mut self, rng: &mut Prng) -> Option<Endpoint> {
        if let Some(proxy) = self.proxy.filter(|proxy| self.reaches(*proxy)) {
            return Some(proxy);
        }
        let view = self.view.as_ref()?;
        let all: Vec<Endpoint> =
            view.proxies.iter().copied().filter(|proxy| self.reaches(*proxy)).collect();
        let good: Vec<Endpoint> =
            all.iter().copied().filter(|proxy| self.avoid != Some(*proxy)).collect();
        let from = if good.is_empty() { &all } else { &good };
        self.proxy = if from.is_empty() { None } else { Some(*rng.pick(from)) };
        self.proxy
    }

    /// Moves to the proxy that the one in use has named. Requests in flight stay where they are.
    pub(super) fn follow(&mut self, from: Endpoint, epoch: Epoch, advice: UseProxy) {
        let named = self.view.as_ref().and_then(|view| view.proxies.get(usize::from(advice.index)));
        let is_suspect = |proxy| self.avoid == Some(proxy) && self.suspected_in == epoch;
        let named = named.copied().filter(|of| self.reaches(*of) && !is_suspect(*of));
        if named.is_some() && self.proxy == Some(from) && epoch == self.epoch() {
            self.proxy = named;
        }
    }

    /// Whether the proxy serves in the newest view, and is connected.
    pub(super) fn serves(&self, proxy: Endpoint) -> bool {
        self.reaches(proxy) && self.view.as_ref().is_some_and(|view| view.proxies.contains(&proxy))
    }

    /// Avoids a proxy that has failed, and marks the view as possibly stale.
    pub(super) fn suspect(&mut self, proxy: Endpoint) {
        self.in_doubt = true;
        self.avoid = Some(proxy);
        self.suspected_in = self.epoch();
        if self.proxy == Some(proxy) {
            self.proxy = None;
        }
    }

    /// The connected log servers that hold a stream, best first.
    pub(super) fn holders(&self, stream: StreamId) -> Vec<Endpoint> {
        self.all_holders(stream).filter(|server| self.reaches(*server)).collect()
    }

    /// The connected nodes that serve a table's rows: the configured ones, and then its log servers.
    pub(super) fn table_servers(&self, table: StreamId) -> Vec<Endpoint> {
        let configuration = self.view.iter().map(|view| view.seats.configuration());
        let mut nodes = Vec::from_iter(configuration.flat_map(|of| of.table_servers_of(table)));
        for holder in self.holders(table) {
            nodes.extend(Some(holder.node).filter(|node| !nodes.contains(node)));
        }
        let links = nodes.iter().filter_map(|node| self.links.get(node));
        let able = links.filter(|link| link.protocol >= ROWS_PROTOCOL);
        able.take(common::table::TABLE_SERVERS).map(|link| link.peer.endpoint(Role::Node)).collect()
    }

    /// The connected nodes for lookups, best first: a proxy's node is sure to reach the catalog. `None` while
    /// one has an earlier release, because the others may be unable to serve.
    pub(super) fn catalog_servers(&self) -> Option<Vec<Endpoint>> {
        let best = self.proxy.or_else(|| self.first_proxy()).map(|proxy| proxy.node);
        let mut servers =
            Vec::from_iter(self.links.values().map(|of| of.peer.endpoint(Role::Node)));
        servers.sort_by_key(|server| Some(server.node) != best);
        self.assigns_ids().then_some(servers)
    }

    /// Whether the cluster serves lookups and assigns stream ids.
    pub(super) fn assigns_ids(&self) -> bool {
        self.feature_level().has(Feature::CatalogLookups)
    }

    /// Whether the cluster serves subscriptions by prefix.
    pub(super) fn serves_prefixes(&self) -> bool {
        self.feature_level().has(Feature::PrefixSubscriptions)
    }

    /// Views state the stored level. One below 4 shows only in the protocol of a connection.
    pub(super) fn feature_level(&self) -> FeatureLevel {
        let stated = self.view.as_ref().and_then(|view| view.seats.configuration().feature_level());
        let links = self.links.values().map(|link| FeatureLevel::of_protocol(link.protocol));
        links.fold(stated.unwrap_or(FeatureLevel::STORED_MIN), FeatureLevel::min)
    }

    /// The connected log servers, and how many of them are sure to hold every stream together.
    pub(super) fn log_servers(&self) -> Option<(Vec<Endpoint>, usize)> {
        let view = self.view.as_ref()?;
        let replicas_min = usize::from(view.replication).saturating_sub(view.absent.len()).max(1);
        let needed = (view.log_servers.len() + 1).saturating_sub(replicas_min).max(1);
        Some((view.log_servers.iter().copied().filter(|at| self.reaches(*at)).collect(), needed))
    }

    pub(super) fn takes_reservations(&self) -> bool {
        self.links.values().all(|link| link.protocol >= RESERVATION_PROTOCOL)
    }

    /// `None` for a node of a release that takes neither probes nor repeated commits.
    pub(super) fn uploads(&mut self, node: NodeId) -> Option<&mut Uploads> {
        let link = self.links.get_mut(&node).filter(|of| of.protocol >= RESERVATION_PROTOCOL)?;
        Some(&mut link.uploads)
    }

    /// The epoch's first proxy that is connected.
    pub(super) fn first_proxy(&self) -> Option<Endpoint> {
        self.view.as_ref()?.proxies.iter().copied().find(|proxy| self.reaches(*proxy))
    }

    fn all_holders(&self, stream: StreamId) -> impl Iterator<Item = Endpoint> {
        let view = self.view.iter();
        view.flat_map(move |view| {
            let nodes: Vec<NodeId> = view.log_servers.iter().map(|server| server.node).collect();
            let places =
                placement::holders(stream, &view.seats, &nodes, &view.absent, view.replication);
            places.into_iter().map(|place| view.log_servers[place])
        })
    }

    /// How many log servers hold a stream, connected or not.
    pub(super) fn holder_count(&self, stream: StreamId) -> usize {
        self.all_holders(stream).count()
    }

    /// The connected node at this index, modulo their number.
    pub(super) fn nth_node(&self, place: usize) -> Option<Endpoint> {
        let at = place.checked_rem(self.links.len())?;
        self.links.values().nth(at).map(|link| link.peer.endpoint(Role::Node))
    }

    /// Any connected node.
    pub(super) fn any_node(&self, rng: &mut Prng) -> Option<Endpoint> {
        let peers: Vec<Peer> = self.links.values().map(|link| link.peer).collect();
        if peers.is_empty() { None } else { Some(rng.pick(&peers).endpoint(Role::Node)) }
    }

    /// Numbers a commit request. Also returns `answered_below`, the lowest number that is still outstanding.
    pub(super) fn number_commit(&mut self, proxy: Endpoint, key: Key) -> (RequestId, RequestId) {
        let link = self.links.get_mut(&proxy.node).expect("only a connected proxy is picked");
        let channel = link.channels.entry(proxy.role).or_default();
        channel.last += 1;
        assert!(channel.last < REQUEST_NUMBERS, "{} commits on one connection", channel.last);
        let number = RequestId(channel.last);
        channel.outstanding.insert(number, key);
        (number, channel.outstanding.keys().next().map_or(number, |first| *first))
    }

    /// Commit requests without a response.
    pub(super) fn outstanding_count(&self) -> usize {
        let channels = self.links.values().flat_map(|link| link.channels.values());
        channels.map(|channel| channel.outstanding.len()).sum()
    }

    /// Removes a commit request that has its response or is abandoned, and returns the key of its commit.
    pub(super) fn settle_commit(&mut self, proxy: Endpoint, number: RequestId) -> Option<Key> {
        let channel = self.links.get_mut(&proxy.node)?.channels.get_mut(&proxy.role)?;
        channel.outstanding.remove(&number)
    }

    /// Asserts that no outstanding number exceeds the last one issued on its channel.
    pub(super) fn check(&self) {
        for link in self.links.values() {
            for channel in link.channels.values() {
                let newest = channel.outstanding.keys().next_back().map_or(0, |last| last.0);
                assert!(newest <= channel.last, "{newest} was never given, only {}", channel.last);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use common::membership::SlotMap;
    use common::{Incarnation, Version};

    use super::*;

    fn peer(node: u64, life: u64) -> Peer {
        Peer { node: NodeId(node), incarnation: Incarnation(life) }
    }

    #[test]
    fn a_view_with_a_log_server_that_is_not_reached_stays_in_doubt() {
        let mut cluster = Cluster { in_doubt: true, ..Cluster::default() };
        for (life, node) in [(1, 1), (2, 2)] {
            cluster.connect(peer(node, life), peer(100, node).endpoint(Role::Client));
        }
        let view = |second: u64| ClusterView {
            request: RequestId(0),
            epoch: Epoch(4),
            recovery_version: Version(0),
            proxies: vec![peer(1, 1).endpoint(Role::Proxy(0))],
            log_servers: vec![
                peer(1, 1).endpoint(Role::LogServer),
                peer(2, second).endpoint(Role::LogServer),
            ],
            absent: Vec::new(),
            replication: 1,
            seats: SlotMap::new(),
            phase: String::new(),
            addresses: Vec::new(),
            cluster: String::new(),
            joined_changes: 0,
        };
        assert_eq!(cluster.learn(view(1)), Learned::Epoch);
        assert!(cluster.in_doubt, "n2 lives anew: another epoch is about to serve, or does");
        assert_eq!(cluster.learn(view(2)), Learned::Change);
        assert!(!cluster.in_doubt, "all are reached");

        assert_eq!(cluster.disconnect(peer(2, 2)), []);
        for has_fixed_addresses in [false, true] {
            cluster.has_fixed_addresses = has_fixed_addresses;
            cluster.in_doubt = true;
            assert_eq!(cluster.learn(view(2)), Learned::Nothing);
            assert_eq!(cluster.in_doubt, !has_fixed_addresses, "only a dial could change it");
        }
    }
}
