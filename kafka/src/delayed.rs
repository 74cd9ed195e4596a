//! Refuses requests that their client may have abandoned and sent again through another connection.
//!
//! Successive transactions share an epoch, and offset commits a generation, so a delayed copy looks current.
//! But a connection knows a version that was committed before its next request was sent. If that does not
//! rule out a delay, the request gets a retriable error. Only a client that still waits sends it again.

use common::{GatewayPlant, Version};

use crate::Gateway;
use crate::error::{Kafka, Result};
use crate::state::State;
use crate::state::rows::{Status, TransactionRow};

/// A version that was committed before the client sent its request.
#[derive(Clone, Copy)]
pub(crate) struct SentAfter(Version);

impl Gateway {
    /// The bound for requests that have not been sent yet.
    pub(crate) fn sent_after_now(&self) -> SentAfter {
        SentAfter(self.store.state().through)
    }

    /// While the others had removed this broker, its clients went on through them.
    pub(crate) fn check_not_removed(&self, state: &State, sent: SentAfter) -> Result<()> {
        sent.check(state.last_removal(self.config.broker_id))
    }

    /// An EndTxn must not end a transaction that began after it was sent.
    pub(crate) fn check_begun(&self, row: &TransactionRow, sent: SentAfter) -> Result<()> {
        let is_open = matches!(row.status, Status::Ongoing | Status::OverLimit);
        if !is_open || self.planted(GatewayPlant::DelayedEndAccepted) {
            return Ok(());
        }
        sent.check(Version(row.begun))
    }
}

impl SentAfter {
    /// Clients retry this code on the same connection.
    fn check(self, event: Version) -> Result<()> {
        if event <= self.0 { Ok(()) } else { Err(Kafka::CoordinatorLoadInProgress.into()) }
    }
}
