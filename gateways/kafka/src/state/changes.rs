//! A transaction on the gateway's state.

use std::collections::BTreeSet;
use std::rc::Rc;

use bytes::Bytes;
use client::{Transaction, conflict_key};
use common::StreamId;
use common::catalog::Catalog;
use common::record::Record;
use common::retention::managed;

use super::rows::{BrokerRow, FORMAT, Row, Status, TransactionRow, encode};
use super::usage::{Shares, exceeds_share, owner_of};
use super::{
    BUDGET_BYTES, OFFSETS_HEADER, Owners, REPLY_HEADER, STREAM_NAME, State, Table, UPGRADED_HEADER,
    Usage,
};
use crate::error::{Kafka, Result, fail};

/// Whether a commit may use the segments that a full disk reserves. Those must last until retention is
/// shortened, so each priority has a limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Priority {
    /// Waits for space.
    Ordinary,
    /// Keeps consumers running.
    Coordination,
    /// May free space.
    Administration,
}

impl Priority {
    pub(super) const fn reserve_bytes_max(self, segment_bytes: u64) -> u64 {
        match self {
            Self::Ordinary => 0,
            Self::Coordination => segment_bytes / 8,
            Self::Administration => segment_bytes / 4,
        }
    }
}

pub(crate) struct Changes {
    pub(crate) transaction: Transaction,
    /// Set if an answer rests on something that the commit does not validate, such as a missing topic.
    pub(crate) needs_fresh_state: bool,
    /// Set by a TxnOffsetCommit.
    pub(crate) has_pending_offsets: bool,
    pub(crate) priority: Priority,
    /// The earlier attempts that have lost to another commit. Zero beside a node of release 0.3.0, whose
    /// proxy would not keep skipped stream ids unused.
    pub(crate) conflict_count: u32,
    /// Set for the second attempt on a full disk.
    uses_reserve: bool,
    stream: Option<StreamId>,
    usage: Usage,
    /// Without them, everything has one owner.
    pub(crate) owners: Option<Owners>,
    pub(super) shares: Option<Rc<Shares>>,
    catalog: Catalog,
    appended: BTreeSet<StreamId>,
}

impl Changes {
    pub(super) fn new(state: &State, uses_reserve: bool) -> Self {
        let mut transaction = Transaction::new();
        transaction.read_version(state.through);
        Self {
            transaction,
            needs_fresh_state: false,
            has_pending_offsets: false,
            priority: Priority::Ordinary,
            conflict_count: 0,
            uses_reserve,
            stream: state.stream,
            usage: state.usage,
            owners: None,
            shares: None,
            catalog: state.catalog.catalog.clone(),
            appended: BTreeSet::new(),
        }
    }

    /// The commit fails if this row changes first. [`Changes::put`] and [`Changes::delete`] imply it.
    pub(crate) fn depend_on<R: Row>(&mut self, key: &R::Key) -> Result<()> {
        self.transaction.read_point(&self.conflict_key(&encode(R::KIND, key))?);
        Ok(())
    }

    /// Conflicts with the transactions that depend on this row, and not with others that touch it.
    pub(crate) fn touch<R: Row>(&mut self, key: &R::Key) -> Result<()> {
        self.transaction.write_point(&self.conflict_key(&encode(R::KIND, key))?);
        Ok(())
    }

    pub(crate) fn put<R: Row>(&mut self, table: &Table<R>, key: &R::Key, row: &R) -> Result<()> {
        let value = encode(FORMAT, row);
        self.check_budget(table, key, row)?;
        let mut record = Record::put(self.write::<R>(key)?, value);
        if self.has_pending_offsets && R::KIND == TransactionRow::KIND {
            record.headers.push((OFFSETS_HEADER.into(), Bytes::new()));
        }
        self.record(record)
    }

    /// Refuses a new or larger row while its owner's share of the budget is used up.
    pub(crate) fn check_budget<R: Row>(
        &self,
        table: &Table<R>,
        key: &R::Key,
        row: &R,
    ) -> Result<()> {
        let total = self.usage.bytes::<R>();
        let own = || match self.shares.as_ref().zip(self.owners.as_ref()) {
            Some((shares, owners)) => shares.bytes::<R>(&owner_of::<R>(key, &self.catalog, owners)),
            None => total,
        };
        if total > BUDGET_BYTES
            && table.get(key).is_none_or(|old| old.bytes < encode(FORMAT, row).len())
            && exceeds_share(own(), total, BUDGET_BYTES)
        {
            let message =
                format!("{} exceed their budget of {BUDGET_BYTES} bytes", Usage::name::<R>());
            return fail(Kafka::PolicyViolation, message);
        }
        Ok(())
    }

    pub(crate) fn put_broker(&mut self, id: i32, row: &BrokerRow, is_reply: bool) -> Result<()> {
        let mut record = Record::put(self.write::<BrokerRow>(&id)?, encode(FORMAT, row));
        record.headers.push((UPGRADED_HEADER.into(), Bytes::new()));
        record.headers.extend(is_reply.then(|| (REPLY_HEADER.into(), Bytes::new())));
        self.record(record)
    }

    /// An abort is marked so that a full disk admits it: only then can its staged batches be trimmed.
    pub(crate) fn put_transaction(
        &mut self,
        state: &State,
        id: &str,
        row: &TransactionRow,
    ) -> Result<()> {
        let id = id.to_owned();
        let was_open =
            state.transactions.get(&id).is_some_and(|old| old.row.status == Status::Ongoing);
        if !was_open || row.is_unfinished() || row.status == Status::Committed {
            return self.put(&state.transactions, &id, row);
        }
        let record = Record::put(self.write::<TransactionRow>(&id)?, encode(FORMAT, row));
        self.transaction.record(self.stream()?, &managed(record));
        Ok(())
    }

    /// Declares the end itself: a proxy does so only once its catalog shows the first gateway.
    pub(crate) fn append(&mut self, stream: StreamId, records: Bytes) {
        if self.appended.insert(stream) {
            self.transaction.write_end(stream);
        }
        self.transaction.append_encoded(stream, records);
    }

    /// For work that was promised before its budget was used up.
    pub(crate) fn allow_growth(&mut self) {
        self.usage = Usage::default();
    }

    pub(crate) fn delete<R: Row>(&mut self, key: &R::Key) -> Result<()> {
        let key = self.write::<R>(key)?;
        self.record(Record::delete(key))
    }

    fn record(&mut self, record: Record) -> Result<()> {
        self.transaction
            .record(self.stream()?, &if self.uses_reserve { managed(record) } else { record });
        Ok(())
    }

    fn write<R: Row>(&mut self, key: &R::Key) -> Result<Vec<u8>> {
        let key = encode(R::KIND, key);
        let point = self.conflict_key(&key)?;
        self.transaction.read_point(&point).write_point(&point);
        Ok(key)
    }

    /// Hashed, so that a long group name fits `key_bytes_max`. A collision only causes a retry.
    fn conflict_key(&self, key: &[u8]) -> Result<Vec<u8>> {
        Ok(conflict_key(self.stream()?, &crc32c::crc32c(key).to_be_bytes()))
    }

    fn stream(&self) -> Result<StreamId> {
        self.stream.map_or_else(
            || fail(Kafka::NotLeaderOrFollower, format!("{STREAM_NAME} does not exist yet")),
            Ok,
        )
    }
}
