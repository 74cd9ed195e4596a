//! Suspends work that needs the on-disk index, and resumes it when the index pages are loaded.
//!
//! The locations of old blocks are not kept in memory (see `log::store::disk_index`).
//!
//! ```text
//! request --Missing--> index lookup --LookedUp--> the request is handled again
//!                                         `-----> index beyond repair: refused, or left to other replicas
//! ```
//!
//! A resumed request is validated again, because its epoch may have ended or its stream may have been trimmed
//! meanwhile.

use std::collections::BTreeMap;

use bytes::Bytes;
use common::message::{Message, Pull, Refused};
use common::{Code, Cx, Endpoint, Epoch, Note, Peer, Refusal, SegmentId, StreamId, Version};

use super::ids::Asked;
use super::pull::READING_WITH_ARCHIVE_MAX;
use super::pull::evicted::ArchivedPart;
use super::repair::block::fetch_damaged;
use super::repair::copy::{CopyRequest, copy_damaged};
use super::{LogServer, request_of};
use crate::log::store::disk_index::Missing;
use crate::log::{Log, LookupId};

/// No further request is suspended while this many lookups are pending. Pulls have their own limit.
const WAITING_MAX: usize = 128;
/// A rough allowance for other lookups: those for `FindId`, and for the server's own work.
const OTHERS_MAX: usize = 256;

/// The work to resume when the index pages are loaded.
#[derive(Clone, Debug)]
pub(super) enum Then {
    /// Handle a request again.
    Hear { from: Endpoint, epoch: Epoch, message: Box<Message> },
    /// Serve a pull.
    Pull { from: Endpoint, pull: Pull },
    /// Complete a response whose evicted blocks were read.
    Complete { from: Endpoint, pull: Pull, part: ArchivedPart },
    /// Read ahead the versions after `after` for a consumer.
    Ahead { from: Endpoint, pull: Pull, after: Version },
    /// Continue a trim that the server started itself.
    Trim { stream: StreamId, through: Version },
    /// Respond to a `FindId` whose id was found in `body`, with the offsets of the transaction's records.
    Tell { asked: Asked, body: Bytes },
    /// Continue the id reload.
    IdReload,
    /// Continue the scrub.
    Scrub,
}

/// The pending index lookups. An entry is `None` if its requester has disconnected.
#[derive(Clone, Debug, Default)]
pub(super) struct IndexLookups {
    waiting: BTreeMap<LookupId, Option<Then>>,
}

impl IndexLookups {
    pub(super) fn count(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn pull_count(&self) -> usize {
        let pulls = self.waiting.values().flatten();
        pulls
            .filter(|then| {
                matches!(then, Then::Pull { .. } | Then::Complete { .. } | Then::Ahead { .. })
            })
            .count()
    }

    /// Whether a lookup for a read-ahead of `consumer` is pending.
    pub(super) fn is_ahead_of(&self, consumer: Endpoint) -> bool {
        let mut all = self.waiting.values().flatten();
        all.any(|then| matches!(then, Then::Ahead { from, .. } if *from == consumer))
    }

    /// Attaches a pull to the pending lookup of its read-ahead. Returns the pull if there is no such lookup.
    pub(super) fn take_over(&mut self, from: Endpoint, pull: Pull) -> Option<Pull> {
        let is_its = |then: &&mut Then| match then {
            Then::Ahead { from: of, pull: its, after } => {
                *of == from && *after == pull.after && its.streams == pull.streams
            }
            _ => false,
        };
        match self.waiting.values_mut().flatten().find(is_its) {
            Some(then) => {
                *then = Then::Pull { from, pull };
                None
            }
            None => Some(pull),
        }
    }

    /// Cancels the work of a disconnected peer. Its lookups still complete.
    pub(super) fn forget(&mut self, peer: Peer) {
        for then in self.waiting.values_mut() {
            then.take_if(|then| match then {
                Then::Hear { from, .. }
                | Then::Pull { from, .. }
                | Then::Complete { from, .. }
                | Then::Ahead { from, .. } => from.peer() == peer,
                Then::Tell { asked, .. } => asked.from.peer() == peer,
                Then::Trim { .. } | Then::IdReload | Then::Scrub => false,
            });
        }
    }

    pub(super) fn seek(&mut self, cx: &mut Cx<'_>, log: &mut Log, missing: Missing, then: Then) {
        let id = log.look_up(cx, missing);
        let before = self.waiting.insert(id, Some(then));
        assert!(before.is_none(), "{id:?} is looked up once");
    }

    pub(super) fn check(&self) {
        let count_max = WAITING_MAX + READING_WITH_ARCHIVE_MAX + OTHERS_MAX;
        assert!(self.waiting.len() <= count_max, "{} seek", self.waiting.len());
    }
}

impl LogServer {
    /// Loads the index pages that a request needs, and then handles the request again.
    pub(super) fn suspend_request(
        &mut self,
        cx: &mut Cx<'_>,
        missing: Missing,
        (from, epoch): (Endpoint, Epoch),
        message: impl Into<Message>,
    ) {
        let message = message.into();
        if self.lookups.count() >= WAITING_MAX {
            // Only clients need a refusal. Roles retransmit.
            if let Some(request) = request_of(&message) {
                let detail = format!("{WAITING_MAX} requests wait for the index");
                self.epochs.refuse(cx, from, request, Code::Overloaded, detail);
            }
            return;
        }
        self.lookups.seek(
            cx,
            &mut self.log,
            missing,
            Then::Hear { from, epoch, message: Box::new(message) },
        );
    }

    pub(super) fn handle_looked_up(
        &mut self,
        cx: &mut Cx<'_>,
        id: LookupId,
        segment: SegmentId,
        result: Result<(), String>,
    ) {
        let then = self.lookups.waiting.remove(&id).expect("somebody has asked for it");
        match (then, result) {
            (None, _) => {}
            (Some(then), Ok(())) => self.go_on(cx, then),
            (Some(then), Err(what)) => {
                cx.note(Note::Warning { code: "corrupt_index", detail: what.clone() });
                self.note_unreadable(cx, segment);
                self.do_without(cx, then, segment, &what);
            }
        }
        self.serve_queued(cx);
    }

    fn go_on(&mut self, cx: &mut Cx<'_>, then: Then) {
        match then {
            Then::Hear { from, epoch, message } => self.handle_message(cx, from, epoch, *message),
            Then::Pull { from, pull } => self.serve_again(cx, from, pull),
            Then::Complete { from, pull, part } => self.complete_from_disk(cx, from, pull, part),
            Then::Ahead { from, pull, after } => self.read_ahead(cx, from, pull, after),
            Then::Trim { stream, through } => self.trim_if_served(cx, stream, through),
            Then::Tell { asked, body } => self.tell_asked(cx, asked, body),
            Then::IdReload => self.reload_more(cx),
            Then::Scrub => self.scrub.list_segment(cx, &mut self.log, &mut self.lookups),
        }
    }

    /// Fails the suspended work: an index page is corrupt, and so are the frames needed to rebuild it.
    fn do_without(&mut self, cx: &mut Cx<'_>, then: Then, segment: SegmentId, what: &str) {
        let (to, request) = match then {
            Then::Hear { from, epoch, message } => match CopyRequest::from_message(*message) {
                Ok(request) => return copy_damaged(cx, &self.log, from, epoch, &request),
                Err(Message::FetchBlock(fetch)) => return fetch_damaged(cx, from, epoch, fetch),
                Err(message) => (from, request_of(&message)),
            },
            Then::Pull { from, pull } | Then::Complete { from, pull, .. } => {
                (from, Some(pull.request))
            }
            Then::Tell { asked, .. } => (asked.from, Some(asked.find.request)),
            // No request is waiting. A later request for these versions will get the error.
            Then::Ahead { .. } | Then::Trim { .. } => return,
            Then::IdReload => return self.reload_without(cx, segment),
            Then::Scrub => return self.scrub.skip_segment(cx, segment),
        };
        if let Some(request) = request {
            cx.note(Note::Refused { code: Code::Corrupt });
            cx.send(
                to,
                self.epochs.current(),
                Refused { request, refusal: Refusal::new(Code::Corrupt, what) },
            );
        }
    }
}
