//! The client: transactions, exactly-once retries, pulls, views.
//!
//! ```text
//!  application --> Transaction, ReadTransaction --.            .--> View <-- Batch --.
//!                                                 v            |                     |
//!  shell (async face, simulator) --calls--> [ session::Session ] --> Completion -----'
//!                                 --events-->   |  one sync machine: finds the cluster, sends,
//!                                 <-outputs--   |  retries, resolves unknown outcomes, pulls
//! ```
//!
//! [`session::Session`] is a machine like the roles: no clock, no sockets, no threads. The simulator runs
//! it as it is; the feature `face` puts it on a tokio runtime behind an async API.
//!
//! What a caller may rely on:
//!
//! 1. `commit` says committed or not committed, exactly once (I16), whatever breaks in between; only
//!    [`Transaction::at_most_once`] can end in [`Error::Unknown`].
//! 2. A pull yields whole versions in order, without gap or duplicate over reconnects and epochs; offsets are
//!    dense for each stream (I12), and what is not is an [`Error::Corrupt`].
//! 3. Every error says what to do about it ([`Error`]).
#![forbid(unsafe_code)]

#[cfg(feature = "face")]
pub mod async_client;
mod audit;
mod batch;
#[cfg(feature = "face")]
pub mod discovery;
mod error;
pub mod handle;
mod interactive;
#[cfg(feature = "face")]
mod released;
pub mod row;
pub mod session;
mod slice;
pub mod snapshot;
mod transaction;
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
#[cfg(feature = "face")]
#[doc(hidden)]
pub use released::*;
pub use session::{Committed, CursorStart, Enforced, NewCursor, PullFrom, Pulled, TrimState};
pub use slice::Slice;
pub use transaction::{Repeat, Transaction};
pub use view::{View, ViewLoader};
