//! Runs operations: calls that need several requests, one after another.
//!
//! ```text
//!  trim      for each log server that holds the stream: Trim           all must have it persisted (I13)
//!            a floor that allows it is committed before: see `retention`
//!  locate    one of the log servers that hold the stream: Locate
//!  describe  for each log server that holds some of the streams: wait for a version, then Describe
//!  catalog   ReadVersion, ReadCatalog, and a commit for a change
//! ```

pub(super) mod state;
pub(super) mod step;

use core::time::Duration;
use std::collections::BTreeSet;

use common::message::{Located, Message, Place};
use common::{Code, Cx, Mark, Refusal, StreamId, Time, Version};

use self::state::{Operation, TrimWork, Work};
use self::step::{AfterCommit, Step};
use super::catalog::needs_replica;
use super::ids::{CallId, Item, Key, Owner};
use super::request::state::{Ask, Reply};
use super::request::{DAMAGED_REPLIES_MAX, unexpected};
use super::results::{Response, TrimState};
use super::retention::follower::Source;
use super::state::{Session, Task};
use crate::{Error, Transaction};

impl Session {
    /// Trims the audit stream. It has no cursors and no floor, so this needs no commit.
    pub fn trim_audit(&mut self, cx: &mut Cx<'_>, call: CallId, through: Version) {
        let work = Work::Trim(TrimWork::new(StreamId::AUDIT, through, None));
        self.submit(cx, call, Task::Operation(work));
    }

    pub(super) fn start_operation(
        &mut self,
        cx: &mut Cx<'_>,
        call: CallId,
        work: Work,
        deadline: Time,
    ) {
        let key = self.key();
        if let Work::Describe { streams, .. } = &work
            && streams.len() as u64 > cx.knobs.pull_streams_max
        {
            let detail = format!(
                "the request names {} streams; pull_streams_max is {}",
                streams.len(),
                cx.knobs.pull_streams_max
            );
            return self.complete(call, Err(Error::new(Code::LimitExceeded, detail)));
        }
        self.operations.insert(key, Operation::new(call, work, deadline));
        self.alarms.set(Item::Operation(key), deadline);
        self.ready.insert(Item::Operation(key));
    }

    /// Runs the next step. Returns `false` if a log server that it needs is not connected.
    pub(super) fn place_operation(&mut self, cx: &mut Cx<'_>, key: Key) -> bool {
        let Some(operation) = self.operations.get_mut(&key) else { return true };
        if operation.is_asking {
            return true;
        }
        match operation.work {
            Work::Trim(_) => self.place_trim(cx, key),
            Work::Locate { stream, place } => self.place_locate(cx, key, stream, place),
            Work::Retention(ref mut work) => {
                let step = work.next_step(cx, &mut self.retention, &self.cluster);
                self.take_step(cx, key, step)
            }
            Work::Describe { .. } => self.place_describe(cx, key),
            Work::Catalog(_) => {
                self.place_catalog(cx, key);
                true
            }
        }
    }

    /// Returns as [`Session::place_operation`].
    pub(super) fn take_step(&mut self, cx: &mut Cx<'_>, key: Key, step: Step) -> bool {
        match step {
            Step::Finish(result) => self.finish_operation(key, result),
            Step::Ask(ask) => self.ask_for_operation(cx, key, ask),
            Step::Commit(transaction, read_version) => {
                self.commit_for_operation(cx, key, transaction, read_version)
            }
            Step::FollowLedger(version) => self.follow_ledger(cx, version),
            Step::Wait => return false,
            Step::Locate(stream, place) => return self.place_locate(cx, key, stream, place),
            Step::Trim(trim) => {
                self.operations.get_mut(&key).expect("it has taken a step").work = Work::Trim(trim);
                return self.place_trim(cx, key);
            }
        }
        true
    }

    pub(super) fn handle_operation_committed(
        &mut self,
        cx: &mut Cx<'_>,
        key: Key,
        result: Result<Response, Error>,
    ) {
        let Some(operation) = self.operations.get_mut(&key) else { return };
        operation.is_asking = false;
        operation.is_committing = false;
        // The alarm may have passed during the commit.
        self.alarms.set(Item::Operation(key), operation.deadline.max(cx.now));
        let next = match &mut operation.work {
            Work::Catalog(work) => work.handle_verdict(result, cx.now < operation.deadline),
            Work::Retention(work) => work.handle_verdict(cx, result),
            other => panic!("{other:?} commits nothing"),
        };
        match next {
            AfterCommit::Finish(result) => return self.finish_operation(key, result),
            AfterCommit::Retry => return self.retry_operation(cx, key),
            AfterCommit::Continue => {}
            AfterCommit::ContinueWithNewDeadline => {
                operation.deadline = cx.now.plus(Duration::from_millis(cx.knobs.client_timeout_ms));
                self.alarms.set(Item::Operation(key), operation.deadline);
            }
            AfterCommit::Trim(trim) => operation.work = Work::Trim(trim),
        }
        self.ready.insert(Item::Operation(key));
    }

    fn place_trim(&mut self, cx: &mut Cx<'_>, key: Key) -> bool {
        let Some(Operation { work: Work::Trim(work), .. }) = self.operations.get_mut(&key) else {
            panic!("{key:?} is no trim");
        };
        let TrimWork { stream, through, done, at, enforced } = work;
        let (holders, holder_count) =
            (self.cluster.holders(*stream), self.cluster.holder_count(*stream));
        let next = holders.iter().find(|holder| !done.contains_key(&holder.node)).copied();
        if let Some(next) = next {
            *at = next.node;
            let ask = Ask::Trim { at: next, stream: *stream, through: *through };
            self.ask_for_operation(cx, key, ask);
            return true;
        }
        // Every connected replica has the trim. Wait for the others, because all must persist it.
        if holders.is_empty() || holders.len() < holder_count {
            return false;
        }
        let persisted = done.values().map(|state| state.through).min();
        let first_offset = done.values().map(|state| state.first_offset).min();
        let state = TrimState {
            through: persisted.expect("a holder has answered"),
            first_offset: first_offset.expect("a holder has answered"),
        };
        let (stream, through) = (*stream, *through);
        let answer = enforced.take().map_or(Response::Trimmed(state), Response::Enforced);
        self.retention.note_trimmed(stream, through.min(state.through));
        self.finish_operation(key, Ok(answer));
        true
    }

    /// Asks the stream's first replica, and the next one after each that was damaged.
    fn place_locate(&mut self, cx: &mut Cx<'_>, key: Key, stream: StreamId, place: Place) -> bool {
        let operation = &self.operations[&key];
        let mut holders = self.cluster.holders(stream).into_iter().cycle();
        let Some(at) = holders.nth(operation.damage_count as usize) else { return false };
        self.ask_for_operation(cx, key, Ask::Locate { at, stream, place });
        true
    }

    fn place_describe(&mut self, cx: &mut Cx<'_>, key: Key) -> bool {
        let Some(Operation { work: Work::Describe { streams, known, wait, replica }, .. }) =
            self.operations.get_mut(&key)
        else {
            panic!("{key:?} is no description");
        };
        let missing: BTreeSet<StreamId> =
            streams.iter().copied().filter(|stream| !known.contains_key(stream)).collect();
        let Some(first) = missing.first() else {
            let states = streams.iter().map(|stream| known[stream]).collect();
            self.finish_operation(key, Ok(Response::Described(states)));
            return true;
        };
        let candidates = |stream: StreamId| {
            let holders = self.cluster.holders(stream);
            let chosen = replica.and_then(|replica| replica.checked_rem(holders.len()));
            chosen.map(|index| vec![holders[index]]).unwrap_or(holders)
        };
        let Some(at) = candidates(*first).first().copied() else { return false };
        let ask = wait.request(cx, at).unwrap_or_else(|| {
            let is_held = |stream: &StreamId| candidates(*stream).contains(&at);
            Ask::Describe { at, streams: missing.into_iter().filter(is_held).collect() }
        });
        self.ask_for_operation(cx, key, ask);
        true
    }

    /// Starts the operation's next request, within its deadline.
    pub(super) fn ask_for_operation(&mut self, cx: &mut Cx<'_>, key: Key, ask: Ask) {
        let request =
            self.ask(cx, Owner::Operation(key), ask, Some(self.operations[&key].deadline));
        let operation = self.operations.get_mut(&key).expect("the caller has looked it up");
        operation.is_asking = true;
        operation.request = Some(request);
    }

    /// Commits a change that the operation has decided at `read_version`.
    fn commit_for_operation(
        &mut self,
        cx: &mut Cx<'_>,
        key: Key,
        mut transaction: Transaction,
        read_version: Version,
    ) {
        transaction.read_version(read_version);
        let sealed = match transaction.seal(cx.knobs) {
            Ok(sealed) => sealed,
            Err(error) => return self.finish_operation(key, Err(error)),
        };
        let operation = self.operations.get_mut(&key).expect("the caller has looked it up");
        operation.is_committing = true;
        operation.is_asking = true;
        let deadline = operation.deadline;
        self.bytes += sealed.bytes;
        let began = self.call_start(cx);
        self.start_commit(cx, Owner::Operation(key), None, sealed, (deadline, began));
    }

    pub(super) fn handle_operation_response(
        &mut self,
        cx: &mut Cx<'_>,
        key: Key,
        ask: &Ask,
        reply: Reply,
    ) {
        let Some(operation) = self.operations.get_mut(&key) else { return };
        operation.is_asking = false;
        let was_lookup = matches!(ask, Ask::Ledger(_));
        match (&mut operation.work, reply) {
            (_, Reply::Lost | Reply::Late) => return self.retry_operation(cx, key),
            (Work::Catalog(work), Reply::Refused(refusal))
                if work.read_version.is_some() && needs_replica(&refusal) =>
            {
                work.needs_replica = true;
            }
            (Work::Retention(work), Reply::Refused(refusal))
                if was_lookup && needs_replica(&refusal) =>
            {
                work.read_version = None;
                self.retention.source = Source::Copy;
            }
            // Another replica can answer, and the next epoch leaves the damaged one out.
            (_, Reply::Refused(refusal)) if refusal.code() == Code::Corrupt => {
                operation.damage_count += 1;
                let wait = operation.backoff.next(cx.knobs.client_backoff_ms_max, cx.rng);
                // A plain timeout would hide the damage. A trim can succeed without this replica later.
                if operation.damage_count > DAMAGED_REPLIES_MAX
                    || cx.now.plus(2 * wait) >= operation.deadline
                {
                    let error = if matches!(operation.work, Work::Trim(_))
                        && self.cluster.view().is_some_and(|view| view.replication > 1)
                    {
                        Error::new(
                            Code::TimedOut,
                            format!("waiting for an intact replica: {refusal}"),
                        )
                    } else {
                        refusal.into()
                    };
                    return self.finish_operation(key, Err(error));
                }
                return self.alarms.set(Item::Operation(key), cx.now.plus(wait));
            }
            (Work::Trim(work), Reply::Message(Message::Trimmed(trimmed))) => {
                let (through, first_offset) = (trimmed.through, trimmed.first_offset);
                work.done.insert(work.at, TrimState { through, first_offset });
            }
            (Work::Locate { .. }, Reply::Message(Message::Located(located))) => {
                let Located { through, next_offset, .. } = located;
                return self.finish_operation(key, Ok(Response::Located { through, next_offset }));
            }
            (Work::Retention(work), Reply::Message(Message::ReadVersionReply(reply))) => {
                work.handle_read_version(&self.retention, reply.version);
            }
            (Work::Retention(work), Reply::Message(Message::Located(located))) => {
                work.located.push(located.through);
            }
            (Work::Retention(_), Reply::Message(Message::Described(described))) => {
                let [state] = described.streams[..] else {
                    let detail = "expected a description of exactly the retention stream";
                    return self.finish_operation(key, Err(Error::new(Code::Internal, detail)));
                };
                self.handle_ledger_described(cx, &state);
            }
            (Work::Retention(work), Reply::Message(Message::LedgerExcerpt(excerpt))) => {
                cx.mark(Mark::LedgerLookup);
                work.excerpt = Some(excerpt);
            }
            (Work::Describe { wait, .. }, Reply::Message(Message::Pulled(pulled))) => {
                if pulled.through < wait.version {
                    return self.retry_operation(cx, key);
                }
                wait.reached = wait.asked;
            }
            (Work::Describe { known, .. }, Reply::Message(Message::Described(described))) => {
                known.extend(described.streams.iter().map(|state| (state.stream, *state)));
            }
            (Work::Catalog(work), Reply::Message(Message::ReadVersionReply(reply))) => {
                work.read_version = Some(reply.version);
            }
            (Work::Catalog(work), Reply::Message(Message::CatalogExcerpt(excerpt))) => {
                work.excerpt = Some(excerpt);
            }
            (_, reply) => return self.finish_operation(key, Err(unexpected(reply))),
        }
        self.ready.insert(Item::Operation(key));
    }

    pub(super) fn retry_operation(&mut self, cx: &mut Cx<'_>, key: Key) {
        let operation = self.operations.get_mut(&key).expect("the caller has looked it up");
        let wait = operation.backoff.next(cx.knobs.client_backoff_ms_max, cx.rng);
        self.alarms.set(Item::Operation(key), cx.now.plus(wait).min(operation.deadline));
    }

    pub(super) fn handle_operation_alarm(&mut self, cx: &mut Cx<'_>, key: Key) {
        let Some(operation) = self.operations.get(&key) else { return };
        // An outstanding commit is awaited beyond the deadline, because its outcome must be known.
        if operation.deadline <= cx.now && !operation.is_committing {
            let ms = cx.knobs.client_timeout_ms;
            let detail = format!("the operation did not finish within client_timeout_ms ({ms})");
            let mut refusal = Refusal::new(Code::TimedOut, detail);
            // A trim that timed out may have taken effect, which its code must keep saying.
            if matches!(operation.work, Work::Catalog(_)) {
                refusal = self.cluster.explain(refusal);
            }
            return self.finish_operation(key, Err(refusal.into()));
        }
        if operation.deadline > cx.now {
            self.alarms.set(Item::Operation(key), operation.deadline);
        }
        self.ready.insert(Item::Operation(key));
    }

    pub(super) fn finish_operation(&mut self, key: Key, result: Result<Response, Error>) {
        let operation = self.operations.remove(&key).expect("an operation ends once");
        self.alarms.clear(Item::Operation(key));
        if let Some(request) = operation.request {
            self.forget_request(request);
        }
        let result = match operation.work {
            Work::Catalog(work) => result.map_err(|error| work.want.final_error(error)),
            _ => result,
        };
        self.complete(operation.call, result);
    }
}
