//! Versioning with news of deleted streams, so that no write follows a deletion (I27, protocol 12).

use rkyv::{Archive, Deserialize, Serialize};

use super::{VersionReply, VersionRequest};
use crate::{StreamId, Version};

/// More streams are not listed.
const LISTED_MAX: usize = 1 << 18;

/// Proxy to sequencer: the request for a batch that deletes streams, unless those transactions fail.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct VersionRequestWithDeletions {
    /// The plain request.
    pub request: VersionRequest,
    /// The streams to delete.
    pub streams: Vec<StreamId>,
}

/// Sequencer to proxy: a reply, with the deletions in the chain since that proxy's previous version,
/// inclusive.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct VersionReplyWithDeletions {
    /// The plain reply.
    pub reply: VersionReply,
    /// All are below its version.
    pub deletions: Deletions,
}

/// The streams that some batches try to delete.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Deletions {
    /// The version of the last of them.
    pub through: Version,
    /// Ascending. `None` stands for any stream.
    streams: Option<Vec<StreamId>>,
}

impl Deletions {
    /// Those of one batch.
    #[must_use]
    pub fn new(through: Version, streams: Vec<StreamId>) -> Self {
        let mut deletions = Self { through, streams: Some(Vec::new()) };
        deletions.extend(Self { through, streams: Some(streams) });
        deletions
    }

    /// Adds those of later batches.
    pub fn extend(&mut self, later: Self) {
        assert!(self.through <= later.through, "I27: {} after {}", later.through, self.through);
        let both = self.streams.take().zip(later.streams).map(|(mut all, more)| {
            all.extend(more);
            all.sort();
            all
        });
        self.streams = both.filter(|all| all.len() <= LISTED_MAX);
        self.through = later.through;
    }

    /// Whether they may delete the stream.
    #[must_use]
    pub fn contains(&self, stream: StreamId) -> bool {
        self.streams.as_ref().is_none_or(|all| all.binary_search(&stream).is_ok())
    }
}

#[test]
fn too_many_deletions_stand_for_any_stream() {
    let mut deletions = Deletions::new(Version(1), vec![StreamId(30), StreamId(17)]);
    assert_eq!([17, 18, 30].map(|id| deletions.contains(StreamId(id))), [true, false, true]);
    deletions.extend(Deletions::new(Version(2), vec![StreamId(40); LISTED_MAX - 2]));
    assert!(!deletions.contains(StreamId(18)));
    deletions.extend(Deletions::new(Version(3), vec![StreamId(41)]));
    assert!(deletions.contains(StreamId(18)) && deletions.through == Version(3));
}
