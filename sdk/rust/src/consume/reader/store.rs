//! A reader's rows, in a B-tree in a temporary file. The file has no name, so it goes with its process.

use std::fs::File;
use std::ops::Bound;
use std::os::unix::fs::FileExt;

use redb::{BackendError, ReadableTable, StorageBackend, TableDefinition, WriteTransaction};

use crate::{Bytes, Code, Error, Result};

const CACHE_BYTES: usize = 64 << 20;

/// It opens the file when it is first used. Its one transaction never commits.
#[derive(Default)]
pub(super) struct Store(Option<(WriteTransaction, redb::Database)>);

/// The rows of one table.
pub(super) struct Rows<'a>(redb::Table<'a, &'static [u8], &'static [u8]>);

#[derive(Debug)]
struct TemporaryFile(File);

impl Store {
    pub(super) fn rows(&mut self, table: &str) -> Result<Rows<'_>> {
        let (transaction, _) = match &mut self.0 {
            Some(opened) => opened,
            none => none.insert(open()?),
        };
        Ok(Rows(transaction.open_table(TableDefinition::new(table)).map_err(failed)?))
    }

    pub(super) fn clear(&mut self, table: &str) -> Result<()> {
        let Some((transaction, _)) = &self.0 else { return Ok(()) };
        let definition = TableDefinition::<&[u8], &[u8]>::new(table);
        transaction.delete_table(definition).map(drop).map_err(failed)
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
        Ok(self.0.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.0.read_exact_at(out, offset)?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.0.write_all_at(data, offset)?)
    }

    fn set_len(&self, length: u64) -> Result<(), BackendError> {
        Ok(self.0.set_len(length)?)
    }

    /// Nothing reads it after a crash.
    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }
}

fn open() -> Result<(WriteTransaction, redb::Database)> {
    let file = TemporaryFile(tempfile::tempfile().map_err(failed)?);
    let database = redb::Builder::new().set_cache_size(CACHE_BYTES).create_with_backend(file);
    let database = database.map_err(failed)?;
    Ok((database.begin_write().map_err(failed)?, database))
}

fn failed(error: impl core::fmt::Display) -> Error {
    let directory = std::env::temp_dir();
    let detail =
        format!("cannot keep a reader's rows in {} (TMPDIR): {error}", directory.display());
    Error::new(Code::BadConfig, detail)
}
