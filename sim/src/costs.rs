//! The CPU time that a node's work takes, and the threads on which it prepares large commits.

use core::time::Duration;
use std::collections::VecDeque;

use common::message::CommitRequest;
use common::wire::{self, Envelope};
use common::{Message, Peer, Time};
use node::Node;
use node::internal::{Prepared, SpaceReport};

/// The table of the load mode's large commits.
pub(crate) const BULK_TABLE: &str = "bulk";

/// Only the load mode has costs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Costs {
    /// For checking a record of a commit.
    pub(crate) record_ns: u64,
    /// For resolving a conflict range.
    pub(crate) range_ns: u64,
    /// For receiving a byte of any message.
    pub(crate) byte_ns: u64,
    /// The [cost](common::table::write_cost) that a lagging server of [`BULK_TABLE`] applies in a second.
    pub(crate) table_rate: Option<u64>,
}

/// The commits that another thread is checking, by the time at which it is done.
#[derive(Debug, Default)]
pub(crate) struct Preparing(VecDeque<(Time, Envelope, Prepared)>);

impl Costs {
    /// What the node would hear from a lagging table server.
    pub(crate) fn lag_report(self, node: &Node) -> Option<SpaceReport> {
        let rate = self.table_rate?;
        let table = node::internal::catalog(node)?.catalog.find(BULK_TABLE)?;
        Some(SpaceReport::of_table_rates([(table, rate)]))
    }

    /// The main thread's time for a message whose records no other thread has checked.
    pub(crate) fn of_message_ns(self, envelope: &Envelope) -> u64 {
        let range_count = match &envelope.message {
            Message::Resolve(batch) => {
                batch.transactions.iter().map(|of| of.reads.len() + of.writes.len()).sum()
            }
            _ => 0,
        };
        let is_repeated = matches!(envelope.message, Message::RepeatCommit(_));
        let unchecked = envelope.message.commit_request().filter(|_| !is_repeated);
        unchecked.map_or(0, |request| self.of_checks_ns(request))
            + range_count as u64 * self.range_ns
            + self.of_bytes_ns(envelope)
    }

    pub(crate) fn of_checks_ns(self, request: &CommitRequest) -> u64 {
        request.sections.iter().map(|of| u64::from(of.record_count) * self.record_ns).sum()
    }

    pub(crate) fn of_bytes_ns(self, envelope: &Envelope) -> u64 {
        if self.byte_ns == 0 { 0 } else { wire::encode(envelope).len() as u64 * self.byte_ns }
    }
}

impl Preparing {
    pub(crate) fn add(&mut self, now: Time, takes_ns: u64, envelope: Envelope, prepared: Prepared) {
        let done_at = now.plus(Duration::from_nanos(takes_ns));
        let place = self.0.partition_point(|(at, ..)| *at <= done_at);
        self.0.insert(place, (done_at, envelope, prepared));
    }

    pub(crate) fn next_done_at(&self) -> Option<Time> {
        Some(self.0.front()?.0)
    }

    pub(crate) fn take_next(&mut self) -> Option<(Envelope, Prepared)> {
        self.0.pop_front().map(|(_, envelope, prepared)| (envelope, prepared))
    }

    pub(crate) fn forget(&mut self, peer: Peer) {
        self.0.retain(|(_, envelope, _)| envelope.from.peer() != peer);
    }
}
