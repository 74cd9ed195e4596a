//! The bytes that the other proxies have in flight.
//!
//! They share the links between nodes, so those bytes can be ahead of a request or its response. A proxy
//! reports its own only while they are overdue, and on the control lane, which they do not delay.

use core::time::Duration;
use std::collections::BTreeMap;

use common::message::ProxyBacklog;
use common::{Cx, Endpoint, Time};

use crate::Proxy;
use crate::batch::Batch;

/// Reports begin after this part of `stall_ms`, so that they arrive before another proxy reports a stall.
const OVERDUE_DIVISOR: u64 = 4;

#[derive(Clone, Debug, Default)]
pub(crate) struct Backlogs {
    /// Each proxy's latest report, with its time.
    reports: BTreeMap<Endpoint, (ProxyBacklog, Time)>,
    /// When one of those proxies last began or finished a batch.
    changed_at: Time,
}

impl Proxy {
    pub(crate) fn tell_backlog(&self, cx: &mut Cx<'_>) {
        let overdue = Duration::from_millis(cx.knobs.stall_ms / OVERDUE_DIVISOR);
        let Some(oldest) = self.batches.front().filter(|of| cx.now.since(of.since) >= overdue)
        else {
            return;
        };
        let backlog = ProxyBacklog { oldest: oldest.number, bytes: self.bytes_in_flight() };
        let me = cx.me;
        for other in self.plan.proxies.iter().filter(|of| **of != me) {
            cx.send(*other, self.plan.epoch, backlog);
        }
    }

    pub(crate) fn bytes_in_flight(&self) -> u64 {
        self.batches.iter().map(Batch::bytes).sum()
    }
}

impl Backlogs {
    pub(crate) fn note(&mut self, now: Time, from: Endpoint, backlog: ProxyBacklog) {
        let earlier = self.reports.insert(from, (backlog, now));
        if earlier.is_none_or(|(earlier, _)| earlier.oldest != backlog.oldest) {
            self.changed_at = now;
        }
    }

    /// A proxy that has stopped reporting has finished its batches.
    pub(crate) fn expire(&mut self, now: Time, life: Duration) {
        for (_, (_, at)) in self.reports.extract_if(.., |_, (_, at)| now.since(*at) > life) {
            self.changed_at = self.changed_at.max(at);
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.reports.values().map(|(backlog, _)| backlog.bytes).sum()
    }

    pub(crate) const fn changed_at(&self) -> Time {
        self.changed_at
    }
}
