//! Stands in for the nodes' servers of the retention ledger, which are threads of the host.
//!
//! It sees the pushes between nodes, and follows their chain back from the known committed version. So it
//! knows nothing of a version whose only replicas were beside its proxy, and then refuses as an old release
//! would.

use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use common::internal::LedgerReplica;
use common::message::{Push, ReadLedger, Refused};
use common::record::{Record, decode_block};
use common::wire::Envelope;
use common::{
    Code, Endpoint, Epoch, Message, NodeId, Refusal, Role, StreamId, Time, Version, WallTime,
};

use crate::process::{Effect, Input, Step};

/// After so long without a commit that it can see, it stops waiting for one.
const STALL: Duration = Duration::from_secs(2);

/// One node's part.
#[derive(Debug)]
pub(crate) struct LedgerServer {
    model: Arc<Mutex<LedgerModel>>,
    waiting: Vec<(Endpoint, ReadLedger)>,
    /// The model's committed version, and since when.
    progress: (Version, Time),
}

/// One for all nodes of a cluster.
#[derive(Debug, Default)]
pub(crate) struct LedgerModel {
    /// The log servers of the retention stream.
    holders: BTreeMap<Epoch, Vec<NodeId>>,
    pushed: BTreeMap<Version, Pushed>,
    ledger: LedgerReplica,
    /// The last version with records. A later one may be the first of an epoch that was never published.
    through: Version,
    committed: Version,
}

#[derive(Debug)]
struct Pushed {
    epoch: Epoch,
    previous: Version,
    commit_time: WallTime,
    records: Vec<Record>,
}

impl LedgerServer {
    pub(crate) fn new(model: Arc<Mutex<LedgerModel>>) -> Self {
        Self { model, waiting: Vec::new(), progress: (Version::MAX, Time::ZERO) }
    }

    /// Responds to the lookups that need wait no longer. Returns whether the input is a new one.
    pub(crate) fn step(&mut self, step: &mut Step<'_>, input: &Input) -> bool {
        let (mut model, waiting_count) =
            (self.model.lock().expect("a run has one thread"), self.waiting.len());
        if let Input::Message(envelope) = input {
            model.observe(envelope);
            if let Message::ReadLedger(read) = &envelope.message {
                self.waiting.push((envelope.from, (**read).clone()));
            }
        }
        if self.progress.0 != model.committed {
            self.progress = (model.committed, step.now);
        }
        let (is_lookup, is_stalled) =
            (self.waiting.len() > waiting_count, step.now.since(self.progress.1) > STALL);
        self.waiting.retain(|(to, read)| {
            let Some(message) = model.respond(read, is_stalled) else { return true };
            let from = step.me.endpoint(Role::Node);
            step.out.push(Effect::Send(Box::new(Envelope {
                from,
                to: *to,
                epoch: Epoch::ZERO,
                message,
            })));
            false
        });
        is_lookup
    }
}

impl LedgerModel {
    /// Sees a message that a node receives.
    fn observe(&mut self, envelope: &Envelope) {
        match &envelope.message {
            Message::Recruit(recruit) => {
                let plan = &recruit.plan;
                let places = plan.holders(StreamId::RETENTION).into_iter();
                self.holders
                    .insert(plan.epoch, places.map(|at| plan.log_servers[at].node).collect());
            }
            Message::Push(push) => self.add(envelope.epoch, envelope.to.node, push),
            Message::Announce(announce) => {
                self.committed = self.committed.max(announce.known_committed)
            }
            _ => {}
        }
    }

    /// `None` while the lookup must wait: a read version may never commit.
    fn respond(&mut self, read: &ReadLedger, is_stalled: bool) -> Option<Message> {
        let refused = |refusal| Refused { request: read.request, refusal }.into();
        (is_stalled || self.pushed.is_empty() || read.at_least <= self.committed)
            .then(|| self.serve(read).unwrap_or_else(refused))
    }

    fn add(&mut self, epoch: Epoch, node: NodeId, push: &Push) {
        self.committed = self.committed.max(push.known_committed);
        let is_holder = self.holders.get(&epoch).is_some_and(|nodes| nodes.contains(&node));
        if !is_holder || self.pushed.get(&push.version).is_some_and(|known| known.epoch >= epoch) {
            return;
        }
        let (mut start, mut records) = (0, Vec::new());
        for block in &push.blocks {
            if block.stream == StreamId::RETENTION {
                let body = push.payload.slice(start, block.bytes as usize).expect("it is whole");
                records = decode_block(&body).expect("the proxy has checked it");
            }
            start += block.bytes as usize;
        }
        let Push { previous_version: previous, commit_time, .. } = *push;
        self.pushed.insert(push.version, Pushed { epoch, previous, commit_time, records });
    }

    fn serve(&mut self, read: &ReadLedger) -> Result<Message, Refusal> {
        let unknown = |version| Refusal::new(Code::Unsupported, format!("{version} was not seen"));
        if read.at_least > self.committed {
            return Err(unknown(read.at_least));
        }
        let (mut chain, mut version) = (Vec::new(), self.committed);
        while version > self.through {
            let pushed = self.pushed.get(&version).ok_or_else(|| unknown(version))?;
            chain.push((version, pushed));
            version = pushed.previous;
        }
        assert!(chain.is_empty() || version == self.through, "{} was rolled back", self.through);
        for (version, pushed) in chain.into_iter().rev() {
            for record in &pushed.records {
                self.ledger.apply(version, pushed.commit_time, record)?;
            }
            if !pushed.records.is_empty() {
                self.through = version;
            }
        }
        let mut excerpt = self.ledger.excerpt(&read.scope, self.committed)?;
        excerpt.request = read.request;
        Ok(excerpt.into())
    }
}
