//! The files of served tables: one LSM tree for each, in `tables/ID` of the node's directory.
//!
//! The trees have no journal, because the table's stream is one, and no write buffer: each write becomes a
//! sorted run. A crash leaves each tree after one of its writes.
//!
//! This crate is for the node only, and may change in any release.
#![forbid(unsafe_code)]
#![doc(hidden)]

mod cancel;
mod files;
mod sort;

use std::cell::RefCell;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use std::{fs, io};

use bytes::{Buf, Bytes};
use client::Error;
use client::internal::{DELETED_ROWS_MIN, EmptyRanges, Scanned};
use common::internal::MemoryBudget;
use common::message::RowQuery;
use common::{Code, StreamId, Version};
use lsm_tree::compaction::Leveled;
use lsm_tree::config::PinningPolicy;
use lsm_tree::{
    AbstractTree, AnyTree, Cache, Config, DescriptorTable, InternalValue, SeqNo,
    SequenceNumberCounter, ValueType,
};
use tables::{Engine, Entries, Snapshot, Store, Write};

use self::cancel::Cancellation;
use self::files::Files;

/// The name that released `--log` filters select.
const LOG_TARGET: &str = "millrace_host::table_store";

/// Of all tables together.
const BLOCK_CACHE_BYTES: usize = 32 << 20;
const OPEN_FILES_MAX: usize = 128;
/// With less free space beyond the log's reserve, merges wait until writes need them.
const MERGE_FREE_BYTES_MIN: u64 = 512 << 20;
/// What the most runs and their merge can take.
const EXCESS_BYTES_MAX: u64 = 6 << 30;
/// The first level is merged at so many runs. They gather while a merge of deeper levels runs, so the table's
/// writers are throttled beyond the second count. Writes wait beyond the maximum, and so do reads of them.
const FIRST_LEVEL_RUNS: u8 = 8;
const FIRST_LEVEL_RUNS_UNTHROTTLED: usize = 24;
const FIRST_LEVEL_RUNS_MAX: usize = 64;
/// The tree's file with the number and checksum of its manifest.
const CURRENT_FILE: &str = "current";
/// Enough for a data file's table of contents and its trailer.
const TAIL_BYTES_MAX: u64 = 4096;
/// The tree does not tell how many tombstones a scan passes, so a step of this long counts as many.
const SLOW_STEP: Duration = Duration::from_micros(200);

#[derive(Clone)]
pub struct DiskStore {
    directory: PathBuf,
    reserve_bytes: u64,
    cache: Arc<Cache>,
    files: Arc<DescriptorTable>,
}

struct DiskEngine {
    store: DiskStore,
    table: StreamId,
    /// `None` only after `clear` has failed.
    open: Option<(AnyTree, Files)>,
    sequence: SequenceNumberCounter,
    flushing: Job,
    /// What `flushing` stores.
    writes: Arc<[Write]>,
    compacting: Job,
    cancellation: Cancellation,
    may_need_compaction: bool,
    empty_ranges: RefCell<EmptyRanges>,
}

/// Background work that returns the files if it has changed them. Dropping waits for it.
#[derive(Default)]
struct Job(Option<JoinHandle<Result<Option<Files>, Error>>>);

impl DiskStore {
    pub fn new(node_directory: &Path, reserve_bytes: u64, memory: MemoryBudget) -> Self {
        Self {
            directory: node_directory.join("tables"),
            reserve_bytes,
            cache: Cache::with_capacity_bytes(memory.share(BLOCK_CACHE_BYTES) as u64).into(),
            files: DescriptorTable::new(OPEN_FILES_MAX).into(),
        }
    }

    fn open_engine(&self, table: StreamId) -> Result<DiskEngine, Error> {
        let sequence = SequenceNumberCounter::default();
        let cancellation = Cancellation::default();
        Ok(DiskEngine {
            store: self.clone(),
            table,
            open: Some(self.open_tree(table, &sequence, &cancellation)?),
            sequence,
            flushing: Job::default(),
            writes: Arc::default(),
            compacting: Job::default(),
            cancellation,
            may_need_compaction: true,
            empty_ranges: RefCell::default(),
        })
    }

    fn open_tree(
        &self,
        table: StreamId,
        sequence: &SequenceNumberCounter,
        cancellation: &Cancellation,
    ) -> Result<(AnyTree, Files), Error> {
        let path = self.path(table);
        guarded(|| {
            fs::create_dir_all(&self.directory)?;
            if path.join(CURRENT_FILE).try_exists()? {
                verify_manifest(&path)?;
                fs::read_dir(path.join("tables"))?
                    .try_for_each(|entry| verify_contents(&entry?.path()))?;
            } else {
                self.try_remove(table)?;
            }
            // Filters and indexes go through the cache, so memory does not grow with the table.
            let tree = Config::new(&path, sequence.clone(), SequenceNumberCounter::default())
                .use_cache(self.cache.clone())
                .use_descriptor_table(Some(self.files.clone()))
                .filter_block_partitioning_policy(PinningPolicy::all(true))
                .index_block_partitioning_policy(PinningPolicy::all(true))
                .filter_block_pinning_policy(PinningPolicy::all(false))
                .index_block_pinning_policy(PinningPolicy::all(false))
                .with_compaction_filter_factory(Some(Arc::new(cancellation.clone())))
                .open()?;
            sequence.fetch_max(tree.get_highest_seqno().map_or(0, |highest| highest + 1));
            let files = Files::of(&tree);
            Ok((tree, files))
        })
    }

    fn try_remove(&self, table: StreamId) -> io::Result<()> {
        let path = self.path(table);
        // This file first, so that a crash leaves nothing that opens.
        let results = [fs::remove_file(path.join(CURRENT_FILE)), fs::remove_dir_all(path)];
        results
            .into_iter()
            .filter_map(Result::err)
            .find(|error| error.kind() != io::ErrorKind::NotFound)
            .map_or(Ok(()), Err)
    }

    /// Beyond the log's reserve.
    fn free_bytes(&self) -> Result<u64, Error> {
        let space = guarded(|| Ok(rustix::fs::statvfs(&self.directory).map_err(io::Error::from)?))?;
        Ok(space.f_bavail.saturating_mul(space.f_frsize).saturating_sub(self.reserve_bytes))
    }

    fn path(&self, table: StreamId) -> PathBuf {
        self.directory.join(table.0.to_string())
    }
}

impl Store for DiskStore {
    fn tables(&self) -> Vec<StreamId> {
        let entries = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok().map(StreamId)).collect()
    }

    fn open(&self, table: StreamId) -> Result<Box<dyn Engine>, Error> {
        Ok(Box::new(self.open_engine(table)?))
    }

    fn check_space(&self) -> Result<(), Error> {
        if self.free_bytes()? > 0 {
            return Ok(());
        }
        let reserve = self.reserve_bytes;
        let detail =
            format!("loading the table would leave under --reserve-free-bytes ({reserve})");
        Err(Error::new(Code::DiskFull, detail))
    }

    fn remove(&self, table: StreamId) {
        if let Err(error) = self.try_remove(table) {
            tracing::warn!(
                target: LOG_TARGET,
                code = "table_cache",
                "cannot remove {}: {error}",
                self.path(table).display()
            );
        }
    }
}

impl DiskEngine {
    const fn tree(&self) -> &AnyTree {
        &self.open.as_ref().expect("an engine is dropped after an error").0
    }

    const fn files(&self) -> &Files {
        &self.open.as_ref().expect("an engine is dropped after an error").1
    }

    /// Switches reads to the files of the jobs that have finished. Returns the outdated lists.
    fn take_results(&mut self) -> Result<Vec<Files>, Error> {
        let results = [self.flushing.take_result()?, self.compacting.take_result()?];
        let mut results = Vec::from_iter(results.into_iter().flatten());
        let (_, current) = self.open.as_mut().expect("an engine is dropped after an error");
        for files in &mut results {
            if files.number > current.number {
                std::mem::swap(files, current);
            }
        }
        Ok(results)
    }

    /// Excess runs need the space for their merge.
    fn has_room(&self) -> Result<bool, Error> {
        let Files { first_level_run_count: run_count, bytes, .. } = *self.files();
        Ok(run_count <= FIRST_LEVEL_RUNS_UNTHROTTLED
            || (run_count <= FIRST_LEVEL_RUNS_MAX
                && self.store.free_bytes()? >= EXCESS_BYTES_MAX.min(2 * bytes)))
    }

    fn scan(
        &self,
        keys: Range<Vec<u8>>,
        is_reverse: bool,
    ) -> impl Iterator<Item = Result<Scanned<(Bytes, Bytes)>, Error>> {
        let entries = self.files().range(keys.start, keys.end, is_reverse);
        let mut entries = entries.map(|entry| entry.map(|of| Scanned::Key(of.0.clone(), Some(of))));
        let steps = std::iter::repeat_with(move || {
            let began = Instant::now();
            let entry = entries.next();
            let count = if began.elapsed() > SLOW_STEP { DELETED_ROWS_MIN } else { 0 };
            [Some(Ok(Scanned::Deleted(count))), entry]
        });
        steps.flatten().map_while(|step| step)
    }
}

impl Engine for DiskEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.files().get(key)
    }

    fn range(&self, begin: Vec<u8>, end: Vec<u8>, is_reverse: bool) -> Entries<'_> {
        let mut query = RowQuery::range(begin.into(), Some(end.into()));
        query.is_reverse = is_reverse;
        let source = move |begin: Bytes, end: Option<Bytes>| {
            self.scan(begin.into()..end.expect("the range has an end").into(), is_reverse)
        };
        Box::new(EmptyRanges::scan(self.empty_ranges.borrow_mut(), query, Version::ZERO, source))
    }

    fn write(&mut self, writes: Vec<Write>) -> Result<(), Error> {
        assert!(self.flushing.0.is_none(), "a write to an engine that is not ready");
        let number = self.sequence.next();
        self.writes = writes.into();
        let writes = self.writes.clone();
        self.flushing = Job::start(self.tree(), move |tree| {
            let run = sort::last_by_key(&writes).map(|(key, value)| {
                let kind = if value.is_empty() { ValueType::Tombstone } else { ValueType::Value };
                Ok(InternalValue::from_components(key, value, number, kind))
            });
            let Some((files, _)) = tree.flush_to_tables(run)? else { return Ok(false) };
            tree.register_tables(&files, None, None, &[], SeqNo::MAX).map(|()| true)
        })?;
        Ok(())
    }

    fn snapshot(&self) -> Box<dyn Snapshot> {
        Box::new(self.files().clone())
    }

    fn clear(&mut self) -> Result<(), Error> {
        std::mem::take(&mut self.cancellation).cancel();
        (self.flushing, self.compacting, self.open) = Default::default();
        guarded(|| Ok(self.store.try_remove(self.table)?))?;
        self.open = Some(self.store.open_tree(self.table, &self.sequence, &self.cancellation)?);
        Ok(())
    }

    /// Snapshots keep their own files, so compactions keep only the newest values.
    fn poll(&mut self) -> Result<bool, Error> {
        let outdated = self.take_results()?;
        self.may_need_compaction |= !outdated.is_empty();
        if self.flushing.0.is_none() {
            // Not earlier, or a scan during the flush could find their range empty again.
            for write in std::mem::take(&mut self.writes).iter().filter(|of| of.value().is_some()) {
                self.empty_ranges.get_mut().note_put(write.key());
            }
        }
        if self.compacting.0.is_none() && std::mem::take(&mut self.may_need_compaction) {
            let store = self.store.clone();
            self.compacting = Job::start(self.tree(), move |tree| {
                // Deleting large files takes too long for the readers' thread.
                drop(outdated);
                if tree.l0_run_count() < FIRST_LEVEL_RUNS_UNTHROTTLED
                    && store.free_bytes().is_ok_and(|free| free < MERGE_FREE_BYTES_MIN)
                {
                    return Ok(false);
                }
                let before = tree.current_version().id();
                tree.compact(
                    Arc::new(Leveled::default().with_l0_threshold(FIRST_LEVEL_RUNS)),
                    SeqNo::MAX,
                )?;
                Ok(tree.current_version().id() != before)
            })?;
        }
        Ok(self.flushing.0.is_none() && self.has_room()?)
    }

    fn has_finished_work(&self) -> bool {
        self.flushing.has_finished() || self.compacting.has_finished()
    }

    fn excess_run_count(&self) -> usize {
        let run_count = self.open.as_ref().map_or(0, |(_, files)| files.first_level_run_count);
        run_count.saturating_sub(FIRST_LEVEL_RUNS_UNTHROTTLED)
    }
}

impl Drop for DiskEngine {
    fn drop(&mut self) {
        self.cancellation.cancel();
    }
}

impl Job {
    fn start(
        tree: &AnyTree,
        work: impl FnOnce(&AnyTree) -> lsm_tree::Result<bool> + Send + 'static,
    ) -> Result<Self, Error> {
        let (tree, thread) =
            (tree.clone(), std::thread::Builder::new().name("table-files".to_owned()));
        let run = move || guarded(|| Ok(work(&tree)?.then(|| Files::of(&tree))));
        guarded(|| Ok(Self(Some(thread.spawn(run)?))))
    }

    fn has_finished(&self) -> bool {
        self.0.as_ref().is_some_and(JoinHandle::is_finished)
    }

    fn take_result(&mut self) -> Result<Option<Files>, Error> {
        self.0
            .take_if(|thread| thread.is_finished())
            .map_or(Ok(None), |thread| thread.join().expect("its panics are caught"))
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        self.0.take().map(JoinHandle::join);
    }
}

/// The tree verifies each block, but not its manifest, where damage could hide or reorder files.
fn verify_manifest(path: &Path) -> io::Result<()> {
    let current = fs::read(path.join(CURRENT_FILE))?;
    let damaged = || io::Error::other("the manifest does not match its checksum");
    let (number, checksum) = current.split_first_chunk().ok_or_else(damaged)?;
    let manifest = fs::read(path.join(format!("v{}", u64::from_le_bytes(*number))))?;
    checksum
        .starts_with(&xxhash_rust::xxh3::xxh3_128(&manifest).to_le_bytes())
        .then_some(())
        .ok_or_else(damaged)
}

/// The tree allocates by a count in a data file's table of contents before it verifies that, so damage there
/// would abort the process. A file without a trailer is left to the tree: it may be of an unfinished flush.
///
/// ```text
/// contents | "SFA!" | 2 bytes | u128 checksum of contents | u64 offset of contents | 8 bytes
/// ```
fn verify_contents(path: &Path) -> io::Result<()> {
    let file = fs::File::open(path)?;
    let length = file.metadata()?.len();
    let start = length.saturating_sub(TAIL_BYTES_MAX);
    let mut tail = vec![0; (length - start) as usize];
    file.read_exact_at(&mut tail, start)?;
    let Some((before, [b'S', b'F', b'A', b'!', _, _, trailer @ ..])) =
        tail.split_last_chunk::<38>()
    else {
        return Ok(());
    };
    let mut trailer = &trailer[..];
    let (checksum, offset) = (trailer.get_u128_le(), trailer.get_u64_le());
    let contents = offset.checked_sub(start).and_then(|at| before.get(at as usize..));
    if contents.map(xxhash_rust::xxh3::xxh3_128) != Some(checksum) {
        return Err(io::Error::other("a table of contents does not match its checksum"));
    }
    Ok(())
}

/// The tree panics on some damaged files.
fn guarded<T>(work: impl FnOnce() -> lsm_tree::Result<T>) -> Result<T, Error> {
    let (code, why) = match catch_unwind(AssertUnwindSafe(work)) {
        Ok(Ok(value)) => return Ok(value),
        Ok(Err(lsm_tree::Error::Io(error))) if error.kind() == io::ErrorKind::StorageFull => {
            (Code::DiskFull, error.to_string())
        }
        Ok(Err(error)) => (Code::Internal, error.to_string()),
        Err(_) => (Code::Internal, "the engine has panicked".to_owned()),
    };
    Err(Error::new(code, format!("the node's copy of the table: {why}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: StreamId = StreamId(16);

    fn read(directory: &Path) -> Result<Vec<Option<Bytes>>, Error> {
        let engine = DiskStore::new(directory, 0, MemoryBudget::UNLIMITED).open(TABLE)?;
        let scans = [false, true]
            .into_iter()
            .flat_map(|is_reverse| engine.range(vec![0], vec![9], is_reverse));
        let gets = (0..4).map(|key| engine.get(&[key]));
        scans.map(|entry| Ok(Some(entry?.1))).chain(gets).collect()
    }

    #[test]
    fn a_short_disk_refuses_only_further_tables() {
        let directory = tempfile::tempdir().unwrap();
        let store = DiskStore::new(directory.path(), u64::MAX, MemoryBudget::UNLIMITED);
        let mut engine = store.open(TABLE).unwrap();
        assert_eq!(store.check_space().unwrap_err().code(), Code::DiskFull);
        for number in 0..2 * FIRST_LEVEL_RUNS_MAX {
            put(&mut *engine, format!("k{number}"));
            assert_eq!(engine.get(b"k"), Ok(Some(number.to_string().into())));
            assert_eq!(engine.excess_run_count(), 0);
        }
    }

    #[test]
    fn writes_go_on_during_a_long_merge_and_count_as_excess() {
        let directory = tempfile::tempdir().unwrap();
        let store = DiskStore::new(directory.path(), 0, MemoryBudget::UNLIMITED);
        let mut engine = store.open_engine(TABLE).unwrap();
        let (end_merge, ended) = std::sync::mpsc::channel::<()>();
        engine.compacting = Job::start(engine.tree(), move |_| Ok(ended.recv().is_ok())).unwrap();
        (0..FIRST_LEVEL_RUNS_MAX).for_each(|number| put(&mut engine, format!("k{number}")));
        let excess = engine.excess_run_count();
        drop(end_merge);
        assert_eq!(excess, FIRST_LEVEL_RUNS_MAX - FIRST_LEVEL_RUNS_UNTHROTTLED);
        while engine.excess_run_count() > 0 {
            if engine.has_finished_work() {
                engine.poll().unwrap();
            }
        }
        assert_eq!(engine.get(b"k"), Ok(Some((FIRST_LEVEL_RUNS_MAX - 1).to_string().into())));
    }

    /// The tree holds this lock while it syncs the end of a merge.
    #[test]
    fn reads_and_polls_do_not_wait_for_the_trees_lock() {
        let directory = tempfile::tempdir().unwrap();
        let store = DiskStore::new(directory.path(), 0, MemoryBudget::UNLIMITED);
        let mut engine = store.open_engine(TABLE).unwrap();
        put(&mut engine, "kold".into());
        let tree = engine.tree().clone();
        let lock = tree.get_version_history_lock();
        let snapshot = engine.snapshot();
        engine.write(vec![Write { bytes: "knew".into(), key_length: 1 }]).unwrap();
        let old = [Ok(("k".into(), "old".into()))];
        assert_eq!((engine.poll(), engine.excess_run_count()), (Ok(false), 0));
        assert_eq!(engine.get(b"k"), Ok(Some("old".into())));
        assert_eq!(Vec::from_iter(engine.range("a".into(), "z".into(), false)), old);
        drop(lock);
        while !engine.poll().unwrap() {}
        assert_eq!(engine.get(b"k"), Ok(Some("new".into())));
        assert_eq!(Vec::from_iter(snapshot.range("a".into(), "z".into(), false)), old);
    }

    #[test]
    fn dropping_or_clearing_an_engine_cancels_its_merge() {
        let directory = tempfile::tempdir().unwrap();
        let store = DiskStore::new(directory.path(), 0, MemoryBudget::UNLIMITED);
        let is_cancelled = |tree: AnyTree| {
            tree.major_compact(u64::MAX, 0).is_err_and(|of| of.to_string().contains("cancelled"))
        };
        let mut engine = store.open_engine(TABLE).unwrap();
        ["kold", "knew"].into_iter().for_each(|text| put(&mut engine, text.into()));
        let tree = engine.tree().clone();
        drop(engine);
        assert!(is_cancelled(tree));

        let mut engine = store.open_engine(TABLE).unwrap();
        assert_eq!(engine.get(b"k"), Ok(Some("new".into())));
        let before = engine.cancellation.clone();
        engine.clear().unwrap();
        assert!(before.is_cancelled());
        ["kold", "knew"].into_iter().for_each(|text| put(&mut engine, text.into()));
        assert!(!is_cancelled(engine.tree().clone()));
    }

    #[test]
    fn a_snapshot_outlasts_merges() {
        let directory = tempfile::tempdir().unwrap();
        let mut engine =
            DiskStore::new(directory.path(), 0, MemoryBudget::UNLIMITED).open(TABLE).unwrap();
        put(&mut *engine, "kold".into());
        let snapshot = engine.snapshot();
        for number in 0..2 * FIRST_LEVEL_RUNS_MAX {
            put(&mut *engine, ["k", "knew", "lnew"][number % 3].into());
        }
        let found = Vec::from_iter(snapshot.range("a".into(), "z".into(), false));
        assert_eq!(found, [Ok(("k".into(), "old".into()))]);
    }

    fn put(engine: &mut dyn Engine, text: String) {
        engine.write(vec![Write { bytes: text.into(), key_length: 1 }]).unwrap();
        while !engine.poll().unwrap() {}
    }

    #[test]
    fn a_put_among_tombstones_is_found_after_scans_during_its_flush() {
        let directory = tempfile::tempdir().unwrap();
        let mut engine =
            DiskStore::new(directory.path(), 0, MemoryBudget::UNLIMITED).open(TABLE).unwrap();
        let write = |text: String| Write { bytes: text.into(), key_length: 5 };
        let deletes = (0..20_000).map(|key| write(format!("{key:05}"))).collect();
        let puts = [9000, 100, 15_000].map(|key| vec![write(format!("{key:05}value"))]);
        for (count, writes) in [deletes].into_iter().chain(puts).enumerate() {
            let scan = |of: &dyn Engine| of.range("0".into(), "9".into(), count % 2 == 0).count();
            engine.write(writes).unwrap();
            while scan(&*engine) <= count && !engine.poll().unwrap() {}
            assert_eq!(scan(&*engine), count);
        }
    }

    #[test]
    fn a_flipped_bit_in_any_byte_changes_no_result() {
        let directory = tempfile::tempdir().unwrap();
        let store = DiskStore::new(directory.path(), 0, MemoryBudget::UNLIMITED);
        for writes in [["\x01old", "\x02old"], ["\x01new", "\x02"]] {
            let mut engine = store.open(TABLE).unwrap();
            engine
                .write(writes.map(|bytes| Write { bytes: bytes.into(), key_length: 1 }).into())
                .unwrap();
            engine.poll().unwrap();
        }
        let new = || Some(Bytes::from("new"));
        let expected = vec![new(), new(), None, new(), None, None];
        assert_eq!(read(directory.path()), Ok(expected.clone()));
        let listed = [store.path(TABLE), store.path(TABLE).join("tables")]
            .map(|path| fs::read_dir(path).unwrap());
        let mut refused = 0;
        for path in listed
            .into_iter()
            .flatten()
            .map(|entry| entry.unwrap().path())
            .filter(|path| path.is_file())
        {
            let (original, file) =
                (fs::read(&path).unwrap(), fs::File::options().write(true).open(&path).unwrap());
            for (at, byte) in (0..).zip(original) {
                let put = |byte| file.write_all_at(&[byte], at).unwrap();
                put(byte ^ (1 << (at % 8)));
                match read(directory.path()) {
                    Ok(found) => assert_eq!(found, expected, "{path:?} at {at}"),
                    Err(_) => refused += 1,
                }
                put(byte);
            }
        }
        assert!(refused > 100, "{refused}");
        assert_eq!(read(directory.path()), Ok(expected));
    }
}
