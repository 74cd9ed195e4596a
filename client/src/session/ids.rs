//! Identifiers of calls and items, and the recipients of results.

/// The caller's number for a call. It must not be reused until the call completes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct CallId(pub u64);

/// The session's identifier for an item or a lane; never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) struct Key(pub(super) u64);

/// A unit of work. Items are placed in variant order: requests come last, because the other items create
/// them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) enum Item {
    /// The poll for a current view of the cluster.
    Find,
    /// The end of a burst of calls for read versions.
    SharedRead,
    Commit(Key),
    Operation(Key),
    Puller(PullerId),
    Request(Key),
}

/// The recipient of a result.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Owner {
    /// A call of the application.
    Call(CallId),
    /// A commit that looks up its id or its offsets.
    Commit(Key),
    /// A multi-step operation.
    Operation(Key),
    /// A group of streams of a puller.
    Puller(PullerId, u32),
    /// A puller's lookup in the catalog.
    Past(PullerId),
    /// Commits that need a read version for their ids.
    Floor,
}

/// A lane of one session; a broken one is never used again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct LaneId(pub(super) u64);

/// A puller of one session; never used twice.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct PullerId(pub(super) u64);
