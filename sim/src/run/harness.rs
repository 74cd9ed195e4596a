//! Drives a user's test: carries out its actions and injects its faults.

use core::cell::RefCell;
use core::time::Duration;
use std::collections::BTreeSet;
use std::rc::Rc;

use common::NodeId;

use super::{MS, Options, Run, Turn, WARM_UP_MS_MAX, catch_panic, run_with};
use crate::clock::Moment;
use crate::disk::Crash;
use crate::faults::{Fault, Struck};
use crate::harness::{
    Action, Body, Cause, FailureKind, FaultId, Faults, OUTAGE_MS, Plan, Setup, State, TestOutcome,
    configure,
};
use crate::oracle::{Violation, violated};
use crate::random::Randomness;
use crate::tasks::WAKE;
use crate::timeline::Recorder;
use crate::world::Isolation;

/// The time limit is checked this often.
const SLICE_MS: u64 = 100;
const RETENTION_INTERVAL: Duration = Duration::from_secs(1);
/// How long the leader stays down in a forced failover.
const FAILOVER_MS: u64 = 1_000;
/// More actions at one moment are a busy loop between processes.
const ACTIONS_MAX: u32 = 100_000;
/// Rules that end a run without a broken invariant.
const OVER: &str = "test.over";
const HANG: &str = "test.hang";

pub(super) struct Driver {
    state: Rc<State>,
    plan: Plan,
    /// The planned faults that have become due.
    due: Rc<RefCell<Vec<FaultId>>>,
}

/// Runs a test with one seed. With `only`, the seed's other faults are left out.
#[must_use]
pub fn run_test(
    seed: u64,
    setup: &Setup,
    test: &Body,
    only: Option<&BTreeSet<FaultId>>,
) -> TestOutcome {
    let (config, mut faults) = configure(seed, setup, only);
    let recorder = Recorder::default();
    let state =
        State::new(test.clone(), recorder.clone(), Randomness::new(seed).stream("store", 0));
    let due = Rc::new(RefCell::new(Vec::new()));
    let mut cause = None;
    let outcome = run_with(config, &Options::default(), |run| {
        run.recorder = Some(recorder.clone());
        run.shared.borrow_mut().test = Some(state.clone());
        let plan = Plan::new(&run.config, core::mem::take(&mut run.plan), setup.faults, only);
        let driver = Driver { state: state.clone(), plan, due: due.clone() };
        cause = match catch_panic(|| run.through_test(driver, setup.time_limit)) {
            Err(violation) if violation.rule != OVER => Some(cause_of(violation, &state)),
            // A random fault can take the reply that a forced outcome was waiting for.
            _ => state.cause().or(state.unused_force().filter(|_| setup.faults == Faults::NONE)),
        };
        let of_destructors = state.drop_tasks();
        cause = cause.take().or(of_destructors);
        Ok(())
    });
    let cause = cause.or_else(|| Some(cause_of(outcome.failure?, &state)));
    state.clear();
    faults.extend(due.take());
    TestOutcome {
        cause,
        faults,
        digest: outcome.trace_hash ^ state.digest(),
        events: outcome.events,
        simulated: Duration::from_nanos(outcome.simulated_ns),
        timeline: recorder.finish(Moment(outcome.simulated_ns)),
    }
}

fn cause_of(Violation { rule, detail }: Violation, state: &State) -> Cause {
    let process = state.running();
    let (kind, message) = match rule {
        "panic" if process.is_some() => (FailureKind::Panic, detail),
        HANG => (FailureKind::Hang, detail),
        "O15.storm" => {
            let (window, run) = (super::WINDOW_EVENTS_MAX, super::EVENTS_MAX);
            let limits = format!("{window} in {} ms and {run} in a run", super::WINDOW_MS);
            (FailureKind::EventLimit, format!("{detail}; the limits are {limits}"))
        }
        _ => (FailureKind::Cluster, format!("{rule}: {detail}")),
    };
    Cause { kind, process, message }
}

impl Run {
    /// Called after every event of the world.
    pub(super) fn drive_test(&mut self) -> Result<(), Violation> {
        let Some(mut driver) = self.driver.take() else { return Ok(()) };
        for _ in 0..ACTIONS_MAX {
            if driver.state.is_over() {
                return Err(Violation { rule: OVER, detail: String::new() });
            }
            let Some(action) = driver.state.next_action() else {
                self.schedule_due_faults(&mut driver);
                self.driver = Some(driver);
                return Ok(());
            };
            self.act(action);
            self.judge()?;
        }
        violated!(HANG, "processes woke each other {ACTIONS_MAX} times while no time passed")
    }

    /// Ends with a violation in any case: [`OVER`] if the test has a result.
    fn through_test(&mut self, driver: Driver, time_limit: Duration) -> Result<(), Violation> {
        self.oracles.allow_all_trims();
        self.enforce_retention(RETENTION_INTERVAL);
        self.start_all();
        self.until("the first epoch", WARM_UP_MS_MAX, |run| {
            !run.world.register_state().generations.is_empty()
        })?;
        let (state, began) = (driver.state.clone(), self.world.now());
        self.driver = Some(driver);
        self.drive_test()?;
        loop {
            let elapsed = Duration::from_nanos(self.world.now().0 - began.0);
            if elapsed >= time_limit {
                break;
            }
            // A test that never ends its faults still gets time to finish without them.
            if elapsed >= time_limit / 2 {
                self.end_faults();
            }
            self.advance(SLICE_MS)?;
        }
        let names: Vec<_> = state.processes().into_iter().map(|node| state.name(node)).collect();
        violated!(
            HANG,
            "the test did not end within its time_limit of {time_limit:?} of virtual time; \
             processes that have not ended: {names:?}"
        )
    }

    fn schedule_due_faults(&mut self, driver: &mut Driver) {
        if self.calm_since.is_some() {
            return;
        }
        while let Some(planned) = driver.plan.next_due(driver.state.operations()) {
            let (id, at) = (planned.id, self.world.now().plus_ns(planned.delay_ns));
            if let Some(fault) = planned.aim(&driver.state.processes()) {
                driver.due.borrow_mut().push(id);
                self.at(at, Turn::Fault(fault));
            }
        }
    }

    fn act(&mut self, action: Action) {
        match action {
            Action::Start(node) => self.world.start(node),
            Action::Stop(node) => self.world.crash(node, Crash::Kill),
            Action::Wake(node) => self.world.fire(node, WAKE),
            Action::Crash { node, down_ms } => self.inject(Fault::Kill { node: node.0, down_ms }),
            Action::Disconnect(client) => {
                self.nodes.iter().for_each(|node| self.world.reset(client, *node));
            }
            Action::Outage(NodeId(node)) => {
                self.inject(Fault::Isolate { node, how: Isolation::Deaf, ms: OUTAGE_MS });
            }
            Action::Failover => {
                let node = self.world.register_state().leader.0;
                self.inject(Fault::Kill { node, down_ms: FAILOVER_MS });
                let back = self.world.now().plus_ns(FAILOVER_MS * MS);
                self.calm_since = self.calm_since.map(|since| since.max(back));
            }
            Action::EndFaults => self.end_faults(),
        }
    }

    /// Unlike a planned fault, this also applies after the faults have ended.
    fn inject(&mut self, fault: Fault) {
        let struck = self.strike(fault);
        if let Some(recorder) = self.recorder.as_ref().filter(|_| struck != Struck::Missed) {
            recorder.fault(self.world.now(), fault);
        }
    }

    fn end_faults(&mut self) {
        if self.calm_since.is_none() {
            self.calm();
        }
    }
}
