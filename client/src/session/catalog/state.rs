//! The state of catalog operations, and what the session knows of the catalog.

use common::catalog::Kind;
use common::internal::{CatalogReplica, Reservations, Selector};
use common::message::{CatalogExcerpt, ReadCatalog};
use common::{RequestId, StreamId, Version};

use crate::session::deletion::state::Deletion;
use crate::session::ids::PullerId;

/// The catalog operation that a call requests.
#[derive(Clone, Debug)]
pub(in crate::session) enum Want {
    /// Brings the session's own replica up to date.
    Replicate,
    Lookup(Vec<Selector>),
    List,
    Resolve(String),
    Create(String, Kind),
    ListDeleted,
    Delete(Box<Deletion>),
}

/// The progress of a catalog call.
#[derive(Clone, Debug)]
pub(in crate::session) struct CatalogWork {
    pub(in crate::session) want: Want,
    /// The call needs the catalog through this version.
    pub(in crate::session) read_version: Option<Version>,
    /// A node's response for that version.
    pub(in crate::session) excerpt: Option<Box<CatalogExcerpt>>,
    /// No node can serve the lookup.
    pub(in crate::session) needs_replica: bool,
    /// The id that is being created.
    pub(super) creating: StreamId,
}

/// The part of the catalog stream that a session reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::session) enum Extent {
    #[default]
    Nothing,
    /// Only the deletions after this version, which end pullers. The replica stays empty.
    After(Version),
    Whole,
}

#[derive(Clone, Debug, Default)]
pub(in crate::session) struct CatalogFollower {
    pub(super) extent: Extent,
    pub(super) replica: CatalogReplica,
    pub(super) puller: Option<PullerId>,
    /// The highest read version at which a call has seen the catalog.
    pub(super) seen: Version,
    /// For clusters whose nodes assign no ids.
    pub(super) reservations: Reservations,
}

impl Want {
    pub(super) fn lookup(&self, at_least: Version) -> ReadCatalog {
        let selectors = match self {
            Self::Replicate | Self::Create(..) => Vec::new(),
            Self::Lookup(selectors) => selectors.clone(),
            Self::List => vec![Selector::Prefix(String::new())],
            Self::ListDeleted => vec![Selector::DeletedPrefix(String::new())],
            Self::Resolve(name) => vec![Selector::Name(name.clone())],
            Self::Delete(deletion) => {
                deletion.streams.iter().copied().flat_map(Selector::with_companions).collect()
            }
        };
        let creates = if let Self::Create(name, _) = self { Some(name.clone()) } else { None };
        ReadCatalog { request: RequestId::ZERO, at_least, selectors, creates }
    }
}
