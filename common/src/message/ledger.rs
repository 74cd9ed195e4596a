//! Lookups in the retention ledger, for clients to which all of it would be a burden.

use rkyv::{Archive, Deserialize, Serialize};

use crate::{RequestId, StreamId, Version};

/// The most streams of a lookup: those of a checkpoint, and their snapshot streams.
pub const LEDGER_STREAMS_MAX: usize = 20_480;
/// The most entries of its response.
pub(crate) const LEDGER_ENTRIES_MAX: usize = 65_536;

/// Client to node: requests a part of the ledger.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct ReadLedger {
    /// The client's number.
    pub request: RequestId,
    /// The response has every change through this version.
    pub at_least: Version,
    /// Its entries.
    pub scope: LedgerScope,
}

/// Some entries. A cursor always comes with the main cursor of its subscription.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct LedgerScope {
    /// All entries of these streams.
    pub streams: Vec<StreamId>,
    /// Further cursors of one name.
    pub consumer: Option<(String, ConsumerCursors)>,
}

/// Which cursors of a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub enum ConsumerCursors {
    /// Enough to tell whether it has others outside subscriptions, and others under the first stream's
    /// prefix.
    Sample,
    /// All of them.
    All,
}

/// Node to client: the selected entries as of one version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct LedgerExcerpt {
    /// The client's number.
    pub request: RequestId,
    /// That version, or an earlier one.
    pub through: Version,
    /// Of the whole ledger.
    pub cursor_count: u64,
    /// One for each entry, encoded as in the retention stream.
    pub records: Vec<u8>,
}

impl LedgerScope {
    /// All entries of these streams.
    pub fn streams(streams: impl IntoIterator<Item = StreamId>) -> Self {
        Self { streams: streams.into_iter().collect(), consumer: None }
    }

    /// Adds cursors of a consumer.
    #[must_use]
    pub fn with_consumer(self, name: &str, cursors: ConsumerCursors) -> Self {
        Self { consumer: Some((name.to_owned(), cursors)), ..self }
    }

    /// All cursors of a consumer.
    #[must_use]
    pub fn consumer(name: &str) -> Self {
        Self::default().with_consumer(name, ConsumerCursors::All)
    }
}
