//! Opening captures: plain or zstd, detected from their first bytes.

use std::fs::File;
use std::io::{BufRead, BufReader, Cursor, Read};
use std::path::Path;

use anyhow::{Context, Result};

const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

/// Opens a file.
///
/// # Errors
/// When it cannot be read.
pub fn open(path: &Path) -> Result<Box<dyn BufRead>> {
    let file = File::open(path).with_context(|| path.display().to_string())?;
    from_reader(file).with_context(|| path.display().to_string())
}

/// Reads bytes that are plain or zstd.
///
/// # Errors
/// When they cannot be read.
pub fn from_reader<'a>(mut source: impl Read + 'a) -> Result<Box<dyn BufRead + 'a>> {
    // A pipe may deliver the magic number in several reads.
    let mut head = Vec::new();
    source.by_ref().take(ZSTD_MAGIC.len() as u64).read_to_end(&mut head)?;
    let is_zstd = head == ZSTD_MAGIC;
    let plain = BufReader::with_capacity(1 << 16, Cursor::new(head).chain(source));
    if is_zstd {
        let decoder = zstd::Decoder::with_buffer(plain)?;
        return Ok(Box::new(BufReader::new(decoder)));
    }
    Ok(Box::new(plain))
}
