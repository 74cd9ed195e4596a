//! Reads configuration files. Errors name the line but do not quote it: it may hold a password.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use serde::de::DeserializeOwned;

const FILE_BYTES_MAX: u64 = 16 << 20;

/// Reads a file's text.
///
/// # Errors
/// If it is unreadable, too large or not UTF-8.
pub fn read(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(io::Error::other(format!("larger than the limit of {FILE_BYTES_MAX} bytes")));
    }
    String::from_utf8(bytes).map_err(|error| {
        let line = line_at(error.as_bytes(), error.utf8_error().valid_up_to());
        io::Error::other(format!("line {line}: invalid encoding; save the file as UTF-8"))
    })
}

/// Parses TOML.
///
/// # Errors
/// The line and the cause of the first mistake.
pub fn parse<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    toml::from_str(text).map_err(|error| {
        let line = error.span().map_or(0, |span| line_at(text.as_bytes(), span.start));
        format!("line {line}: {}", error.message())
    })
}

fn line_at(bytes: &[u8], offset: usize) -> usize {
    bytes[..offset].split(|byte| *byte == b'\n').count()
}
