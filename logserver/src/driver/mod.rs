//! The disk driver of a log server. It implements [`common::disk`] on one directory, with io_uring if
//! available.
//!
//! Requests arrive in two queues (`Lane`). The *log queue* is on the commit path, and the *background queue*
//! takes slow work, such as preparing and sealing segments. A *barrier* makes writes durable, by `fdatasync`
//! or `RWF_DSYNC`. A *group* is a run of writes that share one barrier.
//!
//! ```text
//!            submit                         drain
//!  server loop -----+                  +-------------> server loop
//!                   |                  |   waker, once per batch
//!    writes, reads  v                  |
//!      log inbox -----> log thread ----+---> outbox (bounded)
//!                       ring, barrier  |
//!      background ----> background ----+
//!      inbox            thread         |
//!      read inbox ----> read thread ---+     only without a ring
//!
//!  log thread: take -> write group -> barrier -> publish -> reads -> reap -> publish -> sleep
//! ```
//!
//! | module | purpose |
//! |---|---|
//! | `api` | [`Driver`]: open, submit, drain, shut down |
//! | `options` | the options and errors of opening |
//! | `shared` | the state that the threads share |
//! | `handoff` | the queues, and waking a sleeping thread (tested with loom) |
//! | `log` | the log thread: ordering, groups, barriers |
//! | `background` | the background thread and the read thread |
//! | `engine` | chooses the engine and the barrier: fallback, start-up probe |
//! | `ring` | io_uring; the only `unsafe` of the crate |
//! | `plain` | pread, pwrite, fdatasync |
//! | `directory` | lock, open files, creation, quota |
//! | `space` | retries calls that fail because the file system is full |
//! | `zero_fill` | decides whether a new segment is filled with zeros |
//! | `buffers` | memory for reads; large buffers are reused |
//! | `staging` | aligned memory for writes, and copying payloads into it |
//! | `contract` | tests that every implementation of the disk must pass |
//!
//! # Invariants
//! * D1: Writes of the log queue reach the kernel in submission order. The writes of a group are consecutive
//!   in that order, go to one file and do not overlap.
//! * D2: A durable write completes after a barrier that began after its last byte was written. All earlier
//!   writes to that file are then durable too (I7).
//! * D3: After a failed write or barrier, no write of either queue reports success.
//! * D4: At most [`OUTSTANDING_MAX`] requests are outstanding (submitted and not yet drained), so no internal
//!   queue overflows.
//! * D5: A buffer that the kernel may access belongs to the ring until its completion has been reaped.
//! * D6: A thread sleeps only when it has no pending work, and a thread that adds work later wakes it.
#![expect(
    clippy::disallowed_types,
    reason = "a shell: the probe needs a clock, a failure is latched once"
)]

mod api;
mod background;
mod buffers;
#[cfg(any(test, feature = "testing"))]
mod contract;
mod directory;
mod engine;
mod handoff;
mod log;
mod options;
mod plain;
mod ring;
mod shared;
mod space;
mod staging;
#[cfg(test)]
mod tests;
mod zero_fill;

pub use api::{Driver, DriverStats, LogLaneStats, SubmitError, Waker};
pub use engine::{DriverInfo, ProbeResult};
pub use options::{Barrier, EngineKind, OpenError, Options};
pub use shared::OUTSTANDING_MAX;

/// The contract tests of the disk interface, for the driver and for every other implementation.
#[cfg(any(test, feature = "testing"))]
pub mod testing {
    pub use super::contract::{Case, Disk, DriverDisk, QUOTA_BYTES, cases};
}
