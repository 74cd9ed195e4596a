//! Refuses requests that their client may have abandoned and sent again through another connection.
//!
//! Successive transactions share an epoch, and offset commits a generation, so a delayed copy looks current.
//! But a connection knows a version that was committed before its next request was sent. If something has
//! happened since that a client does after giving up, the request gets a retriable error. Only a client that
//! still waits sends it again.
//!
//! | request | is refused if since then |
//! |---|---|
//! | EndTxn | the open transaction began |
//! | AddPartitionsToTxn, AddOffsetsToTxn | a transaction ended |
//! | TxnOffsetCommit | another one was stored, or a transaction was aborted |
//! | OffsetCommit | another connection stored another offset |
//!
//! Offset commits are pipelined, so a response does not show when the next one was sent. Their bound moves
//! only when the client gets its partitions, and a refusal ends the connection with whatever waits on it.
//! franz-go gets its partitions on another connection, so the group's state gives a second bound.
//!
//! librdkafka's admin client never sends a commit again, so it would fail where others retry. Its commits
//! replace any offset. They are recognized by their connection, which its consumers do not share.

use core::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use common::{GatewayBug, Position, Version};
use kafka_protocol::messages::ApiKey;

use crate::Gateway;
use crate::error::{Kafka, Result};
use crate::state::rows::{OffsetRow, TransactionRow};
use crate::state::{State, Stored};

/// Offsets whose last commit one connection remembers. Each commit of another costs its client a reconnect.
const OWN_OFFSETS_MAX: usize = 100_000;

/// A version that was committed before the client sent its request.
#[derive(Clone, Copy)]
pub(crate) struct SentAfter(Version);

/// The offset commits of one connection.
pub(crate) struct OffsetCommits {
    pub(crate) sent: SentAfter,
    pub(crate) has_begun: bool,
    pub(crate) is_admin: bool,
    /// The checksum of a group that does not know this client as a member any more, until it joins again.
    pub(crate) removed_from: Cell<Option<u32>>,
    pub(crate) is_refused: Cell<bool>,
    positions: RefCell<BTreeMap<OffsetKey, Position>>,
}

/// The checksum of a group's name, and a stream.
pub(crate) type OffsetKey = (u32, u64);

impl Gateway {
    /// The bound for requests that have not been sent yet.
    pub(crate) fn sent_after_now(&self) -> SentAfter {
        SentAfter(self.store.known_committed())
    }

    /// While the others had removed this broker, its clients went on through them.
    pub(crate) fn check_not_removed(&self, state: &State, sent: SentAfter) -> Result<()> {
        sent.check(state.last_removal(self.config.broker_id))
    }

    /// An EndTxn must not end a transaction that began after it was sent.
    pub(crate) fn check_begun(&self, row: &TransactionRow, sent: SentAfter) -> Result<()> {
        self.check_sent_after(Version(if row.is_open() { row.begun } else { 0 }), sent)
    }

    /// Whether to store `row`. A delayed copy of the stored offset succeeds, but must not become the last
    /// commit: the ones behind it would pass. A member sends no commit before the partition is `assigned`.
    pub(crate) fn may_replace_offset(
        &self,
        key: OffsetKey,
        (stored, row): (&Stored<OffsetRow>, &OffsetRow),
        own: &OffsetCommits,
        assigned: Version,
    ) -> Result<bool> {
        let is_own = own.positions.borrow().get(&key) == Some(&stored.position);
        match self.check_sent_after(stored.position.version, SentAfter(own.sent.0.max(assigned))) {
            Err(_) if !is_own && stored.row == *row => Ok(false),
            Err(failure) if !is_own => {
                own.is_refused.set(true);
                Err(failure)
            }
            _ => Ok(true),
        }
    }

    pub(crate) fn check_sent_after(&self, event: Version, sent: SentAfter) -> Result<()> {
        if self.has_bug(GatewayBug::DelayedEndAccepted) { Ok(()) } else { sent.check(event) }
    }
}

impl SentAfter {
    /// For requests of transactions version 2: a delayed one has an old epoch.
    pub(crate) const FENCED_BY_EPOCH: Self = Self(Version::MAX);

    /// Clients retry this code on the same connection.
    fn check(self, event: Version) -> Result<()> {
        if event <= self.0 { Ok(()) } else { Err(Kafka::CoordinatorLoadInProgress.into()) }
    }
}

impl OffsetCommits {
    pub(crate) fn new(sent: SentAfter) -> Self {
        Self {
            sent,
            has_begun: false,
            is_admin: false,
            removed_from: Cell::new(None),
            is_refused: Cell::new(false),
            positions: RefCell::default(),
        }
    }

    /// Notes the error code of a member's request.
    pub(crate) fn note_membership(&self, group: &str, code: i16) {
        if [Kafka::UnknownMemberId.code(), Kafka::IllegalGeneration.code()].contains(&code) {
            self.removed_from.set(Some(crc32c::crc32c(group.as_bytes())));
        }
    }

    pub(crate) fn is_removed_from(&self, group: &str) -> bool {
        self.removed_from.get() == Some(crc32c::crc32c(group.as_bytes()))
    }

    pub(crate) fn add(&self, keys: Vec<OffsetKey>, position: Position) {
        let mut positions = self.positions.borrow_mut();
        positions.extend(keys.into_iter().map(|key| (key, position)));
        while positions.len() > OWN_OFFSETS_MAX {
            positions.pop_first();
        }
    }
}

/// Whether librdkafka may send this on the connection that a consumer has to its coordinator.
pub(crate) const fn is_coordinator_request(key: ApiKey) -> bool {
    matches!(
        key,
        ApiKey::ApiVersions
            | ApiKey::SaslHandshake
            | ApiKey::SaslAuthenticate
            | ApiKey::Metadata
            | ApiKey::JoinGroup
            | ApiKey::SyncGroup
            | ApiKey::Heartbeat
            | ApiKey::LeaveGroup
            | ApiKey::ConsumerGroupHeartbeat
            | ApiKey::OffsetCommit
            | ApiKey::OffsetFetch
    )
}
