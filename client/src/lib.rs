//! The client library: commits transactions exactly once, pulls streams and maintains views.
//!
//! ```text
//!  application --> Transaction, ReadTransaction --.            .--> View <-- Batch --.
//!                                                 v            |                     |
//!  shell (async client, sim)     --calls--> [ session::Session ] --> Completion -----'
//!                                 --events-->   |  one state machine: finds the cluster, sends,
//!                                 <-outputs--   |  retries, resolves unknown outcomes, pulls
//! ```
//!
//! [`session::Session`] is a state machine like the server roles: it has no clock, sockets or threads. A
//! *shell* does its I/O. The simulator is one shell; the feature `face` adds the async client, which runs on
//! tokio.
//!
//! A caller can rely on three guarantees:
//!
//! 1. A transaction commits at most once (I16). `commit` reports whether it did, also across lost connections
//!    and recoveries, unless it returns [`Error::Unknown`].
//! 2. A pull yields whole versions in order, without gaps or duplicates across reconnects and epochs. Each
//!    stream's offsets are consecutive (I12); a violation is an [`Error::Corrupt`].
//! 3. The variant of an [`Error`] tells the caller what to do about it.
//!
//! After `Unknown` the transaction may have committed. A commit ends that way if:
//!
//! - it was sent without an idempotency id ([`Transaction::at_most_once`]), and no verdict arrived;
//! - the client was closed before it knew the outcome;
//! - the lookup of the outcome failed: the fence or the id lookup was refused as invalid, or the lookup kept
//!   finding corrupt replicas or got an unexpected response;
//! - the id may have expired on the log servers during the call (`id_life_versions`, `ids_max`).
#![forbid(unsafe_code)]

#[cfg(feature = "face")]
pub mod async_client;
mod audit;
mod batch;
#[cfg(feature = "face")]
pub mod discovery;
mod empty_ranges;
mod error;
pub mod handle;
mod interactive;
mod last_cursors;
mod merged_pull;
mod released;
mod reset;
pub mod row;
pub mod session;
mod slice;
pub mod snapshot;
mod temporary_cursors;
mod transaction;
mod unseen;
mod view;
mod view_key;

#[cfg(feature = "face")]
pub use async_client::{
    Client, CommitFuture, ConnectError, ConnectOptions, Lane, LiveView, PendingTransaction, Pull,
};
pub use audit::AuditItem;
pub use batch::{Batch, Block, Delivered, RecordRun};
pub use common::table::{conflict_key, conflict_key_end};
pub use error::Error;
pub use interactive::ReadTransaction;
#[doc(hidden)]
pub use merged_pull::MergedPull;
#[cfg(feature = "face")]
#[doc(hidden)]
pub use released::aliases::*;
pub use session::{Committed, CursorStart, Enforced, NewCursor, PullFrom, Pulled, TrimState};
pub use slice::Slice;
pub use transaction::{Repeat, Transaction};
pub use view::{View, ViewLoader};

/// For the crates of this workspace. Any release may change it.
#[doc(hidden)]
pub mod internal {
    #[cfg(feature = "face")]
    pub use crate::async_client::ready::run_ready_tasks;
    pub use crate::empty_ranges::{DELETED_ROWS_MIN, EmptyRanges, Scanned};
    pub use crate::handle::group::MemberCommit;
    pub use crate::handle::ledger::take_ledger_changes;
    pub use crate::last_cursors::{cursors_in_deleted_tables, last_cursors_catalog};
    pub use crate::reset::{
        CursorMove, DeletedEnd, LatestSalvage, Rollback, check_pull_start, ends_of_deleted,
    };
    pub use crate::session::catalog::state::Precondition;
    pub use crate::session::commit::batch::MEMBER_BYTES_MAX;
    pub use crate::session::input::Input as SessionInput;
    pub use crate::session::request::is_not_served;
    pub use crate::session::results::Response;
    pub use crate::snapshot::deleted::stores_of_deleted;
    pub use crate::snapshot::keys::KeyedAppends;
    pub use crate::snapshot::partitions::TemporaryDirectory;
    pub use crate::snapshot::space::LogSpace;
    pub use crate::snapshot::table_reader::{SnapshotSink, TableOptions, TableReader, Update};
    pub use crate::snapshot::tables::CompactionShare;
    pub use crate::snapshot::tombstones::{Served, write_tombstones};
    pub use crate::temporary_cursors::{TEMPORARY_CURSORS, is_temporary_cursor, lasting_cursor};
    pub use crate::unseen::unseen_streams;
}
