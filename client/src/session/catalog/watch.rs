//! Ends a puller at the deletion of one of its streams, and refuses a start that a restore has taken back.
//!
//! One lookup covers the catalog's past, and the session's pull of the catalog covers everything later.
//! Neither needs a proxy, but the lookup waits for a node that has seen an epoch serve. Once a call has seen
//! the catalog at some version, no puller passes a deletion before it.

use common::internal::{LOOKUP_STREAMS_MAX, Selector};
use common::message::{CatalogExcerpt, Message, ReadCatalog};
use common::{Cx, LIFE_VERSIONS_MAX, Refusal, RequestId, StreamId, Version};

use super::state::Extent;
use crate::session::ids::{Item, Owner, PullerId};
use crate::session::pull::start_check::{Past, StartCheck};
use crate::session::request::state::{Ask, Reply};
use crate::session::state::Session;

impl Session {
    /// Called for each pull of a puller that ends at a deletion.
    pub(in crate::session) fn watch_catalog(&mut self, cx: &mut Cx<'_>, id: PullerId) {
        if matches!(self.pullers[&id].past, Past::Unknown) {
            self.read_past(cx, id, self.catalog.replica.through.max(self.catalog.seen));
        }
        self.follow_deletions(cx);
    }

    /// Whether calls must wait for the pull of the catalog, so that pullers know what they have seen.
    pub(super) fn watches_deletions(&self) -> bool {
        self.catalog.extent != Extent::Nothing
            && self.pullers.values().any(|of| of.ends_at_deletion)
    }

    /// Whether the puller knows the deletions that the session's calls have seen. If not, it is woken later.
    pub(in crate::session) fn check_deletions(&mut self, cx: &mut Cx<'_>, id: PullerId) -> bool {
        let puller = self.pullers.get_mut(&id).expect("the caller has looked it up");
        let (pulled, seen) = (self.catalog.replica.through, self.catalog.seen);
        let known = match puller.past {
            _ if !puller.ends_at_deletion || puller.knows_deletions => return true,
            Past::Unknown | Past::Asked(_) => return seen == Version::ZERO,
            Past::LookedUp(through, _) => through.max(pulled),
            Past::InReplica => pulled,
        };
        puller.knows_deletions = known >= seen;
        if known < seen {
            self.follow_catalog(cx, seen);
        }
        known >= seen
    }

    /// Whether the puller may deliver. Its first delivery, also after an outage, may wait for the catalog.
    pub(in crate::session) fn check_start(
        &mut self,
        cx: &mut Cx<'_>,
        id: PullerId,
    ) -> Result<bool, Refusal> {
        let puller = self.pullers.get_mut(&id).expect("the caller has looked it up");
        let (start, needed) = match (puller.start_check, puller.deliverable()) {
            (StartCheck::Done, _) | (_, None) => return Ok(true),
            // A fork lies at least a recovery's jump below all later commits, and the catalog's log server
            // may lag this puller's by less than that.
            (StartCheck::Due, Some((start, through))) => {
                (start, through.minus_saturating(LIFE_VERSIONS_MAX))
            }
            (StartCheck::Waiting(needed), Some((start, _))) => (start, needed),
        };
        let replica = &self.catalog.replica;
        let (known, verdict) = match &puller.past {
            Past::Unknown | Past::Asked(_) => (Version::ZERO, Ok(())),
            Past::LookedUp(through, forks) => (*through, forks.check_position(start)),
            Past::InReplica => (replica.through, replica.catalog.check_position(start)),
        };
        if start.max(known) >= needed {
            puller.start_check = StartCheck::Done;
            return verdict.map(|()| true);
        }
        puller.start_check = StartCheck::Waiting(needed);
        match puller.past {
            Past::Asked(_) => {}
            Past::InReplica => self.follow_catalog(cx, needed),
            Past::Unknown | Past::LookedUp(..) => {
                self.read_past(cx, id, needed);
                return self.check_start(cx, id);
            }
        }
        Ok(false)
    }

    /// Handles the response to a puller's lookup.
    pub(in crate::session) fn handle_past(&mut self, cx: &mut Cx<'_>, id: PullerId, reply: Reply) {
        let puller = self.pullers.get_mut(&id).expect("a closed puller has no request");
        // The version of a forgotten deletion is only an upper bound.
        let is_exact = |of: &CatalogExcerpt| {
            of.streams
                .iter()
                .all(|of| !of.name.is_empty() || of.deleted_at <= Some(puller.position))
        };
        if let Reply::Message(Message::CatalogExcerpt(mut excerpt)) = reply
            && is_exact(&excerpt)
        {
            for stream in excerpt.streams.drain(..) {
                if let Some(version) = stream.deleted_at.filter(|at| *at > Version::ZERO) {
                    puller.note_deletion(version, stream.id);
                }
            }
            puller.past = Past::LookedUp(excerpt.through, excerpt.to_catalog());
            self.set_catalog_extent(cx, Extent::After(excerpt.through));
        } else {
            self.set_catalog_extent(cx, Extent::Whole);
            self.read_past(cx, id, Version::ZERO);
        }
        self.ready.insert(Item::Puller(id));
        self.follow_deletions(cx);
    }

    pub(super) fn follow_deletions(&mut self, cx: &mut Cx<'_>) {
        let is_pulling = self.catalog.puller.is_some_and(|puller| self.is_pulling(puller));
        if self.catalog.extent != Extent::Nothing && !is_pulling {
            self.follow_catalog(cx, Version::ZERO);
        }
    }

    pub(super) fn note_deletion(&mut self, version: Version, stream: StreamId) {
        for (id, puller) in &mut self.pullers {
            if puller.note_deletion(version, stream) {
                self.ready.insert(Item::Puller(*id));
            }
        }
    }

    pub(super) fn wake_start_checks(&mut self, has_failed: bool) {
        for (id, puller) in &mut self.pullers {
            let is_waiting =
                !puller.knows_deletions || matches!(puller.start_check, StartCheck::Waiting(_));
            if is_waiting && matches!(puller.past, Past::LookedUp(..) | Past::InReplica) {
                // A damaged catalog must not keep intact streams from being read.
                puller.knows_deletions |= has_failed;
                if has_failed
                    && matches!(
                        (puller.start_check, &puller.past),
                        (StartCheck::Waiting(_), Past::InReplica)
                    )
                {
                    puller.start_check = StartCheck::Done;
                }
                self.ready.insert(Item::Puller(*id));
            }
        }
    }

    /// Without the pull of the catalog, only another lookup tells a puller what the calls have seen.
    pub(super) fn repeat_lookups(&mut self, cx: &mut Cx<'_>) {
        let (pulled, seen) = (self.catalog.replica.through, self.catalog.seen);
        let mut lagging = Vec::new();
        for (id, puller) in self.pullers.iter_mut().filter(|(_, of)| of.ends_at_deletion) {
            if matches!(puller.past, Past::LookedUp(through, _) if through.max(pulled) < seen) {
                puller.knows_deletions = false;
                lagging.push(*id);
            }
        }
        lagging.into_iter().for_each(|id| self.read_past(cx, id, seen));
    }

    fn read_past(&mut self, cx: &mut Cx<'_>, id: PullerId, at_least: Version) {
        if self.pullers[&id].watched_streams().len() > LOOKUP_STREAMS_MAX {
            self.set_catalog_extent(cx, Extent::Whole);
        }
        let streams = self.pullers[&id].watched_streams().iter().copied();
        let past = if self.catalog.extent == Extent::Whole {
            let deleted = |stream| Some((self.catalog.replica.deleted_at(stream)?, stream));
            if let Some((version, stream)) = streams.filter_map(deleted).min() {
                self.note_deletion(version, stream);
            }
            Past::InReplica
        } else {
            let selectors = streams.map(Selector::Deleted).collect();
            let lookup = ReadCatalog { at_least, selectors, request: RequestId::ZERO };
            Past::Asked(self.ask(cx, Owner::Past(id), Ask::Catalog(Box::new(lookup)), None))
        };
        self.pullers.get_mut(&id).expect("looked up above").past = past;
    }
}
