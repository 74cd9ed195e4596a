//! A reader's rows, in a B-tree in a temporary file. The file has no name, so it goes with its process.

use core::sync::atomic::{AtomicU64, Ordering};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::ops::Bound;
use std::sync::{Arc, Mutex};

use redb::{BackendError, ReadableTable, StorageBackend, TableDefinition, WriteTransaction};
use tempfile::SpooledTempFile;

use crate::{Bytes, Code, Database, Error, Result, lock};

/// A smaller file stays in memory.
const SPOOLED_BYTES_MAX: usize = 2 << 20;

/// It opens the file when it is first used. Its one transaction never commits.
pub(super) struct Store {
    opened: Option<(WriteTransaction, redb::Database)>,
    size: Arc<FileSize>,
    /// The size at the last check of the limit.
    checked_bytes: u64,
}

/// The rows of one table.
pub(super) struct Rows<'a>(redb::Table<'a, &'static [u8], &'static [u8]>);

#[derive(Debug)]
struct TemporaryFile(Mutex<SpooledTempFile>, Arc<FileSize>);

/// Counts in the total of the database's readers until it is dropped.
#[derive(Debug)]
struct FileSize {
    db: Database,
    bytes: AtomicU64,
}

impl Store {
    pub(super) fn new(db: &Database) -> Self {
        let size = Arc::new(FileSize { db: db.clone(), bytes: AtomicU64::default() });
        Self { opened: None, size, checked_bytes: 0 }
    }

    pub(super) fn rows(&mut self, table: &str) -> Result<Rows<'_>> {
        self.check_growth()?;
        let (transaction, _) = match &mut self.opened {
            Some(opened) => opened,
            none => none.insert(open(&self.size)?),
        };
        Ok(Rows(transaction.open_table(TableDefinition::new(table)).map_err(failed)?))
    }

    pub(super) fn clear(&mut self, table: &str) -> Result<()> {
        let Some((transaction, _)) = &self.opened else { return Ok(()) };
        let definition = TableDefinition::<&[u8], &[u8]>::new(table);
        transaction.delete_table(definition).map(drop).map_err(failed)
    }

    /// Only a file that has grown fails, so that one large reader does not end the others.
    fn check_growth(&mut self) -> Result<()> {
        let (shared, bytes) = (&self.size.db.0, self.size.bytes.load(Ordering::Relaxed));
        let has_grown = bytes > self.checked_bytes.max(SPOOLED_BYTES_MAX as u64);
        self.checked_bytes = bytes;
        let total = shared.reader_files_bytes.load(Ordering::Relaxed);
        let max = shared.limits.reader_files_bytes_max;
        if has_grown && total > max {
            let detail =
                format!("the files of table readers have {total} bytes; the limit is {max}");
            return Err(Error::new(Code::LimitExceeded, detail));
        }
        Ok(())
    }
}

impl Rows<'_> {
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.0.get(key).map_err(failed)?.map(|row| Bytes::copy_from_slice(row.value())))
    }

    /// Without a row, it deletes the key. Returns the old row.
    pub(super) fn set(&mut self, key: &[u8], row: Option<&[u8]>) -> Result<Option<Bytes>> {
        let old = match row {
            Some(row) => self.0.insert(key, row),
            None => self.0.remove(key),
        };
        Ok(old.map_err(failed)?.map(|row| Bytes::copy_from_slice(row.value())))
    }

    /// The keys and rows after a key, until they have `bytes_max`. Each counts with `overhead_bytes` more.
    pub(super) fn page(
        &self,
        after: Option<&[u8]>,
        (bytes_max, overhead_bytes): (usize, usize),
    ) -> Result<Vec<(Bytes, Bytes)>> {
        let range = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let (mut buffer, mut ends) = (Vec::new(), Vec::new());
        for entry in self.0.range(range).map_err(failed)? {
            let (key, row) = entry.map_err(failed)?;
            buffer.extend_from_slice(key.value());
            buffer.extend_from_slice(row.value());
            ends.push((key.value().len(), row.value().len()));
            if buffer.len() + ends.len() * overhead_bytes >= bytes_max {
                break;
            }
        }
        let mut rest = Bytes::from(buffer);
        Ok(ends.into_iter().map(|(key, row)| (rest.split_to(key), rest.split_to(row))).collect())
    }
}

impl StorageBackend for TemporaryFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.1.bytes.load(Ordering::Relaxed))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.at(offset, |file| file.read_exact(out))
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.at(offset, |file| file.write_all(data))
    }

    fn set_len(&self, length: u64) -> Result<(), BackendError> {
        lock(&self.0).set_len(length)?;
        self.1.set(length);
        Ok(())
    }

    /// Nothing reads it after a crash.
    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }
}

impl TemporaryFile {
    fn at(
        &self,
        offset: u64,
        access: impl FnOnce(&mut SpooledTempFile) -> io::Result<()>,
    ) -> Result<(), BackendError> {
        let file = &mut *lock(&self.0);
        file.seek(SeekFrom::Start(offset))?;
        Ok(access(file)?)
    }
}

impl FileSize {
    fn set(&self, bytes: u64) {
        let old = self.bytes.swap(bytes, Ordering::Relaxed);
        self.db.0.reader_files_bytes.fetch_add(bytes.wrapping_sub(old), Ordering::Relaxed);
    }
}

impl Drop for FileSize {
    fn drop(&mut self) {
        self.set(0);
    }
}

fn open(size: &Arc<FileSize>) -> Result<(WriteTransaction, redb::Database)> {
    let file = TemporaryFile(SpooledTempFile::new(SPOOLED_BYTES_MAX).into(), Arc::clone(size));
    let cache_bytes = size.db.0.limits.reader_cache_bytes;
    let database = redb::Builder::new().set_cache_size(cache_bytes).create_with_backend(file);
    let database = database.map_err(failed)?;
    Ok((database.begin_write().map_err(failed)?, database))
}

fn failed(error: impl core::fmt::Display) -> Error {
    let directory = std::env::temp_dir();
    let detail =
        format!("cannot keep a reader's rows in {} (TMPDIR): {error}", directory.display());
    Error::new(Code::BadConfig, detail)
}
