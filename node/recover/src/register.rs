//! Reads and replaces the register while no node runs.

use std::path::{Path, PathBuf};

use anyhow::Result;
use cli_support::connect::block_on;
use cli_support::exit::Failure;
use common::register::{RegisterOp, RegisterOutcome, RegisterState};
use millrace_host::register::{
    Register, RegisterError, RegisterOptions, RegisterSetupError, RegisterUrl, ReplaceError,
    corruption, replace,
};

/// `None` if the register is corrupt. Creates no file.
pub(crate) fn read_register(
    options: &RegisterOptions,
    home: &Path,
) -> Result<Option<RegisterState>> {
    let file = match &options.url {
        RegisterUrl::File => Some(home.join("register")),
        RegisterUrl::SharedFile(path) => Some(path.clone()),
        _ => None,
    };
    if let Some(file) = file
        && (!file.try_exists()? || file.metadata()?.len() == 0)
    {
        return Ok(Some(RegisterState::empty()));
    }
    let read = async { Ok(Register::open(options, home)?.apply(RegisterOp::Read).await) };
    match block_on(async { Ok(read.await) })? {
        Err(RegisterSetupError::File(RegisterError::Corrupt { .. })) => Ok(None),
        Err(error) => Err(error.into()),
        Ok(outcome) if corruption(&outcome).is_some() => Ok(None),
        Ok(RegisterOutcome::Value(_, bytes)) => match RegisterState::decode(&bytes) {
            Err(what) if RegisterState::has_newer_format(&bytes) => {
                Err(Failure::refused(format!("unknown_format: {what}")).into())
            }
            decoded => Ok(decoded.ok()),
        },
        Ok(RegisterOutcome::Unavailable(what) | RegisterOutcome::Indeterminate(what)) => {
            Err(Failure::unavailable(format!("register_unavailable: {what}")).into())
        }
        Ok(other) => anyhow::bail!("a read of the register returned {other:?}"),
    }
}

/// Where the previous file was kept, if there was one.
pub(crate) fn write_register(
    options: &RegisterOptions,
    home: &Path,
    state: &RegisterState,
) -> Result<Option<PathBuf>> {
    match block_on(async { Ok(replace(options, home, state.encode()).await) })? {
        Ok(replaced) => Ok(replaced.kept),
        Err(ReplaceError::Setup(error)) => Err(error.into()),
        Err(error) => Err(Failure::unavailable(error.to_string()).into()),
    }
}
