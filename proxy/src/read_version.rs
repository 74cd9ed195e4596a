//! Serves read versions. Each comes from an epoch liveness check, called a *round* here, which all waiting
//! requests share.
//!
//! ```text
//!  q1 q2 | round 7: Confirm 7 --> all log servers        q3 q4 came after it began:
//!        |          `replication` respond 20 25 --> 20   they wait for round 8
//! ```
//!
//! I4: a round starts after the requests that it serves, and returns the lowest durable version in its
//! responses. That version covers every commit acknowledged before the round:
//!
//! - A commit of this epoch is acknowledged only when it is durable on every log server. So it is at or below
//!   each response, and thus at or below their minimum.
//! - No later epoch had begun when the first response was sent. A recovery leaves fewer than `replication`
//!   log servers unlocked, so it would have locked one of the `replication` that responded. A locked log
//!   server refuses, and does not count.
//!
//! Each absent log server lowers the number of responses needed by one. `EpochPlan::confirmations_needed` has
//! the exact number, which also depends on failure domains.

use std::collections::VecDeque;

use common::message::{Confirm, Confirmed, ReadVersionReply, ReadVersionRequest, Refused};
use common::{
    Code, Cx, Endpoint, Gather, Gathered, InjectedBug, Note, Peer, Refusal, RequestId, Role, Time,
    Version,
};

use crate::{Proxy, RETRY_AFTER_MS};

/// The source of a request for a liveness check.
#[derive(Clone, Debug)]
pub(crate) enum Requester {
    /// A client.
    Client {
        /// The client's address.
        client: Endpoint,
        /// Its request.
        request: RequestId,
        /// When the request arrived.
        asked: Time,
    },
    /// A transaction that waits in the catalog check.
    CatalogCheck {
        /// Its ticket.
        ticket: u64,
    },
    /// A batch that waits for the known committed version to rise. The responses carry the log servers'
    /// durable versions.
    Stalled,
}

/// The running round, and the requests that wait for the next one.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReadVersions {
    waiting: VecDeque<Requester>,
    round: Option<Round>,
    number: u64,
}

#[derive(Clone, Debug)]
struct Round {
    number: u64,
    sent_at: Time,
    /// The known committed version at the round's start. It covers every commit that this proxy had
    /// acknowledged.
    floor: Version,
    askers: VecDeque<Requester>,
    answers: Gather<usize, Version>,
}

impl ReadVersions {
    pub(crate) fn ask(&mut self, asker: Requester) {
        self.waiting.push_back(asker);
    }

    pub(crate) fn waiting_count(&self) -> usize {
        self.waiting.len()
    }

    /// The running round's number, request count and response count.
    pub(crate) fn round(&self) -> Option<(u64, usize, usize)> {
        let round = self.round.as_ref()?;
        Some((round.number, round.askers.len(), round.answers.answered_count()))
    }

    pub(crate) fn asks_for(&self, wanted: u64) -> bool {
        let in_round = self.round.iter().flat_map(|round| &round.askers);
        let is_wanted =
            |of: &Requester| matches!(of, Requester::CatalogCheck { ticket } if *ticket == wanted);
        self.waiting.iter().chain(in_round).any(is_wanted)
    }

    pub(crate) fn forget(&mut self, peer: Peer) {
        let stays = |of: &Requester| !matches!(of, Requester::Client { client, .. } if client.peer() == peer);
        self.waiting.retain(stays);
        if let Some(round) = &mut self.round {
            round.askers.retain(stays);
        }
    }
}

impl Proxy {
    pub(crate) fn handle_read_version(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        request: ReadVersionRequest,
    ) {
        if from.role != Role::Client {
            return;
        }
        let waiting = self.reads.waiting.len();
        let refusal = if self.is_fenced || !self.is_serving {
            self.recovering()
        } else if let Some(refusal) = &self.replica_shortage {
            refusal.clone()
        } else if waiting as u64 >= cx.knobs.read_versions_waiting_max {
            let detail = format!(
                "{waiting} requests are waiting; read_versions_waiting_max is {}",
                cx.knobs.read_versions_waiting_max
            );
            Refusal::later(Code::Overloaded, detail, RETRY_AFTER_MS)
        } else {
            let (client, request) = (from, request.request);
            if cx.has_bug(InjectedBug::ReadUnproven) {
                let version = self.known_committed;
                return cx.send(client, self.plan.epoch, ReadVersionReply { request, version });
            }
            if let (true, Some(round)) =
                (cx.has_bug(InjectedBug::StaleRound), &mut self.reads.round)
            {
                return round.askers.push_back(Requester::Client {
                    client,
                    request,
                    asked: cx.now,
                });
            }
            return self.reads.ask(Requester::Client { client, request, asked: cx.now });
        };
        self.refuse_read(cx, from, request.request, refusal);
    }

    fn refuse_read(&self, cx: &mut Cx<'_>, to: Endpoint, request: RequestId, refusal: Refusal) {
        cx.note(Note::Refused { code: refusal.code() });
        cx.send(to, self.plan.epoch, Refused { request, refusal });
    }

    /// Refuses all requests for a read version, because the epoch is over.
    pub(crate) fn refuse_waiting_reads(&mut self, cx: &mut Cx<'_>) {
        let round = self.reads.round.take();
        let waiting = core::mem::take(&mut self.reads.waiting);
        for asker in round.into_iter().flat_map(|round| round.askers).chain(waiting) {
            if let Requester::Client { client, request, .. } = asker {
                self.refuse_read(cx, client, request, self.recovering());
            }
        }
    }

    /// Starts a round for all waiting requests, unless one is running.
    pub(crate) fn begin_round(&mut self, cx: &mut Cx<'_>) {
        if self.reads.round.is_some() || self.reads.waiting.is_empty() || self.is_fenced {
            return;
        }
        let server_count = self.log_servers.len();
        // A recovery leaves fewer than this many log servers unlocked.
        let enough = self.plan.confirmations_needed();
        let enough = if cx.has_bug(InjectedBug::ConfirmedByOne) { 1 } else { enough };
        self.reads.number += 1;
        self.reads.round = Some(Round {
            number: self.reads.number,
            sent_at: cx.now,
            floor: self.known_committed,
            askers: core::mem::take(&mut self.reads.waiting),
            answers: Gather::new(0..server_count, enough),
        });
        for server in &self.log_servers {
            let confirm = Confirm { number: self.reads.number };
            cx.send(server.endpoint, self.plan.epoch, confirm);
        }
    }

    pub(crate) fn handle_confirmed(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        confirmed: Confirmed,
    ) {
        let Some(server) = self.log_server_place(from) else { return };
        self.raise_durable(cx, server, confirmed.durable);
        assert!(
            confirmed.number <= self.reads.number,
            "{confirmed:?}, asked {}",
            self.reads.number
        );
        let Some(round) = &mut self.reads.round else { return };
        if round.number != confirmed.number {
            return;
        }
        match round.answers.answer(server, confirmed.durable) {
            Gathered::Enough => self.end_round(cx),
            Gathered::Waiting | Gathered::More | Gathered::Ignored => {}
        }
    }

    fn end_round(&mut self, cx: &mut Cx<'_>) {
        let round = self.reads.round.take().expect("a round goes on");
        let version = round.answers.answered().map(|(_, durable)| *durable).min();
        let version = version.expect("replication is at least one");
        assert!(version >= round.floor, "I4: {version} is below {}", round.floor);
        for asker in round.askers {
            match asker {
                Requester::Client { client, request, asked } => {
                    cx.note(Note::ReadVersion { epoch: self.plan.epoch, version, asked });
                    cx.send(client, self.plan.epoch, ReadVersionReply { request, version });
                }
                Requester::CatalogCheck { ticket } => self.gate_proven(cx, ticket, version),
                Requester::Stalled => {}
            }
        }
    }

    /// Resends an overdue `Confirm` to the log servers that have not responded.
    pub(crate) fn retry_round(&mut self, cx: &mut Cx<'_>) {
        let Some(round) = &mut self.reads.round else { return };
        if cx.now.since(round.sent_at).as_millis() < u128::from(cx.knobs.retransmit_ms) {
            return;
        }
        round.sent_at = cx.now;
        cx.mark(common::Mark::Retransmit);
        for server in round.answers.silent() {
            let confirm = Confirm { number: round.number };
            cx.send(self.log_servers[server].endpoint, self.plan.epoch, confirm);
        }
    }

    pub(crate) fn check_reads(&self) {
        let Some(round) = &self.reads.round else {
            assert!(self.reads.waiting.is_empty(), "requests wait and no round goes on");
            return;
        };
        assert!(!round.answers.is_enough(), "round {} has all it needs", round.number);
        assert_eq!(round.number, self.reads.number, "the last round goes on");
    }
}
