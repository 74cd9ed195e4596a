//! Reads and atomically replaces the small files beside the log.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::Path;

use anyhow::{Context, Result};
use common::{Code, Refusal};
use rustix::io::Errno;

const SECTOR_BYTES: usize = 512;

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
pub fn check_format(found: Option<u64>, supported: u64) -> Result<()> {
    let Some(found) = found.filter(|found| *found > supported) else { return Ok(()) };
    let detail = format!("format {found}; this build reads format {supported}");
    Err(Refusal::new(Code::Unsupported, detail).into())
}

/// Replaces a file in one step, or in place if the disk is full. It is durable when this returns.
pub fn replace(directory: &Path, name: &str, bytes: &[u8]) -> Result<()> {
    let (temporary, path) = (directory.join(format!("{name}.new")), directory.join(name));
    let write = || -> io::Result<()> {
        let mut file = File::create(&temporary)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&temporary, &path)?;
        File::open(directory)?.sync_all()
    };
    let written = write().or_else(|error| {
        let _ = fs::remove_file(&temporary);
        let is_full = matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
        if is_full { overwrite(&path, bytes).map_err(|_| error) } else { Err(error) }
    });
    written.with_context(|| path.display().to_string())
}

/// Replaces the contents of an existing file without allocating space. A disk writes one sector whole.
pub fn overwrite(path: &Path, bytes: &[u8]) -> io::Result<()> {
    if bytes.len() > SECTOR_BYTES {
        return Err(ErrorKind::FileTooLarge.into());
    }
    let mut file = File::options().write(true).open(path)?;
    file.write_all(bytes)?;
    file.set_len(bytes.len() as u64)?;
    file.sync_all()
}

/// Appends the line with the crc32c of the other lines.
pub(crate) fn with_checksum(lines: &str) -> String {
    format!("{lines}checksum {:08x}\n", crc32c::crc32c(lines.as_bytes()))
}
