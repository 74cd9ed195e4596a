//! The log server's side of the protocol: decides which epoch may write, and which versions may be read.
//!
//! ```text
//! sender      input                    module             purpose
//! proxy       Push, Announce, Confirm  push               chain order, acknowledgements, liveness checks
//! client      any request              readers            waits for a deferred Announce
//! leader      Lock, Recruit, Serve     epoch              which epoch may write here
//! leader      CatchUp                  repair::catch_up   an absent server copies missed versions
//! leader      CatchUp                  repair::rebuild    a damaged or obsolete log discards data first
//! leader      MovePoll                 repair::moves      copies the streams that move here
//! log server  PagedCopy, Copy          repair::copy       serves another server's catch-up or move
//! log server  FetchBlock               repair::block      repairs a corrupt block from another replica
//! log server  Described                repair::trim_sync  adopts other replicas' trims after a restart
//! client      Pull                     pull               whole versions through the served limit, filtered
//! client      FindChanges              changes            the streams under a prefix that have new records
//! client      Trim, Describe, Locate   trim               trims, stream states and positions
//! client      FindId                   ids                a transaction's outcome, by idempotency id
//! disk        blocks of ids            ids::reload        reloads the ids after a restart
//! disk        index pages              lookup             resumes requests that need the on-disk index
//! archive     responses                archive            reads evicted blocks, and checks evictions
//! disk        completions              crate::log         the log itself
//! timer                                repair::scrub      reads the log slowly to find corruption
//! ```
//!
//! `share` tracks the streams assigned to this server, and `status` reports its state.
//!
//! # Epochs
//! ```text
//! opening -> locked <-----------------------. Lock of a newer epoch, or a restart
//!               | Recruit, persisted        |
//!               v                           |
//!            recruited --Serve--> confirmed-'
//! ```
//! Between `Recruit` and `Serve` the epoch may still be abandoned: its leader can die before the generation
//! is in the register, and the next leader can choose a lower recovery version. The versions that the epoch
//! reports as committed, including its recovery version, therefore become visible to consumers only after
//! `Serve` (I10, I11).
//!
//! # Versions, ascending
//! ```text
//! trims <= served limit = min(known committed, durable) <= durable <= last accepted
//! ```
//! A correct proxy never reports a known committed version above this server's durable version. The served
//! limit takes the minimum anyway.

mod archive;
mod changes;
mod epoch;
mod ids;
mod lookup;
mod pull;
mod push;
mod readers;
mod repair;
mod share;
mod status;
#[cfg(test)]
mod tests;
mod trim;

pub use archive::{ArchiveRequestId, EvictionStatus};
pub use repair::block::RepairStatus;
pub use repair::scrub::{ScrubPass, ScrubStatus};
pub use status::{LogStatus, Standing};

use std::time::Duration;

use common::message::{CopiedPage, LogState, Message, Refused};
use common::{Code, Cx, Endpoint, Epoch, Event, NodeId, Note, Refusal, RequestId, Role, Version};

use crate::log::{Log, LogEvent};
use crate::timer::LogTimer;
use archive::Archive;
use changes::Watches;
use epoch::Epochs;
use ids::Ids;
use lookup::IndexLookups;
use pull::Pulls;
use readers::Readers;
use repair::block::Repairs;
use repair::copy::{Copies, CopyRequest};
use repair::copying::{Copying, Task};
use repair::moves::Moves;
use repair::scrub::Scrub;
use repair::trim_sync::TrimSync;
use trim::Trims;

/// The state machine that owns a node's log.
#[derive(Clone, Debug)]
pub struct LogServer {
    log: Log,
    epochs: Epochs,
    copying: Copying,
    is_waiting_for_space: bool,
    moves: Moves,
    trim_sync: TrimSync,
    copies: Copies,
    repairs: Repairs,
    scrub: Scrub,
    lookups: IndexLookups,
    pulls: Pulls,
    readers: Readers,
    watches: Watches,
    trims: Trims,
    ids: Ids,
    archive: Archive,
}

impl LogServer {
    /// Creates the log server of `node`, with its log closed.
    #[must_use]
    pub fn new(node: NodeId) -> Self {
        Self {
            log: Log::new(node),
            epochs: Epochs::default(),
            copying: Copying::default(),
            is_waiting_for_space: false,
            moves: Moves::default(),
            trim_sync: TrimSync::default(),
            copies: Copies::default(),
            repairs: Repairs::default(),
            scrub: Scrub::default(),
            lookups: IndexLookups::default(),
            pulls: Pulls::default(),
            readers: Readers::default(),
            watches: Watches::default(),
            trims: Trims::default(),
            ids: Ids::default(),
            archive: Archive::default(),
        }
    }

    /// Creates a log server whose streams may have other replicas. A damaged log is then rebuilt from them
    /// instead of halting the node.
    #[must_use]
    pub fn replicated(node: NodeId) -> Self {
        let mut server = Self::new(node);
        server.log.allow_rebuild();
        server
    }

    /// Begins to open the log. Until it is open, clients' requests are refused, a lock request is kept for
    /// later, and other messages are dropped for their senders to retransmit.
    pub fn open(&mut self, cx: &mut Cx<'_>) {
        self.log.open(cx);
    }

    /// Handles one event.
    pub fn step(&mut self, cx: &mut Cx<'_>, event: Event) {
        self.with_progress(cx, |server, cx| server.handle_event(cx, event));
    }

    fn handle_event(&mut self, cx: &mut Cx<'_>, event: Event) {
        match event {
            Event::Message { from, epoch, message } if request_of(&message).is_some() => {
                self.handle_reader(cx, from, epoch, message)
            }
            Event::Message { from, epoch, message } => {
                self.handle_message(cx, from, epoch, message)
            }
            Event::Timer(key) => self.handle_timer(cx, LogTimer::from_key(key)),
            Event::Disk(completion) => {
                for event in self.log.handle_disk(cx, completion) {
                    self.handle_log(cx, event);
                }
            }
            Event::Register(_) => {}
            Event::PeerDown(peer) => {
                self.pulls.forget(peer);
                self.readers.forget(peer);
                self.watches.forget(peer);
                self.lookups.forget(peer);
                self.ids.forget_asker(peer);
                self.repairs.forget(peer);
                self.archive.forget(peer);
            }
        }
    }

    fn handle_timer(&mut self, cx: &mut Cx<'_>, timer: LogTimer) {
        match timer {
            LogTimer::Spares => self.log.handle_spares_timer(cx),
            LogTimer::Compact => self.log.handle_compact_timer(cx),
            LogTimer::Pulls => self.handle_pulls_timer(cx),
            LogTimer::Finds => self.ids.handle_timer(cx, &self.log, &self.epochs),
            LogTimer::Witness => self.log.handle_witness_timer(cx),
            LogTimer::TrimSync => self.trim_sync.handle_timer(cx, &self.log, &self.epochs),
            LogTimer::Copies => match self.copying.task() {
                Task::Idle => {}
                Task::CatchUp(_) => self.handle_copies_timer(cx),
                Task::Rebuild(_) => self.copying.progress_rebuild(cx),
                Task::SuffixCheck(_) => self.copying.ask(cx),
                Task::Move(_) => self.copying.ask_for_history(cx, &self.log, &self.epochs),
            },
            LogTimer::Repairs => self.handle_repairs_timer(cx),
            LogTimer::Scrub => self.scrub.handle_timer(cx, &mut self.log, &mut self.lookups),
            LogTimer::Throttle => self.handle_pace_timer(cx),
            LogTimer::News => {
                self.serve_watches(cx, ..);
                self.handle_news_timer(cx);
            }
            LogTimer::Deferred => self.handle_deferred_timer(cx),
            LogTimer::Watches => self.serve_watches(cx, ..),
            LogTimer::Readers => self.readers.stop_waiting(),
            LogTimer::Ahead => self.handle_ahead_timer(cx),
            LogTimer::Reload => self.handle_reload_timer(cx),
            LogTimer::Evict => self.handle_evict_timer(cx),
        }
    }

    /// Handles an input, and then advances all work that it may have unblocked.
    fn with_progress(&mut self, cx: &mut Cx<'_>, handle: impl FnOnce(&mut Self, &mut Cx<'_>)) {
        let before = (self.log.served_limit(), self.log.known_committed());
        handle(self, cx);
        self.release_readers(cx);
        if self.log.is_open()
            && let Some((leader, epoch, lock)) = self.epochs.take_early_lock()
        {
            self.handle_lock(cx, leader, epoch, lock);
        }
        self.take_pushes(cx);
        self.log.pump(cx);
        self.progress_takeover(cx);
        self.progress_follower(cx);
        self.trims.progress(cx, &mut self.log, &self.epochs);
        self.copying.progress_move(cx, &self.log, &self.epochs);
        self.handle_limit(cx, before);
        self.progress_repairs(cx);
        self.log.pump(cx);
        self.arm_timers(cx);
    }

    /// Stops accepting pushes, flushes the accepted ones, records a clean stop, and halts with the reason
    /// `stopped`.
    pub fn shut_down(&mut self, cx: &mut Cx<'_>) {
        self.epochs.end_generation();
        self.log.shut_down(cx);
    }

    /// Records whether a write of the disk driver is waiting for space. The log counts as full meanwhile.
    pub fn set_waiting_for_space(&mut self, cx: &mut Cx<'_>, is_waiting: bool) {
        if core::mem::replace(&mut self.is_waiting_for_space, is_waiting) != is_waiting {
            self.announce_state(cx);
        }
    }

    /// The bytes of the log's segments, and those that commits can still write. `None` unless it is open.
    #[doc(hidden)]
    #[must_use]
    pub fn used_and_writable_bytes(&self, segment_bytes: u64) -> Option<(u64, u64)> {
        let writable =
            if self.is_waiting_for_space { 0 } else { self.log.writable_bytes(segment_bytes) };
        self.log.is_open().then(|| (self.log.store().file_bytes(), writable))
    }

    /// Whether it copies streams from other log servers.
    #[doc(hidden)]
    #[must_use]
    pub fn is_catching_up(&self) -> bool {
        self.copying.follower().is_some()
    }

    /// Starts to read the free space. A full log keeps trying to create a file instead.
    #[doc(hidden)]
    pub fn measure_space(&mut self, cx: &mut Cx<'_>) {
        if self.log.is_open() && self.state() == LogState::Open {
            self.log.measure_space(cx);
        }
    }

    fn state(&self) -> LogState {
        if self.is_waiting_for_space { LogState::Full } else { self.log.state() }
    }

    /// Checks the cheap invariants, and panics if one is violated.
    pub fn check(&self) {
        self.log.check();
        self.pulls.check();
        self.copies.check();
        self.repairs.check(self.log.repair_count());
        self.scrub.check();
        self.lookups.check();
        self.ids.check();
        self.epochs.check(&self.log);
    }

    /// Also checks the invariants that visit every block. Too slow to run after every event.
    pub fn check_all(&self) {
        self.check();
        self.pulls.check_all(&self.log, self.log.served_limit());
        self.log.store().check_index();
    }

    fn handle_message(&mut self, cx: &mut Cx<'_>, from: Endpoint, epoch: Epoch, message: Message) {
        if self.log.damage().is_some() {
            return self.hear_while_damaged(cx, from, epoch, message);
        }
        if !self.log.is_open() {
            return self.epochs.hear_while_closed(cx, from, epoch, &message);
        }
        match message {
            Message::Push(push) => self.handle_push(cx, from, epoch, push),
            Message::Announce(announce) => {
                self.epochs.handle_announce(cx, &mut self.log, epoch, announce)
            }
            Message::Confirm(confirm) => {
                self.epochs.handle_confirm(cx, &self.log, from, epoch, confirm)
            }
            Message::Lock(lock) => self.handle_lock(cx, from, epoch, lock),
            Message::CatchUp(catch_up) => self.handle_catch_up(cx, from, epoch, *catch_up),
            Message::MovePoll(poll) => self.handle_move_poll(cx, from, epoch, &poll),
            Message::PullProbeReply(reply) => {
                self.copying.handle_probe_reply(cx, &self.epochs, from, reply)
            }
            Message::Confirmed(_) => self.handle_confirmed(cx, from, epoch),
            Message::FetchBlock(fetch) => self.handle_fetch(cx, from, epoch, fetch),
            Message::FetchedBlock(fetched) => self.handle_fetched(cx, from, &fetched),
            Message::Recruit(recruit) => self.handle_recruit(cx, from, *recruit),
            Message::Serve(serve) => self.handle_serve(cx, &serve),
            Message::Described(described) => self.handle_described(cx, from, &described),
            Message::Pull(pull) => self.handle_pull(cx, from, pull),
            Message::FindChanges(find) => self.handle_find_changes(cx, from, *find),
            Message::Trim(trim) => self.handle_trim(cx, from, epoch, trim),
            Message::Describe(describe) => self.handle_describe(cx, from, describe),
            Message::Locate(locate) => self.handle_locate(cx, from, locate),
            Message::FindId(find) => self.handle_find_id(cx, from, find),
            Message::Refused(refused) if from.role == Role::Leader => {
                self.epochs.handle_lock_refused(cx, epoch, refused.refusal)
            }
            Message::Refused(_) => {}
            other => match CopyRequest::from_message(other).map_err(CopiedPage::from_message) {
                Ok(request) => self.handle_copy(cx, from, epoch, request),
                Err(Ok(page)) => self.route_copied(cx, from, epoch, page),
                Err(Err(other)) => {
                    let detail = format!("no {} here", other.name());
                    self.epochs.refuse(cx, from, RequestId::ZERO, Code::NotHere, detail);
                }
            },
        }
    }

    fn route_copied(&mut self, cx: &mut Cx<'_>, from: Endpoint, epoch: Epoch, copied: CopiedPage) {
        match self.copying.task() {
            Task::Idle => {}
            Task::CatchUp(_) => self.handle_copied(cx, from, epoch, copied),
            Task::Rebuild(_) => self.handle_dry_copy(cx, from, epoch, copied),
            Task::SuffixCheck(_) => self.copying.handle_suffix_copied(cx, from, epoch, copied),
            Task::Move(_) => self.handle_history_copied(cx, from, epoch, copied),
        }
    }

    fn handle_log(&mut self, cx: &mut Cx<'_>, event: LogEvent) {
        match event {
            LogEvent::Opened => self.handle_opened(cx),
            LogEvent::Damaged => self.handle_damaged(cx),
            LogEvent::Flushed => {
                if self.epochs.serves(&self.log) {
                    self.log.meta_mut().note_served(cx.wall);
                }
                self.announce_durable(cx);
                self.pulls.use_gap(cx, &self.log);
            }
            LogEvent::StateChanged => self.announce_state(cx),
            LogEvent::Read { id, result } if self.copies.is_reading(id) => {
                self.handle_copy_read(cx, id, result);
            }
            LogEvent::Read { id, result } if self.ids.reload.is_reading(id) => {
                self.handle_reloaded(cx, result);
            }
            LogEvent::Read { id, result } if self.ids.is_reading(id) => {
                self.handle_id_read(cx, id, result);
            }
            LogEvent::Read { id, result } if self.scrub.is_reading(id) => {
                self.scrub.handle_read(cx, &self.log, &mut self.repairs, result);
            }
            LogEvent::Read { id, result } if self.repairs.is_fetching(id) => {
                self.repairs.handle_fetch_read(cx, &self.log, id, result);
            }
            LogEvent::Read { id, result } => self.handle_read(cx, id, result),
            LogEvent::IdCopy { bodies } => self.handle_id_copy(cx, bodies),
            LogEvent::LookedUp { id, segment, result } => {
                self.handle_looked_up(cx, id, segment, result);
            }
            LogEvent::Repair { id, outcome } => self.handle_repair(cx, id, outcome),
        }
    }

    fn handle_opened(&mut self, cx: &mut Cx<'_>) {
        self.epochs.handle_opened(&self.log);
        self.trim_sync.is_due = true;
        self.pulls.begin_life(self.log.last());
        self.begin_reload(cx);
        self.log.begin_loading_times(cx);
        self.scrub.begin(cx);
        self.handle_evict_timer(cx);
        if cx.knobs.condense_ms > 0 {
            cx.arm_after(LogTimer::Compact.key(), Duration::from_millis(cx.knobs.condense_ms));
        }
    }

    /// Wakes waiting requests and expires ids if the served limit has risen. `before` holds the earlier
    /// served limit and known committed version.
    fn handle_limit(&mut self, cx: &mut Cx<'_>, before: (Version, Version)) {
        if !self.log.is_open() {
            return;
        }
        let (limit, known_committed) = (self.log.served_limit(), self.log.known_committed());
        if known_committed > before.1 {
            cx.note(Note::KnownCommitted { version: known_committed });
        }
        if limit > before.0 {
            self.pulls.raise_limit(cx, before.0);
            self.wake_finds(cx, limit);
            self.forget_old_ids(cx, limit);
        }
    }

    fn arm_timers(&mut self, cx: &mut Cx<'_>) {
        self.pulls.arm(cx);
        self.ids.arm(cx);
    }
}

/// The id of a client's request. `None` for the messages of roles, which retransmit without a refusal.
const fn request_of(message: &Message) -> Option<RequestId> {
    match message {
        Message::Pull(pull) => Some(pull.request),
        Message::FindChanges(find) => Some(find.request),
        Message::Trim(trim) => Some(trim.request),
        Message::Describe(describe) => Some(describe.request),
        Message::Locate(locate) => Some(locate.request),
        Message::FindId(find) => Some(find.request),
        _ => None,
    }
}

/// Refuses a role's message, and puts the message's `epoch` on the refusal. A role of another epoch may
/// have the sender's address by now, and must not apply the refusal to itself.
fn refuse_role(cx: &mut Cx<'_>, to: Endpoint, epoch: Epoch, code: Code, detail: impl Into<String>) {
    cx.note(Note::Refused { code });
    let refusal = Refusal::new(code, detail);
    cx.send(to, epoch, Refused { request: RequestId::ZERO, refusal });
}
