//! The Millrace client for applications.
//!
//! ```no_run
//! # async fn example() -> millrace_client::Result<()> {
//! use millrace_client::{Config, Database};
//!
//! let db = Database::connect(Config::local("./data")).await?;
//! let seats = db.table("seats").await?;
//! let booked = db
//!     .run(async |tx| {
//!         let is_free = tx.get(&seats, "12A").await?.is_none();
//!         if is_free {
//!             tx.put(&seats, "12A", "order 7")?;
//!         }
//!         Ok(is_free)
//!     })
//!     .await?;
//! # Ok(()) }
//! ```
//!
//! | To | Use |
//! |---|---|
//! | read and write keyed rows | [`Database::table`], [`Database::run`], [`Transaction`] |
//! | give rows columns and types | [`Database::typed_table`], [`Database::schema`] |
//! | write and read events | [`Database::stream`], [`Database::append`], [`Database::pull`] |
//! | keep a copy of tables | [`Database::read_tables`] |
//! | resume where a consumer stopped | [`Database::subscribe`], [`Database::wait_applied`] |
//! | keep state in a database of your own | [`Database::service`], [`Service`], [`Feed`] |
#![forbid(unsafe_code)]

mod catalog;
#[cfg(feature = "connect")]
mod connect;
mod consume;
mod database;
mod error;
#[doc(hidden)]
pub mod gateway;
mod range;
mod retry;
mod schema;
mod stream;
mod table;
mod transaction;

pub use bytes::Bytes;
pub use client::Delivered;
pub use common::record::{Op, Record};
#[doc(inline)]
pub use common::schema::{Column, DataType, Schema};
pub use common::{
    Code, Filter, Offset, Position, StreamId, TimeKind, TimeRange, Version, WallTime,
};
#[cfg(feature = "connect")]
pub use connect::Config;
pub use consume::{
    Batch, Checkpointer, Feed, Page, Pull, PullOptions, ReadOptions, Service, Start,
    SubscribeOptions, Subscription, Update,
};
pub use consume::{
    RowChange, TableCheckpointer, TableEvent, TablePosition, TableReader, TableReaderOptions,
};
#[doc(hidden)]
pub use database::Clock;
pub use database::{Database, Limits};
pub use error::{Conflict, Error, Result};
pub use range::Range;
pub use retry::{Attempts, Committed, RunOptions};
pub use stream::{Retention, Stream};
pub use table::Table;
pub use transaction::Transaction;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/src/guide/transactions.md")]
#[doc = include_str!("../../../docs/src/guide/consuming.md")]
#[doc = include_str!("../../../docs/src/feeds.md")]
#[doc = include_str!("../../../docs/src/reader.md")]
struct BookExamples;

fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().expect("no application code runs under a lock")
}
