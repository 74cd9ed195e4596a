//! The interface between a state machine and its *shell*, the code that does its I/O. A state machine only
//! takes events and returns outputs.
//!
//! ```text
//!            Event                         Output
//!  message, timer, disk --> step(cx, ..) --> send, arm, disk, register, halt, note, mark
//!  register, peer down         |
//!                              `-- cx: now, wall, knobs, rng
//! ```
//!
//! # Contract
//! 1. The shell carries out the outputs of one step in their order, and never reorders or merges them.
//! 2. A message may be lost, delayed, duplicated or reordered. A state machine must tolerate all four.
//! 3. If a write must be durable before a message is sent, the state machine itself waits for its completion.
//! 4. Arming a timer again moves its deadline. A disarmed timer never fires.
//! 5. After an event from one incarnation of a peer, no event from an earlier incarnation is delivered.

use crate::disk::{DiskCompletion, DiskRequest};
use crate::hooks::mark::Mark;
use crate::hooks::note::Note;
use crate::message::Message;
use crate::register::{RegisterAnswer, RegisterRequest};
use crate::{Endpoint, Epoch, InjectedBug, Knobs, Peer, Prng, Time, WallTime};

/// A timer's key. Each state machine numbers its own timers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Timer(pub u32);

/// An input of a state machine.
#[derive(Clone, Debug)]
pub enum Event {
    /// A message arrived.
    Message {
        /// The sender, to which responses go.
        from: Endpoint,
        /// The sender's epoch; [`Epoch::ZERO`] in a client's requests, except commits and trims.
        epoch: Epoch,
        /// The message.
        message: Message,
    },
    /// A timer fired.
    Timer(Timer),
    /// A disk request completed.
    Disk(DiskCompletion),
    /// The register responded.
    Register(RegisterAnswer),
    /// The connection to a peer is gone; any suffix of what was sent may be lost.
    PeerDown(Peer),
}

/// The reason why a state machine halts its node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Halt {
    /// A stable code for operators: `fsync_failed`, `corrupt_log`, ...
    pub reason: &'static str,
    /// A readable explanation.
    pub detail: String,
}

/// An action that a state machine requests from its shell.
#[derive(Clone, Debug)]
pub enum Output {
    /// Deliver `message` to `to`.
    Send {
        /// The receiver.
        to: Endpoint,
        /// The sender's epoch.
        epoch: Epoch,
        /// The message.
        message: Message,
    },
    /// Fire `timer` at `at`. If that is in the past, fire it after the events that are already queued.
    Arm {
        /// The key.
        timer: Timer,
        /// The deadline.
        at: Time,
    },
    /// Cancel the timer.
    Disarm(Timer),
    /// Submit a disk request.
    Disk(DiskRequest),
    /// Submit a register request.
    Register(RegisterRequest),
    /// Halt the node, because its further output could not be trusted.
    Halt(Halt),
    /// Report an event to oracles, metrics and traces.
    Note(Note),
    /// Report a coverage probe: a rare branch was taken.
    Mark(Mark),
}

/// The context of one step: the values that a state machine may read, and its output queue.
#[derive(Debug)]
pub struct Cx<'a> {
    /// This process' monotonic clock.
    pub now: Time,
    /// This process' wall clock.
    pub wall: WallTime,
    /// Limits and intervals.
    pub knobs: &'a Knobs,
    /// This process' randomness.
    pub rng: &'a mut Prng,
    /// The state machine's own address.
    pub me: Endpoint,
    /// Where outputs go, in order.
    pub out: &'a mut Vec<Output>,
}

impl Cx<'_> {
    /// Sends a message that belongs to `epoch`.
    #[inline]
    pub fn send(&mut self, to: Endpoint, epoch: Epoch, message: impl Into<Message>) {
        self.out.push(Output::Send { to, epoch, message: message.into() });
    }

    /// Fires `timer` at `at`.
    pub fn arm(&mut self, timer: Timer, at: Time) {
        self.out.push(Output::Arm { timer, at });
    }

    /// Fires `timer` after `delay`.
    pub fn arm_after(&mut self, timer: Timer, delay: core::time::Duration) {
        self.arm(timer, self.now.plus(delay));
    }

    /// Cancels `timer`.
    pub fn disarm(&mut self, timer: Timer) {
        self.out.push(Output::Disarm(timer));
    }

    /// Submits a disk request.
    pub fn disk(&mut self, request: DiskRequest) {
        self.out.push(Output::Disk(request));
    }

    /// Submits a register request.
    pub fn register(&mut self, request: RegisterRequest) {
        self.out.push(Output::Register(request));
    }

    /// Halts the node.
    pub fn halt(&mut self, reason: &'static str, detail: impl Into<String>) {
        self.out.push(Output::Halt(Halt { reason, detail: detail.into() }));
    }

    /// Reports an event to oracles, metrics and traces.
    #[inline]
    pub fn note(&mut self, note: Note) {
        self.out.push(Output::Note(note));
    }

    /// Whether an injected bug is active. Only the simulator activates one.
    #[must_use]
    pub const fn has_bug(&self, bug: InjectedBug) -> bool {
        self.knobs.plants.is_active(bug)
    }

    /// Reports that a rare branch was taken.
    pub fn mark(&mut self, mark: Mark) {
        self.out.push(Output::Mark(mark));
    }
}
