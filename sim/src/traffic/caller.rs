//! A client session that keeps its calls in flight. The first client also creates the streams.

use std::cell::RefCell;
use std::rc::Rc;

use client::Error;
use client::Transaction;
use client::internal::{Response, SessionInput};
use client::session::{CallId, Session};
use common::wire::{Envelope, PROTOCOL, PROTOCOL_MIN};
use common::{Cx, Epoch, Knobs, NodeId, Peer, Role, StreamId, Timer};
use sequencer::leader::Topology;

use super::Load;
use crate::process::{Effect, Input, Process, Step, TimerKey};
use crate::workload::{FIRST_CLIENT, session_effect, stream_name};

/// Makes a caller begin the current load.
pub(super) const START: TimerKey =
    TimerKey { role: Role::Client, epoch: Epoch::ZERO, timer: Timer(1_000) };

/// The state that the run shares with all callers.
#[derive(Default)]
pub(super) struct Calls {
    pub(super) load: Load,
    pub(super) completed: u64,
    pub(super) ready_clients: u64,
    pub(super) failure: Option<String>,
    /// All clients begin with the last proxy.
    pub(super) is_uneven: bool,
    streams: Vec<StreamId>,
    streams_wanted: u64,
    record_bytes: usize,
    /// The calls that each client keeps in flight, in shared requests. Without it, one of protocol 1.
    window: Option<u64>,
}

impl Calls {
    pub(super) fn new(streams_wanted: u64, record_bytes: usize, window: Option<u64>) -> Self {
        Self { streams_wanted, record_bytes, window, ..Self::default() }
    }
}

pub(super) struct Caller {
    session: Session,
    knobs: Knobs,
    calls: Rc<RefCell<Calls>>,
    /// Dialed first: a session keeps the first proxy that it reaches, so every run spreads callers alike.
    proxy: NodeId,
    /// Dialed after the first response.
    other_nodes: Vec<NodeId>,
    last_call: CallId,
    is_ready: bool,
}

impl Process for Caller {
    fn step(&mut self, step: &mut Step<'_>, input: Input) {
        let (knobs, mut out) = (self.knobs.clone(), Vec::new());
        let (now, wall, me) = (step.now, step.wall, step.me.endpoint(Role::Client));
        let cx = &mut Cx { now, wall, knobs: &knobs, rng: step.rng, me, out: &mut out };
        let window = self.calls.borrow().window;
        self.session.begin_burst();
        match input {
            Input::Boot => step.out.push(Effect::Dial(self.proxy)),
            Input::Connected { node, me } => {
                let me = me.endpoint(Role::Client);
                let protocol = window.map_or(PROTOCOL_MIN, |_| PROTOCOL);
                self.session.handle(cx, SessionInput::Connected { node, me, protocol });
                if node.node == self.proxy {
                    self.session.read_version(cx, self.last_call);
                }
            }
            Input::Message(envelope) => {
                let Envelope { from, epoch, message, .. } = *envelope;
                self.session.handle(cx, SessionInput::Message { from, epoch, message });
            }
            Input::Timer(START) => (0..window.unwrap_or(1)).for_each(|_| self.call(cx)),
            Input::Timer(key) => self.session.handle(cx, SessionInput::Timer(key.timer)),
            other => self.calls.borrow_mut().failure = Some(format!("{me:?}: {other:?}")),
        }
        let completions: Vec<_> = self.session.take_results().collect();
        for (_, result) in completions {
            step.out.extend(self.other_nodes.drain(..).map(Effect::Dial));
            self.handle_completion(cx, result);
        }
        self.session.end_burst(cx);
        if let Some(refused) = self.session.take_results().next() {
            self.calls.borrow_mut().failure = Some(format!("{me:?}: {refused:?}"));
        }
        step.out.extend(out.into_iter().map(|output| session_effect(&self.session, me, output)));
    }
}

impl Caller {
    pub(super) fn new(me: Peer, topology: &Topology, calls: Rc<RefCell<Calls>>) -> Self {
        let (index, proxies) = ((me.node.0 - FIRST_CLIENT) as usize, &topology.proxies);
        let index = if calls.borrow().is_uneven { 0 } else { index % proxies.len() };
        let proxy = proxies[proxies.len() - 1 - index];
        Self {
            session: Session::new(me.endpoint(Role::Client)),
            knobs: Knobs::default(),
            calls,
            proxy,
            other_nodes: topology.nodes().into_iter().filter(|node| *node != proxy).collect(),
            last_call: CallId(0),
            is_ready: false,
        }
    }

    fn handle_completion(&mut self, cx: &mut Cx<'_>, result: Result<Response, Error>) {
        let mut calls = self.calls.borrow_mut();
        match result {
            Ok(Response::Created(stream)) => calls.streams.push(stream),
            Ok(_) => calls.completed += 1,
            Err(error) => {
                calls.failure = Some(format!("a call of {} failed: {error}", cx.me.node));
                return;
            }
        }
        drop(calls);
        self.call(cx);
    }

    fn call(&mut self, cx: &mut Cx<'_>) {
        self.last_call.0 += 1;
        let mut calls = self.calls.borrow_mut();
        let created = calls.streams.len();
        match calls.load {
            _ if cx.me.node.0 == FIRST_CLIENT && (created as u64) < calls.streams_wanted => {
                self.session.create_stream(cx, self.last_call, &stream_name(created));
            }
            _ if !self.is_ready => {
                self.is_ready = true;
                calls.ready_clients += 1;
            }
            Load::Idle => {}
            Load::Commit => {
                let mut transaction = Transaction::new();
                transaction.append(*cx.rng.pick(&calls.streams), vec![b'x'; calls.record_bytes]);
                self.session.commit(cx, self.last_call, transaction);
            }
            Load::ReadVersion => self.session.read_version(cx, self.last_call),
        }
    }
}
