//! Serves the rows of large tables, and deletes expired rows. Both are clients of the cluster.
//!
//! ```text
//! snapshot, stream --follower--> recent changes, in memory --> engine, on disk
//!                                         `-------- reads at a version --'
//! ```
//!
//! An engine is only a cache: after any damage it is deleted and loaded again. The crate has no I/O or
//! threads of its own, so it runs in the simulator. It is for the node only, and may change in any release.
#![forbid(unsafe_code)]
#![doc(hidden)]

mod deadlines;
mod engine;
mod expiry;
mod follower;
mod lag;
mod recent;
mod rows;
mod scans;
mod server;
mod table;
mod ttl;

pub use engine::{Engine, Entries, Snapshot, Store, Write};
pub use expiry::Expirer;
pub use lag::{Lag, LagCause};
pub use server::{Settings, TableServer};
pub use ttl::TtlExpirer;
