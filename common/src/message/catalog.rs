//! Lookups in the catalog, which every node serves.

use rkyv::{Archive, Deserialize, Serialize};

use crate::internal::Properties;
use crate::{Offset, RequestId, StreamId, Version};

/// The most selectors of a lookup, and the most streams of its response.
pub const LOOKUP_STREAMS_MAX: usize = 16_384;
/// What a selector or a stream counts for, beside its name.
const OVERHEAD_BYTES: usize = 64;

/// Client to node: requests a part of the catalog.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct ReadCatalog {
    /// The client's number.
    pub request: RequestId,
    /// The response has every change through this version.
    pub at_least: Version,
    /// The response has the streams of all of them.
    pub selectors: Vec<Selector>,
}

/// Some streams. A companion always comes with the stream that it belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub enum Selector {
    /// The live stream of a name.
    Name(String),
    /// A stream, live or deleted.
    Id(StreamId),
    /// A stream, only if it is deleted.
    Deleted(StreamId),
    /// A live stream that has replaced others of its name, and those.
    Predecessors(StreamId),
    /// The live streams whose names have a prefix.
    Prefix(String),
    /// The deleted streams whose names had a prefix.
    DeletedPrefix(String),
    /// The live tables.
    Tables,
    /// The stream that had a name at a version, even if it has been deleted since.
    NameAt(String, Version),
    /// The streams that were deleted after a version, and whose names had a prefix.
    DeletedAfter(String, Version),
    /// Like `Predecessors`, but it may leave out those that were deleted through a version.
    PredecessorsAfter(StreamId, Version),
    /// The stream with the highest id, live or deleted.
    Last,
}

impl Selector {
    /// Whether it needs protocol 11.
    #[must_use]
    pub const fn is_of_protocol_11(&self) -> bool {
        matches!(self, Self::DeletedAfter(..) | Self::PredecessorsAfter(..) | Self::Last)
    }
}

/// Node to client: the selected streams as of one version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct CatalogExcerpt {
    /// The client's number.
    pub request: RequestId,
    /// That version.
    pub through: Version,
    /// By id.
    pub streams: Vec<ExcerptStream>,
    /// All of them.
    pub forks: Vec<ExcerptFork>,
    /// By stream id. They are the payload, which clients before protocol 16 ignore.
    #[rkyv(with = rkyv::with::Skip)]
    pub properties: Vec<(u64, Properties)>,
}

/// Kinds and codecs have their names in the catalog's records, so that more can be added.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct ExcerptStream {
    pub id: StreamId,
    /// Empty for a deleted stream that the node has forgotten. Its `deleted_at` may then be too high.
    pub name: String,
    pub alias: Option<String>,
    pub kind: String,
    pub compression: Option<String>,
    /// Zero if a salvage has lost the deletion's record.
    pub deleted_at: Option<Version>,
}

/// A [`Fork`](crate::catalog::Fork) with the ends of the selected streams.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct ExcerptFork {
    pub restored: Version,
    pub version: Version,
    pub kafka_shift: u64,
    pub ends: Vec<(StreamId, Offset)>,
}

impl ReadCatalog {
    /// An estimate of its memory.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let names = self.selectors.iter().filter_map(|selector| match selector {
            Selector::Name(name)
            | Selector::Prefix(name)
            | Selector::DeletedPrefix(name)
            | Selector::DeletedAfter(name, _)
            | Selector::NameAt(name, _) => Some(name),
            _ => None,
        });
        let name_bytes: usize = names.map(String::len).sum();
        name_bytes + (self.selectors.len() + 4) * OVERHEAD_BYTES
    }
}

impl CatalogExcerpt {
    /// An estimate of its size on the wire.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let streams = self.streams.iter().map(|stream| OVERHEAD_BYTES + stream.name.len());
        streams.chain(self.properties.iter().map(|(_, of)| of.bytes())).sum()
    }

    /// JSON, or nothing.
    pub(crate) fn encode_properties(&self) -> Vec<u8> {
        match &self.properties[..] {
            [] => Vec::new(),
            all => serde_json::to_vec(all).expect("they have no map"),
        }
    }

    pub(crate) fn decode_properties(&mut self, encoded: &[u8]) -> serde_json::Result<()> {
        if !encoded.is_empty() {
            self.properties = serde_json::from_slice(encoded)?;
        }
        Ok(())
    }
}
