//! One node on real hardware: sockets, a log disk, a register and clocks around a `node::Node`.
//!
//! ```text
//!   connections --events--> +-------------------------------+ --submit--> disk thread (io_uring)
//!   disk thread --notify--> |  the loop: one task of one    | --ask-----> register thread
//!   register   --answers--> |  current-thread runtime       | --try_send-> connections
//!   sleep      -----------> |  inputs, then timers, outputs |
//!                           +-------------------------------+
//! ```
//!
//! The loop takes everything that waits, steps the node for each, and fires timers only then: what arrived in
//! one burst is in one batch. The outputs of a step are carried out in their order at once.

mod adopted;
mod ages;
mod audit;
mod certificate;
mod directory;
mod enforcer;
mod expiry;
mod gateway;
mod groups;
mod guard;
mod identity;
mod idle;
mod mesh;
mod monitor;
mod network;
mod nodes;
mod peers;
mod place;
mod purge;
mod register;
mod rejoin;
mod reload;
mod report;
mod tables;
mod timers;
mod watch;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use common::disk::{DiskCompletion, DiskRequest};
use common::register::RegisterAnswer;
use common::transport::tls::{ClientTls, DEVELOPMENT_NAME, Development, ServerTls};
use common::transport::{CloseCode, Event, NetworkThreads, QuicEndpoint};
use common::{Halt, Knobs, Note, Prng, Role, Time, WallTime};
use logserver::driver::{Driver, Options as DriverOptions};
use node::{Node, NodeEvent, NodeOutput, Readiness, Surroundings};
use sequencer::leader::Topology;
use tokio::sync::{Notify, mpsc};

use self::ages::AgesFile;
use self::enforcer::{EnforcerOptions, EnforcerThread};
use self::expiry::Expiries;
#[doc(hidden)]
pub use self::expiry::not_after;
#[doc(hidden)]
pub use self::gateway::GatewayOptions;
use self::guard::Guard;
use self::identity::Claim;
#[doc(hidden)]
pub use self::identity::{
    adopt_log, belong_to, check_format, create_identity, id_in_log, identity_of,
};
use self::idle::IdlePoll;
use self::mesh::Mesh;
use self::monitor::Monitor;
#[doc(hidden)]
pub use self::network::{CONNECTIONS_MAX, CONNECTIONS_MIN, NetworkOptions};
use self::peers::Peers;
pub use self::place::Place;
use self::register::RegisterThread;
#[doc(hidden)]
pub use self::rejoin::Rejoin;
use self::reload::Reloader;
#[doc(hidden)]
pub use self::reload::{Hangups, Loader, ReloadOptions};
use self::report::Meters;
use self::timers::Timers;
use crate::access::Access;
use crate::http::{HttpThread, StatusRequest};
use crate::register::{RegisterOptions, corruption};
pub use cli_support::layout::development_tls;
pub use cli_support::process;

type LocalBoxFuture<'a, T> = std::pin::Pin<Box<dyn Future<Output = T> + 'a>>;

/// Network events that one turn takes before timers get theirs.
const EVENTS_PER_TURN: usize = 64;
/// Requests that wait for room in the disk's driver: far above what the roles ask for at once.
const REQUESTS_HELD_MAX: usize = 65_536;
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
}

/// A node with its hardware, open but not running yet.
pub struct Host {
    node: Node,
    knobs: Knobs,
    rng: Prng,
    started: Instant,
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
    /// Above the driver, so that it has ended when the lock on the directory is released.
    register: Option<RegisterThread>,
    driver: Driver,
    disk_wake: Arc<Notify>,
    completions: Vec<DiskCompletion>,
    /// Requests that the disk has no room for yet.
    held: VecDeque<DiskRequest>,
    outputs: Vec<NodeOutput>,
    /// Something was sent in this turn.
    has_sent: bool,
    meters: Meters,
    monitor: Monitor,
    /// Ends with the host.
    http: Option<HttpThread>,
    requests: mpsc::Receiver<StatusRequest>,
    /// Started when the first epoch serves; ends with the host.
    enforcer: Option<EnforcerThread>,
    keeping: Option<EnforcerOptions>,
    gateway: Option<kafka_listener::Listener>,
    bound_gateway: Option<(kafka_listener::Bound, kafka_listener::Options)>,
    tls: ServerTls,
    reloader: Reloader,
    expiries: Expiries,
    own_client: (Vec<String>, client::ConnectOptions),
    halt: Option<Halt>,
    idle: IdlePoll,
    readiness: Readiness,
    next_tick: Instant,
}

impl Host {
    /// Opens the directory, the disk, the register and the socket. Needs a running tokio runtime.
    ///
    /// # Errors
    /// What can't be opened, and why.
    pub fn open(options: &HostOptions) -> Result<Self> {
        Self::open_with(options, &ServeOptions::default())
    }

    #[doc(hidden)]
    pub fn open_with(options: &HostOptions, serve: &ServeOptions) -> Result<Self> {
        // A newer format is refused before anything is changed.
        check_format(&options.directory)?;
        let ages = AgesFile::open(&options.directory)?;
        options.knobs.check().map_err(anyhow::Error::msg)?;
        let directory = &options.directory;
        directory::prepare(directory).with_context(|| directory.display().to_string())?;
        let disk_wake = Arc::new(Notify::new());
        let wake = Arc::clone(&disk_wake);
        // The driver's lock on its directory is the lock on the whole node: it comes first.
        let driver = Driver::open(
            &directory.join("log"),
            &options.disk,
            Arc::new(move || wake.notify_one()),
        )?;
        let mut rng = Prng::new(seed());
        let fresh = rng.next();
        let place = options.place.as_ref();
        let claim =
            place.map_or(Claim::Fresh(fresh), |place| Claim::Defined(place.node, &place.cluster));
        let peer = identity::begin_life(directory, claim)?;
        let register = options.register.as_ref();
        let register =
            register.map(|options| RegisterThread::start(options, directory)).transpose()?;
        let (tls, dialing) = match (place, &options.tls) {
            (Some(place), given) => {
                let (accepting, dialing) = place.tls(given.as_ref())?;
                (accepting, Some(dialing))
            }
            (None, Some(tls)) => (tls.clone(), None),
            (None, None) => (certificate::open(&development_tls(directory), &options.names)?, None),
        };
        let access = serve.access.as_ref();
        let tls = access.map(|access| access.trust(&tls)).transpose()?.unwrap_or(tls);
        let network @ NetworkOptions { connections_max, .. } = serve.network.within_open_files();
        let mut quic = common::transport::Options { connections_max, ..Default::default() };
        if place.is_some() {
            quic.attempt_deadline = NODE_DIAL_DEADLINE;
        }
        let mut own_tls = enforcer_tls(options, dialing.as_ref())?;
        if access.is_some() {
            // The node's certificate exempts its own clients from the policy.
            own_tls.identity = Some(tls.identity.clone());
        }
        let reloader = Reloader::start(serve, &tls, &own_tls, place)?;
        let bind = || QuicEndpoint::server(options.listen, &tls, dialing.as_ref(), quic.clone());
        let (endpoint, events) = network.bind(options.listen, bind)?;
        let network_threads = network.start_threads(&endpoint).context("network threads")?;
        let mut own_client = enforcer::own_client(
            own_tls,
            endpoint.local_addr().unwrap_or(options.listen),
            place.map(Place::addresses).unwrap_or_default(),
        );
        // Snapshot chunks and lists of tables must fit the node's limits.
        own_client.1.knobs.transaction_bytes_max = options.knobs.transaction_bytes_max;
        own_client.1.knobs.pull_streams_max = options.knobs.pull_streams_max;
        let guard = access.map(|access| Guard::start(access, own_client.clone())).transpose()?;
        let keeping = (!options.retention_pass.is_zero()).then(|| EnforcerOptions {
            node: peer.node,
            cluster: own_client.clone(),
            pass: options.retention_pass,
            pull_streams_max: options.knobs.pull_streams_max,
            ages,
            audit: audit::AuditRetention::new(peer.node, &options.knobs),
        });
        let mesh = place.map(|place| Mesh::new(peer, rng.next(), place.clone()));
        let topology = match place {
            None => Some(Topology::single(peer.node)),
            Some(place) => place.leads.clone(),
        };
        let register_tls = options.register.as_ref().and_then(|register| register.tls.as_ref());
        let expiries = Expiries::read(&tls, register_tls);
        let http_tls = serve.http_tls.then(|| tls.tcp_config_with_optional_client_auth());
        let http_tls = http_tls.transpose()?.map(Arc::new);
        let monitor = Monitor::new(options, serve, &own_client);
        let http = options
            .http
            .map(|listen| HttpThread::start(listen, http_tls, access, monitor.routes()));
        let (http, requests) = match http.transpose()? {
            Some((http, requests)) => (Some(http), requests),
            // Nobody asks.
            None => (None, mpsc::channel(1).1),
        };
        let address = place.and_then(|place| place.known(place.node));
        let address = address.map(|known| known.address.clone());
        let (cluster, addresses) =
            place.map(|place| (place.cluster.clone(), place.addresses())).unwrap_or_default();
        let mut node = Node::new(peer, topology);
        if let Some(place) = place {
            node = node.with_cluster_log(id_in_log(directory, peer.node)?);
            node = node.with_peers(place.nodes.iter().map(|known| known.id));
        }
        Ok(Self {
            node: node.of_cluster(cluster, addresses),
            mesh: mesh.transpose()?,
            watches: watch::Watches::default(),
            address,
            knobs: options.knobs.clone(),
            rng,
            started: Instant::now(),
            timers: Timers::default(),
            peers: Peers::new(
                peer,
                place.is_some_and(|place| place.nodes.len() > 1),
                guard,
                connections_max,
            ),
            endpoint,
            events,
            network,
            network_threads,
            driver,
            disk_wake,
            completions: Vec::new(),
            held: VecDeque::new(),
            register,
            outputs: Vec::new(),
            has_sent: false,
            meters: Meters::default(),
            monitor,
            http,
            requests,
            gateway: None,
            bound_gateway: None,
            tls,
            reloader,
            expiries,
            own_client,
            enforcer: None,
            keeping,
            halt: None,
            idle: IdlePoll::new(options.idle_poll),
            readiness: Readiness::default(),
            next_tick: Instant::now(),
        })
    }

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
        self.http.as_ref().map(HttpThread::address)
    }

    #[doc(hidden)]
    pub fn has_http_tls(&self) -> bool {
        self.http.as_ref().is_some_and(HttpThread::has_tls)
    }

    /// What the log disk runs on, for people.
    #[must_use]
    pub fn disk_info(&self) -> String {
        self.driver.info().to_string()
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
        self.listen_on_tcp();
        self.with_node(|node, s| node.start(s));
        loop {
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
            if serving.is_some() && self.node.serving_epoch().is_some() {
                self.start_gateway();
                self.announce(serving.take());
                self.keep_retention();
            }
            self.dial_nodes();
            let idle_since = Instant::now();
            self.tick(idle_since);
            let has_work = self.poll_for_work(idle_since).await;
            let timer = self.timers.next_at().map(|at| self.started + Duration::from_nanos(at.0));
            let dial = self.mesh.as_ref().and_then(Mesh::next_due);
            let next = timer.into_iter().chain(dial).chain([self.next_tick]).min();
            tokio::select! {
                biased;
                () = &mut stop, if stop_by.is_none() => {
                    stop_by = Some(Instant::now() + STOP_DEADLINE);
                    self.with_node(|node, s| node.shut_down(s));
                }
                () = sleep_until(stop_by), if stop_by.is_some() => {
                    let detail = "shutdown timed out".to_owned();
                    return Halt { reason: "stop_timed_out", detail };
                }
                Some(loaded) = self.reloader.next() => self.handle_reload(loaded),
                // Few come of these two, and a flood of the third must not hold them up.
                answer = next_answer(&mut self.register) => self.handle_register(answer),
                Some(request) = self.requests.recv() => request.answer(self.report()),
                names = guard::next_names(&mut self.peers.guard) => self.handle_names(names),
                Some(event) = self.events.recv() => self.handle_event(event),
                () = self.disk_wake.notified() => {}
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
        if now >= self.started + NODE_DIAL_DEADLINE {
            self.greet_waiting_clients();
        }
        if let Some(request) = self.readiness.poll(&self.node, self.now()) {
            self.peers.send(&request);
        }
        self.dial_due_watches(now);
        let is_waiting = self.driver.is_waiting_for_space();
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
    fn keep_retention(&mut self) {
        let Some(options) = self.keeping.take() else { return };
        match EnforcerThread::start(options) {
            Ok(enforcer) => self.enforcer = Some(enforcer),
            Err(error) => tracing::error!("retention is not enforced: {error:#}"),
        }
    }

    /// Looks for work for a moment before the loop sleeps: with few clients, being woken again and again
    /// takes as long as the flushes. Whether there is any.
    async fn poll_for_work(&mut self, since: Instant) -> bool {
        while !self.has_work() {
            if !self.idle.looks_on(since) {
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
        is_due || self.driver.has_completions() || !self.events.is_empty()
    }

    async fn close(&mut self, halt: &Halt) {
        self.enforcer = None;
        self.gateway = None;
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
        self.driver.drain(&mut completions);
        self.submit_held();
        for completion in completions.drain(..) {
            self.step(NodeEvent::Disk(completion));
        }
        self.completions = completions;
        if !self.driver.is_alive() {
            let detail = "a disk I/O thread has stopped".to_owned();
            self.halt.get_or_insert(Halt { reason: "disk_driver_ended", detail });
        }
    }

    /// Hands the disk what there is room for, in order; the rest goes when something is done.
    fn submit_held(&mut self) {
        while self.driver.has_room() {
            let Some(request) = self.held.pop_front() else { return };
            if let Err(error) = self.driver.submit(request) {
                let halt = Halt { reason: "disk_driver_refused", detail: error.to_string() };
                self.halt.get_or_insert(halt);
            }
        }
        if self.held.len() > REQUESTS_HELD_MAX {
            let detail = format!("{} requests wait for the disk", self.held.len());
            self.halt.get_or_insert(Halt { reason: "disk_driver_refused", detail });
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

    fn with_node(&mut self, run: impl FnOnce(&mut Node, &mut Surroundings<'_>)) {
        let mut outputs = std::mem::take(&mut self.outputs);
        let mut s = Surroundings {
            now: self.now(),
            wall: wall(),
            knobs: &self.knobs,
            rng: &mut self.rng,
            out: &mut outputs,
        };
        run(&mut self.node, &mut s);
        for output in outputs.drain(..) {
            self.carry_out(output);
        }
        self.outputs = outputs;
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
                self.held.push_back(request);
                self.submit_held();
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
            }
            NodeOutput::Mark(mark) => tracing::trace!(mark = mark.name()),
        }
    }

    fn now(&self) -> Time {
        Time(u64::try_from(self.started.elapsed().as_nanos()).expect("less than 584 years"))
    }
}

/// How the node connects to itself, and to the others of its cluster.
fn enforcer_tls(options: &HostOptions, dialing: Option<&ClientTls>) -> Result<ClientTls> {
    Ok(match (dialing, &options.tls) {
        (Some(dialing), _) => dialing.clone(),
        (None, Some(given)) => ClientTls {
            ca: given.identity.certificate.clone(),
            identity: Some(given.identity.clone()),
            server_name: Some(DEVELOPMENT_NAME.to_owned()),
            is_pinned: true,
        },
        (None, None) => {
            Development::open(&development_tls(&options.directory), &options.names)?.client()
        }
    })
}

#[doc(hidden)]
pub fn wall() -> WallTime {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    WallTime(u64::try_from(since.as_micros()).expect("less than 584,542 years"))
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

/// Randomness from the system, once: everything else is drawn from it.
#[doc(hidden)]
pub fn seed() -> u64 {
    use std::hash::{BuildHasher, Hasher};
    let hasher = std::hash::RandomState::new().build_hasher();
    hasher.finish() ^ wall().0.rotate_left(32) ^ u64::from(std::process::id())
}
