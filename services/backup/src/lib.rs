//! Online backups to a directory or S3.
//!
//! ```text
//! cluster --pull--> capture --> upload --> target --> chain --> replay --> Restore, verify, prune
//! ```
//!
//! A target holds a chain of backups. Each has the blocks of all streams since the one before, in version
//! order, and a manifest. Creating the manifest commits the backup. See `docs/src/backup.md` for the format.
//!
//! The logic reaches its target, the clock and the runtime only through a shell, so the simulator runs it
//! unchanged. The default feature `store` adds the real shell.
#![forbid(unsafe_code)]

mod attempt;
mod capture;
mod chain;
mod error;
mod manifest;
mod object;
mod prune;
mod replay;
mod restore;
mod scan;
mod shell;
mod source;
#[cfg(feature = "store")]
mod store;
mod upload;

pub use chain::Chain;
pub use error::{Error, ErrorKind};
pub use manifest::{Gap, Manifest};
pub use object::Batch;
pub use prune::Pruned;
pub use restore::{CutStream, Restore, RestorePoint, Trim};
#[cfg(feature = "store")]
pub use store::{S3Options, Store, back_up, prune, verify};

use crate::shell::Target;

/// For Millrace's own crates. It may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::attempt::back_up;
    pub use crate::prune::prune;
    pub use crate::replay::verify;
    pub use crate::restore::{Blocks, plan_restore};
    pub use crate::shell::{Creation, Shell, Target};
}

type Result<T, E = Error> = std::result::Result<T, E>;

/// A file in a data directory that keeps a node from starting until the restore is complete.
#[cfg(feature = "store")]
pub const RESTORE_MARKER: &str = client::discovery::layout::RESTORE_MARKER;
