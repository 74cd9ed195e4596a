//! The links to the other nodes: when to dial, which hellos to accept, and the state of each link.
//!
//! Each pair of nodes has one connection, which the node with the lower id dials.
//!
//! ```text
//!  lower id    resting --backoff ends--> dialing --connected--> greeting --hello accepted--> up
//!                 ^-------------------------'--- failed or closed --'------------------------'
//!  higher id   waiting --hello accepted and answered--> up --closed--> waiting
//! ```
//!
//! # Rules
//! 1. The dialing node sends its hello first, and nothing else until the response. Frames that overtake the
//!    response on other QUIC streams are held until it arrives.
//! 2. A hello is accepted if it names this cluster, the nodes' CA has signed the peer's certificate for the
//!    name of the claimed node, and rule 3 allows it.
//! 3. An incarnation is refused once a newer one has connected. Two processes with the same incarnation
//!    differ in their random stamps, and the second is refused. It may restart with a higher incarnation: see
//!    `rejoin`.
//! 4. A new connection of a linked incarnation replaces the old one. The node learns of the close first.
//! 5. A starting node sends one hello, called a *knock*, to each node with a lower id. The receiver closes
//!    that connection, and either dials back without its backoff or gives the reason for a refusal.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use common::joined::NodeCard;
use common::message::{NodeAddress, NodeHello};
use common::transport::tls::{TlsError, Voucher};
use common::transport::{CloseCode, CloseReason, ConnectError, ConnectFailure};
use common::wire::{FRAME_BYTES_MAX, PROTOCOL, PROTOCOL_MIN, negotiate};
use common::{Backoff, Code, Incarnation, Knobs, NodeId, Peer, Prng, Refusal};
use rustls::pki_types::CertificateDer;

use super::Place;
use crate::clock::elapsed_ms;
use crate::definition::DefinedNode;

/// Waiting between dials, ms, at most: a node that starts again is found this soon.
const DIAL_BACKOFF_MS_MAX: u64 = 200;

/// The other nodes, from this one's point of view.
pub(super) struct Mesh {
    me: Peer,
    stamp: u64,
    place: Place,
    voucher: Voucher,
    links: BTreeMap<NodeId, Link>,
    /// Connections of peers that TLS or the hello has turned away.
    refused: u64,
}

struct Link {
    node: DefinedNode,
    state: State,
    since: Instant,
    backoff: Backoff,
    /// Connections that were up and broke.
    breaks: u64,
    /// The newest life that was believed, and its stamp.
    newest: Option<(Incarnation, u64)>,
    /// The life whose link this node has closed to get another.
    relinked: Option<Incarnation>,
    /// The protocol version of the latest connection.
    protocol: Option<u16>,
    last_error: Option<(Code, String, Instant)>,
    /// The definition that differs and was complained about.
    differs: Option<u32>,
    /// The other side dials and does not know yet that this node is there.
    must_knock: bool,
    /// Another node, which got its number later, lives at its address: whoever dialed it would get there.
    is_succeeded: bool,
    /// Why its process ended, if it said so and has not been linked since. Failed dials add nothing to that.
    stop_reason: Option<String>,
}

/// What became of a hello that is believed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub(super) enum Believed {
    /// The link is up, with this negotiated version.
    Linked { protocol: u16 },
    /// The peer is there, and this side dials it.
    Knocked,
}

/// What became of a dial that has opened its lanes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub(super) enum Dialed {
    /// The hello goes out.
    Wanted,
    /// A faster one has come before it.
    Superfluous,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    /// The other side dials.
    Waiting,
    /// Dialed again at that time.
    Resting(Instant),
    Dialing,
    Greeting,
    Up,
}

impl State {
    const fn name(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Resting(_) => "resting",
            Self::Dialing => "dialing",
            Self::Greeting => "greeting",
            Self::Up => "up",
        }
    }
}

/// A link that is due.
pub(super) struct Dial {
    pub(super) node: NodeId,
    pub(super) is_knock: bool,
    pub(super) address: String,
    pub(super) tls_name: String,
}

impl Mesh {
    /// The links of `me`, none of which is up.
    pub(super) fn new(me: Peer, stamp: u64, place: Place) -> Result<Self, TlsError> {
        let others = place.nodes.iter().filter(|node| node.id != me.node);
        let links = others.map(|node| (node.id, Link::new(me.node, node.clone()))).collect();
        let voucher = Voucher::open(&place.ca)?;
        let mut mesh = Self { me, stamp, place, voucher, links, refused: 0 };
        mesh.note_successors();
        Ok(mesh)
    }

    fn note_successors(&mut self) {
        let own = self.place.known(self.me.node);
        let all = self.links.values().map(|link| &link.node).chain(own);
        let mut last: BTreeMap<String, NodeId> = BTreeMap::new();
        for node in all {
            let last = last.entry(node.address.clone()).or_insert(node.id);
            *last = node.id.max(*last);
        }
        for link in self.links.values_mut() {
            link.is_succeeded = last[&link.node.address] > link.node.id;
        }
    }

    /// Takes the list of all nodes. One that has moved is dialed where it is now.
    pub(super) fn set_nodes(&mut self, nodes: &[NodeAddress]) {
        self.links.retain(|node, _| nodes.iter().any(|known| known.node == *node));
        let others = nodes.iter().filter(|known| known.node != self.me.node);
        for NodeAddress { node, address, label, tls_name } in others {
            let known = DefinedNode {
                id: *node,
                address: address.clone(),
                label: label.clone(),
                tls_name: tls_name.clone(),
                identity: None,
            };
            match self.links.get_mut(node) {
                Some(link) => link.node = known,
                None => drop(self.links.insert(*node, Link::new(self.me.node, known))),
            }
        }
        self.note_successors();
    }

    /// A dial or a connection can outlast its node's membership.
    pub(super) fn has(&self, node: NodeId) -> bool {
        self.links.contains_key(&node)
    }

    /// Verifies further hellos against a reloaded CA.
    pub(super) fn replace_voucher(&mut self, voucher: Voucher) {
        self.voucher = voucher;
    }

    /// Whether the certificates of a connection are those of who asks to join.
    pub(super) fn vouch_for(
        &self,
        chain: &[CertificateDer<'_>],
        card: &NodeCard,
    ) -> Result<(), String> {
        self.voucher.vouch(chain, &card.tls_name)
    }

    /// The other nodes that still have their address.
    pub(super) fn nodes(&self) -> impl Iterator<Item = &DefinedNode> {
        self.links.values().filter(|link| !link.is_succeeded).map(|link| &link.node)
    }

    /// The names in the certificates of all nodes, including this one.
    pub(super) fn tls_names(&self) -> impl Iterator<Item = String> {
        let all = self.links.values().map(|link| &link.node).chain(self.place.known(self.me.node));
        all.map(|node| node.tls_name.clone())
    }

    /// What this node says of itself.
    pub(super) fn hello(&self, to: NodeId) -> NodeHello {
        NodeHello {
            peer: self.me,
            to,
            stamp: self.stamp,
            protocol_min: PROTOCOL_MIN,
            protocol_max: PROTOCOL,
            cluster: self.place.cluster.clone(),
            definition: self.place.checksum.unwrap_or(0),
        }
    }

    /// The links that are due to be dialed, or knocked at; they count as such from now on.
    pub(super) fn take_due(&mut self, now: Instant) -> Vec<Dial> {
        let mut due = Vec::new();
        for link in self.links.values_mut().filter(|link| !link.is_succeeded) {
            let is_knock = std::mem::take(&mut link.must_knock) && link.state == State::Waiting;
            let is_due = matches!(link.state, State::Resting(at) if at <= now);
            if is_due {
                link.enter(State::Dialing);
            }
            if is_due || is_knock {
                let node = &link.node;
                let (address, tls_name) = (node.address.clone(), node.tls_name.clone());
                due.push(Dial { node: node.id, is_knock, address, tls_name });
            }
        }
        due
    }

    /// When the next link is due.
    pub(super) fn next_due(&self) -> Option<Instant> {
        let due = |link: &Link| match link.state {
            State::Resting(at) if !link.is_succeeded => Some(at),
            _ => None,
        };
        self.links.values().filter_map(due).min()
    }

    /// A dial has opened all lanes.
    pub(super) fn greet(&mut self, node: NodeId) -> Dialed {
        let link = self.link(node);
        if !matches!(link.state, State::Dialing | State::Resting(_)) {
            return Dialed::Superfluous;
        }
        link.enter(State::Greeting);
        Dialed::Wanted
    }

    /// A knock has not been answered: whoever is not there will dial when it is.
    pub(super) fn fail_to_knock(&mut self, node: NodeId, error: &ConnectError) {
        self.link(node).complain(refusal_of(error));
    }

    /// A knock was answered by a refusal.
    pub(super) fn knock_in_vain(&mut self, node: NodeId, refusal: Refusal) {
        self.link(node).complain(refusal);
    }

    /// A dial has failed.
    pub(super) fn fail(&mut self, node: NodeId, error: &ConnectError, rng: &mut Prng) {
        let link = self.link(node);
        link.complain(refusal_of(error));
        // A knock may have brought it nearer meanwhile.
        if link.state == State::Dialing {
            link.rest(rng);
        }
    }

    /// The connection to a node is over.
    pub(super) fn close(&mut self, node: NodeId, reason: &CloseReason, rng: &mut Prng) {
        let me = self.me.node;
        let link = self.link(node);
        link.breaks += u64::from(link.state == State::Up);
        let code = match reason {
            CloseReason::PeerClosed { code, .. } => code.code().unwrap_or(Code::TimedOut),
            CloseReason::Tls(_) => Code::NotVouched,
            CloseReason::ProtocolMismatch { .. } => Code::ProtocolMismatch,
            _ => Code::TimedOut,
        };
        if let CloseReason::PeerClosed { code: CloseCode::SHUTDOWN, reason } = reason {
            link.complain(Refusal::new(code, format!("it has shut down ({reason})")));
            link.stop_reason = Some(reason.clone());
        // What this side closed it has complained about.
        } else if !matches!(reason, CloseReason::Local) {
            link.complain(Refusal::new(code, reason.to_string()));
        }
        if me < node { link.rest(rng) } else { link.enter(State::Waiting) }
    }

    /// Believes a hello, or says why not. `dialed` is who was meant to answer; `chain` what TLS has verified.
    pub(super) fn believe(
        &mut self,
        hello: &NodeHello,
        dialed: Option<NodeId>,
        chain: &[CertificateDer<'_>],
    ) -> Result<Believed, Refusal> {
        let judged = self.judge(hello, dialed, chain);
        let (me, definition) = (self.me.node, self.place.checksum);
        let Some(link) = self.links.get_mut(&hello.peer.node) else {
            self.refused += 1;
            return judged.map(|_| unreachable!("only nodes with a link are believed"));
        };
        match judged {
            Ok(_) if dialed.is_none() && hello.peer.node > me => {
                if matches!(link.state, State::Resting(_) | State::Dialing) {
                    link.backoff.reset();
                    link.enter(State::Resting(Instant::now()));
                }
                Ok(Believed::Knocked)
            }
            Ok(protocol) => {
                link.protocol = Some(protocol);
                link.newest = Some((hello.peer.incarnation, hello.stamp));
                link.backoff.reset();
                (link.last_error, link.stop_reason) = (None, None);
                link.enter(State::Up);
                // A node that has joined may have none.
                let differs = definition.is_some_and(|ours| ours != hello.definition);
                if !differs || hello.definition == 0 {
                    link.differs = None;
                } else if link.differs.replace(hello.definition) != Some(hello.definition) {
                    tracing::warn!(
                        "definition_differs: {} and {} have different cluster configurations",
                        hello.peer.node,
                        self.me.node
                    );
                }
                Ok(Believed::Linked { protocol })
            }
            Err(refusal) => {
                self.refused += 1;
                link.complain(refusal.clone());
                Err(refusal)
            }
        }
    }

    fn judge(
        &self,
        hello: &NodeHello,
        dialed: Option<NodeId>,
        chain: &[CertificateDer<'_>],
    ) -> Result<u16, Refusal> {
        let refuse = |code, why: String| Err(Refusal::new(code, why));
        let (me, claimed) = (self.me.node, hello.peer.node);
        let Some(protocol) = negotiate(hello.protocol_min, hello.protocol_max) else {
            let (low, high) = (hello.protocol_min, hello.protocol_max);
            let why = format!(
                "the peer supports protocols {low} to {high}; {me} supports {PROTOCOL_MIN} to \
                {PROTOCOL}"
            );
            return refuse(Code::ProtocolMismatch, why);
        };
        // Who has not shown one is told nothing about this cluster, not even its name.
        if dialed.is_none() && chain.is_empty() {
            let why = "a node must present a certificate signed by the cluster's CA".to_owned();
            return refuse(Code::NotVouched, why);
        }
        if hello.cluster != self.place.cluster {
            let ours = &self.place.cluster;
            return refuse(
                Code::WrongCluster,
                format!("{me} belongs to cluster {ours:?}, not {:?}", hello.cluster),
            );
        }
        // Nobody's identity is in doubt: this node has the address of one that is gone.
        if hello.to != me {
            return refuse(
                Code::NotHere,
                format!("this address belongs to {me}, not {}", hello.to),
            );
        }
        if claimed == me {
            return refuse(Code::IdentityClash, format!("the peer claims this node's id, {me}"));
        }
        if let Some(dialed) = dialed.filter(|dialed| *dialed != claimed) {
            let why = format!("expected {dialed} at this address, found {claimed}");
            return refuse(Code::IdentityClash, why);
        }
        let Some(link) = self.links.get(&claimed) else {
            return refuse(Code::NotVouched, format!("{claimed} is unknown to {me}"));
        };
        // The certificate of who was dialed was verified for this name by TLS.
        if dialed.is_none()
            && let Err(why) = self.voucher.vouch(chain, &link.node.tls_name)
        {
            return refuse(Code::NotVouched, format!("{claimed}: {why}"));
        }
        let (life, stamp) = (hello.peer.incarnation, hello.stamp);
        match link.newest {
            Some((newest, _)) if newest > life => refuse(
                Code::IdentityClash,
                format!("a newer incarnation of {claimed} has connected: {newest}"),
            ),
            Some((newest, known)) if newest == life && known != stamp => refuse(
                Code::IdentityClash,
                format!("another process is connected as {claimed}: {life}"),
            ),
            _ => Ok(protocol),
        }
    }

    /// Bytes that may wait in each lane of a link. Everything that the proxies have not had answered fits, if
    /// they all live here, and a frame of anything else: less would break a link again and again, for what
    /// was lost with it is sent anew.
    pub(super) fn link_queue_bytes_max(&self, knobs: &Knobs) -> usize {
        let proxies = self.place.proxies.max(1) as u64;
        // Headers and columns beside the records.
        let bytes = proxies.saturating_mul(knobs.proxy_bytes_max) / 4 * 5;
        usize::try_from(bytes).unwrap_or(usize::MAX).saturating_add(FRAME_BYTES_MAX)
    }

    /// There are at least `count` proxies now: whether that is more than before.
    pub(super) fn raise_proxy_count(&mut self, count: usize) -> bool {
        let is_more = count > self.place.proxies;
        self.place.proxies = self.place.proxies.max(count);
        is_more
    }

    /// True once for each life, because the next link may be no better.
    pub(super) fn take_relink(&mut self, peer: Peer) -> bool {
        self.link(peer.node).relinked.replace(peer.incarnation) != Some(peer.incarnation)
    }

    /// A peer that TLS has turned away.
    pub(super) const fn count_refused(&mut self) {
        self.refused += 1;
    }

    fn link(&mut self, node: NodeId) -> &mut Link {
        self.links.get_mut(&node).unwrap_or_else(|| panic!("{node} is no other node"))
    }

    /// For `status`.
    pub(super) fn report(&self) -> status::Cluster {
        let me = self.place.known(self.me.node);
        let nodes = self.links.values().map(|link| link.report(self.me.node)).collect();
        status::Cluster {
            name: self.place.cluster.clone(),
            definition: self.place.checksum.map(|checksum| format!("{checksum:08x}")),
            address: me.map(|me| me.address.clone()),
            label: me.map(|me| me.label.clone()),
            refused: self.refused,
            nodes,
        }
    }
}

impl Link {
    /// One of `me` that is not up.
    fn new(me: NodeId, node: DefinedNode) -> Self {
        let now = Instant::now();
        Self {
            state: if me < node.id { State::Resting(now) } else { State::Waiting },
            since: now,
            backoff: Backoff::default(),
            breaks: 0,
            newest: None,
            relinked: None,
            protocol: None,
            last_error: None,
            differs: None,
            must_knock: me > node.id,
            is_succeeded: false,
            stop_reason: None,
            node,
        }
    }

    fn enter(&mut self, state: State) {
        if self.state != state {
            (self.state, self.since) = (state, Instant::now());
        }
    }

    fn rest(&mut self, rng: &mut Prng) {
        let wait: Duration = self.backoff.next(DIAL_BACKOFF_MS_MAX, rng);
        self.enter(State::Resting(Instant::now() + wait));
    }

    /// Tells a reason once, not with every attempt.
    fn complain(&mut self, refusal: Refusal) {
        let code = refusal.code();
        if code == Code::TimedOut && self.stop_reason.is_some() {
            return;
        }
        let is_news = self.last_error.as_ref().is_none_or(|(last, ..)| *last != code);
        if is_news && code == Code::TimedOut {
            tracing::info!("{}: {}", self.node.id, refusal.detail);
        } else if is_news {
            tracing::warn!("{}: {}: {}", code.name(), self.node.id, refusal.detail);
        }
        self.last_error = Some((code, refusal.detail, Instant::now()));
    }

    fn report(&self, me: NodeId) -> status::Link {
        let last_error = self.last_error.as_ref();
        status::Link {
            node: self.node.id.to_string(),
            address: self.node.address.clone(),
            label: self.node.label.clone(),
            state: self.state.name().to_owned(),
            since_ms: elapsed_ms(self.since),
            dialed_by: me.min(self.node.id).to_string(),
            incarnation: self.newest.map(|(newest, _)| newest.0),
            protocol: self.protocol,
            breaks: self.breaks,
            superseded: self.is_succeeded,
            clock_offset_ms: None,
            stop_reason: self.stop_reason.clone(),
            last_error: last_error.map(|(code, what, at)| status::LastError {
                code: code.name().to_owned(),
                what: what.clone(),
                ago_ms: elapsed_ms(*at),
            }),
        }
    }
}

/// Whether the peer has closed a connection because its process ends.
pub(super) const fn is_shutdown(reason: &CloseReason) -> bool {
    matches!(reason, CloseReason::PeerClosed { code: CloseCode::SHUTDOWN, .. })
}

fn refusal_of(error: &ConnectError) -> Refusal {
    let is_tls =
        |failure: &ConnectFailure| matches!(failure, ConnectFailure::Closed(CloseReason::Tls(_)));
    let is_tls = error.attempts.iter().any(|(_, failure)| is_tls(failure));
    let code = if is_tls { Code::NotVouched } else { Code::TimedOut };
    Refusal::new(code, error.to_string())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use common::transport::tls::{certificates, make_development_cluster};

    use super::*;
    use crate::definition::Definition;

    const LINKED: Believed = Believed::Linked { protocol: PROTOCOL };

    struct Rig {
        directory: tempfile::TempDir,
        mesh: Mesh,
    }

    fn place(directory: &Path, me: NodeId) -> Place {
        let mut text =
            "cluster = \"blue\"\nregister = \"file:///r\"\nleaders = [1]\nproxies = [1]\n\
            resolvers = [{ node = 1 }]\nlog_servers = [1]\nreplication = 1\nca = \"tls/ca.pem\"\n"
                .to_owned();
        for id in 1..=3 {
            text += &format!(
                "[[nodes]]\nid = {id}\naddress = \"127.0.0.1:700{id}\"\ntls_name = \"node-{id}\"\n"
            );
        }
        Place::defined(&Definition::parse(&text, directory).unwrap(), me)
    }

    /// Node 2 of three.
    fn rig() -> Rig {
        let directory = tempfile::tempdir().unwrap();
        let nodes: Vec<_> =
            (1..=3).map(|id| (format!("node-{id}"), vec![format!("node-{id}")])).collect();
        make_development_cluster(&directory.path().join("tls"), &nodes).unwrap();
        let me = Peer { node: NodeId(2), incarnation: Incarnation(5) };
        let mesh = Mesh::new(me, 77, place(directory.path(), me.node)).unwrap();
        Rig { directory, mesh }
    }

    impl Rig {
        fn hello(&self, node: u64, life: u64, stamp: u64) -> NodeHello {
            let peer = Peer { node: NodeId(node), incarnation: Incarnation(life) };
            NodeHello { peer, stamp, ..self.mesh.hello(self.mesh.me.node) }
        }

        fn chain(&self, node: u64) -> Vec<CertificateDer<'static>> {
            let file = self.directory.path().join(format!("tls/node-{node}.pem"));
            certificates(&file).unwrap()
        }

        fn verdict(&mut self, hello: &NodeHello, shown_by: u64) -> Result<Believed, Code> {
            let chain = self.chain(shown_by);
            self.mesh.believe(hello, None, &chain).map_err(|refusal| refusal.code())
        }
    }

    #[test]
    fn a_hello_is_believed_only_from_the_node_itself() {
        let mut rig = rig();
        let good = rig.hello(1, 4, 9);
        let without = rig.mesh.believe(&good, None, &[]).map_err(|refusal| refusal.code());
        assert_eq!(without, Err(Code::NotVouched));
        assert_eq!(rig.verdict(&good, 3), Err(Code::NotVouched), "with the certificate of node 3");
        let wrong = NodeHello { cluster: "red".to_owned(), ..good.clone() };
        assert_eq!(rig.verdict(&wrong, 1), Err(Code::WrongCluster));
        let future = NodeHello { protocol_min: PROTOCOL + 1, protocol_max: 99, ..good.clone() };
        assert_eq!(rig.verdict(&future, 1), Err(Code::ProtocolMismatch));
        let other = NodeHello { to: NodeId(7), ..good.clone() };
        assert_eq!(rig.verdict(&other, 1), Err(Code::NotHere), "meant for who was here before");
        assert_eq!(rig.verdict(&rig.hello(9, 1, 1), 1), Err(Code::NotVouched), "not defined");
        assert_eq!(
            rig.verdict(&rig.hello(2, 6, 1), 2),
            Err(Code::IdentityClash),
            "this node's own"
        );
        assert_eq!(rig.mesh.refused, 7);
        assert_eq!(rig.verdict(&good, 1), Ok(LINKED));
        assert_eq!(rig.mesh.report().nodes[0].state, "up");
    }

    #[test]
    fn lives_go_forward_and_stamps_keep_twins_apart() {
        let mut rig = rig();
        assert_eq!(rig.verdict(&rig.hello(1, 4, 9), 1), Ok(LINKED));
        assert_eq!(rig.verdict(&rig.hello(1, 4, 9), 1), Ok(LINKED), "the same life comes again");
        assert_eq!(rig.verdict(&rig.hello(1, 4, 8), 1), Err(Code::IdentityClash), "a twin");
        assert_eq!(rig.verdict(&rig.hello(1, 5, 8), 1), Ok(LINKED), "a later life");
        assert_eq!(rig.verdict(&rig.hello(1, 4, 9), 1), Err(Code::IdentityClash), "the past");
    }

    #[test]
    fn the_lower_id_dials_and_who_answers_must_be_whom_it_meant() {
        let mut rig = rig();
        let (now, mut rng) = (Instant::now(), Prng::new(1));
        let due = rig.mesh.take_due(now).into_iter().map(|dial| (dial.node, dial.is_knock));
        assert_eq!(due.collect::<Vec<_>>(), [(NodeId(1), true), (NodeId(3), false)]);
        assert!(rig.mesh.next_due().is_none() && rig.mesh.take_due(now).is_empty());
        assert_eq!(rig.mesh.greet(NodeId(3)), Dialed::Wanted);
        let other = rig.hello(1, 1, 1);
        let verdict = rig.mesh.believe(&other, Some(NodeId(3)), &[]);
        assert_eq!(verdict.map_err(|refusal| refusal.code()), Err(Code::IdentityClash));
        rig.mesh.close(NodeId(3), &CloseReason::Local, &mut rng);
        assert!(rig.mesh.next_due().is_some_and(|at| at >= now));
        let later = now + Duration::from_secs(9);
        assert_eq!(rig.mesh.take_due(later).len(), 1);
        assert_eq!(rig.mesh.greet(NodeId(3)), Dialed::Wanted);
        let hello = rig.hello(3, 1, 1);
        let believed = rig.mesh.believe(&hello, Some(NodeId(3)), &[]);
        assert_eq!(believed, Ok(LINKED));
        assert!(rig.mesh.next_due().is_none());
    }

    #[test]
    fn whoever_lost_its_address_to_a_later_node_is_not_dialed() {
        let mut rig = rig();
        let mut nodes = rig.mesh.place.addresses();
        let mut joins = |node: u64, address: &str| {
            nodes.push(NodeAddress {
                node: NodeId(node),
                address: address.to_owned(),
                label: String::new(),
                tls_name: format!("node-{node}"),
            });
            nodes.clone()
        };
        let due = |rig: &mut Rig| -> Vec<u64> {
            let far = Instant::now() + Duration::from_secs(9);
            rig.mesh.take_due(far).into_iter().map(|dial| dial.node.0).collect()
        };
        rig.mesh.set_nodes(&joins(4, "127.0.0.1:7003"));
        assert_eq!(due(&mut rig), [1, 4], "3 was there, and 4 is");
        // This node itself sits where 1 did, and does not knock at itself.
        rig.mesh.set_nodes(&joins(5, "127.0.0.1:7001"));
        assert_eq!(due(&mut rig), [5]);
    }

    #[test]
    fn a_knock_makes_the_dial_due_and_the_slower_dial_is_superfluous() {
        let mut rig = rig();
        let now = Instant::now();
        assert_eq!(rig.mesh.take_due(now).len(), 2);
        let knock = rig.hello(3, 7, 1);
        assert_eq!(rig.verdict(&knock, 3), Ok(Believed::Knocked));
        assert_eq!(
            rig.mesh.take_due(Instant::now()).len(),
            1,
            "dialed anew, though a dial is under way"
        );
        assert_eq!(rig.mesh.greet(NodeId(3)), Dialed::Wanted);
        assert_eq!(rig.mesh.greet(NodeId(3)), Dialed::Superfluous);
        assert_eq!(rig.mesh.believe(&knock, Some(NodeId(3)), &[]), Ok(LINKED));
        assert_eq!(rig.verdict(&knock, 3), Ok(Believed::Knocked));
        assert!(rig.mesh.next_due().is_none(), "it is linked");
        let twin = rig.hello(3, 7, 2);
        assert_eq!(rig.verdict(&twin, 3), Err(Code::IdentityClash));
    }

    #[test]
    fn each_connection_negotiates_its_protocol_version() {
        let mut rig = rig();
        for (incarnation, protocol_max, protocol) in [(1, 1, 1), (2, 18, 17), (3, 3, 3), (4, 1, 1)]
        {
            let hello = NodeHello { protocol_max, ..rig.hello(1, incarnation, 9) };
            assert_eq!(rig.verdict(&hello, 1), Ok(Believed::Linked { protocol }));
            assert_eq!(rig.mesh.report().nodes[0].protocol, Some(protocol));
        }
    }
}
