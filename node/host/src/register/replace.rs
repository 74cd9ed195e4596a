//! Overwrites a register whatever it holds: for disaster recovery, while all nodes are stopped.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use common::register::{REGISTER_BYTES_MAX, RegisterOp, RegisterOutcome, Revision};
use thiserror::Error;

use super::{Register, RegisterOptions, RegisterSetupError, RegisterUrl, file};

/// The result of [`replace`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Replaced {
    /// The new revision: one above the last readable revision, or 1.
    pub revision: Revision,
    /// Where the previous file was kept. `None` for a server, or if there was no file.
    pub kept: Option<PathBuf>,
}

/// Why [`replace`] failed. It is safe to call it again.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ReplaceError {
    /// Invalid options, or a file system error.
    #[error(transparent)]
    Setup(#[from] RegisterSetupError),
    /// Nothing was written.
    #[error("register_unavailable: {0}")]
    Unavailable(String),
    /// The value may have been written.
    #[error("register_indeterminate: {0}")]
    Indeterminate(String),
}

/// Stores `value` even if the register is missing or unreadable. A previous file is kept as
/// `NAME.replaced-N`. `directory` is the data directory, as for [`Register::open`]. The caller must ensure
/// that no node is running.
///
/// # Errors
/// See [`ReplaceError`].
pub async fn replace(
    options: &RegisterOptions,
    directory: &Path,
    value: Bytes,
) -> Result<Replaced, ReplaceError> {
    if value.len() > REGISTER_BYTES_MAX {
        let what =
            format!("the value has {} bytes; the limit is {REGISTER_BYTES_MAX}", value.len());
        return Err(ReplaceError::Unavailable(what));
    }
    let replaced = match &options.url {
        RegisterUrl::File => file::replace(&directory.join("register"), value).await,
        RegisterUrl::SharedFile(path) => file::replace(path, value).await,
        RegisterUrl::Postgres(_) | RegisterUrl::Etcd(_) => {
            Ok((replace_on_server(Register::open(options, directory)?, value).await, None))
        }
    };
    let (outcome, kept) = replaced.map_err(RegisterSetupError::File)?;
    match outcome {
        RegisterOutcome::Written(revision) => Ok(Replaced { revision, kept }),
        RegisterOutcome::Unavailable(what) => Err(ReplaceError::Unavailable(what)),
        RegisterOutcome::Indeterminate(what) => Err(ReplaceError::Indeterminate(what)),
        RegisterOutcome::Lost | RegisterOutcome::Value(..) => {
            Err(ReplaceError::Unavailable("another process is writing the register".to_owned()))
        }
    }
}

async fn replace_on_server(mut register: Register, value: Bytes) -> RegisterOutcome {
    // A row's revision is an ordinary column and may be invalid. etcd maintains the version itself.
    if let Register::Postgres(register) = &mut register {
        return register.replace(&value).await;
    }
    match register.apply(RegisterOp::Read).await {
        RegisterOutcome::Value(expect, _) => {
            register.apply(RegisterOp::Cas { expect, value }).await
        }
        failed => failed,
    }
}
