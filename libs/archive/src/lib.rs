//! The archive: the cluster's committed history in a bucket. See `docs/src/archive.md`.
//!
//! ```text
//! cluster --pull--> Archiver --objects, manifests--> Bucket --> Reader --> log servers, Restore
//! ```
//!
//! The crate has no runtime, clock or I/O of its own, so the simulator runs it unchanged.
//!
//! # Invariants
//! - I21: the archive has every committed block through its version, except those that a trim has removed,
//!   and the end offset of every stream.
//! - I22: a manifest lists only objects that were read back. Creating the next manifest is the commit, and
//!   only one archiver can create it.
#![forbid(unsafe_code)]

mod bucket;
mod error;
mod format;
mod hold;
mod read;
mod restore;
mod snapshot;
#[cfg(test)]
mod tests;
mod write;

pub use bucket::{Bucket, Runtime};
pub use error::{Error, ErrorKind};
pub use hold::Hold;
pub use read::{Reader, Status};
pub use restore::{Restore, RestoreOptions, RestoredTrim};
pub use write::{Archiver, Settings};

/// The result of anything that uses the archive.
pub type Result<T, E = Error> = core::result::Result<T, E>;
