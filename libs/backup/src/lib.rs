//! Online backups to a directory or S3.
//!
//! ```text
//! cluster --pull--> capture --> upload --> Store --> chain --> replay --> Restore, verify, prune
//! ```
//!
//! A target holds a chain of backups. Each has the blocks of all streams since the one before, in version
//! order, and a manifest. Creating the manifest commits the backup. See `docs/src/backup.md` for the format.
#![forbid(unsafe_code)]

mod attempt;
mod bucket;
mod capture;
mod chain;
mod error;
mod manifest;
mod mount;
mod object;
mod prune;
mod replay;
mod restore;
mod s3;
mod source;
mod store;
mod timeouts;
mod upload;

pub use attempt::back_up;
pub use chain::Chain;
pub use error::{Error, ErrorKind};
pub use manifest::{Gap, Manifest};
pub use object::Batch;
pub use prune::{Pruned, prune};
pub use replay::verify;
pub use restore::{CutStream, Restore, RestorePoint, Trim};
pub use s3::S3Options;
pub use store::Store;

type Result<T, E = Error> = std::result::Result<T, E>;

/// A file in a data directory that keeps a node from starting until the restore is complete.
pub const RESTORE_MARKER: &str = client::discovery::layout::RESTORE_MARKER;
