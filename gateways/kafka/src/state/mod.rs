//! What all gateways share: the catalog and the rows of `__kafka/state`, as of one version.

mod changes;
pub(crate) mod rows;
mod store;
mod usage;

use core::cell::OnceCell;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use client::{Error, RecordRun};
use common::internal::CatalogReplica;
use common::record::{Op, RecordRef, records};
use common::retention::is_managed;
use common::{Code, Position, StreamId, Version, WallTime};

pub(crate) use self::changes::{Changes, Priority};
use self::rows::{
    BrokerRow, CodecRow, ConsumerGroupRow, ConsumerRow, FORMAT, GroupConfigRow, GroupRow,
    OffsetRow, Phase, ProducerRow, Row, StartRow, Status, TopicRow, TransactionRow,
};
pub use self::store::CatalogSource;
pub(crate) use self::store::{READ_TIMEOUT, Store};
pub use self::usage::Owners;
pub(crate) use self::usage::{BUDGET_BYTES, Usage, exceeds_share};

/// The stream of the gateway's state. It is not a legal topic name, so Kafka clients cannot see it.
pub const STREAM_NAME: &str = common::catalog::KAFKA_STATE;
/// Marks a transaction's row that a TxnOffsetCommit wrote. A repeated one does not change the row.
const OFFSETS_HEADER: &str = "offsets";
/// Sets [`BrokerRow::is_upgraded`].
const UPGRADED_HEADER: &str = "upgraded";
/// Marks a broker's heartbeat that needs no reply.
const REPLY_HEADER: &str = "reply";
/// Covers what the log stores for a commit beside its records.
const COMMIT_OVERHEAD_BYTES: u64 = 512;
/// Memory of a row beside its encoded size, roughly.
const ROW_OVERHEAD_BYTES: usize = 200;

pub(crate) type Table<R> = BTreeMap<<R as Row>::Key, Stored<R>>;

#[derive(Debug, Default)]
pub(crate) struct State {
    pub(crate) through: Version,
    /// The stream of the rows; `None` until the first gateway could commit.
    pub(crate) stream: Option<StreamId>,
    /// It keeps no names of deleted streams. Its own `through` is not maintained.
    pub(crate) catalog: CatalogReplica,
    pub(crate) brokers: Table<BrokerRow>,
    pub(crate) topics: Table<TopicRow>,
    pub(crate) default_table_row: OnceCell<TopicRow>,
    pub(crate) starts: Table<StartRow>,
    pub(crate) producers: Table<ProducerRow>,
    pub(crate) groups: Table<GroupRow>,
    pub(crate) offsets: Table<OffsetRow>,
    pub(crate) transactions: Table<TransactionRow>,
    pub(crate) codecs: Table<CodecRow>,
    pub(crate) consumer_groups: Table<ConsumerGroupRow>,
    pub(crate) consumers: Table<ConsumerRow>,
    pub(crate) group_configs: Table<GroupConfigRow>,
    /// The version that began each classic group's generation or left a group empty, unless a snapshot has
    /// hidden it.
    pub(crate) generation_starts: BTreeMap<String, Version>,
    /// What all gateways have written to a full disk since the last ordinary commit.
    reserve_used_bytes: u64,
    /// The ids of unfinished transactions. Flink leaves a finished one behind at each checkpoint.
    unfinished: BTreeSet<String>,
    /// The version that last removed each broker, and its row until then with the version of that.
    pub(crate) removals: BTreeMap<i32, (Version, Option<(Version, BrokerRow)>)>,
    /// Removals through this version are unknown, because the state began with a snapshot.
    snapshot_through: Version,
    /// The latest heartbeat to which all brokers must reply.
    pub(crate) last_probe: Option<Position>,
    pub(crate) usage: Usage,
}

#[derive(Debug)]
pub(crate) struct Stored<R> {
    pub(crate) row: R,
    /// Of the transaction that wrote it.
    pub(crate) position: Position,
    pub(crate) commit_time: WallTime,
    bytes: usize,
}

impl State {
    /// Whether a restore or salvage has followed this version.
    pub(crate) fn is_before_fork(&self, version: Version) -> bool {
        self.catalog.forks().any(|fork| version < fork.version)
    }

    pub(crate) fn age_of<R>(&self, stored: &Stored<R>, now: WallTime) -> Duration {
        common::ages::elapsed((stored.position.version, stored.commit_time), (self.through, now))
    }

    pub(crate) fn unfinished_transactions(
        &self,
    ) -> impl Iterator<Item = (&String, &TransactionRow)> {
        self.unfinished.iter().map(|id| (id, &self.transactions[id].row))
    }

    /// The broker has not been removed after this version.
    pub(crate) fn last_removal(&self, broker_id: i32) -> Version {
        self.removals
            .get(&broker_id)
            .map_or(Version::ZERO, |(version, _)| *version)
            .max(self.snapshot_through)
    }

    fn apply(&mut self, run: &RecordRun) -> Result<(), Error> {
        if run.stream == StreamId::CATALOG {
            for record in run.records() {
                self.catalog.apply(run.position.version, &record?.1.share(&run.encoded))?;
            }
            self.catalog.forget_deleted(0);
            return Ok(());
        }
        let uses_reserve = records(&run.encoded).flatten().next().is_some_and(|of| is_managed(&of));
        let used = self.reserve_used_bytes + COMMIT_OVERHEAD_BYTES + run.encoded.len() as u64;
        self.reserve_used_bytes = if uses_reserve { used } else { 0 };
        for record in run.records() {
            let (_, record) = record?;
            let usage = &mut self.usage;
            let applied = match record.key.first().copied() {
                Some(BrokerRow::KIND) => self.apply_broker(run, &record),
                Some(TopicRow::KIND) => apply(&mut self.topics, usage, run, &record),
                Some(StartRow::KIND) => apply(&mut self.starts, usage, run, &record),
                Some(ProducerRow::KIND) => apply(&mut self.producers, usage, run, &record),
                Some(GroupRow::KIND) => self.apply_group(run, &record),
                Some(OffsetRow::KIND) => apply(&mut self.offsets, usage, run, &record),
                Some(TransactionRow::KIND) => self.apply_transaction(run, &record),
                Some(CodecRow::KIND) => apply(&mut self.codecs, usage, run, &record),
                Some(ConsumerGroupRow::KIND) => {
                    apply(&mut self.consumer_groups, usage, run, &record)
                }
                Some(ConsumerRow::KIND) => apply(&mut self.consumers, usage, run, &record),
                Some(GroupConfigRow::KIND) => apply(&mut self.group_configs, usage, run, &record),
                // A later release may add kinds.
                _ => Some(()),
            };
            applied.ok_or_else(|| {
                let detail =
                    format!("a row of {STREAM_NAME} at {} is not in format {FORMAT}", run.offset);
                Error::new(Code::Unsupported, detail)
            })?;
        }
        Ok(())
    }

    fn apply_broker(&mut self, run: &RecordRun, record: &RecordRef<'_>) -> Option<()> {
        let id = postcard::from_bytes(&record.key[1..]).ok()?;
        if record.op == Op::Delete {
            self.removals.insert(
                id,
                (
                    run.position.version,
                    self.brokers.get(&id).map(|of| (of.position.version, of.row.clone())),
                ),
            );
        }
        apply(&mut self.brokers, &mut self.usage, run, record)?;
        if let Some(Stored { row, .. }) = self.brokers.get_mut(&id) {
            row.is_upgraded = record.headers().any(|(name, _)| name == UPGRADED_HEADER.as_bytes());
            if record.headers().all(|(name, _)| name != REPLY_HEADER.as_bytes()) {
                self.last_probe = self.last_probe.max(Some(run.position));
            }
        }
        Some(())
    }

    fn apply_group(&mut self, run: &RecordRun, record: &RecordRef<'_>) -> Option<()> {
        let name: String = postcard::from_bytes(&record.key[1..]).ok()?;
        let had_members =
            self.groups.get(&name).is_some_and(|group| group.row.phase != Phase::Empty);
        apply(&mut self.groups, &mut self.usage, run, record)?;
        match (self.groups.get(&name).map(|group| group.row.phase), had_members) {
            // An operator's reset may replace the members' offsets. librdkafka would not retry it.
            (Some(Phase::CompletingRebalance), _) | (Some(Phase::Empty), true) => {
                self.generation_starts.insert(name, run.position.version)
            }
            (Some(_), _) => None,
            (None, _) => self.generation_starts.remove(&name),
        };
        Some(())
    }

    fn apply_transaction(&mut self, run: &RecordRun, record: &RecordRef<'_>) -> Option<()> {
        let id: String = postcard::from_bytes(&record.key[1..]).ok()?;
        let old = self.transactions.get(&id).map(|old| (old.row.status, old.row.history));
        let (old_status, mut history) = old.unwrap_or_default();
        apply(&mut self.transactions, &mut self.usage, run, record)?;
        if let Some(Stored { row, .. }) = self.transactions.get_mut(&id) {
            let has_ended = !row.is_open() && row.status != old_status;
            if has_ended {
                history.ended = run.position.version;
            }
            let has_offsets = record.headers().any(|(name, _)| name == OFFSETS_HEADER.as_bytes());
            if has_offsets || (has_ended && row.status == Status::Aborted) {
                history.offsets_settled = run.position.version;
            }
            row.history = history;
        }
        match self.transactions.get_mut(&id).filter(|stored| stored.row.is_unfinished()) {
            Some(Stored { row, .. }) => {
                if row.begun == 0 {
                    row.begun = run.position.version.0;
                    (row.started_ms, row.uncopied) = (run.commit_time.0 / 1000, (row.begun, 0));
                }
                self.unfinished.insert(id)
            }
            None => self.unfinished.remove(&id),
        };
        Some(())
    }
}

fn apply<R: Row>(
    table: &mut Table<R>,
    usage: &mut Usage,
    run: &RecordRun,
    record: &RecordRef<'_>,
) -> Option<()> {
    let key = postcard::from_bytes(&record.key[1..]).ok()?;
    let total_bytes = usage.bytes_mut::<R>();
    let old = if record.op == Op::Delete {
        table.remove(&key)
    } else {
        let row = postcard::from_bytes(record.value.strip_prefix(&[FORMAT])?).ok()?;
        let bytes = record.encoded.len() + ROW_OVERHEAD_BYTES;
        *total_bytes += bytes;
        table.insert(
            key,
            Stored { row, position: run.position, commit_time: run.commit_time, bytes },
        )
    };
    let freed_bytes = old.map_or(0, |old| old.bytes);
    assert!(freed_bytes <= *total_bytes, "a row has {freed_bytes} bytes, and all {total_bytes}");
    *total_bytes -= freed_bytes;
    Some(())
}
