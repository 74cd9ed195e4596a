//! Lets proxies defer `Announce` while nobody reads here, without a reader noticing.
//!
//! ```text
//! flush, no readers --> DurableWithoutReaders    the next push announces the version
//! a request arrives --> Durable                  the proxies announce at once, and the request waits for it
//! ```
//!
//! Without that wait, a client that describes or trims a stream just after its commit would not find it.

use core::time::Duration;

use common::{Code, Cx, Endpoint, Epoch, Mark, Message, Peer, Role, Time, Version};

use super::{LogServer, request_of};
use crate::timer::LogTimer;

/// A client counts as a reader for so long after its request, and for at least one flush.
const READER_LIFETIME: Duration = Duration::from_millis(20);
/// The version may never commit, so requests wait only so long.
const HOLD_MAX: Duration = Duration::from_millis(100);
/// Further requests are refused, and their clients retry.
const HELD_MAX: usize = 1024;

#[derive(Clone, Debug, Default)]
pub(super) struct Readers {
    /// The last request of a client that still counts.
    read_at: Option<Time>,
    /// The last durable version, if its announcement may be deferred.
    deferred: Version,
    /// In the order of their arrival. They wait for `deferred`.
    held: Vec<(Endpoint, Epoch, Message)>,
}

impl LogServer {
    /// Decides whether the announcement of a version that has just become durable may be deferred.
    pub(super) fn allow_deferral(&mut self, now: Time, durable: Version) -> bool {
        let has_readers = self.readers.read_at.is_some()
            || !self.readers.held.is_empty()
            || self.pulls.awaits(durable)
            || self.watches.has_waiting()
            || self.ids.has_waiting();
        self.readers.read_at.take_if(|at| now.since(*at) > READER_LIFETIME);
        if !has_readers {
            self.readers.deferred = durable;
        }
        !has_readers
    }

    /// Handles a request whose response depends on the served limit.
    pub(super) fn handle_reader(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        epoch: Epoch,
        request: Message,
    ) {
        let is_deferred = self.is_announce_deferred();
        if is_deferred && self.readers.held.is_empty() {
            self.announce_state(cx);
        }
        // Roles name the version that they need.
        if from.role != Role::Client {
            return self.handle_message(cx, from, epoch, request);
        }
        self.readers.read_at = Some(cx.now);
        if !is_deferred {
            return self.handle_message(cx, from, epoch, request);
        }
        if self.readers.held.len() >= HELD_MAX {
            let detail = format!("{HELD_MAX} requests wait for the latest version");
            let number = request_of(&request).unwrap_or_default();
            return self.epochs.refuse(cx, from, number, Code::Overloaded, detail);
        }
        if self.readers.held.is_empty() {
            cx.mark(Mark::ReadAwaitedAnnounce);
            cx.arm_after(LogTimer::Readers.key(), HOLD_MAX);
        }
        self.readers.held.push((from, epoch, request));
    }

    /// Handles the held requests once they need wait no longer.
    pub(super) fn release_readers(&mut self, cx: &mut Cx<'_>) {
        if self.readers.held.is_empty() || self.is_announce_deferred() {
            return;
        }
        cx.disarm(LogTimer::Readers.key());
        for (from, epoch, request) in core::mem::take(&mut self.readers.held) {
            self.handle_message(cx, from, epoch, request);
        }
    }

    fn is_announce_deferred(&self) -> bool {
        self.readers.deferred > self.log.served_limit() && self.epochs.serves(&self.log)
    }
}

impl Readers {
    pub(super) const fn stop_waiting(&mut self) {
        self.deferred = Version::ZERO;
    }

    pub(super) fn forget(&mut self, peer: Peer) {
        self.held.retain(|(from, ..)| from.peer() != peer);
    }
}
