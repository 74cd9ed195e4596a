//! Trims streams by their cursors and policies, and purges deleted ones. Every node runs it as a client.
//!
//! The crate has no runtime, clock or I/O of its own, so the simulator runs it unchanged. It is internal, and
//! may change in any release. Its log targets are those of `millrace_host`, which operators' filters name.
//!
//! # Invariants
//! - I38: a record is trimmed only after its policy and its unexpired cursors release it, or its stream is
//!   deleted. Without a policy, Kafka groups hold it too. A consumer can detect that a deletion removed its
//!   unread records.
//! - I39: while the cluster serves, each such record is eventually trimmed on all replicas.
#![forbid(unsafe_code)]

mod abandoned;
mod audit;
mod context;
mod deletions;
mod dropped;
mod due;
mod enforcer;
mod groups;
mod lagging;
mod last_cursors;
mod ledger_reads;
mod purge;
mod snapshot_cursors;
mod wakeups;

#[doc(hidden)]
pub use self::context::{Host, Settings};
#[doc(hidden)]
pub use self::enforcer::{RETRY, enforce};
#[doc(hidden)]
pub use self::ledger_reads::{check_lookup, serve_lookups};
