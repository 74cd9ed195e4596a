//! Resends the requests of a batch that have gone unanswered, without flooding a slow link.
//!
//! Each lane of a connection delivers its messages in order. So the response to a probe that was sent after a
//! request shows that the request has arrived or is lost. A large request is resent only then, and less often
//! each time.

use core::time::Duration;

use common::message::{CommitProbe, CommitProbeReply};
use common::{Cx, Endpoint, InjectedBug, Mark, NodeId, Role, Time};

use crate::Proxy;
use crate::batch::Phase;
use crate::read_version::Requester;

/// A smaller batch costs little more than a probe, and is simply resent.
const PROBED_BYTES_MIN: u64 = 1024;
const RESEND_DOUBLINGS_MAX: u32 = 3;
const BYTES_PER_SECOND_MIN: u64 = 4 << 20;

impl Proxy {
    pub(crate) fn resend_overdue(&mut self, cx: &mut Cx<'_>) {
        let mut probed: Vec<Endpoint> = Vec::new();
        for place in 0..self.batches.len() {
            let batch = &self.batches[place];
            let bytes = batch.bytes();
            let is_large = bytes >= PROBED_BYTES_MIN && !cx.has_bug(InjectedBug::PushRepeated);
            let doublings = if is_large { batch.resend_count.min(RESEND_DOUBLINGS_MAX) } else { 0 };
            if cx.now.since(batch.sent_at)
                < Duration::from_millis(cx.knobs.retransmit_ms << doublings)
            {
                continue;
            }
            let mut unproven = self.awaited(place);
            let since = if is_large { batch.sent_at } else { batch.since };
            unproven.retain(|to| self.probed_at(to.node) <= since);
            let arrived_at = &mut self.batches[place].arrived_at;
            if unproven.is_empty() {
                arrived_at.get_or_insert(cx.now);
            }
            // Its receiver must still check and flush it.
            let work_ms = u128::from(bytes * 1000 / BYTES_PER_SECOND_MIN);
            let is_done = arrived_at.is_some_and(|at| cx.now.since(at).as_millis() >= work_ms);
            if !is_large || (unproven.is_empty() && is_done) {
                self.resend(cx, place);
            }
            probed.extend(unproven.into_iter().map(|to| to.with_role(Role::Node)));
        }
        probed.sort_unstable();
        probed.dedup();
        for node in probed {
            cx.send(node, self.plan.epoch, CommitProbe::new(cx.now.0));
        }
    }

    pub(crate) fn handle_probe_reply(&mut self, from: Endpoint, reply: CommitProbeReply) {
        let at = self.probed_at.entry(from.node).or_default();
        *at = Time(reply.token).max(*at);
    }

    fn probed_at(&self, node: NodeId) -> Time {
        self.probed_at.get(&node).copied().unwrap_or_default()
    }

    /// The resolvers or log servers that have not responded for a batch.
    pub(crate) fn awaited(&self, place: usize) -> Vec<Endpoint> {
        let resolvers = self.silent_resolvers(place).into_iter();
        let servers = self.unacknowledged_servers(place).into_iter();
        let resolvers = resolvers.map(|resolver| self.plan.resolvers[resolver].resolver);
        resolvers.chain(servers.map(|server| self.log_servers[server].endpoint)).collect()
    }

    fn silent_resolvers(&self, place: usize) -> Vec<usize> {
        let batch = &self.batches[place];
        let resolution = batch.resolution.iter().filter(|_| batch.phase == Phase::Resolving);
        resolution.flat_map(|resolution| resolution.silent()).collect()
    }

    pub(crate) fn unacknowledged_servers(&self, place: usize) -> Vec<usize> {
        let batch = &self.batches[place];
        let pushed = batch.pushed.as_ref().zip(batch.version()).into_iter();
        pushed.flat_map(|(pushed, version)| self.silent_servers(pushed, version)).collect()
    }

    fn resend(&mut self, cx: &mut Cx<'_>, place: usize) {
        let batch = &mut self.batches[place];
        batch.sent_at = cx.now;
        let is_held = batch.is_held;
        if batch.phase == Phase::Versioning && batch.pair.is_none() {
            cx.mark(Mark::Retransmit);
            return self.ask_version(cx, &self.batches[place]);
        }
        if !self.awaited(place).is_empty() {
            cx.mark(Mark::Retransmit);
            self.batches[place].resend_count += 1;
        }
        for resolver in self.silent_resolvers(place) {
            self.ask_resolver(cx, place, resolver, Vec::new());
        }
        for server in self.unacknowledged_servers(place) {
            self.push_to(cx, place, server);
        }
        // Other proxies' commits raise the known committed version, but the log servers' reports may have
        // been lost. A liveness check fetches their durable versions.
        if is_held && self.reads.waiting_count() == 0 {
            self.reads.ask(Requester::Stalled);
        }
    }
}
