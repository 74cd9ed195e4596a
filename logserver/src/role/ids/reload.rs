//! Recalling ids: after a restart they are read back while the server serves already.
//!
//! ```text
//!  log    [v10 ids] ... [v20 ids] ... [v30 ids] | [v41 ids]     what was pushed or copied since: `behind`
//!           read, BLOCKS_MAX at a time ------->     `--------> entered when all before is
//!
//!  questions after ids wait meanwhile; everything else goes on
//! ```
//!
//! Ids lie between the data of their versions, so that reading them means reading most of the log's last
//! `id_life_versions`: a log that is opened must not wait for that. A block that can't be read is left to be
//! mended and asked for again, a few times; then its ids count as forgotten.
//!
//! # Invariants
//! ```text
//! what was entered < what is being read < left < behind, by version
//! ```

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use common::{Cx, InjectedBug, Mark, SegmentId, StreamId, Version};

use crate::log::index::BlockRef;
use crate::log::{ReadFailure, ReadId};
use crate::role::ids::Ids;
use crate::role::lookup::Then;
use crate::role::pull::gather::gather;
use crate::role::repair::block::Finder;
use crate::role::{LogServer, RELOAD};

/// Blocks that are read at once.
const BLOCKS_MAX: usize = 256;
/// A block that can't be read is tried so often.
const TRIES_MAX: u32 = 10;

/// Blocks of ids that are not entered yet.
#[derive(Clone, Debug, Default)]
pub(in crate::role) struct IdReload {
    /// Found when the log was opened: those above `after`, up to `through`, are left.
    after: Version,
    through: Version,
    step: Step,
    /// How often the next block could not be read.
    tries: u32,
    /// Blocks of the next read, at most: those in front of one that can't be read, or that one alone.
    count_max: Option<usize>,
    /// Came meanwhile, ascending.
    behind: VecDeque<(Version, Bytes)>,
}

#[derive(Clone, Debug, Default)]
enum Step {
    /// It has not begun, or has ended.
    #[default]
    Idle,
    Reading(ReadId, Vec<BlockRef>),
    /// Where the next blocks lie is looked up.
    Seeking,
    /// A block will be tried again.
    Resting,
}

impl IdReload {
    /// Whether ids may be missing yet.
    pub(in crate::role) const fn is_going_on(&self) -> bool {
        !matches!(self.step, Step::Idle)
    }

    pub(in crate::role) fn is_reading(&self, id: ReadId) -> bool {
        matches!(&self.step, Step::Reading(reading, _) if *reading == id)
    }

    /// Behind which version ids are still to be read, and up to which.
    pub(in crate::role) fn left(&self) -> Option<(Version, Version)> {
        (self.after < self.through).then_some((self.after, self.through))
    }

    pub(in crate::role) fn push_behind(&mut self, version: Version, body: &Bytes) {
        if let Some((last, _)) = self.behind.back() {
            assert!(*last < version, "I1: ids of {version} after {last}");
        }
        // A copy: the original would hold the whole batch in memory.
        self.behind.push_back((version, Bytes::copy_from_slice(body)));
    }

    pub(in crate::role) fn behind_count(&self) -> usize {
        self.behind.len()
    }

    /// Reads no more: the last version that will not be known.
    pub(in crate::role) fn give_up(&mut self) -> Option<Version> {
        let left = self.left();
        self.after = self.through;
        left.map(|(_, through)| through)
    }

    /// Versions above `version` are no part of history.
    pub(in crate::role) fn drop_above(&mut self, version: Version) {
        self.through = self.through.min(version);
        while self.behind.pop_back_if(|(at, _)| *at > version).is_some() {}
    }

    pub(in crate::role) fn check(&self) {
        let behind = self.behind.front().map_or(Version(u64::MAX), |(version, _)| *version);
        assert!(
            self.through < behind,
            "ids of {behind} came while those up to {} were recalled",
            self.through
        );
        assert!(self.behind.is_empty() || self.is_going_on(), "ids wait behind nothing");
    }
}

impl LogServer {
    /// The log is open.
    pub(in crate::role) fn begin_reload(&mut self, cx: &mut Cx<'_>) {
        if cx.has_bug(InjectedBug::IdsLost) {
            return;
        }
        let ids = self.log.index().stream(StreamId::IDS);
        let last = ids.and_then(|stream| stream.last_through(self.log.last()));
        self.ids.reload.after = self.log.index().trimmed_through(StreamId::IDS);
        self.ids.reload.through = last.map_or(Version::ZERO, |(version, _)| version);
        self.reload_more(cx);
    }

    /// Reads the next blocks, or enters what came meanwhile.
    pub(in crate::role) fn reload_more(&mut self, cx: &mut Cx<'_>) {
        assert!(!matches!(self.ids.reload.step, Step::Reading(..)), "one read at a time");
        while let Some((after, through)) = self.ids.reload.left() {
            // Meanwhile some may have been trimmed.
            let after = after.max(self.log.index().trimmed_through(StreamId::IDS));
            let found = gather(&self.log, &[StreamId::IDS], after, through, cx.knobs.read_bytes);
            let mut found = match found {
                Ok(found) => found,
                Err(missing) => {
                    self.ids.reload.step = Step::Seeking;
                    return self.seek(cx, missing, Then::IdReload);
                }
            };
            if found.blocks.is_empty() {
                self.ids.reload.after = found.through.max(after);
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

    /// The disk has answered.
    pub(in crate::role) fn handle_reloaded(
        &mut self,
        cx: &mut Cx<'_>,
        result: Result<Vec<Bytes>, Vec<ReadFailure>>,
    ) {
        let Step::Reading(_, blocks) = core::mem::take(&mut self.ids.reload.step) else {
            panic!("a recall has read")
        };
        match result {
            Ok(bodies) => {
                (self.ids.reload.tries, self.ids.reload.count_max) = (0, None);
                for (block, body) in blocks.iter().zip(bodies) {
                    // Meanwhile some may have been trimmed, dropped, or given up.
                    let is_left = block.version > self.ids.reload.after;
                    if is_left && self.log.is_left(StreamId::IDS, block) {
                        self.ids.enter(cx, block.version, &body);
                    }
                }
                let last = blocks.last().expect("a recall reads something").version;
                self.ids.reload.after = self.ids.reload.after.max(last);
            }
            Err(failures) => {
                self.find_damage(cx, &failures, Finder::Ids);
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

    /// Ids up to `lost` can't be read: they are tried again after a while, and given up at last.
    fn reload_later(&mut self, cx: &mut Cx<'_>, lost: Version) {
        let reload = &mut self.ids.reload;
        reload.tries += 1;
        if reload.tries < TRIES_MAX {
            reload.step = Step::Resting;
            return cx.arm_after(RELOAD, Duration::from_millis(cx.knobs.mend_retry_ms));
        }
        (reload.tries, reload.count_max) = (0, None);
        reload.after = reload.after.max(lost.min(reload.through));
        cx.mark(Mark::IdsForgotten);
        self.ids.forget_through(lost);
        self.reload_more(cx);
    }

    /// Where blocks of ids lie in a segment is lost.
    pub(in crate::role) fn reload_without(&mut self, cx: &mut Cx<'_>, segment: SegmentId) {
        let end = self.log.end_of_segment(segment);
        self.reload_later(cx, end.unwrap_or(self.ids.reload.through));
    }

    pub(in crate::role) fn handle_reload_timer(&mut self, cx: &mut Cx<'_>) {
        if self.log.is_open() && !self.log.is_stopping() {
            self.reload_more(cx);
        }
    }

    /// All that was found is entered: now what came meanwhile, and the questions.
    fn end_reload(&mut self, cx: &mut Cx<'_>) {
        assert_eq!(self.ids.reload.left(), None, "I16: ids are still to be read");
        self.ids.reload.step = Step::Idle;
        for (version, body) in core::mem::take(&mut self.ids.reload.behind) {
            self.ids.enter(cx, version, &body);
        }
        let limit = self.served_limit();
        self.wake_finds(cx, limit);
    }
}

impl Ids {
    /// Whether ids may be missing yet.
    pub(in crate::role) fn is_recalling(&self) -> bool {
        self.reload.is_going_on()
    }
}
