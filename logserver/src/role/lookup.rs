//! What waits for a part of the index: places of old blocks are on the disk alone (see `log::on_disk`).
//!
//! ```text
//! request --Missing--> seek --LookedUp--> the same request, heard again
//!                                  `----> damaged beyond repair: refused, or left to others
//! ```
//!
//! A request that is heard again is judged anew: meanwhile an epoch may have ended, or the stream may have
//! been trimmed.

use std::collections::BTreeMap;

use bytes::Bytes;
use common::message::{Message, Pull, Refused};
use common::{Code, Cx, Endpoint, Epoch, Note, Peer, Refusal, SegmentId, StreamId, Version};

use super::ids::Asked;
use super::pull::READING_MAX;
use super::{LogServer, request_of};
use crate::log::LookupId;
use crate::log::disk_index::Missing;

/// Requests that wait, at most; pulls have a limit of their own.
const WAITING_MAX: usize = 128;
/// Others that wait, about: questions after ids, and what the server does by itself.
const OTHERS_MAX: usize = 256;

/// What goes on when the leaves are there.
#[derive(Clone, Debug)]
pub(super) enum Then {
    /// A request is heard again.
    Hear { from: Endpoint, epoch: Epoch, message: Box<Message> },
    /// A pull is served.
    Pull { from: Endpoint, pull: Pull },
    /// What a consumer will ask for behind `after` is read.
    Ahead { from: Endpoint, pull: Pull, after: Version },
    /// The server trims a stream itself.
    Trim { stream: StreamId, through: Version },
    /// An id was found in a block; where its records are is told.
    Tell { asked: Asked, body: Bytes },
    /// Ids are recalled.
    IdReload,
    /// The log is read through.
    Scrub,
}

/// All that waits. `None`: nobody any more.
#[derive(Clone, Debug, Default)]
pub(super) struct Seeks {
    waiting: BTreeMap<LookupId, Option<Then>>,
}

impl Seeks {
    pub(super) fn count(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn pull_count(&self) -> usize {
        let pulls = self.waiting.values().flatten();
        pulls.filter(|then| matches!(then, Then::Pull { .. } | Then::Ahead { .. })).count()
    }

    /// Whether something is looked for ahead of a consumer.
    pub(super) fn is_ahead_of(&self, consumer: Endpoint) -> bool {
        let mut all = self.waiting.values().flatten();
        all.any(|then| matches!(then, Then::Ahead { from, .. } if *from == consumer))
    }

    /// Lets a pull take over what is looked for ahead of it; gives it back when there is nothing.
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

    /// The peer is gone: nobody waits for these answers.
    pub(super) fn forget(&mut self, peer: Peer) {
        for then in self.waiting.values_mut() {
            then.take_if(|then| match then {
                Then::Hear { from, .. } | Then::Pull { from, .. } | Then::Ahead { from, .. } => {
                    from.peer() == peer
                }
                Then::Tell { asked, .. } => asked.from.peer() == peer,
                Then::Trim { .. } | Then::IdReload | Then::Scrub => false,
            });
        }
    }

    pub(super) fn check(&self) {
        let count_max = WAITING_MAX + READING_MAX + OTHERS_MAX;
        assert!(self.waiting.len() <= count_max, "{} seek", self.waiting.len());
    }
}

impl LogServer {
    /// Has the leaves read that a request is missing, and hears it again then.
    pub(super) fn hear_later(
        &mut self,
        cx: &mut Cx<'_>,
        missing: Missing,
        (from, epoch): (Endpoint, Epoch),
        message: impl Into<Message>,
    ) {
        let message = message.into();
        if self.seeks.count() >= WAITING_MAX {
            // Roles ask again by themselves.
            if let Some(request) = request_of(&message) {
                let detail = format!("{WAITING_MAX} requests wait for the index");
                self.refuse(cx, from, request, Code::Overloaded, detail);
            }
            return;
        }
        self.seek(cx, missing, Then::Hear { from, epoch, message: Box::new(message) });
    }

    pub(super) fn seek(&mut self, cx: &mut Cx<'_>, missing: Missing, then: Then) {
        let id = self.log.look_up(cx, missing);
        let before = self.seeks.waiting.insert(id, Some(then));
        assert!(before.is_none(), "{id:?} is looked up once");
    }

    pub(super) fn handle_looked_up(
        &mut self,
        cx: &mut Cx<'_>,
        id: LookupId,
        segment: SegmentId,
        result: Result<(), String>,
    ) {
        let then = self.seeks.waiting.remove(&id).expect("somebody has asked for it");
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
            Then::Ahead { from, pull, after } => self.read_ahead(cx, from, pull, after),
            Then::Trim { stream, through } => self.trim_if_served(cx, stream, through),
            Then::Tell { asked, body } => self.tell_asked(cx, asked, body),
            Then::IdReload => self.reload_more(cx),
            Then::Scrub => self.list_segment(cx),
        }
    }

    /// A leaf is lost, and so are frames that could replace it.
    fn do_without(&mut self, cx: &mut Cx<'_>, then: Then, segment: SegmentId, what: &str) {
        let (to, request) = match then {
            Then::Hear { from, epoch, message } => match *message {
                Message::SizedCopy(sized) => {
                    return self.copy_damaged(cx, from, epoch, &sized.copy);
                }
                Message::FetchBlock(fetch) => return Self::fetch_damaged(cx, from, epoch, fetch),
                message => (from, request_of(&message)),
            },
            Then::Pull { from, pull } => (from, Some(pull.request)),
            Then::Tell { asked, .. } => (asked.from, Some(asked.find.request)),
            // Who asks behind that hears of it.
            Then::Ahead { .. } | Then::Trim { .. } => return,
            Then::IdReload => return self.reload_without(cx, segment),
            Then::Scrub => return self.scrub_without(cx, segment),
        };
        if let Some(request) = request {
            cx.note(Note::Refused { code: Code::Corrupt });
            cx.send(
                to,
                self.epoch(),
                Refused { request, refusal: Refusal::new(Code::Corrupt, what) },
            );
        }
    }
}
