//! One node on real hardware: sockets, a log disk, a register and clocks around a `node::Node`.
//!
//! ```text
//!   connections --events--> +-------------------------------+ --submit--> disk thread (io_uring)
//!   disk thread --notify--> |  the loop: one task of one    | --ask-----> register thread
//!   register   --answers--> |  current-thread runtime       | --try_send-> connections
//!   sleep      -----------> |  inputs, then timers, outputs |
//!   proxy threads --jobs--> +-------------------------------+ --jobs----> proxy threads
//! ```
//!
//! The loop takes everything that waits, steps the node for each, and fires timers only then: what arrived in
//! one burst is in one batch. The outputs of a step are carried out in their order at once.

mod ages;
mod api;
mod archive;
mod audit;
mod certificate;
mod directory;
mod disk;
mod enforcer;
mod expiry;
mod gateway;
mod groups;
mod guard;
mod idle;
mod mesh;
mod monitor;
mod network;
mod nodes;
mod open;
mod peers;
mod proxy_threads;
mod purge;
mod register;
mod rejoin;
mod reload;
mod report;
mod table_reads;
mod tables;
mod throttle;
mod timers;
mod watch;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Result;
use common::disk::DiskCompletion;
use common::register::RegisterAnswer;
use common::transport::tls::ServerTls;
use common::transport::{CloseCode, Event, NetworkThreads, QuicEndpoint};
use common::{Halt, Knobs, Note, Prng, Role, Time, WallTime};
use logserver::driver::Options as DriverOptions;
use node::{Node, NodeEvent, NodeOutput, Readiness, Surroundings};
use tokio::sync::mpsc;

#[doc(hidden)]
pub use self::api::ApiOptions;
use self::archive::ArchiveThreads;
#[doc(hidden)]
pub use self::archive::{ArchiveOptions, SystemRuntime};
use self::disk::Disk;
use self::enforcer::{EnforcerOptions, EnforcerThread};
use self::expiry::Expiries;
#[doc(hidden)]
pub use self::gateway::GatewayOptions;
use self::idle::IdlePoll;
use self::mesh::Mesh;
use self::monitor::Monitor;
#[doc(hidden)]
pub use self::network::{CONNECTIONS_MAX, CONNECTIONS_MIN, NetworkOptions};
use self::peers::Peers;
use self::proxy_threads::ProxyThreads;
use self::register::RegisterThread;
#[doc(hidden)]
pub use self::rejoin::Rejoin;
use self::reload::Reloader;
#[doc(hidden)]
pub use self::reload::{Hangups, Loader, ReloadOptions};
use self::report::Meters;
use self::table_reads::TableReads;
use self::timers::Timers;
use crate::access::{Access, Revocation};
#[doc(hidden)]
pub use crate::clock::{seed, wall};
use crate::http::{StatusRequest, listener::Listener};
#[doc(hidden)]
pub use crate::identity::{
    adopt_log, belong_to, check_format, create_identity, id_in_log, identity_of,
};
pub use crate::member::place::Place;
use crate::own_client::OwnClient;
use crate::register::{RegisterOptions, corruption};
#[doc(hidden)]
pub use crate::validity::not_after;
pub use cli_support::layout::development_tls;
pub use cli_support::process;

type LocalBoxFuture<'a, T> = std::pin::Pin<Box<dyn Future<Output = T> + 'a>>;

/// Network events that one turn takes before timers get theirs.
const EVENTS_PER_TURN: usize = 64;
/// Timers that one turn fires before events get theirs.
const TIMERS_PER_TURN: usize = 256;
/// How long a stop may take before the process ends anyway.
const STOP_DEADLINE: Duration = Duration::from_secs(10);
/// How long the end waits for other nodes to take what was said to them last: that another one may lead.
const DRAIN_DEADLINE: Duration = Duration::from_millis(500);
/// How long one dial of a node takes at most. A node that starts meanwhile is not heard before the next.
const NODE_DIAL_DEADLINE: Duration = Duration::from_secs(1);

/// How to run a node.
#[derive(Clone, Debug)]
pub struct HostOptions {
    /// Where everything is kept.
    pub directory: PathBuf,
    /// Where clients connect; port 0 picks one.
    pub listen: SocketAddr,
    /// Limits and intervals.
    pub knobs: Knobs,
    /// The log disk.
    pub disk: DriverOptions,
    /// How long the loop looks for work before it sleeps, if it did not have to wait for much longer the last
    /// time: to be woken takes a good part of a flush. Zero: it sleeps at once.
    pub idle_poll: Duration,
    /// A real certificate; a development one is made when there is none.
    pub tls: Option<ServerTls>,
    /// Names and addresses that a development certificate also holds.
    pub names: Vec<String>,
    /// Where the cluster's register is; a node that has joined never asks it.
    pub register: Option<RegisterOptions>,
    /// Where health and metrics are served, if anywhere.
    pub http: Option<SocketAddr>,
    /// Between two passes over all cursors and policies; zero for none at all.
    pub retention_pass: Duration,
    /// The cluster that it is a node of; alone without one. Its certificate is in `tls` or in the definition.
    pub place: Option<Place>,
}

/// For Millrace's own crates. It may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use super::archive::has_archive;
}

/// What `millrace serve` sets besides [`HostOptions`], whose fields are fixed.
#[derive(Clone, Default)]
#[doc(hidden)]
pub struct ServeOptions {
    /// Serves HTTP over TLS, with the node's certificate.
    pub http_tls: bool,
    /// Shows records to everyone who reaches the HTTP listener.
    pub http_records: bool,
    pub reload: ReloadOptions,
    /// Without it, every client may do everything.
    pub access: Option<Access>,
    pub network: NetworkOptions,
    pub archive: Option<ArchiveOptions>,
}

/// A node with its hardware, open but not running yet.
pub struct Host {
    node: Node,
    knobs: Knobs,
    rng: Prng,
    started: Instant,
    /// While the frames of one read are handled, they share this reading of the clocks.
    read_at: Option<(Time, WallTime)>,
    timers: Timers,
    peers: Peers,
    mesh: Option<Mesh>,
    watches: watch::Watches,
    /// Where clients and nodes are told to connect; the socket's address without one.
    address: Option<String>,
    endpoint: QuicEndpoint,
    events: mpsc::Receiver<Event>,
    network: NetworkOptions,
    network_threads: NetworkThreads,
    proxy_threads: ProxyThreads,
    /// These two come before the disk, so that they have ended when the lock on the directory is released.
    register: Option<RegisterThread>,
    table_reads: TableReads,
    disk: Disk,
    completions: Vec<DiskCompletion>,
    outputs: Vec<NodeOutput>,
    /// Something was sent in this turn.
    has_sent: bool,
    meters: Meters,
    monitor: Monitor,
    /// Ends with the host.
    http: Option<Listener>,
    requests: mpsc::Receiver<StatusRequest>,
    /// Started when the first epoch serves; ends with the host.
    enforcer: Option<EnforcerThread>,
    enforcer_options: Option<EnforcerOptions>,
    archive: Option<ArchiveThreads>,
    api: Option<Listener>,
    gateway: Option<kafka_listener::Listener>,
    bound_gateway: Option<(kafka_listener::Bound, kafka_listener::Options)>,
    tls: ServerTls,
    reloader: Reloader,
    revocation: Revocation,
    expiries: Expiries,
    own_client: OwnClient,
    halt: Option<Halt>,
    idle: IdlePoll,
    readiness: Readiness,
    next_tick: Instant,
}

impl Host {
    /// Where clients connect: as the cluster's definition has it, or the socket's address.
    ///
    /// # Errors
    /// When the system does not say.
    pub fn address(&self) -> std::io::Result<String> {
        match &self.address {
            Some(address) => Ok(address.clone()),
            None => Ok(self.endpoint.local_addr()?.to_string()),
        }
    }

    /// Where HTTP is served.
    #[must_use]
    pub fn http_address(&self) -> Option<SocketAddr> {
        self.http.as_ref().map(Listener::address)
    }

    #[doc(hidden)]
    pub fn has_http_tls(&self) -> bool {
        self.http.as_ref().is_some_and(Listener::has_tls)
    }

    /// What the log disk runs on, for people.
    #[must_use]
    pub fn disk_info(&self) -> String {
        self.disk.driver().info().to_string()
    }

    /// Runs until the node halts. `stop` asks for an end in good order; the halt's reason is then `stopped`.
    /// `serving` is called once, when the first epoch serves.
    pub async fn run(mut self, stop: impl Future<Output = ()>, serving: impl FnOnce(&str)) -> Halt {
        self.run_loop(stop, serving).await
    }

    /// Like [`Host::run`], but the directory stays locked afterwards. The boxes make this crate compile the
    /// loop, so it is optimised even where the caller is not.
    #[doc(hidden)]
    #[inline(never)]
    pub fn run_until_halt<'a>(
        &'a mut self,
        stop: LocalBoxFuture<'a, ()>,
        serving: Box<dyn FnOnce(&str) + 'a>,
    ) -> LocalBoxFuture<'a, Halt> {
        Box::pin(self.run_loop(stop, serving))
    }

    async fn run_loop(
        &mut self,
        stop: impl Future<Output = ()>,
        serving: impl FnOnce(&str),
    ) -> Halt {
        let mut stop = std::pin::pin!(stop);
        let (mut stop_by, mut serving) = (None, Some(serving));
        let mut is_stopping = false;
        self.recognize_members();
        self.listen_on_tcp();
        self.with_node(|node, s| node.start(s));
        loop {
            self.collect_proxy_jobs();
            self.take_completions();
            self.take_events();
            // Answers leave before consumers are served, which a timer asks for; and what has come meanwhile
            // is on its way to the disk before that.
            if self.flush_sent().await {
                self.take_completions();
                self.take_events();
                self.flush_sent().await;
            }
            self.fire_timers();
            if let Some(halt) = self.halt.take() {
                self.close(&halt).await;
                return halt;
            }
            if serving.is_some() && self.node.serving_epoch().is_some() && self.poll_archive_start()
            {
                self.start_gateway();
                self.table_reads.until_serving = None;
                self.announce(serving.take());
                self.start_enforcer();
            }
            if is_stopping && stop_by.is_none() && self.poll_archive_stop() {
                stop_by = Some(Instant::now() + STOP_DEADLINE);
                self.with_node(|node, s| node.shut_down(s));
                continue;
            }
            self.dial_nodes();
            let idle_since = Instant::now();
            self.tick(idle_since);
            self.start_proxy_jobs();
            self.send_archive_requests();
            let delayed = self.peers.send_delayed(idle_since);
            let has_work = self.poll_for_work(idle_since).await;
            let timer = self.timers.next_at().map(|at| self.started + Duration::from_nanos(at.0));
            let dial = self.mesh.as_ref().and_then(Mesh::next_due);
            let next = timer.into_iter().chain(dial).chain(delayed).chain([self.next_tick]).min();
            tokio::select! {
                biased;
                () = &mut stop, if !is_stopping => is_stopping = true,
                () = sleep_until(stop_by), if stop_by.is_some() => {
                    let detail = "shutdown timed out".to_owned();
                    return Halt { reason: "stop_timed_out", detail };
                }
                Some(loaded) = self.reloader.next() => self.handle_reload(loaded),
                // Few come of these two, and a flood of the third must not hold them up.
                answer = next_answer(&mut self.register) => self.handle_register(answer),
                Some(request) = self.requests.recv() => request.answer(self.report()),
                names = guard::next_names(&mut self.peers.guard) => self.handle_names(names),
                Some(rows) = self.table_reads.responses.recv() => self.send_rows(rows),
                Some(event) = archive::next_event(&mut self.archive) => self.handle_archive_event(event),
                Some(event) = self.events.recv() => self.handle_event(event),
                () = self.disk.completed() => {}
                () = self.proxy_threads.finished(), if self.proxy_threads.is_running() => {}
                () = std::future::ready(()), if has_work => {}
                () = sleep_until(next) => {}
            }
            self.idle.waited(idle_since);
        }
    }

    /// The shell's own periodic work, when it is due.
    fn tick(&mut self, now: Instant) {
        if now < self.next_tick {
            return;
        }
        self.next_tick = now + Readiness::INTERVAL;
        self.expiries.warn(now);
        let throttles = self.peers.all_mut().flat_map(|known| &mut known.throttle);
        throttles.for_each(|throttle| throttle.forget_lost_pulls(now));
        if now >= self.started + NODE_DIAL_DEADLINE {
            self.greet_waiting_clients();
        }
        if let Some(request) = self.readiness.poll(&self.node, self.now()) {
            self.peers.send(&request);
        }
        self.dial_due_watches(now);
        let is_waiting = self.disk.driver().is_waiting_for_space();
        self.with_node(|node, s| node.set_waiting_for_space(s, is_waiting));
        self.monitor_tick(now);
    }

    /// Lets the connections send, if they have anything.
    async fn flush_sent(&mut self) -> bool {
        let has_sent = std::mem::take(&mut self.has_sent);
        if has_sent {
            tokio::task::yield_now().await;
        }
        has_sent
    }

    /// Says once that the first epoch serves, and where.
    fn announce(&self, serving: Option<impl FnOnce(&str)>) {
        if let (Some(serving), Ok(address)) = (serving, self.address()) {
            serving(&address);
        }
    }

    /// From the first epoch on, retention is enforced.
    fn start_enforcer(&mut self) {
        let Some(options) = self.enforcer_options.take() else { return };
        match EnforcerThread::start(options) {
            Ok(enforcer) => self.enforcer = Some(enforcer),
            Err(error) => tracing::error!("retention is not enforced: {error:#}"),
        }
    }

    /// Looks for work for a moment before the loop sleeps: with few clients, being woken again and again
    /// takes as long as the flushes. Whether there is any.
    async fn poll_for_work(&mut self, since: Instant) -> bool {
        while !self.has_work() {
            if self.proxy_threads.is_running() || !self.idle.looks_on(since) {
                return false;
            }
            // The connections' tasks get their turn; if nothing came of it, whoever else wants the core.
            tokio::task::yield_now().await;
            if !self.has_work() {
                let given = Instant::now();
                std::thread::yield_now();
                self.idle.gave_way(given);
            }
        }
        true
    }

    fn has_work(&self) -> bool {
        let is_due = self.timers.next_at().is_some_and(|at| at <= self.now());
        is_due
            || self.disk.driver().has_completions()
            || !self.events.is_empty()
            || !self.table_reads.responses.is_empty()
    }

    async fn close(&mut self, halt: &Halt) {
        self.enforcer = None;
        self.archive = None;
        self.gateway = None;
        self.api = None;
        let mut drains = tokio::task::JoinSet::new();
        for connection in self.peers.nodes() {
            let (connection, reason) = (connection.clone(), halt.reason);
            drains.spawn(async move {
                connection.drain(CloseCode::SHUTDOWN, reason, DRAIN_DEADLINE).await
            });
        }
        while drains.join_next().await.is_some() {}
        self.endpoint.close(CloseCode::SHUTDOWN, halt.reason);
        self.endpoint.wait_idle(Duration::from_millis(500)).await;
    }

    fn take_completions(&mut self) {
        let mut completions = std::mem::take(&mut self.completions);
        let submitted = self.disk.drain(&mut completions);
        self.halt_on_error(submitted);
        for completion in completions.drain(..) {
            self.step(NodeEvent::Disk(completion));
        }
        self.completions = completions;
        self.halt_on_error(self.disk.check_alive());
    }

    /// The first reason to halt stays.
    fn halt_on_error(&mut self, result: Result<(), Halt>) {
        if let Err(halt) = result {
            self.halt.get_or_insert(halt);
        }
    }

    /// Retrying cannot cure a corrupt register. Health probes do not come here, so a live epoch continues.
    fn handle_register(&mut self, answer: RegisterAnswer) {
        let Some(what) = corruption(&answer.outcome) else {
            return self.step(NodeEvent::Register(answer));
        };
        let detail = format!("{what}; stop all nodes and run `millrace cluster recover`");
        self.halt.get_or_insert(Halt { reason: "corrupt_register", detail });
    }

    fn take_events(&mut self) {
        for _ in 0..EVENTS_PER_TURN {
            let Ok(event) = self.events.try_recv() else { return };
            self.handle_event(event);
        }
    }

    fn fire_timers(&mut self) {
        // What a timer asks for behind its step has to wait for whatever has come meanwhile.
        let now = self.now();
        for _ in 0..TIMERS_PER_TURN {
            let Some(key) = self.timers.take_due(now) else { return };
            if key.role == Role::Node {
                self.node.set_cpu_time(Duration::from_micros(process::cpu_us()));
            }
            self.step(NodeEvent::Timer(key));
        }
    }

    fn step(&mut self, event: NodeEvent) {
        self.with_node(|node, s| node.step(s, event));
    }

    fn with_node<T>(&mut self, run: impl FnOnce(&mut Node, &mut Surroundings<'_>) -> T) -> T {
        let mut outputs = std::mem::take(&mut self.outputs);
        let (now, wall) = self.read_at.unwrap_or_else(|| (self.now(), wall()));
        let mut s =
            Surroundings { now, wall, knobs: &self.knobs, rng: &mut self.rng, out: &mut outputs };
        let result = run(&mut self.node, &mut s);
        for output in outputs.drain(..) {
            self.carry_out(output);
        }
        self.outputs = outputs;
        result
    }

    fn carry_out(&mut self, output: NodeOutput) {
        match output {
            NodeOutput::Send(envelope) => {
                self.has_sent = true;
                self.peers.send(&envelope);
            }
            NodeOutput::Arm { key, at } => self.timers.arm(key, at),
            NodeOutput::Disarm(key) => self.timers.disarm(key),
            NodeOutput::Disk(request) => {
                let submitted = self.disk.submit(request);
                self.halt_on_error(submitted);
            }
            NodeOutput::Register(request) => {
                let asked = self.register.as_mut().map(|register| register.ask(request));
                if !matches!(asked, Some(Ok(()))) {
                    let detail = "the register thread has stopped".to_owned();
                    self.halt.get_or_insert(Halt { reason: "register_ended", detail });
                }
            }
            NodeOutput::Halt(halt) => {
                self.halt.get_or_insert(halt);
            }
            NodeOutput::Note(by, note) => {
                if let Note::Warning { code, detail } = &note {
                    tracing::warn!(?by, code, "{detail}");
                }
                if let Note::RoleChanged { role: Role::Proxy(index), began: true, .. } = note {
                    self.make_room_for_proxy(index);
                }
                self.meters.count(by, &note);
                self.monitor.note(&note);
            }
            NodeOutput::Members(joined) => {
                if let Some(mesh) = &mut self.mesh {
                    mesh.take_joined(&joined);
                }
                self.recognize_members();
            }
            NodeOutput::Mark(mark) => tracing::trace!(mark = mark.name()),
        }
    }

    fn now(&self) -> Time {
        if let Some((now, _)) = self.read_at {
            return now;
        }
        Time(u64::try_from(self.started.elapsed().as_nanos()).expect("less than 584 years"))
    }
}

/// The register's next answer; never, where there is no register.
async fn next_answer(register: &mut Option<RegisterThread>) -> RegisterAnswer {
    match register {
        Some(register) => register.answer().await,
        None => std::future::pending().await,
    }
}

async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at.into()).await,
        None => std::future::pending().await,
    }
}
