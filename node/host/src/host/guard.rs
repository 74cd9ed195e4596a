//! Enforces the policy on the messages of native clients, on the node that receives them.
//!
//! ```text
//! message --all streams have known names--> allowed: dispatched     denied: refused
//!    `--else--> held --a lookup that began after it came--> judged again; still unknown: refused
//! ```
//!
//! A held message can be overtaken, as on a network. The protocol allows for that.

use std::collections::{BTreeMap, BTreeSet};
use std::task::Context;

use common::internal::MemoryBudget;
use common::message::Pulled;
use common::transaction::{self, request_bytes};
use common::transport::{CloseCode, Connection, ConnectionId};
use common::{Code, Message, Refusal, StreamId};

use super::decoder::Request;
use super::machine::Machine;
use super::mesh::Mesh;
use super::peers::Peers;
use super::service::{Service, ServiceEvent, receive};
use super::throttle::Inbound;
use crate::access::{
    Access, Caller, Checker, Denied, Lookups, Names, Principal, Protocol, Verdict,
};

/// Once this many bytes are held, further messages are refused as `overloaded`.
const HELD_BYTES_MAX: usize = 256 << 20;
/// So that one connection cannot take them all.
const HELD_BYTES_OF_CONNECTION_MAX: usize = 32 << 20;
/// What a held message, and each stream that it names, counts for beside keys and records.
const MESSAGE_BYTES: usize = 1024;
const STREAM_BYTES: usize = 32;
/// A cached name is evicted after this many later ones, or up to twice as many. Each takes about 100 bytes.
const NAMES_MAX: usize = 1 << 18;
const RETRY_AFTER_MS: u32 = 100;

/// Whether the catalog could be read.
pub(super) type Lookup = Result<(), String>;

pub(super) struct Guard {
    checker: Checker,
    /// In the order of arrival.
    held: Vec<Request>,
    held_bytes: usize,
    held_bytes_max: usize,
    held_bytes_by_connection: BTreeMap<ConnectionId, usize>,
    /// For the next lookup.
    wanted: BTreeSet<StreamId>,
    /// How many of the held messages came before the running lookup began.
    covered_count: Option<usize>,
}

/// What remains to be done with a message.
#[must_use]
pub(super) enum Judged {
    Dispatch(Request),
    /// A worker must check it. It then comes again, with that lookup.
    Large(Request, Option<Lookup>, (Checker, Principal)),
    /// It is held, ignored or answered.
    Done,
}

impl Guard {
    pub(super) fn new(access: &Access, memory: MemoryBudget) -> Self {
        Self {
            checker: Checker::new(access.clone()),
            held: Vec::new(),
            held_bytes: 0,
            held_bytes_max: memory.share(HELD_BYTES_MAX),
            held_bytes_by_connection: BTreeMap::new(),
            wanted: BTreeSet::new(),
            covered_count: None,
        }
    }

    pub(super) const fn checker(&self) -> &Checker {
        &self.checker
    }

    pub(super) fn check_pulled(&self, caller: &Caller, pulled: &Pulled) -> Result<(), Refusal> {
        match self.checker.check_pulled(&caller.principal, pulled) {
            Verdict::Allowed => Ok(()),
            Verdict::Denied(denied) => Err(self.checker.access.deny(caller, &denied)),
            // The names were evicted, or a former cluster admin needed none. The next pull is judged in full.
            Verdict::Invalid(_) | Verdict::NeedsNames(_) => {
                Err(Refusal::new(Code::Overloaded, "the pull must be checked again"))
            }
        }
    }

    /// Call it before a message is judged that no lookup has covered. A held message relies on the names that
    /// were known when it came.
    fn evict_names(&mut self) {
        if self.checker.names().len() > NAMES_MAX && self.held.is_empty() {
            self.checker.evict_names();
        }
    }

    /// Counts a message against the limits, if there is room.
    fn reserve(&mut self, id: ConnectionId, bytes: usize) -> Result<(), Refusal> {
        let own = self.held_bytes_by_connection.entry(id).or_default();
        let held_bytes_max = self.held_bytes_max;
        if *own >= HELD_BYTES_OF_CONNECTION_MAX || self.held_bytes >= held_bytes_max {
            let detail = format!(
                "requests of {own} bytes on this connection (limit {HELD_BYTES_OF_CONNECTION_MAX}) and {} \
                 in all (limit {held_bytes_max}) wait for the names of their streams",
                self.held_bytes
            );
            return Err(Refusal::later(Code::Overloaded, detail, RETRY_AFTER_MS));
        }
        *own += bytes;
        self.held_bytes += bytes;
        Ok(())
    }

    /// Returns the held messages, each with the lookup's result if that began after the message came.
    pub(super) fn finish_lookup(
        &mut self,
        found: Result<Names, String>,
    ) -> Vec<(Request, Option<Lookup>)> {
        let lookup = found.map(|names| self.checker.add_names(names));
        let covered_count = self.covered_count.take().expect("a lookup was running");
        self.held_bytes = 0;
        self.held_bytes_by_connection.clear();
        self.wanted.clear();
        let result = |index| (index < covered_count).then(|| lookup.clone());
        let held = std::mem::take(&mut self.held).into_iter().enumerate();
        held.map(|(index, request)| (request, result(index))).collect()
    }

    /// One lookup runs at a time.
    pub(super) fn start_lookup(&mut self, lookups: &Lookups) {
        if self.covered_count.is_none() && !self.held.is_empty() {
            self.covered_count = Some(self.held.len());
            lookups.ask(std::mem::take(&mut self.wanted));
        }
    }
}

impl Service for Lookups {
    fn poll_event(&mut self, cx: &mut Context<'_>) -> Option<ServiceEvent> {
        receive(self.responses(), cx).map(ServiceEvent::Names)
    }
}

impl Peers {
    pub(super) fn access(&self) -> Option<&Access> {
        self.guard.as_ref().map(|guard| &guard.checker.access)
    }

    /// `None` if the connection is exempt: there is no policy, or its certificate is a node's.
    pub(super) fn caller_on(&self, connection: &Connection) -> Option<Caller> {
        let principal = self.access()?.identify(&connection.peer_certificates());
        let caller = Caller { principal, protocol: Protocol::Native, remote: connection.remote() };
        Some(caller).filter(|caller| caller.principal != Principal::Node)
    }

    /// Whether a node's hello is left to the mesh, which checks the name in the certificate.
    pub(super) fn may_be_node(&self, connection: &Connection) -> bool {
        self.caller_on(connection).is_none_or(|caller| caller.principal == Principal::Joining)
    }

    /// Tells the policy who the members are. A new one may have connected before this node knew of it.
    pub(super) fn recognize_members(&mut self, mesh: Option<&Mesh>) {
        let Some((access, mesh)) = self.access().cloned().zip(mesh) else { return };
        access.set_members(mesh.tls_names());
        for known in self.all_mut() {
            if known.caller.as_ref().is_some_and(|caller| caller.principal == Principal::Joining)
                && access.identify(&known.connection.peer_certificates()) == Principal::Node
            {
                (known.caller, known.throttle) = (None, None);
            }
        }
    }

    pub(super) fn refuse_node_hello(&self, connection: &Connection) {
        let Some((access, caller)) = self.access().zip(self.caller_on(connection)) else { return };
        let refusal = access.deny(&caller, &Denied::of("connect", "as a node"));
        connection.close(CloseCode::refusal(Code::NotVouched), &refusal.detail);
    }

    /// Checks a message of a connection that has a [`Caller`].
    pub(super) fn judge(
        &mut self,
        mut request: Request,
        mut lookup: Option<Lookup>,
        machine: &Machine,
    ) -> Judged {
        if let (Some(guard), None) = (&mut self.guard, &lookup) {
            guard.evict_names();
        }
        let id = request.connection;
        // The connection may have closed while the message was held.
        let Some(caller) = self.get(id).and_then(|known| known.caller.as_ref()) else {
            return Judged::Done;
        };
        let checker = &self.guard.as_ref().expect("only a policy makes callers").checker;
        let earlier = request.checks.permission.take();
        let earlier = earlier.map(|permission| checker.accept(&caller.principal, permission));
        // The names of its lookup may be evicted.
        if matches!(earlier, Some(None)) {
            lookup = None;
        }
        let verdict = match earlier.flatten() {
            Some(verdict) => verdict,
            None if checker.is_slow(
                machine.knobs(),
                &caller.principal,
                &request.envelope.message,
            ) =>
            {
                return Judged::Large(request, lookup, (checker.clone(), caller.principal.clone()));
            }
            None => checker.check(&caller.principal, &request.envelope.message).into_verdict(),
        };
        let envelope = &mut request.envelope;
        let refusal = match (verdict, lookup) {
            (Verdict::Allowed, _) => {
                let throttle = self.throttle(id).expect("each caller has one");
                match throttle.handle_request(envelope, machine.knobs()) {
                    Inbound::Dispatch => return Judged::Dispatch(request),
                    Inbound::Ignore => return Judged::Done,
                    Inbound::Refuse(refusal) => refusal,
                }
            }
            (Verdict::Denied(_), _)
                if caller.principal == Principal::Joining && !machine.is_serving() =>
            {
                let detail = "this node may not know all members yet";
                Refusal::later(Code::Recovering, detail, RETRY_AFTER_MS)
            }
            (Verdict::Denied(denied), _) => checker.access.deny(caller, &denied),
            (Verdict::Invalid(refusal), _) => refusal,
            (Verdict::NeedsNames(streams), Some(Ok(()))) => {
                let stream = streams.first().expect("at least one is missing");
                Refusal::new(Code::UnknownStream, format!("stream {stream} does not exist"))
            }
            (Verdict::NeedsNames(_), Some(Err(why))) => {
                let detail = format!("cannot read the catalog to check permissions: {why}");
                Refusal::later(Code::Recovering, detail, RETRY_AFTER_MS)
            }
            (Verdict::NeedsNames(streams), None) => {
                let guard = self.guard.as_mut().expect("it was just used");
                match guard.reserve(id, held_bytes(&envelope.message, streams.len())) {
                    Ok(()) => {
                        guard.wanted.extend(streams);
                        guard.held.push(request);
                        return Judged::Done;
                    }
                    Err(refusal) => refusal,
                }
            }
        };
        match (&envelope.message, envelope.message.commit_request()) {
            (_, Some(commit)) => {
                envelope.message = transaction::refused(commit, &refusal).into();
                return Judged::Dispatch(Request::unchecked(id, request.envelope));
            }
            (Message::Refused(_), _) => {}
            (other, _) => self.refuse(envelope.from, node::request_of(other), refusal),
        }
        Judged::Done
    }
}

fn held_bytes(message: &Message, missing_count: usize) -> usize {
    let content = match message {
        Message::Pull(pull) => common::FILTER_BYTES_MAX + size_of_val(&pull.streams[..]),
        Message::ReadRows(read) => {
            let query = &read.query;
            query.end.iter().chain([&query.begin, &query.further_keys]).map(|of| of.len()).sum()
        }
        Message::FindChanges(find) => find.prefix.len() + size_of_val(&find.streams[..]),
        Message::Describe(describe) => size_of_val(&describe.streams[..]),
        other => other.commit_request().map_or(0, request_bytes) as usize,
    };
    MESSAGE_BYTES + content + missing_count * STREAM_BYTES
}

#[test]
fn too_many_names_are_evicted_once_no_message_relies_on_them() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "[principals.any]\nread = ['*']\n").unwrap();
    let mut guard = Guard::new(
        &Access::open(Some(file.path()), None).unwrap().unwrap(),
        MemoryBudget::UNLIMITED,
    );
    guard.checker.add_names(Names::sample(NAMES_MAX));
    guard.evict_names();
    assert_eq!(guard.checker.names().len(), NAMES_MAX);

    let describe = common::message::Describe { request: common::RequestId(1), streams: Vec::new() };
    let (node, incarnation) = Default::default();
    let from = common::Endpoint { node, incarnation, role: common::Role::Client };
    let envelope = common::wire::Envelope {
        from,
        to: from,
        epoch: common::Epoch(1),
        message: describe.into(),
    };
    guard.held.push(Request::unchecked(ConnectionId(1), envelope));
    guard.checker.add_names(Names::sample(NAMES_MAX + 1));
    guard.evict_names();
    assert_eq!(guard.checker.names().len(), NAMES_MAX + 1);
    guard.held.clear();
    guard.evict_names();
    assert_eq!(guard.checker.names().len(), 0);
    assert!(guard.checker.names().get(StreamId(7)).is_some(), "it outlasts one eviction");
    guard.checker.evict_names();
    assert!(guard.checker.names().get(StreamId(7)).is_none());
}
