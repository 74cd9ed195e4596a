//! Runs a user's code inside a client process, and forces outcomes by withholding its messages.

use core::fmt;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use client::Transaction;
use client::session::Session;
use common::message::{CommitKind, CommitOutcome, CommitRequest};
use common::wire::Envelope;
use common::{
    Cx, Incarnation, Message, NodeId, Output, Prng, Ranges, RequestId, Role, StreamId, Time,
};
use millrace_client::{Database, Limits};

use super::background::Rival;
use super::context::ProcessClock;
use super::state::{Action, BACKGROUND, RESTART_MS, Slot, State};
use super::{Force, Process, Sim};
use crate::clock::Moment;
use crate::tasks::Tasks;
use crate::timeline::{Kind, Row};
use crate::trace::Trace;

/// The client's end of a connection, and a proxy at the other end. Requests are numbered for each.
type Channel = (Incarnation, Role);

/// One life of a process.
pub(crate) struct Host {
    state: Rc<State>,
    slot: Rc<Slot>,
    tasks: Tasks,
    started: Moment,
    /// What the process's clock showed at `started`. Clocks do not drift in these runs.
    booted: Option<Time>,
    /// Tells new requests from retransmissions.
    last_sent: BTreeMap<Channel, RequestId>,
    /// The application's transactions that have no reply yet.
    open: BTreeSet<(Channel, RequestId)>,
    /// Requests whose replies never arrive.
    lost: BTreeSet<(Channel, RequestId)>,
    /// The reads of a forced conflict that has not been reported yet. The rival leaves no record, so an
    /// attempt that is sent again at a fresh read version needs another.
    forced_reads: Option<Ranges>,
}

impl Host {
    pub(crate) fn new(state: Rc<State>, node: NodeId, started: Moment, rng: &mut Prng) -> Self {
        let ((mut tasks, session), slot) = (Tasks::new(rng), state.slot(node));
        // A forced fault should hit one transaction.
        tasks.has_bursts = false;
        slot.executor.replace(Rc::downgrade(&tasks.executor));
        state.context.recorder.record(started, Row::Process(node), Kind::Start, "starts");
        if let Some(body) = slot.body() {
            let (executor, context) = (tasks.executor.clone(), state.context.clone());
            let clock = ProcessClock { context, node, clock: executor.clock.clone() };
            let me = Process { state: state.clone(), slot: slot.clone() };
            tasks.executor.spawn(Box::pin(async move {
                let db = Database::on_session(session.clone(), clock.clone(), Limits::default());
                let db = db.await.expect("the session lives as long as its tasks");
                let result = body.0(Sim { me: me.clone(), db, session, executor, clock }).await;
                me.state.handle_return(&me.slot, result);
            }));
        } else {
            // It was stopped while it was down.
            state.push(Action::Stop(node));
        }
        let (last_sent, open, lost) = Default::default();
        Self {
            state,
            slot,
            tasks,
            started,
            booted: None,
            last_sent,
            open,
            lost,
            forced_reads: None,
        }
    }

    /// Runs the tasks until they wait, and then looks at what the session has sent in this step.
    pub(crate) fn run(&mut self, cx: &mut Cx<'_>, session: &mut Session) {
        if self.state.is_over() {
            return;
        }
        let (context, node) = (self.state.context.clone(), self.slot.node);
        context.enter(node, self.tasks.executor.clock.clone(), self.moment(cx.now));
        self.slot.is_woken.set(false);
        if node == BACKGROUND {
            self.tasks.run(cx, session, || ());
        } else {
            self.tasks.run(cx, session, || context.count_operation());
            cx.out.retain(|output| {
                let Output::Send { to, message, .. } = output else { return true };
                let Some(request) = message.commit_request() else { return true };
                self.handle_request((session.me_at(to.node).incarnation, to.role), request);
                // The session retransmits it, by when the rival has committed.
                self.slot.open_rivals.get() == 0
            });
        }
        context.leave();
    }

    /// Whether a message may reach the session.
    pub(crate) fn admits(&mut self, now: Time, envelope: &Envelope) -> bool {
        let Message::CommitReply(reply) = &envelope.message else { return true };
        let key = ((envelope.to.incarnation, envelope.from.role), reply.request);
        if !self.open.remove(&key) {
            return !self.lost.contains(&key);
        }
        let (node, force) = (self.slot.node, self.slot.forces.borrow().front().copied());
        let text = match &reply.outcome {
            CommitOutcome::Committed { position, .. } => format!("committed at {position}"),
            CommitOutcome::Conflict { version, .. } => format!("conflict at {version}"),
            CommitOutcome::TooOld { version } => format!("too old at {version}"),
            CommitOutcome::Refused(refusal) => format!("refused: {refusal}"),
        };
        self.record(now, Kind::Operation, &text);
        self.forced_reads.take_if(|_| matches!(reply.outcome, CommitOutcome::Conflict { .. }));
        let action = match force {
            _ if !matches!(reply.outcome, CommitOutcome::Committed { .. }) => return true,
            Some(Force::LostReply) => Action::Disconnect(node),
            Some(Force::UnknownOutcome) => Action::Outage(node),
            Some(Force::CrashAfterCommit) => Action::Crash { node, down_ms: RESTART_MS },
            Some(Force::Conflict | Force::Failover) | None => return true,
        };
        self.slot.forces.borrow_mut().pop_front();
        self.record(now, Kind::Fault { ms: 0 }, "forced: the reply is lost");
        self.lost.insert(key);
        self.state.push(action);
        false
    }

    fn handle_request(&mut self, channel: Channel, request: &CommitRequest) {
        let last = self.last_sent.entry(channel).or_insert(RequestId(0));
        if request.request <= *last || request.kind != CommitKind::User {
            return;
        }
        *last = request.request;
        let context = &self.state.context;
        let system =
            request.sections.iter().map(|section| section.stream).find(|id| id.is_system());
        match system {
            Some(StreamId::CATALOG) => {
                context.record(Kind::Operation, request, "sends a catalog change");
            }
            Some(_) => {
                context.record(Kind::Operation, request, "sends a cursor or retention change")
            }
            None => {
                context.record(Kind::Operation, request, &describe(request));
                self.open.insert((channel, request.request));
                self.force_before_commit(request);
            }
        }
    }

    fn force_before_commit(&mut self, request: &CommitRequest) {
        if self.forced_reads.take_if(|reads| *reads == request.reads).is_some() {
            self.slot.forces.borrow_mut().push_front(Force::Conflict);
        }
        let force = self.slot.forces.borrow().front().copied();
        let text = match (force, request.reads.iter().find(|range| !range.is_empty())) {
            (Some(Force::Failover), _) => {
                self.state.push(Action::Failover);
                "forced: failover"
            }
            (Some(Force::Conflict), Some(read)) => {
                let mut transaction = Transaction::new();
                transaction.write_point(read.begin);
                self.forced_reads = Some(request.reads.clone());
                self.slot.open_rivals.update(|count| count + 1);
                let rival = Rival { transaction, victim: self.slot.clone() };
                self.state.rivals.unbounded_send(rival).expect("the background process never ends");
                "forced: conflict"
            }
            _ => return,
        };
        self.slot.forces.borrow_mut().pop_front();
        self.state.context.record(Kind::Fault { ms: 0 }, &(), text);
    }

    fn record(&mut self, now: Time, kind: Kind, text: &str) {
        let at = self.moment(now);
        self.state.context.recorder.record(at, Row::Process(self.slot.node), kind, text);
    }

    fn moment(&mut self, now: Time) -> Moment {
        self.started.plus_ns(now.0 - self.booted.get_or_insert(now).0)
    }
}

impl Drop for Host {
    /// Attributes a destructor's panic to this process.
    fn drop(&mut self) {
        if let Some(cause) = self.slot.drop_tasks() {
            self.state.finish(Err(cause));
        }
    }
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "process {:?}", self.slot.name)
    }
}

/// The hash shows where two runs first sent different data.
fn describe(request: &CommitRequest) -> String {
    let mut content = Trace::new(false);
    content.value(&(&request.reads, &request.writes, &request.payload));
    let records: u32 = request.sections.iter().map(|section| section.record_count).sum();
    let plural = if records == 1 { "" } else { "s" };
    format!(
        "sends a transaction with {records} record{plural} (hash {:08x})",
        content.hash() as u32
    )
}
