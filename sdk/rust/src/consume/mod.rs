//! Reading streams in commit order: once, under a durable cursor, or into a service's own database.

mod annotations;
mod changes;
mod cursor_writes;
mod cursors;
mod deleted;
mod delivery;
mod dropped;
mod feed;
mod follower;
mod hold;
mod oldest;
mod page;
mod positions;
mod prefix;
mod pull;
mod reader;
mod reset;
mod rewind;
mod service;
mod snapshots;
mod subscribe;
mod subscription;
pub(crate) mod topics;
mod version_budget;

use std::sync::Arc;

pub(crate) use cursor_writes::Subscriptions;
pub use feed::{Feed, Update};
pub use page::{Page, ReadOptions};
pub use pull::{Pull, PullOptions};
pub use reader::{
    RowChange, TableCheckpointer, TableEvent, TablePosition, TableReader, TableReaderOptions,
};
pub use service::Service;
pub use subscribe::SubscribeOptions;
pub use subscription::{Checkpointer, Subscription};
pub(crate) use version_budget::VersionBudget;

use crate::{Delivered, Schema, StreamId, Version, WallTime};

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
    /// batch then lacks what its transactions wrote to that stream, except what a snapshot has kept.
    pub may_be_partial: bool,
    /// The ids and names of the streams that this version adds to a subscription by
    /// [prefix](SubscribeOptions::prefix). Such a batch may have no records.
    pub created: Vec<(StreamId, String)>,
    /// The streams that this version deletes, in a subscription that
    /// [continues after deletions](SubscribeOptions::continue_after_deletions).
    pub deleted: Vec<StreamId>,
    /// With [`deliver_resets`](SubscribeOptions::deliver_resets): the names of the tables whose rows to
    /// discard, before applying `records`. If such a table exists, all its rows follow.
    pub reset: Vec<String>,
    /// In such a subscription by prefix, after a restore: discard the rows of all tables. Those that the
    /// restore has lost may be missing in `reset`.
    pub resets_all: bool,
    /// With [`annotate`](SubscribeOptions::annotate): one of the streams is in the middle of a source
    /// transaction or a snapshot that takes several commits. Show no results until a batch without it.
    pub is_unfinished: bool,
    /// With [`annotate`](SubscribeOptions::annotate): all schemas in the first batch, and then the new ones.
    pub schemas: Vec<(StreamId, Arc<Schema>)>,
}

impl Batch {
    const fn new(version: Version, commit_time: WallTime) -> Self {
        Self {
            version,
            commit_time,
            records: Vec::new(),
            may_be_partial: false,
            created: Vec::new(),
            deleted: Vec::new(),
            reset: Vec::new(),
            resets_all: false,
            is_unfinished: false,
            schemas: Vec::new(),
        }
    }
}

/// The memory that the records take.
#[must_use]
pub fn decoded_bytes(records: &[Delivered]) -> usize {
    let bytes_of = |Delivered { record, .. }: &Delivered| {
        record.encoded_bytes() + size_of_val(&record.headers[..])
    };
    size_of_val(records) + records.iter().map(bytes_of).sum::<usize>()
}

/// What the deletion of one of its streams does to a subscription.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum OnDeletion {
    #[default]
    Fail,
    Continue,
}

/// Where reading begins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Start {
    /// At each stream's oldest retained record, so the first batches [may be partial](Batch::may_be_partial).
    /// If compaction has trimmed a stream, it begins with its snapshot, but a time slice fails with
    /// [`Trimmed`](crate::Code::Trimmed). [`Pull::trimmed_streams`] and [`Subscription::trimmed_streams`]
    /// name the streams whose earlier records are gone.
    #[default]
    Oldest,
    /// After every commit acknowledged so far.
    Newest,
    /// After this version.
    After(Version),
}

impl Start {
    /// The version that the caller has given, or zero.
    const fn given(self) -> Version {
        if let Self::After(version) = self { version } else { Version::ZERO }
    }
}
