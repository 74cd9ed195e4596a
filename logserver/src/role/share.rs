//! Tracks the streams assigned to this log server, and refuses requests for other streams (I18).
//!
//! Nothing is checked until placement first changes, because no client can have an outdated placement before
//! that. Afterwards a client may ask a server that no longer receives a stream. It would take an empty
//! response to mean that there are no records, so the server refuses the request.

use common::membership::SlotId;
use common::message::{EpochPlan, StreamState};
use common::placement::Placement;
use common::{Code, Cx, Epoch, InjectedBug, Mark, StreamId, Version};

use super::LogServer;
use super::epoch::Epochs;
use super::repair::moves::end_other_move;
use crate::format::meta::RELEASED;

/// This server's assigned streams, according to the newest plan that this incarnation has seen.
#[derive(Clone, Debug)]
pub(super) struct Share {
    epoch: Epoch,
    changed_in: Epoch,
    /// `None` for a standby, whose own slot may be held by its replacement.
    slot: Option<SlotId>,
    placement: Placement,
    /// At a switch that adds streams to this log. They are complete only once the epoch has begun here.
    previous: Option<Placement>,
}

impl LogServer {
    /// Adopts the plan's placement. Must be called before any version of the plan's epoch becomes visible.
    pub(super) fn learn_share(&mut self, cx: &mut Cx<'_>, plan: &EpochPlan) {
        if self.epochs.share().is_some_and(|share| share.epoch > plan.epoch) {
            return;
        }
        let is_new = self.epochs.share().is_none_or(|share| share.epoch < plan.epoch);
        let changed_in = plan.seats.configuration().changed_in;
        let is_checked = changed_in > Epoch::ZERO || self.epochs.share().is_some();
        self.epochs.set_share((is_checked && !cx.has_bug(InjectedBug::ServeMoved)).then(|| {
            Share {
                epoch: plan.epoch,
                changed_in,
                slot: plan.placed().contains(&cx.me.node).then(|| plan.seats.slot_of(cx.me.node)),
                placement: plan.placement(),
                previous: plan.previous_placement().filter(|_| plan.is_receiver(cx.me.node)),
            }
        }));
        if is_new && self.epochs.share().is_some() {
            self.refuse_moved_pulls(cx);
        }
    }

    /// Frees the space of the streams that the published `plan` does not assign to this server. A plan from
    /// before the log's epoch is ignored, because that epoch may have added streams.
    pub(super) fn release_streams(&mut self, cx: &mut Cx<'_>, plan: &EpochPlan) {
        let configuration = plan.seats.configuration();
        if plan.epoch < self.log.epoch() {
            return;
        }
        end_other_move(cx, &mut self.log, plan);
        if !plan.seats.is_configured() {
            return;
        }
        let (slot, placement) = (plan.seats.slot_of(cx.me.node), plan.placement());
        let is_kept =
            |stream| placement.holds(slot, stream) || configuration.will_hold(slot, stream);
        let streams = self.log.index().streams();
        let released: Vec<StreamState> = streams
            .filter(|(stream, entry)| entry.trimmed_through() != RELEASED && !is_kept(*stream))
            .map(|(stream, entry)| StreamState {
                stream,
                first_offset: entry.next_offset().max(self.log.meta().first_offset(stream)),
                next_offset: entry.next_offset(),
                trimmed_through: RELEASED,
                last_version: Version::ZERO,
                bytes: 0,
            })
            .collect();
        for state in &released {
            cx.mark(Mark::StreamReleased);
            self.moves.release_ticket = self.trims.adopt(&mut self.log, state);
        }
    }
}

impl Epochs {
    /// Refuses streams that are not assigned to this server.
    pub(super) fn check_assigned(&self, streams: &[StreamId]) -> Result<(), (Code, String)> {
        let Some(Share { slot, placement, previous, epoch, .. }) = self.share() else {
            return Ok(());
        };
        let previous = previous.as_ref().filter(|_| self.current() < *epoch);
        let holds = |stream| {
            let mut placements = [placement].into_iter().chain(previous);
            slot.is_some_and(|slot| placements.all(|placement| placement.holds(slot, stream)))
        };
        match streams.iter().find(|stream| !holds(**stream)) {
            Some(stream) => Err((Code::NotHere, format!("{stream} is elsewhere in {epoch}"))),
            None => Ok(()),
        }
    }

    /// Whether a request of `epoch` assumes a placement that has been replaced, or a log that this server may
    /// have discarded since, to take other streams.
    pub(super) fn is_before_change(&self, epoch: Epoch) -> bool {
        epoch < self.absent_in || self.share().is_some_and(|share| epoch < share.changed_in)
    }
}
