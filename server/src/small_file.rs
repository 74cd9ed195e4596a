//! Reads and atomically replaces the small files beside the log.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::Path;

use anyhow::{Context, Result};
use common::{Code, Refusal};
use rustix::io::Errno;

/// The state of a file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Stored<T> {
    Missing,
    Damaged,
    Intact(T),
}

/// Reads a file. `parse` returns `None` for damaged content, and an error for a newer format.
pub(crate) fn read<T>(
    path: &Path,
    parse: impl FnOnce(&[u8]) -> Result<Option<T>>,
) -> Result<Stored<T>> {
    let stored = match fs::read(path) {
        Ok(bytes) => parse(&bytes).map(|parsed| parsed.map_or(Stored::Damaged, Stored::Intact)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Stored::Missing),
        Err(error) if Errno::from_io_error(&error) == Some(Errno::IO) => Ok(Stored::Damaged),
        Err(error) => Err(error.into()),
    };
    stored.map_err(|error| {
        let is_newer = error.downcast_ref().map(Refusal::code) == Some(Code::Unsupported);
        let name = if is_newer { "unknown_format: " } else { "" };
        error.context(format!("{name}{}", path.display()))
    })
}

/// Refuses a format number above the one that this build writes.
pub(crate) fn check_format(found: Option<u64>, supported: u64) -> Result<()> {
    let Some(found) = found.filter(|found| *found > supported) else { return Ok(()) };
    let detail = format!("format {found}; this build reads format {supported}");
    Err(Refusal::new(Code::Unsupported, detail).into())
}

/// Replaces a file in one step. It is durable when this returns.
pub(crate) fn replace(directory: &Path, name: &str, bytes: &[u8]) -> Result<()> {
    let (temporary, path) = (directory.join(format!("{name}.new")), directory.join(name));
    let write = || -> io::Result<()> {
        let mut file = File::create(&temporary)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&temporary, &path)?;
        File::open(directory)?.sync_all()
    };
    write().with_context(|| path.display().to_string())
}
