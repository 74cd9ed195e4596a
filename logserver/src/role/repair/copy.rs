//! Serves `Copy` requests, with which a log server fetches the versions that it has missed.
//!
//! Each of the requester's streams is sent by one source: its first replica among the servers in
//! `Copy::whole`.
//!
//! ```text
//! Copy { after, through } --> select the requester's streams for which this server is the source
//!                             whole versions above `after` --> Copied, from the tail or from disk
//! ```
//!
//! Evicted blocks are not copied. The requester adopts their eviction instead. Trims and evictions come in
//! pages, in the order of their last change, and blocks only with the last page.
//!
//! A served version is either committed (I11), or at or below the recovery version of the requester's plan.
//! In the second case, a leader has chosen that recovery version, and this server has all versions through
//! it. If that epoch is abandoned, the requester drops those versions again (see `catch_up`).

pub(super) mod share;

use std::collections::BTreeMap;

use bytes::Bytes;
use common::internal::TrimStamp;
use common::message::{Copied, CopiedPage, CopiedWithEvictions, Copy, PagedCopy, SizedCopy};
use common::{
    Code, Cx, Endpoint, Epoch, InjectedBug, Mark, Message, NodeId, RequestId, StreamId, Version,
};

use self::share::{ShareCache, TrimPage};
use super::block::Finder;
use super::follower::Selection;
use super::rebuild::report_damage;
use crate::log::{Log, ReadFailure, ReadId};
use crate::role::LogServer;
use crate::role::pull::gather::{Gathered, Room, gather, has_in_tail, join};

/// The maximum number of copies that read from disk at once. Further requests are dropped and retried.
const COPIES_READING_MAX: usize = 8;
/// So many trims and evictions fit a frame beside the blocks.
const TRIMS_MAX: u64 = 1 << 16;

/// A copy request of any release.
#[derive(Clone, Debug)]
pub(in crate::role) struct CopyRequest {
    copy: Copy,
    selection: Selection,
    bytes_max: u64,
    /// `None` if the requester knows no pages.
    trims_after: Option<TrimStamp>,
    trims_max: u64,
}

/// A response whose bodies are being read from disk.
#[derive(Clone, Debug)]
struct Reading {
    requester: Requester,
    copied: Copied,
    answer: Gathered,
}

/// The receiver of a response, and the trims and evictions that it must adopt with it.
#[derive(Clone, Debug)]
struct Requester {
    to: Endpoint,
    epoch: Epoch,
    page: TrimPage,
    knows_pages: bool,
}

/// The state of the copies that this server sends.
#[derive(Clone, Debug, Default)]
pub(in crate::role) struct Copies {
    reading: BTreeMap<ReadId, Reading>,
    /// By requester, for one epoch.
    shares: (Epoch, BTreeMap<NodeId, ShareCache>),
}

impl CopyRequest {
    /// Returns any other message unchanged.
    #[expect(clippy::result_large_err, reason = "the message is only passed on")]
    pub(in crate::role) fn from_message(message: Message) -> Result<Self, Message> {
        let (SizedCopy { copy, bytes_max, .. }, is_move, trims_after, trims_max) = match message {
            Message::Copy(copy) => (SizedCopy::new(copy, u64::MAX), false, None, u64::MAX),
            Message::SizedCopy(sized) => (*sized, false, None, u64::MAX),
            Message::MoveCopy(asked) => (asked.sized, true, None, u64::MAX),
            Message::PagedCopy(of) => {
                (of.sized, of.is_move, Some(of.trims_after), of.trims_max.clamp(1, TRIMS_MAX))
            }
            other => return Err(other),
        };
        let selection = if is_move { Selection::Gained } else { Selection::Assigned };
        Ok(Self { copy, selection, bytes_max, trims_after, trims_max })
    }

    fn into_message(self) -> Message {
        let paged = PagedCopy {
            sized: SizedCopy::new(self.copy, self.bytes_max),
            is_move: self.selection == Selection::Gained,
            trims_after: self.trims_after.unwrap_or_default(),
            trims_max: self.trims_max,
        };
        if self.trims_after.is_some() { paged.into() } else { paged.without_pages() }
    }

    /// A response that does not advance.
    fn nothing(&self) -> Copied {
        Copied {
            round: self.copy.round,
            after: self.copy.after,
            through: self.copy.after,
            is_all: false,
            is_damaged: false,
            trims: Vec::new(),
            versions: Vec::new(),
            blocks: Vec::new(),
            payload: common::Payload::new(),
        }
    }
}

impl Requester {
    fn new(cx: &Cx<'_>, log: &Log, (to, epoch): (Endpoint, Epoch), request: &CopyRequest) -> Self {
        Self {
            to,
            epoch,
            page: TrimPage::new(cx, log, request),
            knows_pages: request.trims_after.is_some(),
        }
    }

    fn send(self, cx: &mut Cx<'_>, copied: Copied) {
        let TrimPage { trims, evictions, through, has_more } = self.page;
        let copied = Copied { trims, ..copied };
        if self.knows_pages {
            let page =
                CopiedPage { copied, evictions, trims_through: through, has_more_trims: has_more };
            cx.send(self.to, self.epoch, page);
        } else if evictions.is_empty() {
            cx.send(self.to, self.epoch, copied);
        } else {
            cx.send(self.to, self.epoch, CopiedWithEvictions::new(copied, evictions));
        }
    }
}

impl Copies {
    pub(in crate::role) fn is_reading(&self, id: ReadId) -> bool {
        self.reading.contains_key(&id)
    }

    pub(in crate::role) fn reading_count(&self) -> usize {
        self.reading.len()
    }

    fn share(&mut self, epoch: Epoch, requester: NodeId) -> &mut ShareCache {
        if self.shares.0 != epoch {
            self.shares = (epoch, BTreeMap::new());
        }
        self.shares.1.entry(requester).or_default()
    }

    pub(in crate::role) fn check(&self) {
        assert!(self.reading.len() <= COPIES_READING_MAX, "{} copies read", self.reading.len());
    }
}

impl LogServer {
    pub(in crate::role) fn handle_copy(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        epoch: Epoch,
        mut request: CopyRequest,
    ) {
        request.bytes_max = request.bytes_max.clamp(1, cx.knobs.pull_bytes_max.max(1));
        let CopyRequest { ref copy, selection, bytes_max, .. } = request;
        // I18: this log may have stopped receiving streams that the requester expects here.
        if self.epochs.is_before_change(epoch) {
            return;
        }
        let is_expected = match selection {
            Selection::Assigned => {
                copy.others.contains(&copy.node) || copy.seats.is_prepared(copy.node)
            }
            Selection::Gained => copy.seats.configuration().change.is_some(),
        };
        let is_sound = copy.whole.contains(&cx.me.node)
            && is_expected
            && copy.seats.domain_count(copy.others.iter().copied()) < usize::from(copy.replication);
        if !is_sound {
            let detail = format!("{copy:?} is not for {}", cx.me.node);
            return self.epochs.refuse(cx, from, RequestId::ZERO, Code::Malformed, detail);
        }
        // A returning server must learn of every trim. A locked server accepts no new trims, so its list is
        // final once the waiting ones are applied. A server that only follows needs no such wait, because it
        // requests all trims again when it returns.
        let is_returning = copy.through > Version::ZERO;
        let may_miss_a_trim = is_returning && self.trims.waiting_count() > 0;
        let is_repeat = self
            .copies
            .reading
            .values()
            .any(|of| of.requester.to == from && of.copied.round == copy.round);
        if self.copies.reading.len() >= COPIES_READING_MAX || may_miss_a_trim || is_repeat {
            return;
        }
        let requester = Requester::new(cx, &self.log, (from, epoch), &request);
        // I13: the blocks would have gaps that the requester could not explain yet.
        if requester.page.has_more {
            cx.mark(Mark::TrimsPaged);
            return requester.send(cx, request.nothing());
        }
        let streams = self.copies.share(epoch, copy.node).streams(cx, &self.log, &request);
        let all = cx.has_bug(InjectedBug::CopyUncommitted);
        let through = if all { self.log.durable() } else { copy.through };
        let limit = self.log.served_limit().max(through.min(self.log.durable()));
        let mut answer = match gather(&self.log, &streams, copy.after, limit, bytes_max) {
            Ok(answer) => answer,
            Err(missing) => {
                return self.suspend_request(cx, missing, (from, epoch), request.into_message());
            }
        };
        let is_in_tail = has_in_tail(&self.log, &answer);
        if !is_in_tail {
            // `bytes_max` protects the link. If it limited the reads too, scattered small blocks would never
            // fill a response, and the requester would never ask for more.
            answer.split_off(Room::of_answer(cx.knobs.pull_bytes_max));
        }
        assert!(
            answer.through >= copy.after && answer.blocks.iter().all(|(_, b)| b.version <= limit),
            "I11: {} to {} is copied below {limit}",
            copy.after,
            answer.through
        );
        let copied = Copied {
            through: answer.through,
            is_all: answer.through >= limit,
            ..request.nothing()
        };
        if is_in_tail {
            return answer_copy(cx, &self.log, requester, copied, answer, &BTreeMap::new());
        }
        let id = self.log.read(cx, answer.blocks.clone());
        self.copies.reading.insert(id, Reading { requester, copied, answer });
    }

    /// Handles the completion of a copy's read. The response ends before a corrupt block, which another
    /// replica may still have.
    pub(in crate::role) fn handle_copy_read(
        &mut self,
        cx: &mut Cx<'_>,
        id: ReadId,
        result: Result<Vec<Bytes>, Vec<ReadFailure>>,
    ) {
        let Reading { requester, copied, answer } =
            self.copies.reading.remove(&id).expect("it was looked at");
        match result {
            Ok(bodies) => {
                let bodies = answer.bodies(bodies);
                answer_copy(cx, &self.log, requester, copied, answer, &bodies);
            }
            Err(failures) => {
                self.repairs.find_damage(cx, &self.log, &failures, Finder::Copy(requester.to));
                let failure = &failures[0];
                if failure.block.version > self.log.served_limit() {
                    report_damage(cx, &self.epochs);
                }
                let copied = Copied { is_all: false, is_damaged: true, ..copied };
                match answer.before(failure.block.version) {
                    Some(answer) if self.log.has_segments_of(&answer.blocks) => {
                        let id = self.log.read(cx, answer.blocks.clone());
                        let reading = Reading { requester, copied, answer };
                        self.copies.reading.insert(id, reading);
                    }
                    // The earlier blocks were trimmed meanwhile. The response to the next request has that
                    // trim.
                    Some(_) => {
                        let nothing = Copied { through: copied.after, ..copied };
                        requester.send(cx, nothing);
                    }
                    None => {
                        let through = failure.block.version.minus_saturating(1).max(copied.after);
                        requester.send(cx, Copied { through, ..copied });
                    }
                }
            }
        }
    }
}

/// Reports that the index of the requested versions is unreadable, so that the requester tries another
/// replica.
pub(in crate::role) fn copy_damaged(
    cx: &mut Cx<'_>,
    log: &Log,
    to: Endpoint,
    epoch: Epoch,
    request: &CopyRequest,
) {
    Requester::new(cx, log, (to, epoch), request)
        .send(cx, Copied { is_damaged: true, ..request.nothing() });
}

fn answer_copy(
    cx: &mut Cx<'_>,
    log: &Log,
    requester: Requester,
    copied: Copied,
    answer: Gathered,
    bodies: &BTreeMap<(StreamId, Version), Bytes>,
) {
    let (blocks, payload) = join(log, &answer, bodies);
    let Gathered { through, versions, .. } = answer;
    requester.send(cx, Copied { through, versions, blocks, payload, ..copied });
}
