//! Messages between clients and the cluster.

use rkyv::{Archive, Deserialize, Serialize};

use crate::joined::NodeCard;
use crate::membership::{MemberChange, SlotMap};
use crate::{
    Endpoint, Epoch, Filter, IdempotencyId, NodeId, Offset, Payload, Position, Ranges, Refusal,
    RequestId, StreamId, Version, WallTime,
};

/// What a commit request is for.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Archive, Serialize, Deserialize)]
pub enum CommitKind {
    /// A client's transaction.
    User,
    /// Stops an earlier request with the same idempotency id from committing later. It conflicts on the id
    /// like the original, but leaves no record.
    Fence,
    /// The leader's first commit of an epoch.
    Recovery,
}

/// A commit's position in an ordered lane. The commits of a lane are decided in sequence order, and after one
/// fails, no later one commits.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Archive, Serialize, Deserialize)]
pub struct LaneOrder {
    /// The client's number for the lane; a broken lane is never used again.
    pub lane: u64,
    /// The commit's number in the lane, from 0 and without gaps.
    pub sequence: u64,
}

/// One stream's records in a commit request. Their bytes follow each other in the payload.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Archive, Serialize, Deserialize)]
pub struct SectionEntry {
    /// The stream.
    pub stream: StreamId,
    /// How many records.
    pub record_count: u32,
    /// Bytes of the encoded records.
    pub bytes: u32,
}

/// Client to proxy: commit this. The payload holds the encoded records of all sections.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct CommitRequest {
    /// The client's number, growing by one with each request to one proxy.
    pub request: RequestId,
    /// The client has the responses to all requests below this one, and will never resend them (I15).
    pub answered_below: RequestId,
    /// What it is for.
    pub kind: CommitKind,
    /// The snapshot of the reads. It is needed even without read ranges if the proxy adds conflict keys: for
    /// an id, a created or deleted stream, or a retention change.
    pub read_version: Version,
    /// Whether a conflict response should name the conflicting read ranges.
    pub report_conflicts: bool,
    /// The transaction commits at most once under this id (I16).
    pub id: Option<IdempotencyId>,
    /// The position in an ordered lane.
    pub lane: Option<LaneOrder>,
    /// The read ranges.
    pub reads: Ranges,
    /// The write ranges.
    pub writes: Ranges,
    /// The records by stream; a stream occurs once at most.
    pub sections: Vec<SectionEntry>,
    /// The records' bytes.
    #[rkyv(with = rkyv::with::Skip)]
    pub payload: Payload,
}

impl CommitRequest {
    /// A transaction without reads, writes or id, as a base for building others.
    #[must_use]
    pub fn empty(kind: CommitKind, request: RequestId) -> Self {
        Self {
            request,
            answered_below: request,
            kind,
            read_version: Version::ZERO,
            report_conflicts: false,
            id: None,
            lane: None,
            reads: Ranges::default(),
            writes: Ranges::default(),
            sections: Vec::new(),
            payload: Payload::new(),
        }
    }
}

/// Proxy to client: the outcome of a commit request.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct CommitReply {
    /// The request.
    pub request: RequestId,
    /// The outcome.
    pub outcome: CommitOutcome,
}

/// The outcome of a commit request. With any outcome but `Committed`, the request has not committed and never
/// will.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
#[must_use]
pub enum CommitOutcome {
    /// Durable on every log server of the epoch, with everything before it (I3).
    Committed {
        /// Its position in the order of all transactions.
        position: Position,
        /// When its version was issued.
        commit_time: WallTime,
        /// The offset of the first record of each section, in the order of the request.
        base_offsets: Vec<Offset>,
    },
    /// A read range was written after the read version.
    Conflict {
        /// The version at which that was decided.
        version: Version,
        /// Indexes into the request's read ranges, if requested. An index past the last range means that the
        /// idempotency id has already been used.
        ranges: Vec<u32>,
    },
    /// The read version left the conflict window.
    TooOld {
        /// The version at which that was decided.
        version: Version,
    },
    /// Refused for another reason.
    Refused(Refusal),
}

/// Client to proxy: requests a version that includes every acknowledged commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct ReadVersionRequest {
    /// The client's number.
    pub request: RequestId,
}

/// Proxy to client: reads at `version` see every commit that was acknowledged before the request (I4).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct ReadVersionReply {
    /// The request.
    pub request: RequestId,
    /// The read version.
    pub version: Version,
}

/// Client or proxy to log server: requests whole versions of some streams.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Pull {
    /// The requester's number. A later pull with the same number replaces the earlier one.
    pub request: RequestId,
    /// The streams; sorted, without repetition.
    pub streams: Vec<StreamId>,
    /// Versions above this one (exclusive).
    pub after: Version,
    /// The response stops before the version that would exceed this size, but the first version always fits.
    /// Compressed blocks count with their uncompressed size.
    /// 0 cancels the pull with this number, and gets no response.
    pub bytes_max: u32,
    /// Wait up to this long for a block of the streams; 0 responds at once.
    pub wait_ms: u32,
    /// Stop waiting once the watermark reaches this version, even without blocks. 0 waits for blocks.
    pub want: Version,
    /// Blocks in which no record matches may be left out; with a time range, so may their entries.
    pub filter: Filter,
}

impl Pull {
    /// Whether a watermark of `version` ends the pull's wait.
    #[must_use]
    pub fn wants_to_know_of(&self, version: Version) -> bool {
        self.want > self.after && self.want <= version
    }
}

/// Log server to consumer, ahead of a large response: announces its watermark, so that the consumer can send
/// the next pull while the response is still in transit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Pulling {
    /// The request.
    pub request: RequestId,
    /// The watermark of the coming response.
    pub through: Version,
}

/// Log server to consumer: all blocks of the streams in `after < version <= through`. The payload holds the
/// blocks' bodies.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Pulled {
    /// The request.
    pub request: RequestId,
    /// The request's `after`.
    pub after: Version,
    /// The watermark, inclusive: these streams have no other blocks at or below it (I11).
    pub through: Version,
    /// The versions that have blocks, ascending.
    pub versions: Vec<PulledVersion>,
    /// The blocks, by version, then by stream.
    pub blocks: Vec<PulledBlock>,
    /// The blocks' bodies.
    #[rkyv(with = rkyv::with::Skip)]
    pub payload: Payload,
}

/// A version in the response to a pull.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct PulledVersion {
    /// The version.
    pub version: Version,
    /// When it was issued.
    pub commit_time: WallTime,
    /// How many of the blocks belong to it.
    pub block_count: u32,
}

/// A block in the response to a pull.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct PulledBlock {
    /// The stream.
    pub stream: StreamId,
    /// The offset of its first record.
    pub base_offset: Offset,
    /// How many records.
    pub record_count: u32,
    /// Bytes of its body; 0 if the pull's filter left it out. Such a block is still listed, so that the
    /// consumer can check that offsets have no gaps (I12).
    pub bytes: u32,
    /// crc32c of its body, left out or not, as the proxy computed it.
    pub checksum: u32,
}

/// Client to log server: release the stream's records at or below `through`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Trim {
    /// The client's number.
    pub request: RequestId,
    /// The stream.
    pub stream: StreamId,
    /// Inclusive.
    pub through: Version,
}

/// Log server to client: the trim is persisted (I13).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Trimmed {
    /// The request.
    pub request: RequestId,
    /// The stream's trim position now, inclusive. It may be above the requested version, or below it if less
    /// is committed. It is 0 if this log server has never had a block of the stream.
    pub through: Version,
    /// The offset of the first record that is left, or that will come next.
    pub first_offset: Offset,
}

/// Client to log server: requests the state of these streams.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Describe {
    /// The client's number.
    pub request: RequestId,
    /// The streams.
    pub streams: Vec<StreamId>,
}

/// The state of a stream on one log server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct StreamState {
    /// The stream.
    pub stream: StreamId,
    /// The offset of the first record that is left.
    pub first_offset: Offset,
    /// The offset that the next committed record will get.
    pub next_offset: Offset,
    /// Everything at or below is trimmed.
    pub trimmed_through: Version,
    /// The last committed version that has a block of it; 0 when there was none.
    pub last_version: Version,
    /// Bytes of the blocks that are left.
    pub bytes: u64,
}

/// Log server to client: the states of the streams, in the order of the request.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Described {
    /// The request.
    pub request: RequestId,
    /// One entry for each requested stream.
    pub streams: Vec<StreamState>,
}

/// A seek target in a stream, other than a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub enum Place {
    /// Before the first version that was issued at that time or later, by the sequencers' clocks.
    Time(WallTime),
    /// Before the version that holds the record with that offset.
    Offset(Offset),
    /// Before the newest versions that hold that many bytes of blocks together.
    Bytes(u64),
}

/// Client to log server: translates a seek target into a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Locate {
    /// The client's number.
    pub request: RequestId,
    /// The stream.
    pub stream: StreamId,
    /// The seek target.
    pub place: Place,
}

/// Log server to client: a pull after `through` begins at the seek target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Located {
    /// The request.
    pub request: RequestId,
    /// The last committed version before the target that has a block; the trim position if there is none.
    pub through: Version,
    /// The offset of the first record after `through`.
    pub next_offset: Offset,
}

/// Client to log server: looks up the transaction with this id. The response waits until every version
/// through `at_least` is known to be committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct FindId {
    /// The client's number.
    pub request: RequestId,
    /// The id.
    pub id: IdempotencyId,
    /// The version of the fence. The original can have committed only at or below it.
    pub at_least: Version,
}

/// A section of a transaction that was found by its id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct FoundSection {
    /// The stream.
    pub stream: StreamId,
    /// The offset of its first record; `None` when this log server does not hold the stream, or its block
    /// has been trimmed.
    pub base_offset: Option<Offset>,
}

/// A transaction that was found by its id.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct FoundId {
    /// Where it committed.
    pub position: Position,
    /// When its version was issued.
    pub commit_time: WallTime,
    /// Its sections, in the order of the request.
    pub sections: Vec<FoundSection>,
}

/// Log server to client: the transaction with that id, if one committed at or below `through`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct IdFound {
    /// The request.
    pub request: RequestId,
    /// The transaction.
    pub found: Option<FoundId>,
    /// The known committed version for which the response holds.
    pub through: Version,
    /// Ids that committed at or below this version may have expired, so a miss proves nothing for those
    /// versions.
    pub forgotten_through: Version,
}

/// Client to node: requests the serving epoch and its roles.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct FindCluster {
    /// The client's number.
    pub request: RequestId,
}

/// Node to client: the serving epoch and its roles, as far as this node knows. It is also sent with request 0
/// whenever they change.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct ClusterView {
    /// The request, or 0.
    pub request: RequestId,
    /// The epoch; only an epoch whose generation is in the register is ever named (I10).
    pub epoch: Epoch,
    /// The recovery version of the epoch.
    pub recovery_version: Version,
    /// Where to commit; empty while no epoch serves.
    pub proxies: Vec<Endpoint>,
    /// Where to pull, in the order of placement.
    pub log_servers: Vec<Endpoint>,
    /// Log servers whose logs are incomplete until they catch up.
    pub absent: Vec<NodeId>,
    /// Replicas of each stream, including those on absent log servers.
    pub replication: u8,
    /// The placement slots of replacement nodes.
    pub seats: SlotMap,
    /// The name of the leader's phase, for display.
    pub phase: String,
    /// The addresses of the cluster's nodes; empty for a standalone node.
    pub addresses: Vec<NodeAddress>,
    /// The cluster's name; empty for a standalone node.
    pub cluster: String,
    /// How many changes of the joined nodes the node knows of.
    pub joined_changes: u64,
}

/// The address and identity of a node.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct NodeAddress {
    /// The node.
    pub node: NodeId,
    /// `host:port`.
    pub address: String,
    /// The label of its failure domain; empty for none.
    pub label: String,
    /// The name in its certificate.
    pub tls_name: String,
}

/// Client to node: requests a status report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Status {
    /// The client's number.
    pub request: RequestId,
}

/// Node to client: the report.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct StatusReply {
    /// The request.
    pub request: RequestId,
    /// One JSON object.
    pub json: String,
}

/// Client to node: drain, restore or remove a node. Only the leader's node accepts it, and responds once the
/// register holds the change. A repeated request gets the same response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct ChangeMember {
    /// The client's number.
    pub request: RequestId,
    /// The affected node.
    pub node: NodeId,
    /// The change.
    pub change: MemberChange,
}

/// Node to client: the register holds the change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct MemberChanged {
    /// The request.
    pub request: RequestId,
}

/// New node to a member: requests a node id. Only the leader's node accepts it, and responds once the
/// register holds the id. A repeated request gets the same id.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Join {
    /// The new node's number for this request.
    pub request: RequestId,
    /// The new node's description of itself.
    pub card: NodeCard,
}

/// Node to new node: the register holds its id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Joined {
    /// The request.
    pub request: RequestId,
    /// Its permanent id.
    pub node: NodeId,
}

/// Any to any: a refusal.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Refused {
    /// The request, or 0 when there was none.
    pub request: RequestId,
    /// The reason.
    pub refusal: Refusal,
}
