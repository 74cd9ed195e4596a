//! One read version request for all calls of a burst.
//!
//! ```text
//!  call 1  call 2  call 3 | zero-delay timer: request --> response to all three     call 4: the next request
//! ```
//!
//! I4 holds because a call only ever shares a request that is sent after it was made.

pub(super) mod state;

use common::{Cx, InjectedBug};

use super::ids::{CallId, Item};
use super::state::Session;

impl Session {
    /// Like [`Session::read_version`], but shares one request with the other calls that are made before the
    /// session's timer fires. The timer is armed without a delay, so the shell should not round it up.
    pub fn read_version_shared(&mut self, cx: &mut Cx<'_>, call: CallId) {
        if cx.has_bug(InjectedBug::CachedRead) {
            return self.read_version(cx, call);
        }
        self.shared_reads.gathering.push(call);
        match self.shared_reads.gathering.len() as u64 {
            count if count >= cx.knobs.client_in_flight_max => self.request_shared_read(cx),
            1 => {
                self.alarms.set(Item::SharedRead, cx.now);
                self.alarms.arm(cx);
            }
            _ => {}
        }
    }

    pub(super) fn request_shared_read(&mut self, cx: &mut Cx<'_>) {
        let mut calls = core::mem::take(&mut self.shared_reads.gathering);
        if calls.is_empty() {
            return;
        }
        let first = calls.remove(0);
        if !calls.is_empty() {
            self.shared_reads.followers.insert(first, calls);
        }
        self.read_version(cx, first);
    }
}
