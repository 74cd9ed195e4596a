//! Tells subscriptions by prefix which streams have new records, so that they need not name all of theirs.
//!
//! Tracking begins with a request and ends with the epoch, or once nobody asks. It covers only pushed
//! versions, so catch-up, moves and trims do not concern it.
//!
//! # Invariants
//! - I26: a response that lists streams has every selected stream of this log with a block in its range.

use core::ops::RangeBounds;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use common::catalog::{Catalog, NAME_BYTES_MAX};
use common::message::{Changes, FindChanges};
use common::{Code, Cx, Endpoint, Epoch, LogBug, Peer, RequestId, StreamId, Time, Version};

use super::LogServer;
use crate::timer::LogTimer;

/// Tracking ends this long after the last request.
const UNUSED_MAX: Duration = Duration::from_mins(1);

/// The requests that wait for records, and what they are answered from.
#[derive(Clone, Debug, Default)]
pub(super) struct Watches {
    waiting: BTreeMap<(Endpoint, RequestId), Watch>,
    recent: Option<Recent>,
    /// The node's replica, which may lag.
    catalog: Catalog,
    asked_at: Time,
}

#[derive(Clone, Debug)]
struct Watch {
    find: FindChanges,
    /// Its streams have no records from its start through this version.
    checked: Version,
    deadline: Time,
}

/// The last version of each stream that has a block in `after < version <= through`.
#[derive(Clone, Debug, Default)]
struct Recent {
    epoch: Epoch,
    after: Version,
    through: Version,
    last: BTreeMap<StreamId, Version>,
    by_version: BTreeSet<(Version, StreamId)>,
}

impl LogServer {
    /// Takes the catalog by which it matches prefixes.
    #[doc(hidden)]
    pub fn observe_catalog(&mut self, catalog: &Catalog) {
        self.watches.catalog = catalog.clone();
    }

    pub(super) fn handle_find_changes(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        find: FindChanges,
    ) {
        let earlier = self.watches.waiting.remove(&(from, find.request));
        if let Err((code, detail)) = self.watches.judge(cx, &find) {
            return self.epochs.refuse(cx, from, find.request, code, detail);
        }
        let wait_ms = u64::from(find.wait_ms).min(cx.knobs.pull_wait_ms_max);
        let deadline = cx.now.plus(Duration::from_millis(wait_ms));
        let mut watch = Watch { checked: find.after, find, deadline };
        // As for a pull, a retransmission keeps its deadline.
        if let Some(earlier) = earlier {
            watch.deadline = deadline.min(earlier.deadline);
            let FindChanges { want, wait_ms, .. } = watch.find;
            if (FindChanges { want, wait_ms, ..earlier.find }) == watch.find {
                watch.checked = earlier.checked;
            }
        }
        let key = (from, watch.find.request);
        self.watches.asked_at = cx.now;
        self.watches.waiting.insert(key, watch);
        self.serve_watches(cx, key..=key);
    }

    /// Responds to those of the requests that need wait no longer. It must see each version before the pulls
    /// do.
    pub(super) fn serve_watches(
        &mut self,
        cx: &mut Cx<'_>,
        requests: impl RangeBounds<(Endpoint, RequestId)>,
    ) {
        let Watches { waiting, recent, catalog, asked_at } = &mut self.watches;
        if waiting.is_empty() && (recent.is_none() || cx.now.since(*asked_at) > UNUSED_MAX) {
            *recent = None;
            return;
        }
        let limit = self.log.served_limit();
        *recent = self.epochs.generation().map(|generation| {
            let (epoch, after) =
                (generation.epoch(), limit.max(generation.plan().recovery_version));
            let same = recent.take().filter(|recent| recent.epoch == epoch);
            let mut recent = same.unwrap_or_else(|| Recent::new(cx, epoch, after));
            for (version, streams) in self.pulls.newly_visible(limit) {
                recent.add(*version, streams, cx.knobs.pull_streams_max as usize);
            }
            recent
        });
        let answered = waiting.extract_if(requests, |(to, request), watch| {
            let streams = watch.changes(recent.as_ref(), catalog, limit);
            let FindChanges { after, want, .. } = watch.find;
            let is_idle = streams.as_ref().is_some_and(Vec::is_empty);
            if is_idle && !(after < want && want <= limit) && cx.now < watch.deadline {
                watch.checked = watch.checked.max(limit);
                return false;
            }
            let changes = Changes { request: *request, after, through: limit.max(after), streams };
            cx.send(*to, self.epochs.current(), changes);
            true
        });
        answered.for_each(drop);
        match waiting.values().map(|watch| watch.deadline).min() {
            Some(deadline) => cx.arm(LogTimer::Watches.key(), deadline),
            None => cx.disarm(LogTimer::Watches.key()),
        }
    }
}

impl Watches {
    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(super) fn forget(&mut self, peer: Peer) {
        self.waiting.retain(|(from, _), _| from.peer() != peer);
    }

    fn judge(&self, cx: &Cx<'_>, find: &FindChanges) -> Result<(), (Code, String)> {
        let (count, max) = (find.streams.len() as u64, cx.knobs.pull_streams_max);
        if count > max {
            return Err((Code::LimitExceeded, format!("{count} streams; the limit is {max}")));
        }
        if !find.streams.is_sorted() || find.prefix.len() > NAME_BYTES_MAX {
            return Err((Code::Malformed, "unsorted streams, or a prefix of no name".to_owned()));
        }
        let waiting = self.waiting.len() as u64;
        if waiting >= cx.knobs.pulls_waiting_max {
            let detail = format!("{waiting} subscriptions wait; the limit is reached");
            return Err((Code::Overloaded, detail));
        }
        Ok(())
    }
}

impl Watch {
    /// Its streams with records through `limit`, if they are known.
    fn changes(
        &self,
        recent: Option<&Recent>,
        catalog: &Catalog,
        limit: Version,
    ) -> Option<Vec<StreamId>> {
        if self.checked >= limit {
            return Some(Vec::new());
        }
        let FindChanges { epoch, prefix, streams, .. } = &self.find;
        let recent =
            recent.filter(|recent| recent.epoch == *epoch && recent.after <= self.checked)?;
        let is_selected = |stream: &StreamId| {
            let may_match = || catalog.name(*stream).is_none_or(|name| name.starts_with(prefix));
            streams.binary_search(stream).is_ok() || (!stream.is_system() && may_match())
        };
        let later = recent.by_version.range((self.checked.plus(1), StreamId::ZERO)..);
        Some(later.map(|(_, stream)| *stream).filter(is_selected).collect())
    }
}

impl Recent {
    fn new(cx: &Cx<'_>, epoch: Epoch, through: Version) -> Self {
        let has_bug = cx.knobs.plants.is_active_in_log(LogBug::ChangesUntracked);
        let after = if has_bug { Version::ZERO } else { through };
        Self { epoch, after, through, ..Self::default() }
    }

    /// Forgets the oldest streams beyond `streams_max`.
    fn add(&mut self, version: Version, streams: &[StreamId], streams_max: usize) {
        if version <= self.through {
            return;
        }
        self.through = version;
        for stream in streams {
            if let Some(earlier) = self.last.insert(*stream, version) {
                self.by_version.remove(&(earlier, *stream));
            }
            self.by_version.insert((version, *stream));
        }
        while self.last.len() > streams_max
            && let Some((oldest, stream)) = self.by_version.pop_first()
        {
            self.last.remove(&stream);
            self.after = oldest;
        }
    }
}
