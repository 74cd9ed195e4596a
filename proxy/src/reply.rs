//! Replying: sends each transaction's outcome to its client, in version order, and releases its memory.

use common::message::{CommitKind, CommitOutcome, CommitReply, CommitRequest};
use common::{Cx, Endpoint, InjectedBug, Note, Position};

use crate::Proxy;
use crate::batch::{Batch, Form, Phase, Transaction, with_indexes};
use crate::push::is_committed;

impl Proxy {
    /// Replies for the batches that are durable on all log servers, oldest first (I3). A conflict waits too,
    /// because the version that caused it must be durable before the client hears of it.
    pub(crate) fn reply_ready(&mut self, cx: &mut Cx<'_>) {
        while self.is_oldest_durable()
            || (cx.has_bug(InjectedBug::OneLogMissing) && self.is_oldest_almost_durable())
        {
            let mut batch = self.batches.pop_front().expect("just seen");
            batch.enter(Phase::Replying, cx.now);
            self.stats.count(&batch, cx.now);
            self.reply(cx, batch);
        }
    }

    fn reply(&mut self, cx: &mut Cx<'_>, batch: Batch) {
        let (Some(pair), Some(pushed)) = (batch.pair, batch.pushed) else {
            unreachable!("batch {} has been pushed", batch.number)
        };
        assert!(
            self.replied < pair.version
                && (pair.version <= self.known_committed || cx.has_bug(InjectedBug::OneLogMissing)),
            "I3: {} after {}, known committed {}",
            pair.version,
            self.replied,
            self.known_committed
        );
        self.replied = pair.version;
        self.replied_at = cx.now;
        for (index, mut transaction) in with_indexes(batch.transactions) {
            let outcome = transaction.failed.take().unwrap_or_else(|| {
                let sections = transaction.request.sections.iter();
                CommitOutcome::Committed {
                    position: Position { version: pair.version, index },
                    commit_time: pair.commit_time,
                    base_offsets: sections
                        .zip(&transaction.ordinals)
                        .map(|(section, ordinal)| pushed.offset(section.stream, *ordinal))
                        .collect(),
                }
            });
            self.finish(cx, transaction, outcome);
        }
    }

    /// Ends a request: releases its charge, stores and sends its outcome, and breaks its lane if it failed.
    pub(crate) fn finish(
        &mut self,
        cx: &mut Cx<'_>,
        transaction: Transaction,
        outcome: CommitOutcome,
    ) {
        let Transaction { client, request, charge, form, prepared, is_throttled, .. } = transaction;
        if is_throttled && !is_committed(&outcome) {
            self.throttles.refund(&request);
        }
        let was_admitted = charge.bytes() > 0;
        self.admission.give_back(charge);
        if request.kind == CommitKind::Recovery && is_committed(&outcome) {
            self.recovery_outcome = Some(outcome.clone());
        }
        let broken = request.lane.filter(|_| !is_committed(&outcome));
        let number = request.request;
        if self.admission.settle(client, number, &outcome) {
            if was_admitted && form == Form::Single && !is_committed(&outcome) {
                self.uploads.keep(cx, client, (&request, prepared), &outcome);
            }
            self.send_outcome(cx, client, &request, outcome);
        }
        if let Some(order) = broken {
            self.break_lane(cx, client, order, number);
        }
    }

    fn send_outcome(
        &self,
        cx: &mut Cx<'_>,
        client: Endpoint,
        request: &CommitRequest,
        outcome: CommitOutcome,
    ) {
        match &outcome {
            CommitOutcome::Committed { position, base_offsets, .. } => {
                let streams = request.sections.iter().map(|section| section.stream);
                cx.note(Note::Acknowledged {
                    epoch: self.plan.epoch,
                    position: *position,
                    client,
                    request: request.request,
                    offsets: streams.zip(base_offsets.iter().copied()).collect(),
                });
            }
            CommitOutcome::Refused(refusal) => cx.note(Note::Refused { code: refusal.code() }),
            CommitOutcome::Conflict { .. } | CommitOutcome::TooOld { .. } => {}
        }
        cx.send(client, self.plan.epoch, CommitReply { request: request.request, outcome });
    }
}
