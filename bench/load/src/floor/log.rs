//! The floor's log: direct, synced writes that cycle through one file, as if retention recycled its space.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, Result};
use rustix::fs::{Mode, OFlags};

const PAGE_BYTES: usize = 4096;
const FILE_BYTES: usize = 128 << 20;
pub(super) const GROUP_BYTES_MAX: usize = 4 << 20;

pub(super) struct Log {
    file: File,
    offset: usize,
    /// The next group starts at the index `aligned`. The capacity never changes.
    buffer: Vec<u8>,
    aligned: usize,
}

impl Log {
    /// Fills a new file, so that no flush has to write metadata.
    pub(super) fn create(path: &Path) -> Result<Self> {
        let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::DIRECT;
        let file = rustix::fs::open(path, flags, Mode::RUSR | Mode::WUSR)
            .with_context(|| format!("cannot create {}", path.display()))?;
        let buffer = Vec::<u8>::with_capacity(GROUP_BYTES_MAX + PAGE_BYTES);
        let aligned = buffer.as_ptr().align_offset(PAGE_BYTES);
        let mut log = Self { file: file.into(), offset: 0, buffer, aligned };
        while log.offset < FILE_BYTES {
            log.buffer.resize(aligned + GROUP_BYTES_MAX, 0);
            log.flush()?;
        }
        Ok(log)
    }

    /// Takes at most [`GROUP_BYTES_MAX`].
    pub(super) fn append(&mut self, bytes: &[u8]) -> Result<()> {
        if self.buffer.len() - self.aligned + bytes.len() > GROUP_BYTES_MAX {
            self.flush()?;
        }
        self.buffer.extend_from_slice(bytes);
        Ok(())
    }

    pub(super) const fn is_flushed(&self) -> bool {
        self.buffer.len() == self.aligned
    }

    pub(super) fn flush(&mut self) -> Result<()> {
        let bytes = (self.buffer.len() - self.aligned).next_multiple_of(PAGE_BYTES);
        if self.offset + bytes > FILE_BYTES {
            self.offset = 0;
        }
        self.buffer.resize(self.aligned + bytes, 0);
        self.file.write_all_at(&self.buffer[self.aligned..], self.offset as u64)?;
        self.file.sync_data()?;
        self.offset += bytes;
        self.buffer.truncate(self.aligned);
        Ok(())
    }
}
