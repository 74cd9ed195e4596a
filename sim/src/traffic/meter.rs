//! Wraps each process and counts what it sends.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use common::wire::{self, Envelope};
use common::{Endpoint, Knobs, Message, Note, Peer, Prng};
use node::Node;
use sequencer::leader::Topology;

use super::caller::{Caller, Calls};
use super::{Volume, ceiling};
use crate::cluster::NodeProcess;
use crate::process::{Effect, Input, Process, Spawn, Step};
use crate::workload::FIRST_CLIENT;

/// Makes nodes and callers that count into the same [`Counts`].
pub(super) struct MeteredCluster {
    topology: Topology,
    calls: Rc<RefCell<Calls>>,
    counts: Rc<RefCell<Counts>>,
    /// Whether the nodes' work takes time.
    has_costs: bool,
}

pub(super) struct Metered {
    process: Box<dyn Process>,
    /// The time that the world has not charged yet. `None` if its work takes none.
    busy_ns: Option<u64>,
    counts: Rc<RefCell<Counts>>,
}

#[derive(Default)]
pub(super) struct Counts {
    pub(super) versions: u64,
    /// The proxy and its number for the check.
    pub(super) liveness_checks: BTreeSet<(Endpoint, u64)>,
    pub(super) between_nodes: BTreeMap<&'static str, Volume>,
    pub(super) with_clients: BTreeMap<&'static str, Volume>,
    pub(super) by_node: BTreeMap<u64, Volume>,
    pub(super) busy_ns: BTreeMap<u64, u64>,
}

impl MeteredCluster {
    pub(super) const fn new(
        topology: Topology,
        calls: Rc<RefCell<Calls>>,
        counts: Rc<RefCell<Counts>>,
        has_costs: bool,
    ) -> Self {
        Self { topology, calls, counts, has_costs }
    }
}

impl Spawn for MeteredCluster {
    type Process = Metered;

    fn spawn(&mut self, me: Peer, _: &mut Prng) -> Metered {
        let process: Box<dyn Process> = if me.node.0 >= FIRST_CLIENT {
            Box::new(Caller::new(me, &self.topology, self.calls.clone()))
        } else {
            let node = Node::new(
                me,
                self.topology.candidates.contains(&me.node).then(|| self.topology.clone()),
            )
            .with_cluster_log(me.node);
            let node = node.with_peers(self.topology.nodes());
            Box::new(NodeProcess::new(node, Knobs::default()))
        };
        let busy_ns = (self.has_costs && me.node.0 < FIRST_CLIENT).then_some(0);
        Metered { process, busy_ns, counts: self.counts.clone() }
    }
}

impl Process for Metered {
    fn step(&mut self, step: &mut Step<'_>, input: Input) {
        let input_ns = ceiling::input_ns(step.me.node, &input);
        self.process.step(step, input);
        let mut counts = self.counts.borrow_mut();
        if let Some(busy_ns) = &mut self.busy_ns {
            let step_ns = input_ns + step.out.iter().map(ceiling::effect_ns).sum::<u64>();
            *busy_ns += step_ns;
            *counts.busy_ns.entry(step.me.node.0).or_default() += step_ns;
        }
        for effect in step.out.iter() {
            match effect {
                Effect::Send(envelope) => counts.add(envelope),
                Effect::Note(_, Note::Assigned { .. }) => counts.versions += 1,
                _ => {}
            }
        }
    }

    fn take_busy_ns(&mut self) -> u64 {
        self.busy_ns.as_mut().map_or(0, core::mem::take)
    }
}

impl Counts {
    fn add(&mut self, envelope: &Envelope) {
        let sent = Volume { messages: 1, bytes: wire::encode(envelope).len() as u64 };
        let add = |volume: &mut Volume| *volume = volume.plus(sent);
        let ends = [envelope.from.node.0, envelope.to.node.0];
        let has_client = ends.iter().any(|end| *end >= FIRST_CLIENT);
        let by_type = if has_client { &mut self.with_clients } else { &mut self.between_nodes };
        add(by_type.entry(envelope.message.name()).or_default());
        for node in ends.into_iter().filter(|end| *end < FIRST_CLIENT) {
            add(self.by_node.entry(node).or_default());
        }
        if let Message::Confirm(confirm) = &envelope.message {
            self.liveness_checks.insert((envelope.from, confirm.number));
        }
    }
}
