//! A real gateway inside a simulated client process.

use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use client::handle::{Jobs, Responder, SessionHandle};
use client::session::{CallId, Completion, Session};
use common::{Cx, Epoch, Knobs, NodeId, Output, Prng, Role, Time, Timer};
use futures_util::{FutureExt, StreamExt};
use kafka::{Config, Gateway};

use super::Workload;
use super::executor::Executor;
use crate::process::TimerKey;

/// Makes the process run its gateway's tasks.
pub(crate) const WAKE: TimerKey =
    TimerKey { role: Role::Client, epoch: Epoch::ZERO, timer: Timer(1_500) };
/// More rounds of calls and results at one moment are a busy loop.
const ROUNDS_MAX: u32 = 10_000;

pub(crate) struct Host {
    node: NodeId,
    workload: Rc<Workload>,
    executor: Rc<Executor>,
    gateway: Weak<Gateway>,
    jobs: Jobs,
    calls: BTreeMap<CallId, Responder>,
    last_call: CallId,
    armed: Option<Time>,
}

impl Host {
    pub(crate) fn new(workload: Rc<Workload>, node: NodeId, knobs: &Knobs, rng: &mut Prng) -> Self {
        let mut config = Config::new(node.0 as i32, node.to_string(), 9092);
        config.knobs = knobs.clone();
        config.tick = workload.tick;
        config.session_timeout_min = workload.tick;
        config.initial_rebalance_delay = workload.tick;
        config.compaction_bytes_min = 200;
        config.atomic_bytes_max = 600;
        let executor = Rc::new(Executor::new(Prng::new(rng.next())));
        let (session, jobs) = SessionHandle::new();
        let gateway = Rc::downgrade(&Gateway::start(config, session, executor.clone()));
        workload.gateways.borrow_mut().insert(node, (executor.clone(), gateway.clone()));
        Self {
            node,
            workload,
            executor,
            gateway,
            jobs,
            calls: BTreeMap::new(),
            last_call: CallId(0),
            armed: None,
        }
    }

    /// Runs the tasks and their calls until all wait.
    pub(crate) fn run(&mut self, cx: &mut Cx<'_>, session: &mut Session) {
        for round in 0.. {
            assert!(round < ROUNDS_MAX, "the gateway calls its session in a busy loop");
            for Completion { call, result } in session.drain() {
                self.calls.remove(&call).expect("a call completes once").respond(result);
                self.workload.count_call(self.node);
            }
            if !self.executor.run(cx.now, cx.wall) && round > 0 {
                break;
            }
            while let Some(Some(job)) = self.jobs.next().now_or_never() {
                self.last_call.0 += 1;
                self.workload.count_call(self.node);
                let call = self.last_call;
                self.calls.extend(job.run(session, cx, call).map(|responder| (call, responder)));
            }
        }
        self.armed.take_if(|at| *at <= cx.now);
        if let Some(at) = self.executor.next_timer().filter(|at| self.armed != Some(*at)) {
            self.armed = Some(at);
            cx.out.push(Output::Arm { timer: WAKE.timer, at });
        }
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.workload.gateways.borrow_mut().remove(&self.node);
        self.workload.count("kafka.gateway_kills");
        self.executor.stop();
        let is_freed = self.gateway.strong_count() == 0 && Rc::strong_count(&self.executor) == 1;
        require!(self.workload, "K7.leak", is_freed, "{} outlives its tasks", self.node);
    }
}

impl core::fmt::Debug for Host {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "gateway {} with {} open calls", self.node, self.calls.len())
    }
}
