//! Checks that the other replicas can read the blocks which a catch-up is about to drop and copy again.
//!
//! A block that was copied for an abandoned epoch is not certain (see `catch_up`), but a later epoch may have
//! committed it. If the source's copy has become corrupt since, this log has the last intact one. So the log
//! stays unchanged until a dry run has passed that block, and the source repairs it from here meanwhile.

use core::time::Duration;

use common::message::{CatchUp, CopiedPage};
use common::{Cx, Endpoint, Epoch, Version};

use super::copying::{Copying, Task};
use super::follower::{Aim, Follower};
use crate::log::Log;
use crate::timer::LogTimer;

impl Copying {
    /// Whether the versions above `certain` may be dropped. If not, a dry run is in progress afterwards.
    pub(super) fn check_suffix(
        &mut self,
        cx: &mut Cx<'_>,
        log: &Log,
        catch_up: &CatchUp,
        certain: Version,
    ) -> bool {
        let plan = &catch_up.plan;
        let through = last_copied(log, catch_up);
        let running = self.suffix_check().filter(|reader| reader.epoch >= plan.epoch);
        if through <= certain || running.is_some_and(is_complete) {
            self.stop_if(|task| matches!(task, Task::SuffixCheck(_)));
            return true;
        }
        if running.is_none() {
            let mut reader = Follower::new(plan, cx.me.node, Aim::Live, certain, plan.epoch).dry();
            reader.needed_through = through;
            self.stop();
            self.start(Task::SuffixCheck(reader));
            self.ask(cx);
        }
        false
    }

    /// After the last round, the leader's next `CatchUp` finds the check complete.
    pub(in crate::role) fn handle_suffix_copied(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        epoch: Epoch,
        copied: CopiedPage,
    ) {
        let reader = self.reader_mut().expect("the check is running");
        let Some(round) = reader.take_answer(cx, from, epoch, copied) else { return };
        let not_before = reader.skip(&round.answers);
        if is_complete(reader) {
            return cx.disarm(LogTimer::Copies.key());
        }
        let soon = cx.now.plus(Duration::from_millis(cx.knobs.copy_ms));
        cx.arm(LogTimer::Copies.key(), soon.max(not_before));
    }
}

/// The sources end earlier if a recovery has discarded the rest.
fn is_complete(reader: &Follower) -> bool {
    reader.at >= reader.needed_through || reader.is_near
}

/// The last version with a block, if this server may have copied any since its last generation.
fn last_copied(log: &Log, catch_up: &CatchUp) -> Version {
    if log.epoch() <= catch_up.present_in {
        return Version::ZERO;
    }
    let ends =
        log.index().unpacked_streams().filter_map(|(_, stream)| stream.last_through(log.last()));
    ends.map(|(version, _)| version.min(log.last())).max().unwrap_or_default()
}
