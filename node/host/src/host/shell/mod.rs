//! The event loop, which moves inputs and actions between the node and the other parts.
//!
//! ```text
//!   connections --events--> +-------------------------------+ --submit--> disk thread (io_uring)
//!   disk thread --notify--> |  the loop: one task of one    | --ask-----> register thread
//!   register   --answers--> |  current-thread runtime       | --try_send-> connections
//!   sleep      -----------> |  inputs, then timers, actions |
//!   workers    --results--> +-------------------------------+ --jobs----> workers
//! ```
//!
//! The loop takes what waits, up to a limit, steps the node for each, and fires timers only then: what
//! arrived in one burst is in one batch. The actions of a step are carried out in their order at once.

mod cluster;
mod dispatch;
mod large;
mod nodes;
mod observe;
mod open;
mod released_readers;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use client::internal::run_ready_tasks;
use common::archive::Response;
use common::catalog::Catalog;
use common::internal::Feature;
use common::register::{RegisterAnswer, RegisterState};
use common::transport::{CloseCode, Event};
use common::wire::Envelope;
use common::{Epoch, Halt, Message, Note, Role, Time};
use futures_util::future::LocalBoxFuture;
use node::Readiness;
use node::internal::{Action, Input};

use self::large::{Done, Jobs};
use super::catalog_file::CatalogFile;
use super::client_queue::ClientQueue;
use super::credentials::Credentials;
use super::damage_file::DamageFile;
use super::decoder::{Decoder, Request};
use super::disk::Disk;
use super::idle::IdlePoll;
use super::machine::Machine;
use super::mesh::Mesh;
use super::monitor::Monitor;
use super::network::{NODE_DIAL_DEADLINE, Network};
use super::peers::Peers;
use super::process;
use super::register::RegisterThread;
use super::rejoin::RefusedNode;
use super::reload::Loaded;
use super::report::Meters;
use super::service::ServiceEvent;
use super::services::{Listeners, Services};
use super::timers::Timers;
use super::watch::Watches;
use crate::register::corruption;

/// How long a [`Phase`] goes on before the others and the timers get their turn.
const PHASE_MAX: Duration = Duration::from_millis(2);
/// Timers that one turn fires before events get theirs.
const TIMERS_PER_TURN: usize = 256;
/// With so many open commits, the main thread gives its TCP connections to the network threads.
const BUSY_COMMITS_MIN: usize = 32;
/// A loop that always has work still receives this often.
const POLL_INTERVAL_MAX: Duration = Duration::from_micros(500);
/// How long a stop may take before the process ends anyway.
const STOP_DEADLINE: Duration = Duration::from_secs(10);
/// How long the end waits for other nodes to take what was said to them last: that another one may lead.
const DRAIN_DEADLINE: Duration = Duration::from_millis(500);

/// A node with everything that does its I/O.
#[doc(hidden)]
pub struct Shell {
    machine: Machine,
    timers: Timers,
    peers: Peers,
    /// `None` on a standalone node.
    mesh: Option<Mesh>,
    watches: Watches,
    network: Network,
    client_queue: ClientQueue,
    decoder: Decoder,
    jobs: Jobs,
    /// These two come before the disk, so that they have ended when the lock on the directory is released.
    register: Option<RegisterThread>,
    services: Services,
    catalog_file: CatalogFile,
    damage_file: DamageFile,
    directory: PathBuf,
    /// The log's copy of the register, while it cannot be written.
    unstored_copy: Option<RegisterState>,
    disk: Disk,
    credentials: Credentials,
    meters: Meters,
    monitor: Monitor,
    idle: IdlePoll,
    /// A reused buffer. It is empty between steps.
    actions: Vec<Action>,
    /// Something was sent in this turn.
    has_sent: bool,
    /// When the loop last let the runtime poll the sockets.
    polled_at: Instant,
    halt: Option<Halt>,
    next_tick: Instant,
}

/// What has ended the loop's wait.
enum Woken {
    Reload(Loaded),
    Register(RegisterAnswer),
    Service(ServiceEvent),
    Worker(Done),
    Network(Event),
}

/// A part of a turn: receiving packets, or handling the messages of nodes or of clients.
struct Phase(Instant);

impl Shell {
    /// Runs until the node halts. `stop` asks for a graceful end, and `serving` is called when the first
    /// epoch serves. The boxes make this crate compile the loop, so it is optimised even where the caller is
    /// not.
    #[inline(never)]
    pub fn run<'a>(
        &'a mut self,
        stop: LocalBoxFuture<'a, ()>,
        serving: Box<dyn FnOnce(&str) + 'a>,
    ) -> LocalBoxFuture<'a, Halt> {
        Box::pin(self.run_loop(stop, serving))
    }

    /// Where native clients connect.
    pub fn address(&self) -> std::io::Result<String> {
        self.network.address()
    }

    pub fn listeners(&self) -> Listeners {
        self.services.listeners()
    }

    pub fn disk_info(&self) -> String {
        self.disk.driver().info().to_string()
    }

    pub fn refused_node(&self) -> RefusedNode {
        let peers = self.mesh.iter().flat_map(Mesh::nodes).cloned().collect();
        RefusedNode { me: self.peers.me, peers, was_serving: self.machine.is_serving() }
    }

    pub(super) async fn run_loop(
        &mut self,
        stop: impl Future<Output = ()>,
        serving: impl FnOnce(&str),
    ) -> Halt {
        let mut stop = std::pin::pin!(stop);
        let (mut stop_by, mut serving) = (None, Some(serving));
        let mut is_stopping = false;
        let mut alarm = std::pin::pin!(tokio::time::sleep_until(self.next_tick.into()));
        self.peers.recognize_members(self.mesh.as_ref());
        self.network.listen_on_tcp(self.services.gateway_address());
        self.apply_settings();
        self.step(Input::Start);
        let mut turn_began = Instant::now();
        loop {
            self.take_built_blocks();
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
            if serving.is_some() && self.machine.is_serving() && self.start_services() {
                self.announce(serving.take());
            }
            if is_stopping && stop_by.is_none() && self.poll_services_stop() {
                stop_by = Some(Instant::now() + STOP_DEADLINE);
                self.step(Input::ShutDown);
                continue;
            }
            self.dial_nodes();
            let idle_since = Instant::now();
            self.meters.note_step(idle_since, idle_since - turn_began);
            self.tick(idle_since);
            if self.jobs.has_block_threads() {
                self.step(Input::DispatchBlockJobs);
            }
            if self.network.has_threads() {
                self.network.endpoint().set_busy(self.is_busy());
            }
            if self.services.archive.is_some() {
                self.step(Input::DispatchArchiveRequests);
            }
            let delayed = self.peers.send_delayed(idle_since);
            let has_work = self.poll_for_work(idle_since).await;
            let timer = self.timers.next_at().map(|at| self.machine.instant_of(at));
            let dial = self.mesh.as_ref().and_then(Mesh::next_due);
            let next =
                timer.into_iter().chain(dial).chain(delayed).fold(self.next_tick, Instant::min);
            // Setting it can cost two system calls, so it may ring early.
            if !has_work && (alarm.is_elapsed() || next < alarm.deadline().into_std()) {
                alarm.as_mut().reset(next.into());
            }
            let woken = tokio::select! {
                biased;
                () = &mut stop, if !is_stopping => {
                    is_stopping = true;
                    None
                }
                () = sleep_until(stop_by), if stop_by.is_some() => {
                    let detail = "shutdown timed out".to_owned();
                    return Halt { reason: "stop_timed_out", detail };
                }
                Some(loaded) = self.credentials.next_reload() => Some(Woken::Reload(loaded)),
                // A flood of network events must not delay these.
                answer = next_answer(&mut self.register) => Some(Woken::Register(answer)),
                event = self.services.next_event() => Some(Woken::Service(event)),
                Some(done) = self.jobs.next() => Some(Woken::Worker(done)),
                Some(event) = self.network.events.recv() => Some(Woken::Network(event)),
                () = self.disk.completed() => None,
                () = std::future::ready(()), if has_work => None,
                () = &mut alarm => None,
            };
            turn_began = Instant::now();
            match woken {
                Some(Woken::Reload(loaded)) => self.handle_reload(loaded),
                Some(Woken::Register(answer)) => self.handle_register(answer),
                Some(Woken::Service(event)) => self.handle_service_event(event),
                Some(Woken::Worker(done)) => self.handle_done(done),
                Some(Woken::Network(event)) => self.handle_event(event),
                None => {}
            }
            self.idle.waited(idle_since);
            if !has_work {
                self.polled_at = Instant::now();
            }
        }
    }

    /// The shell's own periodic work, when it is due.
    fn tick(&mut self, now: Instant) {
        if now < self.next_tick {
            return;
        }
        self.next_tick = now + Readiness::INTERVAL;
        self.credentials.warn_of_expiry(now);
        let throttles = self.peers.all_mut().flat_map(|known| &mut known.throttle);
        throttles.for_each(|throttle| throttle.forget_lost_pulls(now));
        if now >= self.machine.instant_of(Time::ZERO) + NODE_DIAL_DEADLINE {
            self.greet_waiting_clients();
        }
        if let Some(request) = self.machine.poll_readiness() {
            self.peers.send(&request);
        }
        self.dial_due_watches(now);
        self.take_register_probe();
        let is_waiting = self.disk.driver().is_waiting_for_space();
        self.step(Input::WaitingForSpace(is_waiting));
        if self.disk.take_measurement_due(now) {
            self.step(Input::MeasureSpace);
        }
        if self.monitor.take_due(now) {
            self.observe(now);
            self.retry_register_copy();
        }
        self.services.share_catalog(self.machine.node());
        self.decoder.set_catalog(self.catalog());
        self.share_checker();
        if let Some(snapshot) = self.machine.catalog_snapshot() {
            self.catalog_file.save_if_due(snapshot);
        }
        for poll in self.monitor.polls(now, self.peers.me.endpoint(Role::Node)) {
            self.peers.send(&poll);
        }
    }

    /// Empty until the node has loaded it.
    fn catalog(&self) -> Catalog {
        node::internal::catalog(self.machine.node()).map(|of| of.catalog).unwrap_or_default()
    }

    fn share_checker(&self) {
        self.peers.guard.iter().for_each(|guard| self.decoder.set_checker(guard.checker()));
    }

    /// Lets the connections send and receive. Returns whether they had anything to send.
    async fn flush_sent(&mut self) -> bool {
        let has_sent = std::mem::take(&mut self.has_sent);
        if self.polled_at.elapsed() > POLL_INTERVAL_MAX {
            tokio::task::yield_now().await;
            self.polled_at = Instant::now();
        } else if has_sent {
            // Over QUIC, a frame passes two tasks.
            run_ready_tasks().await;
            run_ready_tasks().await;
        }
        // Heartbeats share the socket with the clients, so no queue may form there.
        if self.network.endpoint().has_unread_packets() {
            let phase = Phase::begin();
            while self.network.endpoint().has_unread_packets() && !phase.is_over() {
                run_ready_tasks().await;
            }
        }
        has_sent
    }

    /// Says once that the first epoch serves, and where.
    fn announce(&self, serving: Option<impl FnOnce(&str)>) {
        if let (Some(serving), Ok(address)) = (serving, self.address()) {
            serving(&address);
        }
    }

    /// Returns false while the archive's location is being checked.
    fn start_services(&mut self) -> bool {
        if let Some(archive) = &mut self.services.archive {
            if !archive.poll_start(self.machine.node()) {
                return false;
            }
            // The archiver must know of this node's evictions.
            self.observe(Instant::now());
        }
        self.services.share_catalog(self.machine.node());
        let started = self.services.all().try_for_each(|service| service.serve());
        self.halt_on_error(started);
        true
    }

    /// Whether the node may shut down. Until then, the archive needs recent reports of the other nodes.
    fn poll_services_stop(&mut self) -> bool {
        let is_drained = self.services.poll_api_stop();
        let Some(archive) = &mut self.services.archive else { return is_drained };
        // A single node must archive the API's last commits. In a cluster the other nodes do that, and if
        // all of them stop, they must hear of it at once.
        if !is_drained && self.mesh.is_none() {
            return false;
        }
        let is_done =
            archive.poll_stop(self.machine.node()) && (is_drained || archive.refuses_commits());
        if !is_done {
            self.monitor.refresh_soon();
        }
        is_done
    }

    fn handle_service_event(&mut self, event: ServiceEvent) {
        match event {
            ServiceEvent::Status(request) => request.answer(self.report()),
            ServiceEvent::Names(found) => {
                let guard = self.peers.guard.as_mut().expect("only a guard looks names up");
                let held = guard.finish_lookup(found);
                self.share_checker();
                self.authorize(held);
            }
            ServiceEvent::Responses(responses) => {
                let from = self.peers.me.endpoint(Role::Node);
                for (to, message) in responses {
                    self.peers.send(&Envelope { from, to, epoch: Epoch::ZERO, message });
                }
                self.has_sent = true;
            }
            ServiceEvent::Checked(id, envelope) => {
                self.dispatch_checked(Request::unchecked(id, *envelope))
            }
            ServiceEvent::Archive(id, mut response) => {
                // An older node could not copy or serve a stream with evictions.
                if let Response::Checked(_, evictions) = &mut response
                    && !self.feature_level().has(Feature::Evictions)
                {
                    evictions.clear();
                }
                self.step(Input::Archive(id, response));
            }
            ServiceEvent::Progress => {}
            ServiceEvent::Halt(halt) => self.halt_on_error(Err(halt)),
        }
    }

    fn handle_reload(&mut self, loaded: Loaded) {
        let services = self.services.all().collect();
        self.credentials.replace(loaded, &self.network, self.mesh.as_mut(), services);
    }

    fn is_busy(&self) -> bool {
        self.jobs.is_building_blocks()
            || node::internal::open_commit_count(self.machine.node()) >= BUSY_COMMITS_MIN
    }

    /// Looks for work for a moment before the loop sleeps: with few clients, being woken again and again
    /// takes as long as the flushes. Whether there is any.
    async fn poll_for_work(&mut self, since: Instant) -> bool {
        while !self.has_work() {
            if self.jobs.is_building_blocks() || !self.idle.looks_on(since) {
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
        let is_due = self.timers.next_at().is_some_and(|at| at <= self.machine.now());
        is_due
            || self.disk.driver().has_completions()
            || !self.network.events.is_empty()
            || !self.client_queue.is_empty()
            || self.services.tables.has_responses()
    }

    async fn close(&mut self, halt: &Halt) {
        self.save_damage();
        self.services.stop_writers();
        let mut drains = tokio::task::JoinSet::new();
        for connection in self.peers.nodes() {
            let (connection, reason) = (connection.clone(), halt.reason);
            drains.spawn(async move {
                connection.drain(CloseCode::SHUTDOWN, reason, DRAIN_DEADLINE).await
            });
        }
        while drains.join_next().await.is_some() {}
        self.network.endpoint().close(CloseCode::SHUTDOWN, halt.reason);
        self.network.endpoint().wait_idle(Duration::from_millis(500)).await;
    }

    fn take_completions(&mut self) {
        let submitted = self.disk.drain();
        self.halt_on_error(submitted);
        while let Some(completion) = self.disk.next_completion() {
            self.step(Input::Disk(completion));
        }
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
            return self.step(Input::Register(answer));
        };
        let detail = format!("{what}; stop all nodes and run `millrace cluster recover`");
        self.halt.get_or_insert(Halt { reason: "corrupt_register", detail });
    }

    fn fire_timers(&mut self) {
        // What a timer asks for behind its step has to wait for whatever has come meanwhile.
        let now = self.machine.now();
        for _ in 0..TIMERS_PER_TURN {
            let Some(key) = self.timers.take_due(now) else { return };
            if key.role == Role::Node {
                self.step(Input::CpuTime(Duration::from_micros(process::cpu_us())));
            }
            self.step(Input::Timer(key));
        }
    }

    fn take_register_probe(&mut self) {
        if let Some(value) = self.register.as_ref().and_then(RegisterThread::take_probed) {
            self.step(Input::RegisterProbe(value.into()));
        }
    }

    fn step(&mut self, input: Input) {
        let mut actions = std::mem::take(&mut self.actions);
        self.machine.step(input, &mut actions);
        for action in actions.drain(..) {
            self.carry_out(action);
        }
        self.actions = actions;
    }

    fn carry_out(&mut self, action: Action) {
        match action {
            Action::Send(mut envelope) => {
                self.has_sent = true;
                if let Message::Described(described) = &mut envelope.message
                    && self
                        .peers
                        .client_protocol(envelope.to)
                        .is_some_and(released_readers::is_released)
                    && let Some(catalog) = node::internal::catalog(self.machine.node())
                {
                    released_readers::show_replacements(&catalog, described);
                }
                self.send_or_downgrade(envelope);
            }
            Action::Arm { key, at } => self.timers.arm(key, at),
            Action::Disarm(key) => self.timers.disarm(key),
            Action::Disk(request) => {
                let submitted = self.disk.submit(request);
                self.halt_on_error(submitted);
            }
            Action::Register(request) => {
                let asked = self.register.as_mut().map(|register| register.ask(request));
                if !matches!(asked, Some(Ok(()))) {
                    let detail = "the register thread has stopped".to_owned();
                    self.halt.get_or_insert(Halt { reason: "register_ended", detail });
                }
            }
            Action::Archive(id, request) => {
                let archive =
                    self.services.archive.as_ref().expect("requests are dispatched for it");
                self.halt_on_error(archive.submit(id, *request));
            }
            Action::BlockJob(job) => self.build_blocks(*job),
            Action::Halt(halt) => {
                self.halt.get_or_insert(halt);
            }
            Action::Note(by, note) => {
                if let Note::Warning { code, detail } = &note {
                    tracing::warn!(?by, code, "{detail}");
                }
                if let Note::RoleChanged { role: Role::Proxy(index), began: true, .. } = note {
                    self.make_room_for_proxy(index);
                }
                self.meters.count(by, &note);
                self.monitor.note(&note);
            }
            Action::Members(_) => self.apply_members(),
            Action::Store(copy) => self.store_register_copy(*copy),
            Action::Mark(mark) => tracing::trace!(mark = mark.name()),
        }
    }
}

impl Phase {
    fn begin() -> Self {
        Self(Instant::now() + PHASE_MAX)
    }

    fn is_over(&self) -> bool {
        Instant::now() >= self.0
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
