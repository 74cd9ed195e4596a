//! Messages with which the sequencer measures the load of the resolvers and finds split keys for their
//! shards.

use rkyv::{Archive, Deserialize, Serialize};

/// Sequencer to resolver: requests the load of its key shard.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct FindLoad {
    /// The sequencer's number for the round. Responses to earlier rounds are ignored.
    pub round: u64,
    /// The shard's current first key. Reads outside the shard, which still arrive after a move, must not
    /// count as load and cause another move.
    pub begin: Vec<u8>,
    /// Exclusive; the last shard has no end.
    pub end: Option<Vec<u8>>,
}

/// Resolver to sequencer: the response to `FindLoad`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Load {
    /// The round.
    pub round: u64,
    /// The running total of read and write ranges that the resolver has checked. A range counts if it began
    /// in the shard of the latest `FindLoad` at that time.
    pub range_count: u64,
}

/// Sequencer to resolver: requests a key at which to split off part of its shard.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct FindCut {
    /// The round.
    pub round: u64,
    /// The shard's first key.
    pub begin: Vec<u8>,
    /// Exclusive; the last shard has no end.
    pub end: Option<Vec<u8>>,
    /// The wanted load of the part, in thousandths of the shard's load.
    pub permille: u16,
    /// The end of the shard that is split off.
    pub side: CutSide,
}

/// An end of a key shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub enum CutSide {
    /// The keys below the split key move.
    Low,
    /// The split key and the keys above it move.
    High,
}

/// Resolver to sequencer: the response to `FindCut`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Cut {
    /// The round.
    pub round: u64,
    /// The split key, inside the shard and above its first key. `None` if the resolver has too few samples,
    /// or has seen only one key.
    pub key: Option<Vec<u8>>,
    /// The estimated load of the part, in thousandths of the shard's load.
    pub permille: u16,
}
