//! The results of calls.

use common::catalog::Fork;
use common::message::{CatalogExcerpt, ClusterView, LedgerExcerpt, Rows, StreamState};
use common::retention::{Cursor, Retention};
use common::{NodeId, Offset, Position, StreamId, Version, WallTime};

use crate::Batch;

/// A transaction that committed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    /// Its position in the commit order.
    pub position: Position,
    /// The sequencer's wall clock when it issued the version.
    pub commit_time: WallTime,
    /// Each stream's first offset, by stream. An offset is `None` only if the commit was found by its id and
    /// the block could not be read, because it was trimmed or corrupt, or no replica responded.
    pub offsets: Vec<(StreamId, Option<Offset>)>,
}

impl Committed {
    /// The position as 10 sortable bytes.
    #[must_use]
    pub fn versionstamp(&self) -> [u8; 10] {
        self.position.versionstamp()
    }
}

/// The result of a pull: all records of its streams in `after < version <= through`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pulled {
    /// The watermark of the previous pull (exclusive).
    pub after: Version,
    /// The watermark (inclusive): these streams have no other records at or below it.
    pub through: Version,
    /// The versions that have records, ascending.
    pub batches: Vec<Batch>,
}

/// A stream's trim position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TrimState {
    /// Everything at or below is trimmed on every log server that holds the stream.
    pub through: Version,
    /// The lowest offset that a replica still holds, or the next offset if all records are trimmed.
    pub first_offset: Offset,
}

/// The result of a successful call.
#[derive(Clone, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum Response {
    Committed(Committed),
    ReadVersion(Version),
    Pulled(Pulled),
    Rows(Rows),
    Catalog(Box<CatalogExcerpt>),
    Ledger(Box<LedgerExcerpt>),
    Trimmed(TrimState),
    /// In the requested order.
    Described(Vec<StreamState>),
    Cluster(ClusterView),
    /// One JSON object.
    Status(String),
    /// The membership or configuration change is durably recorded.
    MemberChanged,
    Joined(NodeId),
    Created(StreamId),
    Streams(Vec<(String, StreamId)>),
    Resolved(Option<StreamId>),
    /// A pull after `through` begins at the seek target, with `next_offset`.
    Located {
        through: Version,
        next_offset: Offset,
    },
    Cursor(Cursor),
    /// Success without a value. For a lookup: the session's own replica is up to date.
    Retained,
    Retention(Vec<(StreamId, Retention)>),
    Enforced(Enforced),
}

/// The result of enforcing a stream's retention.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Enforced {
    /// Everything at or below is trimmed.
    pub floor: Version,
    /// The cursors that were dropped, since their lease was over.
    pub dropped: Vec<String>,
}

impl Pulled {
    /// Whether it has the catalog's record of a restore.
    pub(crate) fn has_fork(&self) -> bool {
        let blocks = self.batches.iter().flat_map(|batch| &batch.blocks);
        blocks
            .filter(|block| block.stream == StreamId::CATALOG)
            .flat_map(|block| block.records().unwrap_or_default())
            .any(|delivered| Fork::is_in(&delivered.record))
    }
}
