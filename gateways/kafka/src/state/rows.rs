//! Gateway state format 1: the rows in the stream `__kafka/state`.
//!
//! ```text
//! key   = u8 kind   | the row's key in postcard
//! value = u8 format | the row in postcard
//! ```
//!
//! Postcard has no field names, so any change to these types needs a new format. Rows refer to streams by
//! id: a topic that is deleted and created again inherits nothing.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub(super) const FORMAT: u8 = 1;

pub(crate) trait Row: Serialize + DeserializeOwned {
    const KIND: u8;
    type Key: Serialize + DeserializeOwned + Ord;
}

pub(super) fn encode(prefix: u8, value: &impl Serialize) -> Vec<u8> {
    postcard::to_extend(value, vec![prefix]).expect("rows have only sized collections")
}

/// A live gateway, by broker id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BrokerRow {
    pub(crate) host: String,
    pub(crate) port: u16,
    /// Whether it knows the rows from kind 8 on, and transactions version 2. Stored as a record header.
    #[serde(skip)]
    pub(crate) is_upgraded: bool,
}

/// A topic, by the stream of partition 0. A stream without a row is a topic with the defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TopicRow {
    /// The streams of partitions 1 and up.
    pub(crate) partitions: Vec<u64>,
    pub(crate) configs: BTreeMap<String, String>,
    /// How many of the last partitions still lack their retention policy: a commit holds only 256.
    pub(crate) policies_pending: usize,
}

/// The log start offset that DeleteRecords or retention set, by stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StartRow(pub(crate) u64);

/// An idempotent producer's latest batches, by stream and producer id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProducerRow {
    pub(crate) epoch: i16,
    /// Oldest first.
    pub(crate) batches: Vec<BatchRow>,
    pub(crate) staged: Staged,
}

/// What a producer's latest Kafka transaction has staged for one partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Staged {
    /// See [`TransactionRow::begun`].
    pub(crate) begun: u64,
    pub(crate) count: u64,
    pub(crate) bytes: u64,
}

/// Offsets are assigned after a commit is built, so a batch is found by its transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BatchRow {
    pub(crate) first_sequence: i32,
    pub(crate) count: u32,
    /// Version and index of the transaction; `None` for the one that writes the row.
    pub(crate) position: Option<(u64, u16)>,
    /// Records of that transaction and stream that precede the batch.
    pub(crate) preceding: u32,
    /// The offset that a staged batch was acknowledged with.
    pub(crate) staged_offset: Option<u64>,
}

/// A group, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GroupRow {
    pub(crate) phase: Phase,
    pub(crate) generation: i32,
    pub(crate) protocol_type: String,
    pub(crate) protocol: String,
    pub(crate) leader: String,
    /// By member id.
    pub(crate) members: BTreeMap<String, MemberRow>,
}

/// Kafka's group states.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Phase {
    #[default]
    Empty,
    PreparingRebalance,
    CompletingRebalance,
    Stable,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberRow {
    pub(crate) instance_id: Option<String>,
    pub(crate) client_id: String,
    pub(crate) client_host: String,
    pub(crate) session_timeout_ms: u32,
    pub(crate) rebalance_timeout_ms: u32,
    /// Names and opaque metadata, by preference.
    pub(crate) protocols: Vec<(String, Bytes)>,
    pub(crate) assignment: Bytes,
}

/// A committed offset, by group and stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OffsetRow {
    pub(crate) offset: i64,
    pub(crate) leader_epoch: i32,
    /// UTF-8.
    pub(crate) metadata: Bytes,
}

/// A transactional id's producer and its latest transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TransactionRow {
    pub(crate) producer: Producer,
    /// The producer whose InitProducerId or EndTxn started this epoch. It may repeat that request.
    /// After a timeout, its id is stored as `!id`: it may only abort, in version 2, to get this epoch.
    pub(crate) previous: Option<Producer>,
    pub(crate) timeout_ms: u32,
    pub(crate) status: Status,
    /// The version that opened the transaction. That commit stores zero, which readers replace.
    pub(crate) begun: u64,
    pub(crate) started_ms: u64,
    /// The stream of its staged batches.
    pub(crate) staging: u64,
    /// The batches that remain to be copied are after this version, from this offset of `staging` on.
    pub(crate) uncopied: (u64, u64),
    /// Each stream's end offset when it was added.
    pub(crate) partitions: BTreeMap<u64, u64>,
    /// Pending offsets, by group and stream.
    pub(crate) groups: BTreeMap<String, BTreeMap<u64, OffsetRow>>,
    #[serde(skip)]
    pub(crate) history: TransactionHistory,
}

/// What readers derive from the successive rows of a transactional id, for [`crate::delayed`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TransactionHistory {
    pub(crate) ended: common::Version,
    /// The last TxnOffsetCommit or abort.
    pub(crate) offsets_settled: common::Version,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Producer {
    pub(crate) id: i64,
    pub(crate) epoch: i16,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Status {
    #[default]
    Empty,
    Ongoing,
    /// Decided, and partly copied.
    Committing,
    Committed,
    /// Aborted for exceeding a limit. No other transaction begins until the producer aborts it too.
    OverLimit,
    Aborted,
}

/// The codec that producers use, by stream, as Kafka numbers it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CodecRow(pub(crate) u8);

/// Marks a group of the consumer protocol, by name. Its [`GroupRow`] has the epoch and no members, and is
/// rewritten with every change of this row or of a [`ConsumerRow`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ConsumerGroupRow {
    /// The topics that the target assignment covers, with their first stream and partition count.
    pub(crate) topics: BTreeMap<String, (u64, i32)>,
}

/// The first stream of a topic, and a partition's index.
pub(crate) type Partition = (u64, i32);

/// A member of such a group, by group and member id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ConsumerRow {
    /// It has protocols only if the member speaks the classic protocol, and never an assignment.
    pub(crate) client: MemberRow,
    pub(crate) rack: Option<String>,
    pub(crate) subscription: Subscription,
    pub(crate) epoch: i32,
    pub(crate) previous_epoch: i32,
    pub(crate) target: BTreeSet<Partition>,
    pub(crate) assigned: BTreeMap<Partition, AssignedAt>,
    /// Taken from `assigned`, and not yet given up by the member.
    pub(crate) revoking: BTreeMap<Partition, AssignedAt>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Subscription {
    pub(crate) names: BTreeSet<String>,
    /// Empty for none.
    pub(crate) regex: String,
    /// The topics that match `regex`, and that the member may describe.
    pub(crate) matches: BTreeSet<String>,
    pub(crate) assignor: Option<String>,
}

/// When a member got a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AssignedAt {
    pub(crate) epoch: i32,
    /// Includes the offset commits of the earlier owners.
    pub(crate) version: u64,
}

/// A group's configs, by name. They may exist without the group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GroupConfigRow(pub(crate) BTreeMap<String, String>);

macro_rules! kinds {
    ($($kind:literal $row:ty => $key:ty,)*) => {
        $(impl Row for $row {
            const KIND: u8 = $kind;
            type Key = $key;
        })*
    };
}

kinds! {
    1 BrokerRow => i32,
    2 TopicRow => u64,
    3 StartRow => u64,
    4 ProducerRow => (u64, i64),
    5 GroupRow => String,
    6 OffsetRow => (String, u64),
    7 TransactionRow => String,
    8 CodecRow => u64,
    9 ConsumerGroupRow => String,
    10 ConsumerRow => (String, String),
    11 GroupConfigRow => String,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frozen<R: Row + PartialEq + core::fmt::Debug>(key: R::Key, row: R, stored: [&[u8]; 2]) {
        assert_eq!([encode(R::KIND, &key), encode(FORMAT, &row)], stored);
        assert_eq!(postcard::from_bytes(&stored[1][1..]), Ok(row));
    }

    #[test]
    fn kinds_8_to_11_are_frozen() {
        frozen(17, CodecRow(4), [b"\x08\x11", b"\x01\x04"]);
        let group = ConsumerGroupRow { topics: [("t".into(), (17, 2))].into() };
        frozen("g".into(), group, [b"\x09\x01g", b"\x01\x01\x01t\x11\x04"]);
        let consumer = ConsumerRow {
            client: MemberRow::default(),
            rack: Some("r".into()),
            subscription: Subscription {
                names: ["n".into()].into(),
                regex: "x".into(),
                matches: ["t".into()].into(),
                assignor: Some("s".into()),
            },
            epoch: 3,
            previous_epoch: 2,
            target: [(17, 0)].into(),
            assigned: [((17, 1), AssignedAt { epoch: 3, version: 9 })].into(),
            revoking: [((17, 2), AssignedAt { epoch: 2, version: 8 })].into(),
        };
        let value = b"\x01\0\0\0\0\0\0\0\x01\x01r\x01\x01n\x01x\x01\x01t\x01\x01s\x06\x04\
                      \x01\x11\0\x01\x11\x02\x06\x09\x01\x11\x04\x04\x08";
        frozen(("g".into(), "m".into()), consumer, [b"\x0a\x01g\x01m", value]);
        let configs = GroupConfigRow([("k".into(), "v".into())].into());
        frozen("g".into(), configs, [b"\x0b\x01g", b"\x01\x01\x01k\x01v"]);
    }

    #[test]
    fn format_1_is_frozen() {
        frozen(
            2,
            BrokerRow { host: "h".into(), port: 9092, is_upgraded: false },
            [b"\x01\x04", b"\x01\x01h\x84\x47"],
        );
        let topic = TopicRow {
            partitions: vec![18],
            configs: [("a".into(), "b".into())].into(),
            policies_pending: 2,
        };
        frozen(17, topic, [b"\x02\x11", b"\x01\x01\x12\x01\x01a\x01b\x02"]);
        frozen(17, StartRow(5), [b"\x03\x11", b"\x01\x05"]);
        let batches = vec![BatchRow {
            first_sequence: 2,
            count: 3,
            position: Some((9, 8)),
            preceding: 7,
            staged_offset: Some(6),
        }];
        frozen(
            (17, 3),
            ProducerRow { epoch: 1, batches, staged: Staged { begun: 5, count: 4, bytes: 3 } },
            [b"\x04\x11\x06", b"\x01\x02\x01\x04\x03\x01\x09\x08\x07\x01\x06\x05\x04\x03"],
        );
        let member = MemberRow {
            instance_id: Some("i".into()),
            client_id: "c".into(),
            client_host: "h".into(),
            session_timeout_ms: 6,
            rebalance_timeout_ms: 7,
            protocols: vec![("p".into(), "d".into())],
            assignment: "a".into(),
        };
        let group = GroupRow {
            phase: Phase::Stable,
            generation: 2,
            protocol_type: "t".into(),
            protocol: "p".into(),
            leader: "m".into(),
            members: [("m".into(), member)].into(),
        };
        let value =
            b"\x01\x03\x04\x01t\x01p\x01m\x01\x01m\x01\x01i\x01c\x01h\x06\x07\x01\x01p\x01d\x01a";
        frozen("g".into(), group, [b"\x05\x01g", value]);
        let offset = OffsetRow { offset: 4, leader_epoch: -1, metadata: "x".into() };
        let transaction = TransactionRow {
            history: TransactionHistory::default(),
            producer: Producer { id: 1, epoch: 3 },
            previous: Some(Producer { id: 1, epoch: 2 }),
            timeout_ms: 9,
            status: Status::Aborted,
            begun: 8,
            started_ms: 7,
            staging: 18,
            uncopied: (10, 11),
            partitions: [(17, 12)].into(),
            groups: [("g".into(), [(17, offset.clone())].into())].into(),
        };
        let value = b"\x01\x02\x06\x01\x02\x04\x09\x05\x08\x07\x12\x0a\x0b\
                      \x01\x11\x0c\x01\x01g\x01\x11\x08\x01\x01x";
        frozen("t".into(), transaction, [b"\x07\x01t", value]);
        frozen(("g".into(), 17), offset, [b"\x06\x01g\x11", b"\x01\x08\x01\x01x"]);
    }
}
