//! Suspends work that needs the archive, and resumes it when the shell has a response.
//!
//! ```text
//! pull, seek or trim of evicted blocks --.                      .--> respond, trim
//! corrupt block without a replica -------+--> queue --> shell --+--> repair
//! over the disk budget (see `evict`) ----'                      `--> evict
//! ```
//!
//! Commits and recoveries never wait here: system streams are not evicted, and a copy passes evictions on
//! instead of their blocks.

mod evict;
mod read;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use common::archive::{Eviction, REQUESTS_MAX, Request, Response};
use common::message::{Locate, Pull};
use common::{Code, Cx, Endpoint, Epoch, Peer, RequestId, StreamId, Version};

use super::LogServer;
use super::epoch::Epochs;
use super::pull::evicted::{ArchivedPart, EvictedEnds};
use crate::log::RepairId;

/// Further requests of clients are refused while this many wait for the archive.
const QUEUED_MAX: usize = 1024;

/// Identifies a request to the archive.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct ArchiveRequestId(u64);

/// How much of the log is on the disk, and how much only in the archive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct EvictionStatus {
    /// The size of the segments and history files.
    pub local_bytes: u64,
    /// The estimated size of the evicted blocks.
    pub evicted_bytes: u64,
    /// The eviction with the newest block.
    pub newest: Option<Eviction>,
}

/// The settings, and the requests that have no response yet.
#[derive(Clone, Debug, Default)]
pub(super) struct Archive {
    pub(super) is_set: bool,
    budget_bytes: Option<u64>,
    /// The archive has every version through this one.
    archived: Version,
    /// The streams of the evictions that are being verified.
    planned: BTreeSet<StreamId>,
    /// Streams that had to stay, such as tables. They are left out until nothing else is to be evicted.
    declined: BTreeSet<StreamId>,
    queued: VecDeque<(Request, Then)>,
    /// `None` if the response is not wanted any more.
    running: BTreeMap<ArchiveRequestId, Option<Then>>,
    last_id: ArchiveRequestId,
}

/// The work to resume with a response.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Then {
    Pull(Endpoint, Pull, EvictedEnds),
    Locate(Endpoint, Locate),
    Trim { asker: Option<(Endpoint, RequestId)>, epoch: Epoch, stream: StreamId, through: Version },
    Repair(RepairId),
    Evict,
}

impl Then {
    const fn asker(&self) -> Option<(Endpoint, RequestId)> {
        match self {
            Self::Pull(from, Pull { request, .. }, _)
            | Self::Locate(from, Locate { request, .. }) => Some((*from, *request)),
            Self::Trim { asker, .. } => *asker,
            Self::Repair(_) | Self::Evict => None,
        }
    }
}

impl Archive {
    pub(super) fn count(&self) -> usize {
        self.queued.len() + self.running.len()
    }

    /// Cancels all work that `is_unwanted` selects. Requests in progress still complete.
    pub(super) fn cancel(&mut self, is_unwanted: impl Fn(&Then) -> bool) {
        self.queued.retain(|(_, then)| !is_unwanted(then));
        for then in self.running.values_mut() {
            then.take_if(|then| is_unwanted(then));
        }
    }

    /// Cancels the work of a disconnected peer.
    pub(super) fn forget(&mut self, peer: Peer) {
        self.cancel(|then| then.asker().is_some_and(|(from, _)| from.peer() == peer));
    }

    /// Cancels a request that its client has withdrawn.
    pub(super) fn withdraw(&mut self, from: Endpoint, request: RequestId) {
        self.cancel(|then| then.asker() == Some((from, request)));
    }

    fn is_pending(&self, is_it: impl Fn(&Then) -> bool) -> bool {
        self.queued.iter().map(|(_, then)| then).chain(self.running.values().flatten()).any(is_it)
    }

    /// Queues a request, unless it repeats a pending one. Requests without a client go first, and their
    /// callers limit their number.
    pub(super) fn ask(&mut self, cx: &mut Cx<'_>, epochs: &Epochs, request: Request, then: Then) {
        let is_repeat = |other: &Then| {
            *other == then || then.asker().is_some_and(|of| other.asker() == Some(of))
        };
        if self.is_pending(is_repeat) {
            return;
        }
        if !self.is_set {
            let detail = format!(
                "these records are in the archive, but {} runs without --archive",
                cx.me.node
            );
            refuse_asker(cx, epochs, &then, Code::Corrupt, detail);
        } else if then.asker().is_none() {
            self.queued.push_front((request, then));
        } else if self.queued.len() < QUEUED_MAX {
            self.queued.push_back((request, then));
        } else {
            let detail = format!("{QUEUED_MAX} requests wait for the archive");
            refuse_asker(cx, epochs, &then, Code::Overloaded, detail);
        }
    }
}

impl LogServer {
    /// Makes the server use the archive, through [`LogServer::take_archive_request`]. Call it before
    /// [`LogServer::open`]. Without a budget, the server evicts only what a replica that it copies has.
    pub const fn use_archive(&mut self, budget_bytes: Option<u64>) {
        (self.archive.is_set, self.archive.budget_bytes) = (true, budget_bytes);
    }

    /// The next request to carry out. Each needs one call of [`LogServer::handle_archive_response`].
    pub fn take_archive_request(&mut self) -> Option<(ArchiveRequestId, Request)> {
        let archive = &mut self.archive;
        // Slow reads of clients must leave room for an eviction or a repair.
        let is_of_client = archive.queued.front()?.1.asker().is_some();
        if archive.running.len() + usize::from(is_of_client) >= REQUESTS_MAX {
            return None;
        }
        let (request, then) = archive.queued.pop_front()?;
        archive.last_id.0 += 1;
        archive.running.insert(archive.last_id, Some(then));
        Some((archive.last_id, request))
    }

    /// Handles the response to a request.
    pub fn handle_archive_response(
        &mut self,
        cx: &mut Cx<'_>,
        id: ArchiveRequestId,
        response: Response,
    ) {
        let then = self.archive.running.remove(&id).expect("a request has one response");
        let Some(then) = then.filter(|_| !self.log.is_stopping()) else { return };
        self.with_progress(cx, |server, cx| server.resume(cx, then, response));
    }

    /// How much of the log is evicted.
    #[must_use]
    pub fn eviction_status(&self) -> EvictionStatus {
        EvictionStatus {
            local_bytes: self.log.store().file_bytes(),
            evicted_bytes: self.log.store().evicted_bytes(),
            newest: self.log.store().newest_eviction(),
        }
    }

    fn resume(&mut self, cx: &mut Cx<'_>, then: Then, response: Response) {
        match (then, response) {
            (Then::Repair(id), response) => {
                self.repairs.handle_archived_block(cx, &mut self.log, id, response)
            }
            (Then::Evict, Response::Checked(archived, evictions)) => {
                self.archive.begin_evictions(&mut self.log, &mut self.trims, archived, evictions);
            }
            (Then::Pull(from, pull, ends), Response::Blocks(through, blocks)) => {
                self.complete_from_disk(cx, from, pull, ArchivedPart { ends, through, blocks });
            }
            (then, Response::Trimmed(trim)) => self.refuse_removed(cx, &then, trim),
            // A recovery may have lowered the served limit meanwhile.
            (then @ Then::Locate(..), Response::Located(version, _))
                if version > self.log.served_limit() =>
            {
                refuse_asker(
                    cx,
                    &self.epochs,
                    &then,
                    Code::Recovering,
                    format!("{version} is not served here yet"),
                );
            }
            (Then::Locate(from, locate), Response::Located(version, offset)) => {
                self.answer_locate(cx, from, locate, Some((version, offset)));
            }
            (Then::Trim { asker, epoch, stream, through }, Response::Located(_, offset)) => {
                self.trim_evicted(cx, (asker, epoch), stream, through, offset);
            }
            (then, Response::Failed(refusal)) => {
                refuse_asker(cx, &self.epochs, &then, refusal.code(), refusal.detail)
            }
            (then, response) => panic!("{then:?} got {response:?}"),
        }
    }
}

fn refuse_asker(cx: &mut Cx<'_>, epochs: &Epochs, then: &Then, code: Code, detail: String) {
    if let Some((to, request)) = then.asker() {
        epochs.refuse(cx, to, request, code, detail);
    }
}
