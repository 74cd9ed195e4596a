//! Messages between the roles of the commit pipeline. Each belongs to the epoch that its frame names.

use rkyv::{Archive, Deserialize, Serialize};

use crate::{Offset, Payload, Ranges, ShareMove, StreamId, Version, WallTime};

/// Proxy to sequencer: requests a version for the next batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct VersionRequest {
    /// The proxy's number for it, from 1 and without gaps. A proxy's requests are served in this order.
    pub number: u64,
    /// The proxy has the replies through this number, and will not request them again (I15).
    pub answered: u64,
}

/// Sequencer to proxy: a pair (previous version, version). The pairs of all proxies form one chain (I1).
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct VersionReply {
    /// The request's number.
    pub number: u64,
    /// The version directly before in the chain.
    pub previous_version: Version,
    /// The batch's version.
    pub version: Version,
    /// The sequencer's wall clock.
    pub commit_time: WallTime,
    /// A key shard move that no earlier reply to this proxy carried. It takes effect at or below `version`,
    /// and above all of the proxy's earlier versions (I6).
    pub moved: Option<ShareMove>,
}

/// The part of a transaction that one resolver checks.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct ResolveTransaction {
    /// The snapshot of its reads.
    pub read_version: Version,
    /// The read ranges, clipped to the keys that this resolver has owned since the read version.
    pub reads: Ranges,
    /// The write ranges, clipped to this resolver's key shard.
    pub writes: Ranges,
    /// Whether to name the conflicting read ranges.
    pub report_conflicts: bool,
    /// Whether the transaction needs no settlement: this is the only resolver, or no other resolver checks
    /// the transaction and it is in no ordered lane.
    pub is_final: bool,
}

/// The outcomes of a batch's transactions. Only the proxy knows them, because it has all resolvers' verdicts.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Settlement {
    /// The batch's version.
    pub version: Version,
    /// A bit for each transaction, the lowest of each byte first: whether it commits.
    pub committed: Vec<u8>,
}

impl Settlement {
    /// Encodes the outcomes, given in batch order.
    pub fn new(version: Version, committed: impl IntoIterator<Item = bool>) -> Self {
        let mut bits = Vec::new();
        for (index, committed) in committed.into_iter().enumerate() {
            if index % 8 == 0 {
                bits.push(0);
            }
            bits[index / 8] |= u8::from(committed) << (index % 8);
        }
        Self { version, committed: bits }
    }

    /// Whether a transaction commits; one that is not in the batch does not.
    #[must_use]
    pub fn has(&self, index: usize) -> bool {
        self.committed.get(index / 8).is_some_and(|bits| bits & (1 << (index % 8)) != 0)
    }
}

/// Proxy to resolver: decide this batch. Sent to every resolver for every version.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Resolve {
    /// The version directly before in the chain.
    pub previous_version: Version,
    /// The batch's version.
    pub version: Version,
    /// The proxy has this resolver's replies for its own batches through this version (I15).
    pub answered: Version,
    /// The outcomes of this proxy's earlier batches that have not been sent yet, in version order.
    pub settlements: Vec<Settlement>,
    /// The batch in its order.
    pub transactions: Vec<ResolveTransaction>,
}

/// A resolver's verdict on one transaction.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
#[must_use]
pub enum Verdict {
    /// No conflict in this resolver's key shard.
    Committed,
    /// A read range was written after the read version.
    Conflict {
        /// Indexes into the transaction's read ranges as sent to this resolver, if requested.
        ranges: Vec<u32>,
    },
    /// The read version is below the conflict window.
    TooOld,
    /// No conflict with a write that this resolver knows to be committed. But a read overlaps a write of the
    /// requesting proxy, in this batch or in an earlier one that awaits its settlement. The proxy knows that
    /// write's outcome, and decides.
    Yours,
}

/// Resolver to proxy: the verdicts, in the order of the batch.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Resolved {
    /// The batch's version.
    pub version: Version,
    /// When it decided this batch, the resolver knew the outcomes of all of this proxy's batches through this
    /// version. So it needs no settlements for them, and left no conflict with them to the proxy. It is this
    /// batch's own version if this batch needs no settlement either.
    pub settled: Version,
    /// One for each transaction.
    pub verdicts: Vec<Verdict>,
}

/// Proxy to resolver: the outcomes of these batches. There is no response; a settlement is resent until
/// [`Resolved::settled`] confirms it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Settle {
    /// In the order of their versions.
    pub settlements: Vec<Settlement>,
}

/// A block in a push. Bodies follow each other in the payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct PushBlock {
    /// The stream; ascending in a push, each once.
    pub stream: StreamId,
    /// How many records.
    pub record_count: u32,
    /// Bytes of its body.
    pub bytes: u32,
    /// crc32c of its body; travels with it to the consumer.
    pub checksum: u32,
}

/// Proxy to log server: make this version durable. Sent to every log server for every version.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Push {
    /// The version directly before in the chain.
    pub previous_version: Version,
    /// The batch's version.
    pub version: Version,
    /// When it was issued.
    pub commit_time: WallTime,
    /// The highest version that the proxy knows durable on all log servers.
    pub known_committed: Version,
    /// The proxy has this server's acknowledgements of its own pushes up to this version (I15).
    pub answered: Version,
    /// The blocks of the streams that this server holds.
    pub blocks: Vec<PushBlock>,
    /// The blocks' bodies.
    #[rkyv(with = rkyv::with::Skip)]
    pub payload: Payload,
}

/// The offsets that a log server assigned to the blocks of one push.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct PushAck {
    /// The push's version.
    pub version: Version,
    /// The first offset of each block, in the order of the push.
    pub base_offsets: Vec<Offset>,
}

/// Whether a log server has room for new commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub enum LogState {
    /// It has room.
    Open,
    /// Its disk is full. Proxies refuse new commits with a reason; the batches in flight still fit.
    Full,
}

/// Log server to every proxy of the epoch: everything up to `durable` has been fsynced here (I7).
/// It is cumulative: a later message supersedes an earlier one, except for `acks`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Durable {
    /// Inclusive.
    pub durable: Version,
    /// Acknowledges the receiver's own pushes that have just become durable, or that it has resent.
    pub acks: Vec<PushAck>,
    /// Whether the server has room for new commits.
    pub state: LogState,
}

/// Proxy to log server: advances the known committed version when there is no push to carry it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Announce {
    /// The highest version that the proxy knows durable on all log servers.
    pub known_committed: Version,
}

/// Proxy to log server: the epoch liveness check. It requests the durable version of an unlocked server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Confirm {
    /// The proxy's number for the round.
    pub number: u64,
}

/// Log server to proxy: the response to [`Confirm`]. A locked server refuses instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Confirmed {
    /// The round.
    pub number: u64,
    /// This server's durable version now.
    pub durable: Version,
}

/// Log server to proxy: a [`Durable`] for which no reader waits, so its [`Announce`] may be deferred
/// (protocol 13).
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct DurableWithoutReaders(pub Durable);
