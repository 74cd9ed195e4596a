//! The log server stores streams and serves them to consumers. One segmented log holds all streams and epochs
//! of a node. This crate contains that log, its stream index, the protocol role and the disk driver.
//!
//! ```text
//! proxies, leader, clients --messages--> role --accept, lock, trim--> log --DiskRequest--> driver or
//!                                             <--durable, persisted--     <-DiskCompletion-- simulator
//! ```
//!
//! - [`LogServer`]: the state machine. It is synchronous, and has no clock, threads or I/O of its own
//! - [`mod@format`]: the on-disk format, without I/O
//! - [`driver`]: real disk I/O, and the only `unsafe` code of Millrace
//! - `salvage`: offline recovery of data from damaged logs
//! - `testing` (feature of that name): an in-memory disk that loses unsynced writes in a crash
#![deny(unsafe_code)]

pub mod driver;
pub mod format;
mod log;
mod released;
mod role;
pub mod salvage;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod timer;

pub use log::{LogSummary, least_bytes, open_read_only};
#[doc(hidden)]
pub use released::root::*;
pub use role::{
    ArchiveRequestId, EvictionStatus, LogServer, LogStatus, RepairStatus, ScrubPass, ScrubStatus,
    Standing,
};
