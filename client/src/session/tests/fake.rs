//! A fake cluster for tests: one struct that responds as proxies and log servers do, over a network that
//! loses, duplicates and reorders messages.
//!
//! It resolves each transaction against the whole history, so its verdicts are correct by construction. Tests
//! compare a session's results with them.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::{BufMut, Bytes, BytesMut};
use common::catalog::{Fork, StreamDefinition};
use common::message::{
    ClusterView, CommitKind, CommitOutcome, CommitReply, CommitRequest, Described, FoundId,
    FoundSection, IdFound, Locate, Located, Message, Place, Pull, Pulled, PulledBlock,
    PulledVersion, Pulling, ReadVersionReply, Refused, Row, Rows, StreamState, Trim, Trimmed,
};
use common::record::{Section, decode_records};
use common::retention::Change;
use common::{
    Code, Cx, Endpoint, Epoch, Event, IdempotencyId, Incarnation, KeyRange, Knobs, Mark, NodeId,
    Offset, Output, Payload, Peer, Position, Prng, Refusal, RequestId, Role, StreamId, Time,
    Version, WallTime, placement,
};

use crate::session::{CallId, Completion, Session};

pub(super) const CLIENT: NodeId = NodeId(900);
const NODES: u64 = 3;
const REPLICATION: u8 = 2;
const VERSION_STEP: u64 = 10;

/// A committed transaction.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) version: Version,
    pub(super) id: Option<IdempotencyId>,
    pub(super) sections: Vec<(StreamId, Offset, u32, Bytes)>,
}

#[derive(Clone, Debug)]
struct Envelope {
    from: Endpoint,
    to: Endpoint,
    epoch: Epoch,
    message: Message,
}

#[derive(Clone, Debug, Default)]
struct Admission {
    settled: BTreeMap<RequestId, Option<CommitOutcome>>,
    answered_below: RequestId,
    lanes: BTreeMap<u64, (u64, bool, BTreeMap<u64, CommitRequest>)>,
}

pub(super) struct Fake {
    pub(super) session: Session,
    pub(super) knobs: Knobs,
    pub(super) now: Time,
    /// The client's wall clock.
    pub(super) wall_us: u64,
    pub(super) rng: Prng,
    client_rng: Prng,
    out: Vec<Output>,
    armed: Option<Time>,
    network: Vec<Envelope>,
    pub(super) epoch: Epoch,
    version: Version,
    recovery_version: Version,
    pub(super) log: Vec<Entry>,
    writes: Vec<(Vec<u8>, Vec<u8>, Version)>,
    offsets: BTreeMap<StreamId, Offset>,
    admissions: BTreeMap<(Endpoint, Role), Admission>,
    incarnation: u64,
    linked: BTreeMap<NodeId, Incarnation>,
    /// From the first withheld commit on nothing is known committed.
    withheld: Option<(Version, Vec<Envelope>)>,
    pub(super) trims: BTreeMap<(NodeId, StreamId), Version>,
    /// What log servers were asked to locate, and what they say.
    pub(super) located: Vec<Place>,
    pub(super) place: Version,
    pub(super) marks: BTreeSet<Mark>,
    /// Out of 100: a message is lost, doubled, overtaken.
    pub(super) loss: u64,
    pub(super) doubling: u64,
    pub(super) overtaking: u64,
    /// The log servers have forgotten the ids of these versions.
    pub(super) forgotten_through: Version,
    /// Subtracted from read versions.
    pub(super) read_lag: u64,
    /// Messages of this name take so much longer than all others.
    pub(super) late_by: Duration,
    pub(super) late_name: &'static str,
    late: VecDeque<(Time, Envelope)>,
    /// The next message of each of these names is lost.
    pub(super) lose: Vec<&'static str>,
    /// It stays connected and in the view, but receives nothing.
    pub(super) stalled: Option<Role>,
    /// Damages the next block that is pulled, or skips a version.
    pub(super) flip: u32,
    pub(super) skip: bool,
    /// So many pulls are refused, since the copy is damaged.
    pub(super) rot: u32,
    /// All pulls here are refused, since the copy is damaged.
    pub(super) corrupt: Option<NodeId>,
    /// All pulls of this stream are refused, since all copies of it are damaged.
    pub(super) corrupt_stream: Option<StreamId>,
    /// Whether pulls without news wait for some, unless a mark will do for them.
    pub(super) waits: bool,
    waiting: Vec<(Endpoint, Endpoint, Pull)>,
    /// So many pulls are answered by servers that don't know yet what is committed.
    pub(super) lagging: u32,
    /// Log servers that cannot read their index.
    pub(super) damaged: Vec<NodeId>,
    /// How each of these nodes refuses reads of rows.
    pub(super) row_refusals: BTreeMap<NodeId, Code>,
    /// The outcome of every commit.
    pub(super) refusal: Option<Refusal>,
    /// The number of each pull, and what it wants.
    pub(super) pulls: Vec<(RequestId, Version)>,
    pub(super) done: Vec<Completion>,
    pub(super) commit_requests: u64,
    /// Seen on the wire, for scripted tests: the name of each message to the cluster.
    pub(super) seen: Vec<&'static str>,
    /// The streams of each pull from version zero.
    pub(super) scanned: Vec<StreamId>,
}

impl Fake {
    pub(super) fn new(seed: u64) -> Self {
        let me = Endpoint { node: CLIENT, incarnation: Incarnation(0), role: Role::Client };
        Self {
            session: Session::new(me),
            knobs: Knobs { life_versions: 5_000, ..Knobs::small() },
            now: Time(1),
            wall_us: 0,
            rng: Prng::derive(seed, "fake", 0),
            client_rng: Prng::derive(seed, "client", 0),
            out: Vec::new(),
            armed: None,
            network: Vec::new(),
            epoch: Epoch(1),
            version: Version(1000),
            recovery_version: Version(0),
            log: Vec::new(),
            writes: Vec::new(),
            offsets: BTreeMap::new(),
            admissions: BTreeMap::new(),
            incarnation: 0,
            linked: BTreeMap::new(),
            withheld: None,
            trims: BTreeMap::new(),
            located: Vec::new(),
            place: Version::ZERO,
            marks: BTreeSet::new(),
            loss: 0,
            doubling: 0,
            overtaking: 0,
            forgotten_through: Version(0),
            read_lag: 0,
            late_by: Duration::ZERO,
            late_name: "CommitReply",
            late: VecDeque::new(),
            lose: Vec::new(),
            stalled: None,
            flip: 0,
            skip: false,
            rot: 0,
            corrupt: None,
            corrupt_stream: None,
            waits: false,
            waiting: Vec::new(),
            lagging: 0,
            damaged: Vec::new(),
            row_refusals: BTreeMap::new(),
            refusal: None,
            pulls: Vec::new(),
            done: Vec::new(),
            commit_requests: 0,
            seen: Vec::new(),
            scanned: Vec::new(),
        }
    }

    /// A cluster with everybody connected.
    pub(super) fn connected(seed: u64) -> Self {
        let mut fake = Self::new(seed);
        (1..=NODES).for_each(|node| fake.connect(NodeId(node)));
        fake.settle();
        fake
    }

    /// The same cluster, with a client that knows nothing.
    pub(super) fn with_new_session(mut self) -> Self {
        let me = Endpoint { node: CLIENT, incarnation: Incarnation(0), role: Role::Client };
        self.session = Session::new(me);
        (self.armed, self.network) = (None, Vec::new());
        (1..=NODES).for_each(|node| self.connect(NodeId(node)));
        self.settle();
        self
    }

    pub(super) fn drive<R>(&mut self, act: impl FnOnce(&mut Session, &mut Cx<'_>) -> R) -> R {
        let mut cx = Cx {
            now: self.now,
            wall: WallTime(self.wall_us),
            knobs: &self.knobs,
            rng: &mut self.client_rng,
            me: Endpoint { node: CLIENT, incarnation: Incarnation(0), role: Role::Client },
            out: &mut self.out,
        };
        let result = act(&mut self.session, &mut cx);
        self.session.check();
        self.carry_out();
        result
    }

    fn carry_out(&mut self) {
        for output in core::mem::take(&mut self.out) {
            match output {
                Output::Send { to, epoch, message } => {
                    let names_epoch =
                        matches!(message, Message::CommitRequest(_) | Message::Trim(_));
                    assert_eq!(epoch != Epoch::ZERO, names_epoch, "only commits and trims do");
                    let Some(incarnation) = self.linked.get(&to.node) else {
                        panic!("{} to {to:?}, which is not connected", message.name());
                    };
                    let from = self.session.me_at(to.node);
                    assert_eq!(from.incarnation, *incarnation);
                    self.seen.push(message.name());
                    if let Message::Pull(pull) = &message
                        && pull.after == Version::ZERO
                    {
                        self.scanned.extend(&pull.streams);
                    }
                    self.network.push(Envelope { from, to, epoch, message });
                }
                Output::Arm { at, .. } => self.armed = Some(at),
                Output::Mark(mark) => drop(self.marks.insert(mark)),
                Output::Note(_) => {}
                other => panic!("a client does not {other:?}"),
            }
        }
        self.done.extend(self.session.drain());
    }

    pub(super) fn connect(&mut self, node: NodeId) {
        let me = self.link(node);
        self.drive(|session, cx| session.connected(cx, peer(node), me));
    }

    /// Makes a connection without telling the session. Returns the client's end.
    pub(super) fn link(&mut self, node: NodeId) -> Endpoint {
        self.incarnation += 1;
        let me = Endpoint {
            node: CLIENT,
            incarnation: Incarnation(self.incarnation),
            role: Role::Client,
        };
        self.cut(node);
        self.linked.insert(node, me.incarnation);
        me
    }

    /// Loses what is on its way to or from a node.
    fn cut(&mut self, node: NodeId) {
        self.linked.remove(&node);
        self.network.retain(|envelope| envelope.from.node != node && envelope.to.node != node);
        self.waiting.retain(|(_, to, _)| to.node != node);
    }

    /// Commits as another client would.
    pub(super) fn commit_directly(&mut self, request: &CommitRequest) -> CommitOutcome {
        self.verdict(request)
    }

    pub(super) fn disconnect(&mut self, node: NodeId) {
        self.cut(node);
        self.drive(|session, cx| session.step(cx, Event::PeerDown(peer(node))));
    }

    /// Begins a new epoch. What was withheld survives or is lost from some commit on.
    pub(super) fn recover(&mut self) {
        self.epoch = Epoch(self.epoch.0 + 1);
        let mut rv = self.version;
        if let Some((first, _)) = self.withheld.take() {
            let cut = Version(self.rng.between(first.0 - 1, self.version.0));
            self.log.retain(|entry| entry.version <= cut);
            rv = self.log.last().map_or(first, |last| last.version).max(Version(first.0 - 1));
        }
        self.offsets.clear();
        for (stream, base, count, _) in self.log.iter().flat_map(|entry| &entry.sections) {
            self.offsets.insert(*stream, base.plus(u64::from(*count)));
        }
        self.recovery_version = rv;
        self.version = rv.plus(common::FENCE_JUMP_VERSIONS);
        self.writes.clear();
        self.admissions.clear();
        if self.rng.chance(1, 2) {
            // Some nodes tell at once, the others when they are asked.
            let told: Vec<NodeId> = self.linked.keys().copied().collect();
            for node in told {
                let view = self.view(RequestId::ZERO);
                self.reply(peer(node).endpoint(Role::Node), self.client_at(node), view);
            }
        }
    }

    /// Loses the commits after `version`. The connections stay open.
    pub(super) fn restore(&mut self, version: Version) {
        self.log.retain(|entry| entry.version <= version);
        self.version = version.plus(Fork::VERSION_MARGIN);
        self.recover();
        let view = self.view(RequestId::ZERO);
        self.reply(peer(NodeId(1)).endpoint(Role::Node), self.client_at(NodeId(1)), view);
        self.deliver_all();
    }

    fn client_at(&self, node: NodeId) -> Endpoint {
        let incarnation = self.linked[&node];
        Endpoint { node: CLIENT, incarnation, role: Role::Client }
    }

    pub(super) fn view(&self, request: RequestId) -> ClusterView {
        ClusterView {
            request,
            epoch: self.epoch,
            recovery_version: self.recovery_version,
            proxies: vec![
                peer(NodeId(1)).endpoint(Role::Proxy(0)),
                peer(NodeId(1)).endpoint(Role::Proxy(1)),
                peer(NodeId(2)).endpoint(Role::Proxy(2)),
            ],
            log_servers: (1..=NODES).map(|n| peer(NodeId(n)).endpoint(Role::LogServer)).collect(),
            absent: Vec::new(),
            replication: REPLICATION,
            seats: common::membership::SlotMap::new(),
            phase: "serving".to_owned(),
            addresses: Vec::new(),
            cluster: String::new(),
            joined_changes: 0,
        }
    }

    /// From the next commit on, proxies take and never answer, until the epoch ends.
    pub(super) fn withhold(&mut self) {
        self.withheld.get_or_insert((self.version.plus(1), Vec::new()));
    }

    /// The newest version.
    pub(super) const fn newest(&self) -> Version {
        self.version
    }

    fn known_committed(&self) -> Version {
        self.withheld.as_ref().map_or(self.version, |(first, _)| Version(first.0 - 1))
    }

    fn reply(&mut self, from: Endpoint, to: Endpoint, message: impl Into<Message>) {
        let epoch = self.epoch;
        self.network.push(Envelope { from, to, epoch, message: message.into() });
    }

    /// Delivers one message, or lets time pass; `false` when nothing can happen any more.
    pub(super) fn tick(&mut self) -> bool {
        if let Some((_, envelope)) = self.late.pop_front_if(|(at, _)| *at <= self.now) {
            self.deliver(envelope);
            return true;
        }
        if self.network.is_empty() {
            let due = self.late.front().map(|(at, _)| *at);
            if let Some(at) = due.filter(|due| self.armed.is_none_or(|armed| *due < armed)) {
                self.now = at;
                return true;
            }
            let Some(at) = self.armed.take() else { return false };
            self.now = Time(self.now.0.max(at.0));
            let timer = Event::Timer(common::Timer(0));
            self.drive(|session, cx| session.step(cx, timer));
            return true;
        }
        let place = if self.rng.chance(self.overtaking, 100) {
            self.rng.below(self.network.len() as u64) as usize
        } else {
            0
        };
        let envelope = self.network.remove(place);
        self.now = Time(self.now.0 + 100_000);
        let named = self.lose.iter().position(|name| *name == envelope.message.name());
        if named.map(|place| self.lose.remove(place)).is_some()
            || self.stalled == Some(envelope.to.role)
        {
            return true;
        }
        if !self.late_by.is_zero() && envelope.message.name() == self.late_name {
            self.late.push_back((self.now.plus(self.late_by), envelope));
            return true;
        }
        if self.rng.chance(self.loss, 100) {
            return true;
        }
        if self.rng.chance(self.doubling, 100) {
            self.network.push(envelope.clone());
        }
        if self.armed.is_some_and(|at| at <= self.now) {
            self.armed = None;
            let timer = Event::Timer(common::Timer(0));
            self.drive(|session, cx| session.step(cx, timer));
        }
        self.deliver(envelope);
        true
    }

    /// Runs until every call is answered and the network is empty.
    pub(super) fn settle(&mut self) {
        for _ in 0..200_000 {
            let is_quiet = self.network.is_empty() && self.session.open_calls() == 0;
            if is_quiet || !self.tick() {
                return;
            }
        }
        panic!("{} calls are never answered", self.session.open_calls());
    }

    /// Delivers everything that is on its way, and what follows from it.
    pub(super) fn deliver_all(&mut self) {
        while !self.network.is_empty() {
            assert!(self.tick(), "a message is on its way");
        }
    }

    /// Runs until the call is answered.
    pub(super) fn answer(&mut self, call: u64) -> Completion {
        for _ in 0..200_000 {
            if let Some(at) = self.done.iter().position(|done| done.call == CallId(call)) {
                return self.done.remove(at);
            }
            assert!(self.tick(), "nothing happens any more and call {call} is not answered");
        }
        panic!("call {call} is never answered");
    }

    fn deliver(&mut self, envelope: Envelope) {
        let Envelope { from, to, epoch, message } = envelope;
        if to.role == Role::Client {
            if self.linked.get(&from.node) == Some(&to.incarnation) {
                self.drive(|session, cx| {
                    session.step(cx, Event::Message { from, epoch, message });
                });
            }
            return;
        }
        match message {
            Message::CommitRequest(request) if epoch != self.epoch => {
                let refusal = Refusal::new(Code::WrongEpoch, "another epoch");
                self.reply(to, from, Refused { request: request.request, refusal });
            }
            Message::CommitRequest(request) => self.take_commit(from, to, *request),
            Message::ReadVersionRequest(request) => {
                if self.withheld.is_none() {
                    let version = self.known_committed().minus_saturating(self.read_lag);
                    self.reply(to, from, ReadVersionReply { request: request.request, version });
                }
            }
            Message::FindCluster(find) => {
                let view = self.view(find.request);
                self.reply(to, from, view);
            }
            Message::Pull(pull) => self.take_pull(from, to, &pull),
            Message::Trim(Trim { request, .. }) | Message::Locate(Locate { request, .. })
                if self.damaged.contains(&to.node) =>
            {
                let refusal = Refusal::new(Code::Corrupt, "the index is unreadable");
                self.reply(to, from, Refused { request, refusal });
            }
            Message::Trim(trim) => {
                let through = self.trims.entry((to.node, trim.stream)).or_default();
                *through = (*through).max(trim.through);
                let through = *through;
                let reply =
                    Trimmed { request: trim.request, through, first_offset: Offset(to.node.0) };
                self.reply(to, from, reply);
            }
            Message::Describe(describe) => {
                let states = describe.streams.iter().map(|stream| self.describe(to.node, *stream));
                let reply = Described { request: describe.request, streams: states.collect() };
                self.reply(to, from, reply);
            }
            Message::Locate(locate) => {
                self.located.push(locate.place);
                let through = self.place;
                let (request, next_offset) = (locate.request, Offset(7));
                self.reply(to, from, Located { request, through, next_offset });
            }
            Message::FindId(find) => {
                let through = self.known_committed();
                if through >= find.at_least {
                    let found = self.find(find.id, to.node, through);
                    let forgotten_through = self.forgotten_through;
                    let request = find.request;
                    self.reply(to, from, IdFound { request, found, through, forgotten_through });
                }
            }
            Message::ReadRows(read) => {
                if let Some(code) = self.row_refusals.get(&to.node) {
                    let refusal = Refusal::new(*code, "no rows");
                    return self.reply(to, from, Refused { request: read.request, refusal });
                }
                let key = read.query.begin.clone();
                let position = Position { version: read.version, index: 0 };
                let mut rows = Rows::default();
                rows.request = read.request;
                rows.rows.push(Row::new(key.clone(), key, position));
                self.reply(to, from, Message::Rows(rows));
            }
            other => panic!("a client does not say {}", other.name()),
        }
    }

    pub(super) fn holds(node: NodeId, stream: StreamId) -> bool {
        let nodes: Vec<NodeId> = (1..=NODES).map(NodeId).collect();
        placement::holders(stream, &common::membership::SlotMap::new(), &nodes, &[], REPLICATION)
            .iter()
            .any(|place| nodes[*place] == node)
    }

    fn find(&self, id: IdempotencyId, node: NodeId, through: Version) -> Option<FoundId> {
        assert!(Self::holds(node, StreamId::IDS), "{node} holds no ids");
        let remembered = |entry: &&Entry| entry.version > self.forgotten_through;
        let mut known = self.log.iter().filter(|entry| entry.version <= through).filter(remembered);
        let entry = known.find(|entry| entry.id == Some(id))?;
        let sections = entry.sections.iter().map(|(stream, base, ..)| FoundSection {
            stream: *stream,
            base_offset: Self::holds(node, *stream).then_some(*base),
        });
        let position = Position { version: entry.version, index: 0 };
        Some(FoundId { position, commit_time: WallTime(0), sections: sections.collect() })
    }

    fn take_commit(&mut self, client: Endpoint, proxy: Endpoint, request: CommitRequest) {
        self.commit_requests += 1;
        if proxy.node == NodeId(3) {
            let refusal = Refusal::new(Code::NotHere, "no proxy");
            return self.reply(proxy, client, Refused { request: request.request, refusal });
        }
        common::transaction::validate(&request, &self.knobs).expect("the session has checked");
        let admission = self.admissions.entry((client, proxy.role)).or_default();
        admission.answered_below = admission.answered_below.max(request.answered_below);
        admission.settled = admission.settled.split_off(&admission.answered_below);
        if request.request < admission.answered_below {
            return;
        }
        if let Some(outcome) = admission.settled.get(&request.request) {
            if let Some(outcome) = outcome.clone() {
                self.reply(proxy, client, CommitReply { request: request.request, outcome });
            }
            return;
        }
        admission.settled.insert(request.request, None);
        let Some(order) = request.lane else { return self.decide(client, proxy, request) };
        let (_, _, waiting) = admission.lanes.entry(order.lane).or_default();
        waiting.insert(order.sequence, request);
        loop {
            let admission = self.admissions.get_mut(&(client, proxy.role)).expect("entered above");
            let (next, _, waiting) = admission.lanes.get_mut(&order.lane).expect("entered above");
            let Some(request) = waiting.remove(next) else { break };
            *next += 1;
            self.decide(client, proxy, request);
        }
    }

    fn decide(&mut self, client: Endpoint, proxy: Endpoint, request: CommitRequest) {
        let lane = request.lane.map(|order| order.lane);
        let outcome = {
            let admission = &self.admissions[&(client, proxy.role)];
            let is_broken = lane.is_some_and(|lane| admission.lanes[&lane].1);
            if is_broken {
                CommitOutcome::Refused(Refusal::new(Code::LaneBroken, "broken"))
            } else if let Some(refusal) = &self.refusal {
                CommitOutcome::Refused(refusal.clone())
            } else {
                self.verdict(&request)
            }
        };
        let admission =
            self.admissions.get_mut(&(client, proxy.role)).expect("entered by the caller");
        if let (Some(lane), false) = (lane, matches!(outcome, CommitOutcome::Committed { .. })) {
            admission.lanes.get_mut(&lane).expect("entered by the caller").1 = true;
        }
        if self.withheld.is_some() {
            return;
        }
        admission.settled.insert(request.request, Some(outcome.clone()));
        self.reply(proxy, client, CommitReply { request: request.request, outcome });
    }

    fn verdict(&mut self, request: &CommitRequest) -> CommitOutcome {
        self.version = self.version.plus(VERSION_STEP);
        let version = self.version;
        let mut keys: Vec<Vec<u8>> =
            request.id.map(common::transaction::id_key).into_iter().collect();
        keys.extend(keys_of_system(request));
        let mut reads: Vec<KeyRange<'_>> = request.reads.iter().collect();
        reads.extend(keys.iter().map(|key| KeyRange::point(key)));
        if !reads.is_empty() {
            let oldest = version.minus_saturating(self.knobs.life_versions);
            if request.read_version < oldest.max(self.recovery_version.plus(1)) {
                return CommitOutcome::TooOld { version };
            }
            let hit = |read: &KeyRange<'_>| {
                self.writes.iter().any(|(begin, end, at)| {
                    let write = KeyRange::new(begin, end).expect("recorded in order");
                    *at > request.read_version && read.overlaps(write)
                })
            };
            let hits = reads.iter().enumerate().filter(|(_, read)| hit(read));
            let ranges: Vec<u32> = hits.map(|(place, _)| place as u32).collect();
            if !ranges.is_empty() {
                let ranges = if request.report_conflicts { ranges } else { Vec::new() };
                return CommitOutcome::Conflict { version, ranges };
            }
        }
        for write in request.writes.iter().chain(keys.iter().map(|key| KeyRange::point(key))) {
            self.writes.push((write.begin.to_vec(), write.end_key(), version));
        }
        let (mut at, mut sections) = (0, Vec::new());
        for section in &request.sections {
            let base = self.offsets.get(&section.stream).copied().unwrap_or_default();
            let records = request.payload.slice(at, section.bytes as usize).expect("validated");
            at += section.bytes as usize;
            self.offsets.insert(section.stream, base.plus(u64::from(section.record_count)));
            sections.push((section.stream, base, section.record_count, records));
        }
        let base_offsets = sections.iter().map(|(_, base, ..)| *base).collect();
        if request.kind == CommitKind::User {
            self.log.push(Entry { version, id: request.id, sections });
            for (from, to, pull) in core::mem::take(&mut self.waiting) {
                self.take_pull(from, to, &pull);
            }
        }
        let position = Position { version, index: 0 };
        CommitOutcome::Committed { position, commit_time: WallTime(0), base_offsets }
    }

    fn describe(&self, node: NodeId, stream: StreamId) -> StreamState {
        let mut state = StreamState {
            stream,
            first_offset: Offset(0),
            next_offset: self.offsets.get(&stream).copied().unwrap_or_default(),
            trimmed_through: self.trimmed(node, stream),
            last_version: Version(0),
            bytes: node.0,
        };
        for entry in &self.log {
            for (_, base, count, _) in entry.sections.iter().filter(|section| section.0 == stream) {
                state.last_version = entry.version;
                if entry.version <= state.trimmed_through {
                    state.first_offset = base.plus(u64::from(*count));
                }
            }
        }
        state
    }

    fn trimmed(&self, node: NodeId, stream: StreamId) -> Version {
        self.trims.get(&(node, stream)).copied().unwrap_or_default()
    }

    fn take_pull(&mut self, from: Endpoint, to: Endpoint, pull: &Pull) {
        self.waiting.retain(|(_, _, waiting)| waiting.request != pull.request);
        if pull.bytes_max == 0 {
            return;
        }
        self.pulls.push((pull.request, pull.want));
        for stream in &pull.streams {
            assert!(Self::holds(to.node, *stream), "{} does not hold {stream}", to.node);
        }
        let is_corrupt = self.corrupt_stream.is_some_and(|stream| pull.streams.contains(&stream));
        if self.rot > 0 || self.corrupt == Some(to.node) || is_corrupt {
            self.rot = self.rot.saturating_sub(1);
            let refusal = Refusal::new(Code::Corrupt, "rot");
            return self.reply(to, from, Refused { request: pull.request, refusal });
        }
        let is_trimmed = |stream: &StreamId| pull.after < self.trimmed(to.node, *stream);
        if pull.streams.iter().any(is_trimmed) {
            let refusal = Refusal::new(Code::Trimmed, "trimmed");
            return self.reply(to, from, Refused { request: pull.request, refusal });
        }
        let (mut versions, mut blocks, mut payload) = (Vec::new(), Vec::new(), Payload::new());
        let is_lagging = self.lagging > 0;
        self.lagging = self.lagging.saturating_sub(1);
        let known = if is_lagging { Version::ZERO } else { self.known_committed() };
        let mut through = known.max(pull.after);
        for entry in &self.log {
            if entry.version <= pull.after || entry.version > through {
                continue;
            }
            let before = blocks.len();
            if payload.len() as u64 >= u64::from(pull.bytes_max) {
                through = Version(entry.version.0 - 1);
                break;
            }
            for (stream, base, count, records) in &entry.sections {
                if pull.streams.contains(stream) {
                    let mut body = BytesMut::new();
                    body.put_slice(&Section::header(0, *count, records.len()));
                    body.put_slice(records);
                    let mut body = body.freeze();
                    let checksum = crc32c::crc32c(&body) ^ u32::from(self.flip > 0);
                    self.flip = self.flip.saturating_sub(1);
                    // What nobody wants may be sent all the same.
                    if !pull.filter.matches_any(&body).unwrap() && self.rng.chance(1, 2) {
                        body = Bytes::new();
                    }
                    blocks.push(PulledBlock {
                        stream: *stream,
                        base_offset: *base,
                        record_count: *count,
                        bytes: body.len() as u32,
                        checksum,
                    });
                    payload.push(body);
                }
            }
            if self.skip && blocks.len() > before {
                self.skip = false;
                let kept: usize = blocks[..before].iter().map(|b| b.bytes as usize).sum();
                payload = payload.slice(0, kept).expect("a prefix").into();
                blocks.truncate(before);
            }
            if blocks.len() > before {
                versions.push(PulledVersion {
                    version: entry.version,
                    commit_time: WallTime(0),
                    block_count: (blocks.len() - before) as u32,
                });
            }
        }
        let (request, after) = (pull.request, pull.after);
        let will_do = after < pull.want && pull.want <= known;
        if self.waits && blocks.is_empty() && !will_do {
            return self.waiting.push((from, to, pull.clone()));
        }
        if through < known {
            self.reply(to, from, Pulling { request, through });
        }
        let reply = Pulled { request, after, through, versions, blocks, payload };
        self.reply(to, from, reply);
    }
}

/// What the proxy adds for streams that are defined, and for those whose retention changes.
fn keys_of_system(request: &CommitRequest) -> Vec<Vec<u8>> {
    let mut at = 0;
    let mut keys = Vec::new();
    for section in &request.sections {
        let records = request.payload.slice(at, section.bytes as usize).expect("validated");
        at += section.bytes as usize;
        if section.stream == StreamId::CATALOG {
            for record in decode_records(&records).expect("validated") {
                let definition = StreamDefinition::from_record(&record).expect("well-formed");
                keys.push(common::transaction::stream_name_key(&definition.name));
                keys.push(common::transaction::stream_id_key(definition.stream));
            }
        }
        if section.stream == StreamId::RETENTION {
            for record in decode_records(&records).expect("validated") {
                let change = Change::from_record(&record).expect("well-formed");
                keys.extend(change.conflict_keys());
            }
        }
    }
    keys
}

pub(super) fn peer(node: NodeId) -> Peer {
    Peer { node, incarnation: Incarnation(1) }
}
