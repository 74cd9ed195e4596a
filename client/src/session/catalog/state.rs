//! The state of catalog operations, and the session's copy of the catalog.

use common::catalog::{Catalog, Kind};
use common::{StreamId, Version};

use crate::session::deletion::state::Deletion;
use crate::session::ids::PullerId;

/// The catalog operation that a call requests.
#[derive(Clone, Debug)]
pub(in crate::session) enum Want {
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
    /// The catalog must be followed through this version before the call proceeds.
    pub(in crate::session) read_version: Option<Version>,
    /// The id that is being defined.
    pub(super) defining: StreamId,
    pub(super) attempts: u32,
}

/// The session's copy of the catalog, complete through the version `through`.
#[derive(Clone, Debug, Default)]
pub(in crate::session) struct CatalogFollower {
    pub(in crate::session) catalog: Catalog,
    /// In commit order.
    pub(in crate::session) deletions: Vec<(Version, StreamId)>,
    pub(super) through: Version,
    pub(super) puller: Option<PullerId>,
}
