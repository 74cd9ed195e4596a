//! What the node does for all its proxies at once.

use common::{Knobs, Mark, Role, Time};
use proxy::Proxy;

use crate::Node;
use crate::internal::{Action, BlockJob, BuiltBlocks, Context, SpaceReport};
use crate::routing::role_cx;

impl Node {
    /// The transactions that this node's proxies have committed.
    #[must_use]
    pub fn commit_count(&self) -> u64 {
        let current = self.proxies().map(|proxy| proxy.commit_stats().transactions);
        self.earlier_commits + current.sum::<u64>()
    }

    pub(crate) fn take_block_job(&mut self, knobs: &Knobs) -> Option<BlockJob> {
        self.proxies_mut().find_map(|proxy| proxy.take_block_job(knobs))
    }

    pub(crate) fn finish_block_job(&mut self, s: &mut Context<'_>, built: BuiltBlocks) {
        let batch = built.batch();
        let Some(hosted) = self.hosted.as_mut().filter(|of| of.plan.epoch == batch.epoch) else {
            return s.out.push(Action::Mark(Mark::ProxyJobOutdated));
        };
        let proxy = hosted.proxies.get_mut(&batch.proxy).expect("a proxy stays for its epoch");
        let role = Role::Proxy(batch.proxy);
        let mut out = core::mem::take(&mut self.outputs);
        proxy.finish_block_job(&mut role_cx(s, self.peer, role, &mut out), built);
        self.carry_out(s, role, batch.epoch, out);
    }

    pub(crate) fn share_catalog(&mut self) {
        if let Some(proxy) = self.hosted.iter().flat_map(|hosted| hosted.proxies.values()).next() {
            self.catalog.share_with(proxy);
        }
    }

    pub(crate) fn report_space(&mut self, now: Time, report: &SpaceReport) {
        self.proxies_mut().for_each(|proxy| proxy.report_space(now, report.clone()));
    }

    pub(crate) fn proxies(&self) -> impl Iterator<Item = &Proxy> {
        self.hosted.iter().flat_map(|hosted| hosted.proxies.values())
    }

    pub(crate) fn proxies_mut(&mut self) -> impl Iterator<Item = &mut Proxy> {
        self.hosted.iter_mut().flat_map(|hosted| hosted.proxies.values_mut())
    }
}
