//! Polls the log servers about a change of placement: how many bytes must move, and who has room for them.
//!
//! A *receiver* is a log server that gains streams. It copies them only while the rest fits on its disk. A
//! log server of 0.2.0 never reports, so no receiver begins before all are upgraded.

use std::collections::BTreeMap;

use common::membership::SlotId;
use common::message::{MovePoll, MoveReport};
use common::placement::Placement;
use common::{Cx, Endpoint, Epoch, NodeId, Role, Time};

use super::cluster::Cluster;
use super::lock::any_incarnation;
use super::{Leader, Phase, list};

/// The reports on one target.
#[derive(Clone, Debug, Default)]
pub(super) struct Moves {
    target: Option<Placement>,
    /// Those of the serving epoch, because the first replica of a stream changes with the epoch.
    reports: BTreeMap<NodeId, MoveReport>,
    /// The time and the bytes left when the estimate began.
    start: Option<(Time, u64)>,
    seconds_left: Option<u64>,
}

/// The size of a change, and how much of it is left.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct MoveProgress {
    /// The estimated bytes of the streams that must be copied.
    pub bytes_total: u64,
    /// The part that is not copied yet.
    pub bytes_left: u64,
    /// At the rate so far; `None` until something was copied.
    pub seconds_left: Option<u64>,
}

impl Moves {
    pub(super) fn forget_epoch(&mut self) {
        self.reports.clear();
    }

    fn incoming_bytes(&self, slot: SlotId) -> u64 {
        let outgoing = self.reports.values().flat_map(|report| &report.outgoing);
        outgoing.filter(|(to, _)| *to == slot).map(|(_, bytes)| bytes).sum()
    }

    fn estimate(&mut self, now: Time, bytes_left: u64) {
        let (since, before) =
            self.start.filter(|(_, before)| *before >= bytes_left).unwrap_or((now, bytes_left));
        self.start = Some((since, before));
        let ms = (u128::from(bytes_left) * now.since(since).as_millis())
            .checked_div(u128::from(before - bytes_left));
        self.seconds_left = ms.and_then(|ms| u64::try_from(ms.div_ceil(1000)).ok());
    }

    /// Polls the log servers and the nodes that are being added. Only a change in progress is copied.
    pub(super) fn poll(
        &mut self,
        cx: &mut Cx<'_>,
        cluster: &Cluster,
        epoch: Epoch,
        target: &Placement,
    ) {
        if self.target.as_ref() != Some(target) {
            *self = Self { target: Some(target.clone()), ..Self::default() };
        }
        if let Some(progress) = self.progress(cluster) {
            self.estimate(cx.now, progress.bytes_left);
        }
        let is_started = cluster.change().is_some() && self.unreported(cluster).next().is_none();
        let added = cluster.change().map(|change| cluster.being_added(change)).unwrap_or_default();
        for node in cluster.old_log_servers().into_iter().chain(added) {
            let poll =
                MovePoll::new(target.clone(), is_started && self.missing_room(cluster, node) == 0);
            cx.send(any_incarnation(node, Role::LogServer), epoch, poll);
        }
    }

    /// The progress of the change in the register, once all log servers have reported.
    pub(super) fn progress(&self, cluster: &Cluster) -> Option<MoveProgress> {
        let target = &cluster.change()?.target;
        if self.target.as_ref() != Some(target) || self.unreported(cluster).next().is_some() {
            return None;
        }
        Some(MoveProgress {
            bytes_total: target.slot_ids().map(|slot| self.incoming_bytes(slot)).sum(),
            bytes_left: target
                .slot_ids()
                .map(|slot| self.bytes_left(cluster, cluster.node_in(slot)))
                .sum(),
            seconds_left: self.seconds_left,
        })
    }

    /// Why the log servers cannot copy their streams of the polled target, if they cannot.
    pub(super) fn obstacle(&self, cluster: &Cluster) -> Option<String> {
        if self.unreported(cluster).next().is_some() {
            let nodes = list("log servers", self.unreported(cluster));
            return Some(format!(
                "waiting for {nodes} to report their sizes; upgrade any that run 0.2.0"
            ));
        }
        self.room_obstacle(cluster)
    }

    /// Describes a log server that has reported too little room for the polled target.
    pub(super) fn room_obstacle(&self, cluster: &Cluster) -> Option<String> {
        let mut missing =
            self.reports.keys().map(|node| (*node, self.missing_room(cluster, *node)));
        let (node, bytes) = missing.find(|(_, bytes)| *bytes > 0)?;
        Some(format!("{node} needs {} more of disk space for its new streams", megabytes(bytes)))
    }

    fn unreported(&self, cluster: &Cluster) -> impl Iterator<Item = NodeId> {
        cluster.old_log_servers().into_iter().filter(|node| !self.reports.contains_key(node))
    }

    fn bytes_left(&self, cluster: &Cluster, node: NodeId) -> u64 {
        let incoming = self.incoming_bytes(cluster.membership().seats.slot_of(node));
        incoming.saturating_sub(self.reports.get(&node).map_or(0, |of| of.received_bytes))
    }

    fn missing_room(&self, cluster: &Cluster, node: NodeId) -> u64 {
        let room = self.reports.get(&node).map_or(u64::MAX, |report| report.room_bytes);
        self.bytes_left(cluster, node).saturating_sub(room)
    }
}

impl Leader {
    pub(super) fn handle_move_report(&mut self, from: Endpoint, report: MoveReport) {
        let is_polled =
            self.moves.target.as_ref().map(Placement::fingerprint) == Some(report.target);
        if !is_polled || !matches!(self.phase, Phase::Serving) {
            return;
        }
        // A node that is being added reports this in `CaughtUp`.
        if !self.cluster.is_being_added(from.node) {
            self.rebalance.set_near(from.peer(), report.is_near);
        }
        self.moves.reports.insert(from.node, report);
    }
}

impl core::fmt::Display for MoveProgress {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "{} of {} left", megabytes(self.bytes_left), megabytes(self.bytes_total))?;
        match self.seconds_left {
            Some(seconds @ ..120) => write!(f, ", about {seconds} s"),
            Some(seconds) => write!(f, ", about {} min", seconds.div_ceil(60)),
            None => Ok(()),
        }
    }
}

pub(super) fn megabytes(bytes: u64) -> String {
    format!("{} MB", bytes.div_ceil(1_000_000))
}

#[cfg(test)]
mod tests {
    use core::time::Duration;

    use super::*;

    #[test]
    fn the_estimate_follows_the_rate_and_starts_again_when_more_is_left() {
        let mut moves = Moves::default();
        let estimates = [(0, 900), (10, 900), (20, 600), (30, 950), (40, 475)].map(|(at, left)| {
            moves.estimate(Time::ZERO.plus(Duration::from_secs(at)), left);
            moves.seconds_left
        });
        assert_eq!(estimates, [None, None, Some(40), None, Some(10)]);
    }
}
