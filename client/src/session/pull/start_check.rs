//! The check of a pull's start against the catalog.

use common::Version;
use common::catalog::Catalog;

use crate::session::ids::Key;

/// How a puller knows the deletions and restores from before it was opened.
#[derive(Clone, Debug, Default)]
pub(in crate::session) enum Past {
    #[default]
    Unknown,
    Asked(Key),
    /// With the forks through this version.
    LookedUp(Version, Catalog),
    InReplica,
}

/// Whether a puller's start is known to belong to this cluster's history.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(in crate::session) enum StartCheck {
    Due,
    /// The puller waits for the catalog to reach this version, which is above any fork that affects the
    /// puller.
    Waiting(Version),
    #[default]
    Done,
}

impl StartCheck {
    pub(in crate::session) const fn new(is_due: bool) -> Self {
        if is_due { Self::Due } else { Self::Done }
    }
}
