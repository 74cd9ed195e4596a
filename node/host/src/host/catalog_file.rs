//! The file `catalog`: a snapshot of the node's replica of the catalog.
//!
//! It is a cache. The node checks it against the log, and reads the whole catalog without it.

use std::path::{Path, PathBuf};
use std::thread::{self, JoinHandle};

use anyhow::{Context, Result, ensure};
use common::Offset;
use common::internal::CatalogSnapshot;

use crate::small_file;

const FILE: &str = "catalog";
/// It is written again after so many records, or an eighth of the live streams if those are more.
const RECORDS_MIN: u64 = 4096;
/// A deleted stream takes about so much less of the file than a live one.
const DELETED_PER_LIVE: u64 = 16;

pub(super) struct CatalogFile {
    directory: PathBuf,
    /// Free space that it leaves to the log.
    reserve_bytes: u64,
    /// The end of the catalog in the last snapshot that was read or written, also in vain.
    end: Offset,
    writer: Option<JoinHandle<()>>,
}

impl CatalogFile {
    pub(super) fn open(directory: &Path, reserve_bytes: u64) -> (Self, Option<CatalogSnapshot>) {
        let path = directory.join(FILE);
        let snapshot = std::fs::read(&path).ok().and_then(|bytes| CatalogSnapshot::decode(&bytes));
        if snapshot.is_none() && path.exists() {
            let path = path.display();
            tracing::warn!(
                code = "catalog_cache",
                "{path} is unreadable: reading the whole catalog"
            );
        }
        let end = snapshot.as_ref().map_or(Offset::ZERO, |snapshot| snapshot.last.end);
        (Self { directory: directory.to_owned(), reserve_bytes, end, writer: None }, snapshot)
    }

    /// Starts to write the snapshot, if it has enough new records to be worth its size.
    pub(super) fn save_if_due(&mut self, snapshot: CatalogSnapshot) {
        let (live, deleted) = snapshot.replica.catalog.counts();
        let due_count = RECORDS_MIN.max((live as u64 + deleted as u64 / DELETED_PER_LIVE) / 8);
        let is_writing = self.writer.as_ref().is_some_and(|writer| !writer.is_finished());
        // A lower end belongs to another history.
        if is_writing || snapshot.last.end.0.abs_diff(self.end.0) < due_count {
            return;
        }
        self.end = snapshot.last.end;
        let (directory, reserve_bytes) = (self.directory.clone(), self.reserve_bytes);
        let save = move || {
            if let Err(error) = write(&directory, &snapshot, reserve_bytes) {
                tracing::warn!(code = "catalog_cache", "the next start will be slower: {error:#}");
            }
        };
        self.writer = thread::Builder::new().name("catalog-file".to_owned()).spawn(save).ok();
    }
}

impl Drop for CatalogFile {
    /// The directory's lock must outlast the write.
    fn drop(&mut self) {
        let _ended = self.writer.take().map(JoinHandle::join);
    }
}

fn write(directory: &Path, snapshot: &CatalogSnapshot, reserve_bytes: u64) -> Result<()> {
    let bytes = snapshot.encode().context("the catalog is too large for its file")?;
    let space = rustix::fs::statvfs(directory)?;
    let free_bytes = space.f_bavail.saturating_mul(space.f_frsize);
    ensure!(free_bytes > reserve_bytes.saturating_add(bytes.len() as u64), "no room for {FILE}");
    small_file::replace(directory, FILE, &bytes)
}
