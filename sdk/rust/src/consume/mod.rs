//! Reading streams in commit order: once, under a durable cursor, or into a service's own database.

mod cursor_writes;
mod cursors;
mod feed;
mod follower;
mod pull;
mod service;
mod subscription;

pub(crate) use cursor_writes::Subscriptions;
pub use feed::{Feed, Update};
pub use pull::{Pull, PullOptions};
pub use service::Service;
pub use subscription::{Checkpointer, Subscription};

use crate::{Delivered, Version, WallTime};

/// The records of one version, over all streams that are read. A transaction is never split across batches.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Batch {
    /// The commit version.
    pub version: Version,
    /// Microseconds since 1970.
    pub commit_time: WallTime,
    /// In commit order; those of one transaction by stream.
    pub records: Vec<Delivered>,
    /// One of the streams starts after this version, as when it is trimmed further than the others. The
    /// batch then lacks what its transactions wrote to that stream.
    pub may_be_partial: bool,
}

/// Where reading begins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Start {
    /// At each stream's oldest retained record, so the first batches [may be partial](Batch::may_be_partial).
    /// A stream that compaction has trimmed fails with
    /// [`Trimmed`](crate::Code::Trimmed): scan a table, and start after that transaction's version.
    #[default]
    Oldest,
    /// After every commit acknowledged so far.
    Newest,
    /// After this version.
    After(Version),
}
