//! Reads the nodes' promises that one of them may be lost, and tests them.

use std::collections::BTreeMap;
use std::sync::Arc;

use common::{NodeId, Prng};
use node::internal::Overview;
use status::{Cluster, Link, Register, Status};

use crate::cluster::RunProcess;
use crate::disk::Crash;
use crate::oracle::Violation;
use crate::run::Run;

/// Covers a candidate's wait for a larger side of a partition.
pub(super) const RESUME_MS_MAX: u64 = 5_000;
const REGAIN_MS_MAX: u64 = 30_000;
/// More than the commits that can be in flight when a node stops.
const COMMITS_MIN: u64 = 6;

#[derive(Clone, Copy, Debug)]
pub(super) enum Promise {
    /// `tolerates.nodes` is above zero on some node.
    Verdict,
    /// `/readyz` succeeds on every node.
    Ready,
}

impl Run {
    pub(super) fn until_promised(&mut self, promise: Promise) -> Result<(), Violation> {
        let promised =
            self.until(&format!("{promise:?}"), REGAIN_MS_MAX, |run| run.is_promised(promise));
        timeout_breaks("O21.regained", promised)
    }

    /// Stops any node, and starts it again once commits have continued.
    pub(super) fn test_promise(
        &mut self,
        promise: Promise,
        prng: &mut Prng,
    ) -> Result<(), Violation> {
        let node = *prng.pick(&self.nodes);
        self.world.say(|| format!("{node} is stopped on the promise {promise:?}"));
        self.count("operations.promise_tested");
        if node == self.world.register_state().leader && node.0 > self.config.layout.nodes {
            self.count("operations.joined_leader_lost");
        }
        self.world.crash(node, *prng.pick(&[Crash::Kill, Crash::PowerCut]));
        let rule = match promise {
            Promise::Verdict => "O21.verdict",
            Promise::Ready => "O21.ready",
        };
        timeout_breaks(rule, self.until_commits())?;
        self.world.start(node);
        Ok(())
    }

    pub(super) fn until_commits(&mut self) -> Result<(), Violation> {
        let wanted = self.shared.borrow().committed_count + COMMITS_MIN;
        self.until("commits", RESUME_MS_MAX, |run| run.shared.borrow().committed_count >= wanted)
    }

    pub(super) fn is_promised(&self, promise: Promise) -> bool {
        let mut statuses = self.nodes.iter().map(|node| self.status_of(*node));
        if matches!(promise, Promise::Ready) {
            return statuses.all(|status| status.is_some_and(|status| status.ready));
        }
        let all = BTreeMap::from_iter(
            statuses.flatten().map(|status| (status.node.clone(), Arc::new(status))),
        );
        all.values().any(|own| Overview::new(Status::clone(own), &all).health().tolerates.nodes > 0)
    }

    /// With the shell's parts: the register's state, and a connection to each live node that is heard.
    fn status_of(&self, node: NodeId) -> Option<Status> {
        let RunProcess::Node(process, _) = self.world.process(node)? else { return None };
        let mut status = process.status();
        let unreachable = &status.connectivity.as_ref()?.unreachable;
        let links = self.nodes.iter().filter(|other| **other != node).map(|other| {
            let peer =
                self.world.live(*other).filter(|_| !unreachable.contains(&other.to_string()));
            Link {
                node: other.to_string(),
                state: peer.map_or("waiting", |_| "up").to_owned(),
                incarnation: peer.map(|peer| peer.incarnation.0),
                ..Link::default()
            }
        });
        status.cluster = Some(Cluster { nodes: links.collect(), ..Cluster::default() });
        let state = self
            .world
            .register()
            .probe(self.world.now(), node)
            .map_or("unreachable", |_| "reachable");
        status.register = Some(Register { state: state.to_owned(), ..Register::default() });
        Some(status)
    }
}

pub(super) fn timeout_breaks(
    rule: &'static str,
    waited: Result<(), Violation>,
) -> Result<(), Violation> {
    waited.map_err(|violation| match violation.rule {
        "O16.liveness" => Violation { rule, ..violation },
        _ => violation,
    })
}
