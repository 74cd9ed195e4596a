//! The proxy's timers: a tick resends overdue requests, and a heartbeat commits an empty batch when idle.
//!
//! The empty batch advances the version, and with it conflict windows, consumers and trims. It also reveals a
//! failed role in the pipeline early. Heartbeats start only when the epoch serves, because the first version
//! belongs to the recovery transaction.

use core::time::Duration;

use common::{Cx, InjectedBug, Mark};

use crate::{HEARTBEAT, Proxy, TICK};

impl Proxy {
    pub(crate) fn arm_tick(&self, cx: &mut Cx<'_>) {
        let pause_us = (cx.knobs.retransmit_ms * 500).max(1);
        let pause_us = if cx.has_bug(InjectedBug::Storm) { 0 } else { pause_us };
        cx.arm_after(TICK, Duration::from_micros(pause_us));
    }

    pub(crate) fn arm_heartbeat(&self, cx: &mut Cx<'_>) {
        cx.arm_after(HEARTBEAT, Duration::from_millis(cx.knobs.heartbeat_ms.max(1)));
    }

    pub(crate) fn handle_heartbeat(&mut self, cx: &mut Cx<'_>) {
        self.arm_heartbeat(cx);
        let quiet = cx.now.since(self.gathering.closed_at);
        let is_idle = self.batches.is_empty() && self.gathering.transactions.is_empty();
        let is_live = self.is_serving && !self.is_fenced;
        if is_live && is_idle && quiet.as_millis() >= u128::from(cx.knobs.heartbeat_ms) {
            cx.mark(Mark::Heartbeat);
            self.open_batch(cx, Vec::new());
        }
    }

    /// Resends overdue requests, and reports stalled or degraded roles.
    pub(crate) fn handle_tick(&mut self, cx: &mut Cx<'_>) {
        self.arm_tick(cx);
        self.uploads.expire(cx.now);
        if self.is_fenced {
            return;
        }
        self.resend_overdue(cx);
        self.tell_backlog(cx);
        self.spread_clients(cx);
        self.tell_stall(cx);
        self.tell_degraded(cx);
        self.settle_again(cx);
        self.retry_round(cx);
        self.retry_catalog(cx);
    }
}
