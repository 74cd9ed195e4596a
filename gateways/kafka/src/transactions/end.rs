//! EndTxn. From version 5 on, the commit that decides the transaction also raises the producer's epoch, and
//! a request with the previous epoch is a retry.

use common::GatewayBug;
use kafka_protocol::messages::{EndTxnRequest, EndTxnResponse};

use super::{BUMPING_VERSION, status};
use crate::delayed::SentAfter;
use crate::error::{Kafka, Result};
use crate::state::rows::{Producer, Status, TransactionRow};
use crate::{Gateway, message};

/// What the decision does to the producer's epoch.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Epoch {
    Keep,
    Bump,
}

impl Gateway {
    pub(crate) async fn end_txn(
        &self,
        request: EndTxnRequest,
        version: i16,
        sent: SentAfter,
    ) -> EndTxnResponse {
        let sender = Producer { id: request.producer_id.0, epoch: request.producer_epoch };
        let sent = if version >= BUMPING_VERSION { SentAfter::FENCED_BY_EPOCH } else { sent };
        let bumps = version >= BUMPING_VERSION && !self.has_bug(GatewayBug::EpochKept);
        let ended = async {
            self.end(&request, sender, if bumps { Epoch::Bump } else { Epoch::Keep }, sent).await?;
            if bumps { self.successor(&request.transactional_id, sender).await } else { Ok(sender) }
        };
        match ended.await {
            Ok(next) => {
                message!(EndTxnResponse { producer_id: next.id.into(), producer_epoch: next.epoch })
            }
            failed => message!(EndTxnResponse { error_code: status(&failed, version >= 2) }),
        }
    }

    async fn end(
        &self,
        request: &EndTxnRequest,
        sender: Producer,
        epoch: Epoch,
        sent: SentAfter,
    ) -> Result<()> {
        let id = request.transactional_id.as_str();
        self.store.refresh().await?;
        let (status, begun, may_be_retry) = {
            let state = self.store.state();
            let ended =
                state.transactions.get(id).map(|of| &of.row).filter(|row| row.was_ended_by(sender));
            // A commit after a timeout is fenced, as in version 1.
            let ended = ended.filter(|row| !request.committed || row.previous == Some(sender));
            // After a restart, Flink repeats its commit in an earlier version.
            let ended = ended.filter(|row| {
                epoch == Epoch::Bump || (request.committed && row.status != Status::Aborted)
            });
            let row = ended.map_or_else(|| self.transaction_of(&state, id, sender), Ok)?;
            self.check_begun(row, sent)?;
            (row.status, row.begun, epoch == Epoch::Keep || ended.is_some())
        };
        let abort = self.update_transaction(id, sender, sent, |_, _, row| {
            // A retry after a conflict must not end a later transaction.
            if (row.status, row.begun) != (status, begun) {
                return Err(Kafka::ConcurrentTransactions.into());
            }
            *row = epoch.apply(row.closed(Status::Aborted));
            Ok(())
        });
        match (status, request.committed, may_be_retry) {
            (Status::Committed, true, true) | (Status::Aborted, false, true) => Ok(()),
            (Status::Ongoing, true, _) | (Status::Committing, true, true) => {
                self.commit_transaction(id, begun, epoch).await
            }
            (Status::Committing, _, false) => Err(Kafka::ConcurrentTransactions.into()),
            // In version 2 the producer cannot know whether its batches have opened a transaction.
            (Status::Ongoing | Status::OverLimit, false, _) | (_, false, false) => {
                match abort.await {
                    // A copy of this request may have raised the epoch meanwhile. The retry finds out.
                    Err(failure) if epoch == Epoch::Bump && !failure.is_outage() => {
                        Err(Kafka::ConcurrentTransactions.into())
                    }
                    aborted => aborted,
                }
            }
            _ => Err(Kafka::InvalidTxnState.into()),
        }
    }

    /// The producer of the next transaction. It gets a new id once the epochs are used up.
    async fn successor(&self, id: &str, sender: Producer) -> Result<Producer> {
        if sender.epoch < i16::MAX - 1 {
            return Ok(Producer { epoch: sender.epoch + 1, ..sender });
        }
        let producer = self.new_producer();
        let replaced = self.store.transact(|state, changes| {
            let row =
                state.transactions.get(id).map(|of| &of.row).filter(|row| row.was_ended_by(sender));
            let row = row.ok_or(Kafka::InvalidProducerEpoch)?;
            if !row.is_exhausted() {
                return Ok(row.producer);
            }
            changes
                .put_transaction(state, id, &TransactionRow { producer, ..row.clone() })
                .map(|()| producer)
        });
        replaced.await
    }
}

impl Epoch {
    pub(super) fn apply(self, row: TransactionRow) -> TransactionRow {
        match self {
            Self::Bump => row.bumped(),
            Self::Keep if row.status == Status::Aborted => row,
            // The previous epoch must not take this commit for its own.
            Self::Keep => TransactionRow { previous: None, ..row },
        }
    }
}

impl TransactionRow {
    fn was_ended_by(&self, sender: Producer) -> bool {
        match self.status {
            Status::Committing | Status::Committed => self.previous == Some(sender),
            Status::Aborted => [Some(sender), Some(sender.timed_out())].contains(&self.previous),
            Status::Empty | Status::Ongoing | Status::OverLimit => false,
        }
    }
}
