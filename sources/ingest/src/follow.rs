//! Reads a growing file until it is rotated.

use std::fs::{self, File};
use std::io::{self, Read, Seek};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Blocks at the end of the file. The input ends once the writer has moved on to a new file at the path.
pub(crate) struct Follow<F> {
    path: PathBuf,
    file: File,
    /// While set, the input also ends at the end of the file, unless that is inside a line.
    stops_at_end: Arc<AtomicBool>,
    is_inside_line: bool,
    is_cancelled: F,
}

impl<F: Fn() -> bool> Follow<F> {
    pub(crate) fn open(
        path: &Path,
        stops_at_end: Arc<AtomicBool>,
        is_cancelled: F,
    ) -> io::Result<Self> {
        Ok(Self {
            path: path.to_owned(),
            file: File::open(path)?,
            stops_at_end,
            is_inside_line: false,
            is_cancelled,
        })
    }
}

impl<F: Fn() -> bool> Read for Follow<F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while !(self.is_cancelled)() {
            let open = self.file.metadata()?;
            if open.len() < self.file.stream_position()? {
                return Err(io::Error::other(
                    "the file was truncated, which can lose transactions; rotate it by renaming",
                ));
            }
            // Checked before the read: the writer may append to the old file until the new one has data.
            let is_rotated = fs::metadata(&self.path).is_ok_and(|named| {
                named.len() > 0 && (named.dev(), named.ino()) != (open.dev(), open.ino())
            });
            let count = self.file.read(buffer)?;
            if let Some(last) = buffer[..count].last() {
                self.is_inside_line = *last != b'\n';
            }
            let stops = !self.is_inside_line && self.stops_at_end.load(Ordering::Relaxed);
            if count > 0 || stops || is_rotated || buffer.is_empty() {
                return Ok(count);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Err(io::Error::other("ingestion has stopped"))
    }
}
