//! The node's state machine, with the clocks, knobs and randomness of its steps.

use std::time::{Duration, Instant};

use common::internal::CatalogSnapshot;
use common::message::StatusReply;
use common::wire::Envelope;
use common::{Knobs, Prng, Time, WallTime};
use node::internal::{self, Action, Context, Input};
use node::{Node, Readiness};
use status::Status;

use crate::clock::wall;

/// Only [`Machine::step`] changes the node.
pub(super) struct Machine {
    node: Node,
    readiness: Readiness,
    knobs: Knobs,
    rng: Prng,
    started: Instant,
    frozen_at: Option<(Time, WallTime)>,
}

impl Machine {
    pub(super) fn new(node: Node, knobs: Knobs, rng: Prng) -> Self {
        Self {
            node,
            readiness: Readiness::default(),
            knobs,
            rng,
            started: Instant::now(),
            frozen_at: None,
        }
    }

    pub(super) fn step(&mut self, input: Input, out: &mut Vec<Action>) {
        let (now, wall) = self.frozen_at.unwrap_or_else(|| (self.now(), wall()));
        let mut context = Context { now, wall, knobs: &self.knobs, rng: &mut self.rng, out };
        internal::step(&mut self.node, &mut context, input);
    }

    pub(super) const fn node(&self) -> &Node {
        &self.node
    }

    pub(super) const fn knobs(&self) -> &Knobs {
        &self.knobs
    }

    pub(super) const fn set_id_life(&mut self, versions: u64) {
        self.knobs.id_life_versions = versions;
    }

    pub(super) const fn rng(&mut self) -> &mut Prng {
        &mut self.rng
    }

    pub(super) fn is_serving(&self) -> bool {
        self.node.serving_epoch().is_some()
    }

    /// Until [`Machine::resume_clocks`], all steps share one reading of the clocks.
    pub(super) fn freeze_clocks(&mut self) {
        self.frozen_at = Some((self.now(), wall()));
    }

    pub(super) const fn resume_clocks(&mut self) {
        self.frozen_at = None;
    }

    pub(super) fn now(&self) -> Time {
        if let Some((now, _)) = self.frozen_at {
            return now;
        }
        Time(u64::try_from(self.started.elapsed().as_nanos()).expect("less than 584 years"))
    }

    pub(super) fn instant_of(&self, time: Time) -> Instant {
        self.started + Duration::from_nanos(time.0)
    }

    /// Returns a request to send, if the node cannot see commits by itself.
    pub(super) fn poll_readiness(&mut self) -> Option<Envelope> {
        self.readiness.poll(&self.node, self.now())
    }

    pub(super) fn handle_readiness_reply(&mut self, reply: &StatusReply) {
        self.readiness.handle_reply(self.now(), reply);
    }

    pub(super) fn catalog_snapshot(&self) -> Option<CatalogSnapshot> {
        internal::catalog_snapshot(&self.node)
    }

    /// The part of the status that comes from the node.
    pub(super) fn report(&self) -> Status {
        let log = self.node.log_server().eviction_status();
        let mut status = self.readiness.status(&self.node, self.now(), &self.knobs);
        status.counters.commits = self.node.commit_count();
        status.counters.copied_bytes = self.node.copied_bytes();
        status.archive.local_bytes = log.local_bytes;
        status.archive.evicted_bytes = log.evicted_bytes;
        status.archive.evicted_version = log.newest.map_or(0, |eviction| eviction.last.0);
        status
    }
}
