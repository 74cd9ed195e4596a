//! The task that runs the session: it passes in jobs and transport events, and sends out frames and
//! results.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, Hasher, RandomState};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use common::message::Message;
use common::transport::tls::internal::refusal_by_peer;
use common::transport::{CloseCode, Event as QuicEvent, QuicEndpoint};
use common::wire::FRAME_BYTES_MAX;
use common::{
    Code, Cx, Endpoint, Incarnation, Knobs, NodeId, Output, Prng, Refusal, Role, Time, Timer,
    WallTime,
};
use futures_util::StreamExt;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{mpsc, oneshot};
use tokio::task::coop::consume_budget;
use tokio::time::sleep;

use super::ConnectOptions;
use super::links::{Heard, Links};
use super::ready::run_ready_tasks;
use crate::handle::{Job, Jobs, Responder};
use crate::session::{CallId, Input, Session};

/// The most jobs or events that one loop iteration takes.
const TAKEN_MAX: usize = 256;
/// How long shutdown waits for unsent frames.
const DRAIN_DEADLINE: Duration = Duration::from_secs(1);
/// A refused certificate fails no call for this long, in which its files or the nodes' may be renewed.
const REFUSAL_GRACE: Duration = Duration::from_secs(5);

pub(super) struct Inputs {
    pub(super) jobs: Jobs,
    pub(super) events: mpsc::Receiver<QuicEvent>,
    pub(super) close_request: mpsc::Receiver<()>,
}

struct Driver {
    session: Session,
    links: Links,
    knobs: Knobs,
    rng: Prng,
    started: Instant,
    /// One reading serves a burst of jobs, or the frames of one event.
    clocks: (Time, WallTime),
    out: Vec<Output>,
    alarm: Option<(Timer, Instant)>,
    calls: BTreeMap<CallId, Responder>,
    last_call: u64,
    first: Option<oneshot::Sender<Result<(), String>>>,
    is_closing: bool,
    /// Since when the certificate is refused while no node is connected, and the tokens of those dials.
    refusals: Option<(Instant, BTreeSet<u64>)>,
}

fn entropy() -> u64 {
    // The hasher's keys come from the system's random source.
    RandomState::new().build_hasher().finish()
}

/// It is not async, so that only this crate compiles the driver.
pub(super) fn spawn(
    endpoint: QuicEndpoint,
    inputs: Inputs,
    addresses: Vec<String>,
    options: ConnectOptions,
    first: oneshot::Sender<Result<(), String>>,
) {
    tokio::spawn(run(endpoint, inputs, addresses, options, first));
}

async fn run(
    endpoint: QuicEndpoint,
    mut inputs: Inputs,
    addresses: Vec<String>,
    options: ConnectOptions,
    first: oneshot::Sender<Result<(), String>>,
) {
    let node = NodeId(entropy() | 1 << 63);
    let me = Endpoint { node, incarnation: Incarnation::ZERO, role: Role::Client };
    let started = Instant::now();
    let uses_discovered_tls_names = options.tls.server_name.is_none();
    let mut links = Links::new(node, addresses, uses_discovered_tls_names, started);
    links.learn(&options.known, started);
    let mut driver = Driver {
        session: Session::new(me),
        links,
        knobs: options.knobs,
        rng: Prng::new(entropy()),
        started,
        clocks: (Time::ZERO, WallTime(0)),
        out: Vec::new(),
        alarm: None,
        calls: BTreeMap::new(),
        last_call: 0,
        first: Some(first),
        is_closing: false,
        refusals: None,
    };
    if !options.discover {
        driver.session.use_fixed_addresses();
    }
    driver.serve(&endpoint, &mut inputs, options.connect_timeout).await;
    // Later calls fail at once, while the connections drain.
    drop((inputs.jobs, inputs.close_request));
    for connection in driver.links.connections() {
        let _ =
            connection.drain(CloseCode::SHUTDOWN, "the client is closing", DRAIN_DEADLINE).await;
    }
    endpoint.close(CloseCode::SHUTDOWN, "the client is closing");
    endpoint.wait_idle(DRAIN_DEADLINE).await;
}

/// The send queue limit for each lane of a connection: all commits that may be in flight, with their
/// headers, and one other frame. A message that does not fit is dropped, and only a timeout detects that.
fn queue_bytes_max(knobs: &Knobs) -> usize {
    let bytes = usize::try_from(knobs.proxy_bytes_max.saturating_mul(5) / 4).unwrap_or(usize::MAX);
    bytes.saturating_add(FRAME_BYTES_MAX)
}

impl Driver {
    async fn serve(&mut self, endpoint: &QuicEndpoint, inputs: &mut Inputs, patience: Duration) {
        let mut events = Vec::with_capacity(TAKEN_MAX);
        let given_up = sleep(patience);
        let sleeping = sleep(patience);
        tokio::pin!(given_up, sleeping);
        let runs_woken_task_next =
            Handle::current().runtime_flavor() != RuntimeFlavor::CurrentThread;
        loop {
            let now = Instant::now();
            let dial_at = self.links.dial(endpoint, now);
            let alarm_at = self.alarm.map(|(_, at)| at);
            let wake = [dial_at, alarm_at].into_iter().flatten().min();
            // Tokio's timers round up to a millisecond, and setting one can cost a system call.
            let is_due = alarm_at.is_some_and(|at| at <= now);
            if let Some(wake) = wake.filter(|wake| !is_due && sleeping.deadline() != (*wake).into())
            {
                sleeping.as_mut().reset(wake.into());
            }
            tokio::select! {
                biased;
                count = inputs.events.recv_many(&mut events, TAKEN_MAX) => {
                    assert!(count > 0, "the endpoint outlives its events");
                    events.drain(..).for_each(|event| self.handle_quic(event));
                }
                _ = inputs.close_request.recv(), if !self.is_closing => self.is_closing = true,
                Some(job) = inputs.jobs.next() => {
                    // The other callers have not had their turn then, and no job would share a request.
                    if runs_woken_task_next && !self.calls.is_empty() {
                        run_ready_tasks().await;
                    }
                    self.read_clocks();
                    self.session.begin_burst();
                    let more = core::iter::from_fn(|| inputs.jobs.try_recv().ok());
                    [job].into_iter().chain(more.take(TAKEN_MAX)).for_each(|job| self.handle_job(job));
                    self.drive(Session::end_burst);
                    // This queue is not Tokio's, so a steady flow of jobs would never yield to the transport.
                    consume_budget().await;
                }
                () = &mut given_up, if self.first.is_some() => {
                    let first = self.first.take().expect("the branch's condition");
                    // The send fails only if the caller has dropped its future.
                    let _ = first.send(Err(self.links.failures()));
                    return;
                }
                () = core::future::ready(()), if is_due => {}
                () = &mut sleeping, if wake.is_some() => self.handle_wake(),
            }
            // Whichever branch was taken: a steady flow of calls must not hold back a read version.
            if is_due {
                self.handle_wake();
            }
            self.answer();
            if self.is_closing && !self.calls.values().any(Responder::delays_close) {
                return;
            }
        }
    }

    fn drive<R>(&mut self, act: impl FnOnce(&mut Session, &mut Cx<'_>) -> R) -> R {
        let (now, wall) = self.clocks;
        let mut cx = Cx {
            now,
            wall,
            knobs: &self.knobs,
            rng: &mut self.rng,
            me: self.session.me_at(NodeId::ZERO),
            out: &mut self.out,
        };
        let result = act(&mut self.session, &mut cx);
        self.carry_out();
        result
    }

    fn read_clocks(&mut self) -> Instant {
        let now = Instant::now();
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        self.clocks =
            (Time((now - self.started).as_nanos() as u64), WallTime(wall.as_micros() as u64));
        now
    }

    fn carry_out(&mut self) {
        for output in self.out.drain(..) {
            match output {
                Output::Send { to, epoch, message } => self.links.send(to, epoch, message),
                Output::Arm { timer, at } => {
                    self.alarm = Some((timer, self.started + Duration::from_nanos(at.0)));
                }
                Output::Disarm(_) => self.alarm = None,
                Output::Note(_) | Output::Mark(_) => {}
                Output::Disk(_) | Output::Register(_) | Output::Halt(_) => {
                    unreachable!("a client has no disk, no register and no part in the cluster")
                }
            }
        }
    }

    fn answer(&mut self) {
        for (call, result) in self.session.take_results() {
            if let Some(responder) = self.calls.remove(&call) {
                responder.complete(result);
            }
        }
    }

    fn handle_wake(&mut self) {
        if let Some((timer, at)) = self.alarm
            && at <= self.read_clocks()
        {
            self.alarm = None;
            self.drive(|session, cx| session.handle(cx, Input::Timer(timer)));
        }
    }

    fn handle_quic(&mut self, event: QuicEvent) {
        let now = self.read_clocks();
        match event {
            QuicEvent::Dialed { token, outcome } => {
                if let Ok(connection) = &outcome {
                    connection.limit_queues(queue_bytes_max(&self.knobs));
                }
                if let Some(why) = outcome.as_ref().err().and_then(refusal_by_peer) {
                    self.handle_refusal(token, why, now);
                }
                let outcome = outcome.map_err(|error| error.to_string());
                self.links.handle_dialled(token, outcome, now, &mut self.rng);
            }
            QuicEvent::Closed { connection, reason } => {
                let reason = reason.to_string();
                let gone = self.links.handle_closed(connection, reason, now, &mut self.rng);
                if let Some(peer) = gone {
                    self.drive(|session, cx| session.handle(cx, Input::Disconnected(peer)));
                }
            }
            QuicEvent::Frames(inbound) => {
                let id = inbound.connection;
                for frame in inbound.into_frames() {
                    match self.links.handle_frame(id, &frame) {
                        Heard::Nothing => {}
                        Heard::Linked(hello, me) => {
                            self.refusals = None;
                            let input = Input::Connected {
                                node: hello.peer,
                                me,
                                protocol: hello.protocol_max,
                            };
                            self.drive(|session, cx| session.handle(cx, input));
                        }
                        Heard::Message(envelope) => self.handle_message(envelope),
                    }
                }
            }
            QuicEvent::Opened(_) | QuicEvent::Refused { .. } => {}
        }
    }

    fn handle_refusal(&mut self, token: u64, why: &str, now: Instant) {
        if self.links.connections().next().is_some() {
            return;
        }
        let (since, tokens) = self.refusals.get_or_insert((now, BTreeSet::new()));
        tokens.insert(token);
        // One node may have an outdated CA file while the others are unreachable.
        let view = self.session.view().filter(|_| !self.session.has_fixed_addresses());
        if 2 * tokens.len() > view.map_or(0, |view| view.log_servers.len())
            && now >= *since + REFUSAL_GRACE
        {
            let refusal = Refusal::new(
                Code::NotVouched,
                format!("the nodes refuse this client's certificate: {why}"),
            );
            self.drive(|session, cx| session.handle(cx, Input::CertificateRefused(refusal)));
        }
    }

    fn handle_message(&mut self, envelope: common::wire::Envelope) {
        let common::wire::Envelope { from, epoch, message, .. } = envelope;
        let is_view = matches!(message, Message::ClusterView(_));
        if let Message::ClusterView(view) = &message
            && !self.session.has_fixed_addresses()
        {
            self.links.learn(&view.addresses, Instant::now());
        }
        self.drive(|session, cx| session.handle(cx, Input::Message { from, epoch, message }));
        if is_view && let Some(first) = self.first.take() {
            // The send fails only if the caller has dropped its future.
            let _ = first.send(Ok(()));
        }
    }

    fn handle_job(&mut self, job: Job) {
        self.last_call += 1;
        let call = CallId(self.last_call);
        if let Some(responder) = self.drive(|session, cx| job.run(session, cx, call)) {
            self.calls.insert(call, responder);
        }
    }
}
