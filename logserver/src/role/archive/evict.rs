//! Keeps the log within its disk budget.
//!
//! ```text
//! timer --> the oldest files' blocks --Verify--> those that are intact there --> meta --persisted--> freed
//! ```
//!
//! # Invariants
//! - I23: a block is evicted only after this server, or the replica that it copies, has read it back from the
//!   archive. Without a budget, this server starts no eviction.

use core::time::Duration;

use common::archive::{Eviction, Request};
use common::{Cx, LogBug, Version};

use super::{Archive, Then};
use crate::log::Log;
use crate::role::LogServer;
use crate::role::trim::Trims;
use crate::timer::LogTimer;

impl LogServer {
    pub(in crate::role) fn handle_evict_timer(&mut self, cx: &mut Cx<'_>) {
        let Some(budget_bytes) = self.archive.budget_bytes else { return };
        cx.arm_after(LogTimer::Evict.key(), Duration::from_millis(cx.knobs.retransmit_ms));
        // Evictions that wait for the meta would be planned again.
        let is_busy =
            self.trims.has_evictions() || self.archive.is_pending(|of| *of == Then::Evict);
        if is_busy || !may_evict(&self.log) {
            return;
        }
        if cx.knobs.plants.is_active_in_log(LogBug::EvictedUnarchived) {
            let evictions = self.log.store().plan_evictions(
                budget_bytes,
                Version::MAX,
                &self.archive.declined,
                self.log.state(),
            );
            return self.archive.begin_evictions(
                &mut self.log,
                &mut self.trims,
                Version::ZERO,
                evictions,
            );
        }
        let archive = &mut self.archive;
        let evictions = self.log.store().plan_evictions(
            budget_bytes,
            archive.archived,
            &archive.declined,
            self.log.state(),
        );
        if evictions.is_empty() {
            archive.declined.clear();
        }
        archive.planned = evictions.iter().map(|eviction| eviction.stream).collect();
        let with_start =
            |eviction: Eviction| (self.log.store().freed_through(eviction.stream), eviction);
        // The response to an empty list still has the archived version.
        self.archive.ask(
            cx,
            &self.epochs,
            Request::Verify(evictions.into_iter().map(with_start).collect()),
            Then::Evict,
        );
    }
}

impl Archive {
    pub(super) fn begin_evictions(
        &mut self,
        log: &mut Log,
        trims: &mut Trims,
        archived: Version,
        evictions: Vec<Eviction>,
    ) {
        self.archived = archived;
        self.declined.append(&mut self.planned);
        for eviction in evictions {
            self.declined.remove(&eviction.stream);
            if may_evict(log) && eviction.last > log.store().freed_through(eviction.stream) {
                let ticket = log.persist_eviction(eviction);
                trims.push_eviction(ticket, eviction);
            }
        }
    }
}

/// The streams of a switch may still be detached again, with their history.
fn may_evict(log: &Log) -> bool {
    let is_attached = log.meta().inbound().is_some_and(|of| of.is_attached);
    log.is_open() && !log.is_stopping() && !is_attached
}
