//! Sends one request to one role, and retries it until it has a response.
//!
//! ```text
//!  ask --> ready --place--> sent --response--> owner
//!            ^                |-- transient refusal: wait, another target
//!            |                |-- no response: send again, then another target
//!            `-- woken -------'-- deadline: TimedOut to the owner
//! ```
//!
//! Every request here is safe to repeat. A request for one *specific* log server returns to its owner when
//! that server is gone ([`Reply::Lost`]) or times out ([`Reply::Late`]), since only the owner can choose
//! another.

pub(super) mod state;

use core::time::Duration;

use common::internal::Selector;
use common::message::Message;
use common::table::TABLE_SERVERS;
use common::{
    Backoff, Code, Cx, Endpoint, Epoch, Refusal, RequestId, Role, StreamId, Time, Version,
};

use self::state::{Ask, Reply, Request};
use super::ids::{Item, Key, Owner};
use super::results::Response;
use super::state::Session;

/// The response limit of a pull that is sent again only to ask for a watermark.
const REPEATED_PULL_BYTES_MAX: u64 = 4 << 10;

/// The pause before trying the next node, after one has responded that it is not the leader.
const ELSEWHERE_WAIT: Duration = Duration::from_millis(5);
/// Another proxy is asked for a read version after `client_timeout_ms` divided by this.
const PROXY_SILENCE_DIVISOR: u32 = 4;
/// Draining the leader takes so many recoveries.
const EXTENSIONS_MAX: u32 = 4;
/// A lookup or a trim gives up after so many replies of damaged replicas.
pub(super) const DAMAGED_REPLIES_MAX: u32 = 8;

impl Session {
    pub(super) fn ask(
        &mut self,
        cx: &mut Cx<'_>,
        owner: Owner,
        ask: Ask,
        deadline: Option<Time>,
    ) -> Key {
        let (key, number) = (self.key(), self.number_request());
        let rotation = match ask {
            Ask::Rows(..) => self.table_rotation,
            // All replicas share the lookups. The last byte varies in random ids and in counters.
            Ask::FindId { id, .. } => id.0[15].into(),
            _ => 0,
        };
        self.asked.insert(number, key);
        self.requests.insert(
            key,
            Request {
                owner,
                ask,
                number,
                target: None,
                first_sent: cx.now,
                wait: Duration::ZERO,
                backoff: Backoff::default(),
                rotation,
                damage_count: 0,
                refusals: Vec::new(),
                timeouts: 0,
                extension_count: 0,
                is_announced: false,
                deadline,
            },
        );
        self.ready.insert(Item::Request(key));
        if let Some(deadline) = deadline {
            self.alarms.set(Item::Request(key), deadline);
        }
        key
    }

    /// Raises the `want` of a waiting pull to `version`. The pull is resent under the same request number, so
    /// that it keeps its place at the log server.
    pub(super) fn raise_want(&mut self, key: Key, version: Version) {
        let request = self.requests.get_mut(&key).expect("it waits for an answer");
        let (want, bytes_max) = match &mut request.ask {
            Ask::Pull { want, bytes_max, .. } => (want, Some(bytes_max)),
            Ask::Changes { find, .. } => (&mut find.want, None),
            other => panic!("{other:?} wants nothing"),
        };
        if *want >= version {
            return;
        }
        *want = version;
        // If the server has records, its response is already on the way, and this request gets them again.
        if let (Some(_), Some(bytes_max)) = (request.target.take(), bytes_max) {
            *bytes_max = REPEATED_PULL_BYTES_MAX.min(*bytes_max);
        }
        self.ready.insert(Item::Request(key));
    }

    /// Gives a new request the longer timeout that follows this many consecutive timeouts.
    pub(super) fn lengthen_patience(&mut self, key: Key, timeouts: u32) {
        let request = self.requests.get_mut(&key).expect("the caller has just asked it");
        request.timeouts = timeouts;
    }

    /// Stops retransmitting a request whose response has been announced.
    pub(super) fn await_announced(&mut self, cx: &Cx<'_>, key: Key) {
        let request = self.requests.get_mut(&key).expect("the caller has looked it up");
        request.is_announced = true;
        request.renew_patience(cx);
        self.alarms.set(Item::Request(key), request.wake(cx));
    }

    /// Forgets a request. A later response to it is ignored.
    pub(super) fn forget_request(&mut self, key: Key) -> Option<Request> {
        let request = self.requests.remove(&key)?;
        self.asked.remove(&request.number);
        self.alarms.clear(Item::Request(key));
        self.ready.remove(&Item::Request(key));
        Some(request)
    }

    /// Forgets a pull, and cancels it at the log server, which would otherwise hold it until it has new
    /// records.
    pub(super) fn withdraw_pull(&mut self, cx: &mut Cx<'_>, key: Key) {
        let Some(Request { mut ask, number, target, .. }) = self.forget_request(key) else {
            return;
        };
        match &mut ask {
            Ask::Pull { streams, bytes_max, .. } => (*streams, *bytes_max) = (Vec::new(), 0),
            Ask::Changes { find, .. } => find.wait_ms = 0,
            other => panic!("{other:?} is no pull"),
        }
        if let Some(target) = target.filter(|target| self.cluster.reaches(*target)) {
            cx.send(target, Epoch::ZERO, ask.message(number));
        }
    }

    pub(super) fn place_request(&mut self, cx: &mut Cx<'_>, key: Key) -> bool {
        let Some(request) = self.requests.get(&key) else { return true };
        let target = match &request.ask {
            Ask::ReadVersion => self.cluster.pick_proxy(cx.rng),
            Ask::Cluster | Ask::Status => self.cluster.any_node(cx.rng),
            Ask::ChangeMember { .. } | Ask::Configure(_) | Ask::Join(_) => {
                self.cluster.nth_node(request.rotation).map(|node| node.with_role(Role::Leader))
            }
            Ask::FindId { .. } => {
                let holders = self.cluster.holders(StreamId::IDS);
                let place = request.rotation % holders.len().max(1);
                holders.get(place).copied()
            }
            Ask::Rows(read) => {
                let servers = self.cluster.table_servers(read.table);
                if let Some(refusal) = self.unserved(request, read.table, &servers) {
                    self.deliver(cx, key, Reply::Refused(refusal));
                    return true;
                }
                request.pick_server(&servers)
            }
            Ask::Catalog(_) | Ask::Ledger(_) => {
                let is_new = match &request.ask {
                    Ask::Catalog(read) => read.selectors.iter().any(Selector::is_of_protocol_11),
                    _ => true,
                };
                let servers = self.cluster.catalog_servers();
                let Some(servers) = servers.filter(|_| !is_new || self.cluster.serves_prefixes())
                else {
                    let refusal =
                        Refusal::new(Code::Unsupported, "a node's release serves no lookups");
                    self.deliver(cx, key, Reply::Refused(refusal));
                    return true;
                };
                servers.get(request.rotation % servers.len().max(1)).copied()
            }
            fixed => fixed.fixed_target().filter(|at| self.cluster.reaches(*at)),
        };
        let Some(target) = target else {
            if request.ask.fixed_target().is_some() {
                self.deliver(cx, key, Reply::Lost);
                return true;
            }
            if let Some(deadline) = request.deadline {
                self.alarms.set(Item::Request(key), deadline);
            }
            return false;
        };
        self.send_request(cx, key, target);
        true
    }

    /// Why no node serves a read of rows. `None` while one may, even if it is not connected yet.
    fn unserved(
        &self,
        request: &Request,
        table: StreamId,
        servers: &[Endpoint],
    ) -> Option<Refusal> {
        let connected_count = self.cluster.holders(table).len();
        if servers.is_empty() && connected_count > 0 {
            return Some(Refusal::new(Code::Unsupported, "the nodes' release serves no tables"));
        }
        let (_, refusal) = request.refusals.last()?;
        let has_all =
            servers.len() == TABLE_SERVERS || connected_count == self.cluster.holder_count(table);
        (has_all && request.pick_server(servers).is_none()).then(|| refusal.clone())
    }

    fn send_request(&mut self, cx: &mut Cx<'_>, key: Key, target: Endpoint) {
        let request = self.requests.get_mut(&key).expect("the caller has looked it up");
        let before = request.target.replace(target);
        let is_lookup = request.ask.is_lookup();
        if before.is_none_or(|before| before != target && !is_lookup) {
            request.renew_patience(cx);
        } else {
            request.wait *= 2;
        }
        let wake = request.wake(cx);
        // A trim must reach every replica of the current epoch. It carries the client's epoch, so that log
        // servers can refuse a client with an outdated view.
        let epoch = match request.ask {
            Ask::Trim { .. } => self.cluster.epoch(),
            _ => Epoch::ZERO,
        };
        cx.send(target, epoch, request.ask.message(request.number));
        self.alarms.set(Item::Request(key), wake);
    }

    /// Restarts a request's timeout, as if it had just been sent.
    pub(super) fn renew_patience(&mut self, cx: &Cx<'_>, key: Key) {
        let request = self.requests.get_mut(&key).expect("the caller has just asked it");
        if request.target.is_some() {
            request.renew_patience(cx);
            self.alarms.set(Item::Request(key), request.wake(cx));
        }
    }

    pub(super) fn handle_request_alarm(&mut self, cx: &mut Cx<'_>, key: Key) {
        let Some(request) = self.requests.get_mut(&key) else { return };
        if request.deadline.is_some_and(|deadline| deadline <= cx.now) {
            let ms = cx.knobs.client_timeout_ms;
            let detail = format!("no response within client_timeout_ms ({ms})");
            let mut refusal = Refusal::new(Code::TimedOut, detail);
            if matches!(request.ask, Ask::ReadVersion) {
                refusal = self.cluster.explain(refusal);
            }
            // The other server has stayed out of reach, so a repeated read would end the same way.
            if let Ask::Rows(read) = &request.ask
                && request.pick_server(&self.cluster.table_servers(read.table)).is_none()
            {
                refusal = request.refusals.pop().map_or(refusal, |(_, last)| last);
            }
            return self.deliver(cx, key, Reply::Refused(refusal));
        }
        let given_up = request.patience(cx);
        if request.target.is_some() && cx.now.since(request.first_sent) >= given_up {
            request.timeouts += 1;
            if request.ask.fixed_target().is_some() {
                return self.deliver(cx, key, Reply::Late);
            }
            return self.retarget(cx, key, Duration::ZERO, true);
        }
        // Any node's response to a lookup will do, so a retransmission goes to the next one.
        if request.target.is_some() && request.ask.is_lookup() {
            request.rotation = request.rotation.wrapping_add(1);
        }
        // So will any proxy's read version, and the call would end before this request's timeout.
        let silence_max = Duration::from_millis(cx.knobs.client_timeout_ms) / PROXY_SILENCE_DIVISOR;
        if let (Ask::ReadVersion, Some(proxy)) = (&request.ask, request.target)
            && cx.now.since(request.first_sent) >= silence_max
        {
            self.suspect(proxy);
        }
        self.ready.insert(Item::Request(key));
    }

    /// The proxies of the last epoch have ended without a response, even where a new one has their address.
    /// Requests that they refused need not wait out their backoff either.
    pub(super) fn repeat_read_versions(&mut self, cx: &mut Cx<'_>) {
        let is_lost = |of: &Request| matches!(of.ask, Ask::ReadVersion);
        let lost = self.requests.iter().filter(|(_, request)| is_lost(request));
        for key in lost.map(|(key, _)| *key).collect::<Vec<_>>() {
            self.retarget(cx, key, Duration::ZERO, false);
        }
    }

    /// Only a serving leader confirms a change, and the recoveries that it causes can outlast one timeout.
    pub(super) fn extend_leader_requests(&mut self, cx: &Cx<'_>) {
        let deadline = cx.now.plus(Duration::from_millis(cx.knobs.client_timeout_ms));
        for request in self.requests.values_mut() {
            if request.ask.is_for_leader() && request.extension_count < EXTENSIONS_MAX {
                request.extension_count += 1;
                request.deadline = Some(deadline);
            }
        }
    }

    /// Retries at another target after `wait`. A request with a fixed target returns to its owner instead.
    fn retarget(&mut self, cx: &mut Cx<'_>, key: Key, wait: Duration, is_suspect: bool) {
        let request = self.requests.get_mut(&key).expect("the caller has looked it up");
        if request.ask.fixed_target().is_some() {
            return self.deliver(cx, key, Reply::Lost);
        }
        request.rotation = request.rotation.wrapping_add(1);
        // Use a new number, so that a late response from the old target is ignored: a read version must not
        // be older than its target's epoch.
        let (old, target) = (request.number, request.target.take());
        self.asked.remove(&old);
        let number = self.number_request();
        self.asked.insert(number, key);
        let request = self.requests.get_mut(&key).expect("still there");
        request.number = number;
        let mut wake = cx.now.plus(wait);
        if let Some(deadline) = request.deadline {
            wake = wake.min(deadline);
        }
        let is_for_proxy = matches!(request.ask, Ask::ReadVersion);
        if let Some(proxy) = target.filter(|_| is_for_proxy && is_suspect) {
            self.suspect(proxy);
        }
        self.alarms.set(Item::Request(key), wake);
    }

    /// Whether a request with this number is outstanding.
    pub(super) fn asks(&self, number: RequestId) -> bool {
        self.asked.contains_key(&number)
    }

    /// The key and owner of the outstanding request with this number.
    pub(super) fn asker(&self, number: RequestId) -> Option<(Key, Owner)> {
        let key = self.asked.get(&number)?;
        Some((*key, self.requests[key].owner))
    }

    pub(super) fn handle_answer(&mut self, cx: &mut Cx<'_>, number: RequestId, message: Message) {
        let Some(key) = self.asked.get(&number).copied() else { return };
        let Message::Refused(refused) = message else {
            return self.deliver(cx, key, Reply::Message(message));
        };
        let refusal = refused.refusal;
        let passes = self.cluster.note_refusal(&refusal) || refusal.code() == Code::Overloaded;
        let request = self.requests.get_mut(&key).expect("numbers lead to requests");
        if let (Ask::Rows(_), Some(server)) = (&request.ask, request.target)
            && is_not_served(refusal.code())
        {
            request.refusals.push((server.node, refusal));
            return self.retarget(cx, key, Duration::ZERO, false);
        }
        // Another replica may have the ids that this one could not read.
        let lacks_ids =
            matches!(request.ask, Ask::FindId { .. }) && refusal.code() == Code::Corrupt;
        request.damage_count += u32::from(lacks_ids);
        if !(passes || (lacks_ids && request.damage_count < DAMAGED_REPLIES_MAX)) {
            return self.deliver(cx, key, Reply::Refused(refusal));
        }
        if request.ask.is_for_leader() {
            if refusal.code() == Code::NotHere {
                return self.retarget(cx, key, ELSEWHERE_WAIT, false);
            }
            // The leader is recovering. Undo the rotation of `retarget`, to retry at the same node.
            request.rotation = request.rotation.wrapping_sub(1);
        }
        let wait = request.backoff.next(cx.knobs.client_backoff_ms_max, cx.rng);
        let wait = wait.max(Duration::from_millis(u64::from(refusal.retry_after_ms)));
        self.retarget(cx, key, wait, refusal.code() != Code::Overloaded);
    }

    /// Ends a request, and passes its outcome to its owner.
    pub(super) fn deliver(&mut self, cx: &mut Cx<'_>, key: Key, reply: Reply) {
        let Request { owner, ask, rotation, .. } =
            self.forget_request(key).expect("a request is answered once");
        if matches!(ask, Ask::Rows(_)) {
            let has_failed = !matches!(reply, Reply::Message(Message::Rows(_)));
            self.table_rotation = rotation.wrapping_add(has_failed.into());
        }
        if let Reply::Message(Message::ReadVersionReply(reply)) = &reply {
            self.cluster.replica_shortage = None;
            self.saw(reply.version, cx.now);
        }
        match owner {
            Owner::Call(call) => {
                let result = match reply {
                    Reply::Message(Message::ReadVersionReply(reply)) => {
                        Ok(Response::ReadVersion(reply.version))
                    }
                    Reply::Message(Message::ClusterView(view)) => Ok(Response::Cluster(*view)),
                    Reply::Message(Message::Rows(rows)) => Ok(Response::Rows(rows)),
                    Reply::Message(Message::Reserved(_)) => Ok(Response::Retained),
                    Reply::Message(Message::Joined(joined)) => Ok(Response::Joined(joined.node)),
                    Reply::Message(Message::MemberChanged(_)) => Ok(Response::MemberChanged),
                    Reply::Message(Message::StatusReply(reply)) => Ok(Response::Status(reply.json)),
                    other => Err(unexpected(other)),
                };
                self.complete(call, result);
            }
            Owner::Commit(key) => self.handle_commit_response(cx, key, reply),
            Owner::Operation(key) => self.handle_operation_response(cx, key, &ask, reply),
            Owner::Puller(puller, group) => self.handle_pulled(cx, puller, group, key, reply),
            Owner::Past(puller) => self.handle_past(cx, puller, reply),
            Owner::Floor => self.handle_id_read_version(cx, reply),
        }
    }

    /// Retargets the requests and pullers whose target is gone.
    pub(super) fn reroute(&mut self, cx: &mut Cx<'_>) {
        let cut: Vec<Key> = self
            .requests
            .iter()
            .filter(|(_, request)| match request.target {
                Some(target) => {
                    let is_proxy = matches!(request.ask, Ask::ReadVersion | Ask::Reserve { .. });
                    !self.cluster.reaches(target) || (is_proxy && !self.cluster.serves(target))
                }
                None => false,
            })
            .map(|(key, _)| *key)
            .collect();
        for key in cut {
            if self.requests.contains_key(&key) {
                self.retarget(cx, key, Duration::ZERO, false);
            }
        }
        self.reroute_pullers(cx);
    }
}

/// Whether a node's refusal of a read of rows says that it cannot serve the table.
#[must_use]
pub const fn is_not_served(code: Code) -> bool {
    matches!(
        code,
        Code::Unsupported | Code::DiskFull | Code::LimitExceeded | Code::Internal | Code::Corrupt
    )
}

/// Converts a refusal, a missing response or a response of the wrong type into an error.
pub(super) fn unexpected(reply: Reply) -> crate::Error {
    match reply {
        Reply::Refused(refusal) => refusal.into(),
        Reply::Lost => crate::Error::new(Code::TimedOut, "the connection to the server was lost"),
        Reply::Late => crate::Error::new(Code::TimedOut, "the server did not respond in time"),
        Reply::Message(message) => {
            let detail = format!("unexpected response {}", message.name());
            crate::Error::new(Code::Internal, detail)
        }
    }
}
