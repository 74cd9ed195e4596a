//! Reloads the idempotency ids from the log after a restart, while the server is already serving.
//!
//! ```text
//!  log    [v10 ids] ... [v20 ids] ... [v30 ids] | [v41 ids]     pushed or copied since the restart: `behind`
//!           read, BLOCKS_MAX at a time ------->     `--------> added after all earlier ids
//!
//!  FindId requests wait meanwhile; all other requests are served
//! ```
//!
//! Id blocks are interleaved with the data of their versions, so they come from each segment's
//! [copy](crate::format::id_copy) if it has one. Other blocks are read in place. An unreadable one is
//! reported for repair and retried a few times. After that, its ids count as forgotten.
//!
//! # Invariants
//! ```text
//! by version: ids already added < ids being read < ids left to read < `behind`
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use common::{Cx, InjectedBug, Mark, SegmentId, StreamId, Version};

use crate::log::index::BlockRef;
use crate::log::{ReadFailure, ReadId};
use crate::role::LogServer;
use crate::role::ids::Ids;
use crate::role::lookup::Then;
use crate::role::pull::gather::gather;
use crate::role::repair::block::Finder;
use crate::timer::LogTimer;

/// The maximum number of blocks in one read.
const BLOCKS_MAX: usize = 256;
/// The number of attempts to read a block.
const TRIES_MAX: u32 = 10;

/// The blocks of ids that are not in memory yet.
#[derive(Clone, Debug, Default)]
pub(in crate::role) struct IdReload {
    /// The blocks in `(after, through]` are left to read.
    after: Version,
    through: Version,
    step: Step,
    /// The number of failed attempts to read the next block.
    tries: u32,
    /// Limits the next read after a failure: to the blocks before the unreadable one, or to that block alone.
    count_max: Option<usize>,
    /// The segment whose copy was requested last, and the bodies in that copy.
    copy: Option<(SegmentId, BTreeMap<Version, Bytes>)>,
    /// The blocks that were pushed or copied during the reload, in version order.
    behind: VecDeque<(Version, Bytes)>,
}

#[derive(Clone, Debug, Default)]
enum Step {
    /// The reload has not begun, or has ended.
    #[default]
    Idle,
    Reading(ReadId, Vec<BlockRef>),
    ReadingCopy(SegmentId),
    /// An index lookup for the next blocks is pending.
    Seeking,
    /// Waiting to retry a block.
    Resting,
}

impl IdReload {
    /// Whether the reload is in progress, so that ids may be missing.
    pub(in crate::role) const fn is_going_on(&self) -> bool {
        !matches!(self.step, Step::Idle)
    }

    pub(in crate::role) fn is_reading(&self, id: ReadId) -> bool {
        matches!(&self.step, Step::Reading(reading, _) if *reading == id)
    }

    /// The range `(after, through]` that is left to read, if any.
    pub(in crate::role) fn left(&self) -> Option<(Version, Version)> {
        (self.after < self.through).then_some((self.after, self.through))
    }

    pub(in crate::role) fn push_behind(&mut self, version: Version, body: &Bytes) {
        if let Some((last, _)) = self.behind.back() {
            assert!(*last < version, "I1: ids of {version} after {last}");
        }
        // Copy the body, because a reference would keep the whole batch in memory.
        self.behind.push_back((version, Bytes::copy_from_slice(body)));
    }

    pub(in crate::role) fn behind_count(&self) -> usize {
        self.behind.len()
    }

    /// Skips the blocks that are left to read. Returns the last skipped version, if any.
    pub(in crate::role) fn give_up(&mut self) -> Option<Version> {
        let left = self.left();
        self.after = self.through;
        left.map(|(_, through)| through)
    }

    /// Forgets the ids above `version`, whose versions were dropped from the log.
    pub(in crate::role) fn drop_above(&mut self, version: Version) {
        self.through = self.through.min(version);
        while self.behind.pop_back_if(|(at, _)| *at > version).is_some() {}
    }

    pub(in crate::role) fn check(&self) {
        let behind = self.behind.front().map_or(Version(u64::MAX), |(version, _)| *version);
        assert!(
            self.through < behind,
            "ids of {behind} came while those up to {} were reloaded",
            self.through
        );
        assert!(self.behind.is_empty() || self.is_going_on(), "ids wait behind nothing");
    }
}

impl LogServer {
    /// Starts the reload. Called when the log has been opened.
    pub(in crate::role) fn begin_reload(&mut self, cx: &mut Cx<'_>) {
        if cx.has_bug(InjectedBug::IdsLost) {
            return;
        }
        let last = self.log.store().last_block(StreamId::IDS, self.log.last());
        self.ids.reload.after = self.log.store().trimmed_through(StreamId::IDS);
        self.ids.reload.through = last.map_or(Version::ZERO, |(version, _)| version);
        self.reload_more(cx);
    }

    /// Replaces the ids in memory, because the id stream has moved here.
    pub(in crate::role) fn reload_anew(&mut self, cx: &mut Cx<'_>) {
        assert!(!self.ids.is_reloading(), "one reload at a time");
        self.ids.drop_above(Version::ZERO);
        self.begin_reload(cx);
    }

    /// Reads the next blocks, or ends the reload if none are left.
    pub(in crate::role) fn reload_more(&mut self, cx: &mut Cx<'_>) {
        assert!(
            !matches!(self.ids.reload.step, Step::Reading(..) | Step::ReadingCopy(_)),
            "one read at a time"
        );
        while let Some((after, through)) = self.ids.reload.left() {
            // Some blocks may have been trimmed meanwhile.
            let after = after.max(self.log.store().trimmed_through(StreamId::IDS));
            let found = gather(&self.log, &[StreamId::IDS], after, through, cx.knobs.read_bytes);
            let mut found = match found {
                Ok(found) => found,
                Err(missing) => {
                    self.ids.reload.step = Step::Seeking;
                    return self.lookups.seek(cx, &mut self.log, missing, Then::IdReload);
                }
            };
            if found.blocks.is_empty() {
                self.ids.reload.after = found.through.max(after);
                continue;
            }
            let segment = found.blocks[0].1.segment;
            found.blocks.retain(|(_, block)| block.segment == segment);
            let has_asked = self.ids.reload.copy.as_ref().is_some_and(|(of, _)| *of == segment);
            if !has_asked && self.log.may_have_id_copy(segment) {
                self.ids.reload.step = Step::ReadingCopy(segment);
                return self.log.read_id_copy(cx, segment);
            }
            if self.ids.enter_copied(cx, &found.blocks) > 0 {
                continue;
            }
            found.blocks.truncate(self.ids.reload.count_max.unwrap_or(BLOCKS_MAX));
            let id = self.log.read(cx, found.blocks.clone());
            let blocks = found.blocks.into_iter().map(|(_, block)| block).collect();
            self.ids.reload.step = Step::Reading(id, blocks);
            return;
        }
        self.end_reload(cx);
    }

    pub(in crate::role) fn handle_id_copy(
        &mut self,
        cx: &mut Cx<'_>,
        bodies: BTreeMap<Version, Bytes>,
    ) {
        let Step::ReadingCopy(segment) = core::mem::take(&mut self.ids.reload.step) else {
            panic!("a reload has read a copy")
        };
        self.ids.reload.copy = Some((segment, bodies));
        self.reload_more(cx);
    }

    /// Handles the completion of a reload read.
    pub(in crate::role) fn handle_reloaded(
        &mut self,
        cx: &mut Cx<'_>,
        result: Result<Vec<Bytes>, Vec<ReadFailure>>,
    ) {
        let Step::Reading(_, blocks) = core::mem::take(&mut self.ids.reload.step) else {
            panic!("a reload has read")
        };
        match result {
            Ok(bodies) => {
                (self.ids.reload.tries, self.ids.reload.count_max) = (0, None);
                for (block, body) in blocks.iter().zip(bodies) {
                    // The block may have been trimmed, dropped or skipped during the read.
                    let is_retained = block.version > self.ids.reload.after;
                    if is_retained && self.log.store().is_retained(StreamId::IDS, block) {
                        self.ids.enter(cx, block.version, &body);
                    }
                }
                let last = blocks.last().expect("a reload reads something").version;
                self.ids.reload.after = self.ids.reload.after.max(last);
            }
            Err(failures) => {
                self.repairs.find_damage(cx, &self.log, &failures, Finder::Ids);
                let is_bad = |block: &BlockRef| failures.iter().any(|bad| bad.block == *block);
                let good = blocks.iter().take_while(|block| !is_bad(block)).count();
                assert!(good < blocks.len(), "I16: none of {} blocks failed", blocks.len());
                self.ids.reload.count_max = Some(good.max(1));
                if good == 0 {
                    return self.reload_later(cx, blocks[0].version);
                }
            }
        }
        self.reload_more(cx);
    }

    /// Schedules a retry of the unreadable ids through `lost`, or gives them up after the last attempt.
    fn reload_later(&mut self, cx: &mut Cx<'_>, lost: Version) {
        let reload = &mut self.ids.reload;
        reload.tries += 1;
        if reload.tries < TRIES_MAX {
            reload.step = Step::Resting;
            return cx
                .arm_after(LogTimer::Reload.key(), Duration::from_millis(cx.knobs.mend_retry_ms));
        }
        (reload.tries, reload.count_max) = (0, None);
        reload.after = reload.after.max(lost.min(reload.through));
        cx.mark(Mark::IdsForgotten);
        self.ids.forget_through(lost);
        self.reload_more(cx);
    }

    /// Handles a segment whose index is unreadable, so that its id blocks cannot be located.
    pub(in crate::role) fn reload_without(&mut self, cx: &mut Cx<'_>, segment: SegmentId) {
        let end = self.log.store().end_of_segment(segment);
        self.reload_later(cx, end.unwrap_or(self.ids.reload.through));
    }

    pub(in crate::role) fn handle_reload_timer(&mut self, cx: &mut Cx<'_>) {
        if self.log.is_open() && !self.log.is_stopping() {
            self.reload_more(cx);
        }
    }

    /// Ends the reload: adds the ids that arrived meanwhile, and responds to the waiting `FindId` requests.
    fn end_reload(&mut self, cx: &mut Cx<'_>) {
        assert_eq!(self.ids.reload.left(), None, "I16: ids are still to be read");
        self.ids.reload.step = Step::Idle;
        self.ids.reload.copy = None;
        for (version, body) in core::mem::take(&mut self.ids.reload.behind) {
            self.ids.enter(cx, version, &body);
        }
        let limit = self.log.served_limit();
        self.wake_finds(cx, limit);
    }
}

impl Ids {
    /// Whether the reload is in progress, so that ids may be missing.
    pub(in crate::role) fn is_reloading(&self) -> bool {
        self.reload.is_going_on()
    }

    /// Adds the leading blocks that are intact in the segment's copy, and returns their number.
    fn enter_copied(&mut self, cx: &mut Cx<'_>, blocks: &[(StreamId, BlockRef)]) -> usize {
        for (count, (_, block)) in blocks.iter().enumerate() {
            let copied = self.reload.copy.as_mut().and_then(|(_, all)| all.remove(&block.version));
            let is_intact = |body: &Bytes| {
                body.len() == block.bytes as usize && crc32c::crc32c(body) == block.checksum
            };
            let Some(body) = copied.filter(is_intact) else { return count };
            cx.mark(Mark::IdsFromCopy);
            self.enter(cx, block.version, &body);
            self.reload.after = block.version;
        }
        blocks.len()
    }
}
