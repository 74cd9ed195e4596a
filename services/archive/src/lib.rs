//! The archive: the cluster's committed history in a bucket. See `docs/src/archive.md`.
//!
//! ```text
//! cluster --pull--> Archiver --objects, manifests--> Bucket --> Reader --> log servers, Restore
//! ```
//!
//! The crate has no runtime, clock or I/O of its own, so the simulator runs it unchanged.
//!
//! A module imports only from those before it: `format`, `error`, `bucket`, `capture`, `members`, `plan`,
//! `index`, `snapshot`, `read`, `hold`, `write`, `upkeep`, `archiver`, `location`, `admin`, `restore`.
//!
//! # Invariants
//! - I21: the archive has every committed block through its version, except those that a trim has removed,
//!   and the end offset of every stream.
//! - I22: a manifest lists only objects that were read back. Creating the next manifest is the commit, and
//!   only one archiver can create it.
#![forbid(unsafe_code)]

mod admin;
mod archiver;
mod bucket;
mod capture;
mod error;
mod format;
mod hold;
mod index;
mod location;
mod members;
mod plan;
mod read;
mod restore;
mod snapshot;
#[cfg(test)]
mod tests;
mod upkeep;
mod write;

pub use archiver::Archiver;
pub use bucket::{Bucket, Runtime};
pub use error::{Error, ErrorKind, Result};
pub use hold::Hold;
pub use read::{Reader, Status};
pub use restore::{Restore, RestoreOptions, RestoredTrim};
pub use write::Settings;

/// For Millrace's own crates. It may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::admin::{
        fork_archive, move_archive, needed_locations, transfer_archive, verify_archive,
    };
    pub use crate::capture::{Capture, CaptureError, Copied, Round, Step, Target, is_expiring};
    pub use crate::format::home::Home;
    pub use crate::format::manifest::{Position, Trim};
    pub use crate::hold::Lease;
    pub use crate::location::Location;
    pub use crate::members::Member;
    pub use crate::plan::{EPOCH_MARGIN, ForkPoint, Plan, Selection, StreamHistory, Survey};
    pub use crate::read::Checked;
    pub use crate::restore::{Shortfall, restorable_version};
    pub use crate::upkeep::Upkeep;
}
