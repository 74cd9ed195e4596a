//! Callers that give up on their commits, and the oracle that their transactions are not sent afterwards.

use std::collections::BTreeSet;

use common::message::CommitRequest;
use common::record::borrowed_records;
use common::{Message, Prng, Time};

use super::plan::txn_of;
use crate::observe::TxnId;

/// One caller in so many is impatient. At each turn of its writer, it gives up with the same odds.
const ONE_IN: u64 = 3;

/// The transactions of one session whose callers have given up.
#[derive(Debug, Default)]
pub(super) struct GivenUp(BTreeSet<TxnId>);

impl GivenUp {
    /// Whether the transaction is given up now. All of its calls get the same result.
    pub(super) fn draw(&mut self, txn: TxnId, now: Time) -> bool {
        let gives_up =
            txn.0.is_multiple_of(ONE_IN) && Prng::derive(txn.0, "give up", now.0).chance(1, ONE_IN);
        self.0.extend(gives_up.then_some(txn));
        gives_up
    }

    /// A new call may send the transaction.
    pub(super) fn forget(&mut self, txn: TxnId) {
        self.0.remove(&txn);
    }

    /// A transaction that the message must not have.
    pub(super) fn find_in(&self, message: &Message) -> Option<TxnId> {
        let request: &CommitRequest = match message {
            _ if self.0.is_empty() => return None,
            Message::CommitRequest(request) => request,
            Message::AppendBatch(batch) => &batch.request,
            Message::CommitBatch(batch) => &batch.request,
            _ => return None,
        };
        // The records of system streams name no transaction.
        if request.sections.iter().any(|section| section.stream.is_system()) {
            return None;
        }
        let bytes = request.payload.contiguous();
        let mut all = borrowed_records(&bytes).flatten().filter_map(|record| txn_of(record.value));
        all.find(|txn| self.0.contains(txn))
    }
}
