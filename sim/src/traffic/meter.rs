//! Wraps each process and counts what it sends.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use common::wire::{self, Envelope};
use common::{Endpoint, Knobs, Message, Note, Peer, Prng};
use node::Node;
use sequencer::leader::Topology;

use super::Volume;
use super::caller::{Caller, Calls};
use crate::cluster::NodeProcess;
use crate::process::{Effect, Input, Process, Spawn, Step};
use crate::workload::FIRST_CLIENT;

/// Makes nodes and callers that count into the same [`Counts`].
pub(super) struct MeteredCluster {
    topology: Topology,
    calls: Rc<RefCell<Calls>>,
    counts: Rc<RefCell<Counts>>,
}

pub(super) struct Metered {
    process: Box<dyn Process>,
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
}

impl MeteredCluster {
    pub(super) const fn new(
        topology: Topology,
        calls: Rc<RefCell<Calls>>,
        counts: Rc<RefCell<Counts>>,
    ) -> Self {
        Self { topology, calls, counts }
    }
}

impl Spawn for MeteredCluster {
    type Process = Metered;

    fn spawn(&mut self, me: Peer, _: &mut Prng) -> Metered {
        let process: Box<dyn Process> = if me.node.0 >= FIRST_CLIENT {
            Box::new(Caller::new(me, &self.topology, self.calls.clone()))
        } else {
            let node = Node::new(me, Some(self.topology.clone())).with_cluster_log(me.node);
            let node = node.with_peers(self.topology.nodes());
            Box::new(NodeProcess::new(node, Knobs::default()))
        };
        Metered { process, counts: self.counts.clone() }
    }
}

impl Process for Metered {
    fn step(&mut self, step: &mut Step<'_>, input: Input) {
        self.process.step(step, input);
        let mut counts = self.counts.borrow_mut();
        for effect in step.out.iter() {
            match effect {
                Effect::Send(envelope) => counts.add(envelope),
                Effect::Note(_, Note::Assigned { .. }) => counts.versions += 1,
                _ => {}
            }
        }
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
