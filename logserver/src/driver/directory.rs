//! Manages the log directory: its lock, its open files, and listing, creating, renaming and removing files.
//!
//! ```text
//!  dir/                      flock on the directory itself
//!  |- segment-<id>  --+
//!  |- spare-<number> -+----> handles: File -> Arc<Handle>   opened once, shared by all threads
//!  |- meta-<slot>   --+
//!  `- creating-<name>        incomplete; removed at open
//! ```
//! A file is created under a temporary name and renamed once it is durable. A crash or a full disk therefore
//! leaves no partial file under a real name, and does not damage the file that was to be replaced.
//!
//! The table of handles is locked for a lookup, an open, a rename or an unlink. It is never locked for a
//! barrier, or for the last close of a removed file, which is slow on a disk that discards freed blocks.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use common::disk::{DiskError, DiskOp, DiskOutput, File, PAGE_BYTES};
use rustix::fs::{AtFlags, Dir, FallocateFlags, FlockOperation, Mode, OFlags};
use rustix::io::Errno;

use super::options::{OpenError, Options};
use super::staging::Pages;
use super::zero_fill::ZeroFill;

/// With this many open files, opening another one closes an unused one.
const HANDLES_MAX: usize = 256;

/// The size of one write of zeros. It is small, so that a flush of the log queue does not wait long for it.
const ZEROS_BYTES: usize = 256 << 10;

/// The name prefix of a file that is being created.
const CREATING: &str = "creating-";

/// The name of the file for start-up probes. It is unlinked as soon as it is open.
const SCRATCH: &str = "scratch";

/// An open file.
#[derive(Debug)]
pub(super) struct Handle {
    fd: OwnedFd,
    /// Length in bytes. Only a meta file's grows.
    length: AtomicU64,
    /// `unknown` plus the number of completed writes that were not their own barrier.
    written: AtomicU64,
    /// 1 if the file existed before it was opened, and so may have unflushed writes; otherwise 0.
    unknown: u64,
    /// The highest value of `written` that a barrier has covered.
    flushed: AtomicU64,
    /// See [`Directory::flush_alone`].
    flushing: Mutex<()>,
}

impl Handle {
    fn new(fd: OwnedFd, is_unknown: bool) -> io::Result<Self> {
        let unknown = u64::from(is_unknown);
        let length = rustix::fs::fstat(&fd)?.st_size;
        Ok(Self {
            fd,
            length: AtomicU64::new(u64::try_from(length).expect("a length is not negative")),
            written: AtomicU64::new(unknown),
            unknown,
            flushed: AtomicU64::new(0),
            flushing: Mutex::new(()),
        })
    }

    pub(super) fn length(&self) -> u64 {
        self.length.load(Ordering::Acquire)
    }

    /// Records a completed write. Must be called before its completion is published.
    pub(super) fn note_written(&self, end: u64) {
        self.length.fetch_max(end, Ordering::AcqRel);
        self.written.fetch_add(1, Ordering::AcqRel);
    }

    /// Records a completed write that was its own barrier.
    pub(super) fn note_written_durably(&self, end: u64) {
        self.length.fetch_max(end, Ordering::AcqRel);
    }

    /// Whether the file may have completed writes that no barrier has covered.
    pub(super) fn is_dirty(&self) -> bool {
        self.written.load(Ordering::Acquire) != self.flushed.load(Ordering::Acquire)
    }

    /// Whether the handle may be closed: it has no unflushed write of its own, which closing would forget.
    /// Possible unflushed writes from before it was opened do not matter, because a new handle assumes them
    /// too.
    fn may_close(&self) -> bool {
        self.written.load(Ordering::Acquire) == self.unknown || !self.is_dirty()
    }

    /// Makes everything durable that has been written so far (D2).
    pub(super) fn barrier(&self) -> io::Result<()> {
        let covered = self.written.load(Ordering::Acquire);
        rustix::io::retry_on_intr(|| rustix::fs::fdatasync(&self.fd))?;
        self.flushed.fetch_max(covered, Ordering::AcqRel);
        Ok(())
    }

    /// Checks that a write is aligned, and within the file unless that is a meta file. Returns its end.
    pub(super) fn admit_write(
        &self,
        file: File,
        offset: u64,
        bytes: u64,
    ) -> Result<u64, DiskError> {
        let end = offset.checked_add(bytes).filter(|_| is_aligned(offset) && is_aligned(bytes));
        let grows = matches!(file, File::Meta(_));
        match end {
            Some(end) if end <= self.length() || grows => Ok(end),
            _ => Err(DiskError::Io {
                detail: format!(
                    "write to {} of {bytes} bytes at {offset}: outside of its {} bytes",
                    file.name(),
                    self.length()
                ),
            }),
        }
    }

    /// Checks a read's alignment and size. Returns how many of its bytes lie within the file.
    pub(super) fn admit_read(
        &self,
        file: File,
        offset: u64,
        bytes: u64,
    ) -> Result<usize, DiskError> {
        let wanted = bytes.min(self.length().saturating_sub(offset));
        if is_aligned(offset) && is_aligned(bytes) && wanted <= READ_BYTES_MAX {
            return Ok(usize::try_from(wanted).expect("at most READ_BYTES_MAX"));
        }
        Err(DiskError::Io {
            detail: format!(
                "read of {} of {bytes} bytes at {offset}: unaligned or above {READ_BYTES_MAX} bytes",
                file.name()
            ),
        })
    }
}

/// The largest read.
const READ_BYTES_MAX: u64 = 256 << 20;

impl AsFd for Handle {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

const fn is_aligned(bytes: u64) -> bool {
    bytes.is_multiple_of(PAGE_BYTES)
}

/// Builds a [`DiskError::Io`] from a call's name, its file and its error.
pub(super) fn io_error(call: &str, file: File, error: impl Into<io::Error>) -> DiskError {
    DiskError::Io { detail: format!("{call} of {}: {}", file.name(), error.into()) }
}

/// Like `io_error`, but reports a lack of space as `Full`. For calls that then change nothing.
fn full_or_io_error(call: &str, file: File, errno: Errno) -> DiskError {
    if is_no_space(errno) { DiskError::Full } else { io_error(call, file, errno) }
}

const fn is_no_space(errno: Errno) -> bool {
    matches!(errno, Errno::NOSPC | Errno::DQUOT)
}

/// The directory. Shared by all threads of the driver.
#[derive(Debug)]
pub(super) struct Directory {
    fd: OwnedFd,
    direct: bool,
    quota_bytes: Option<u64>,
    reserve_free_bytes: u64,
    handles: Mutex<BTreeMap<File, Arc<Handle>>>,
    failure: OnceLock<String>,
    /// Bytes of zeros that were written to new files.
    zeros_bytes: AtomicU64,
    pub(super) zero_fill: ZeroFill,
}

impl Directory {
    /// Creates the directory if necessary, locks it, removes incomplete files, and makes its entries durable.
    pub(super) fn open(path: &Path, options: &Options) -> Result<Self, OpenError> {
        let failed = |call| move |error: io::Error| OpenError::Io { call, source: error };
        common::durable::create_dir_all(path).map_err(failed("create the directory"))?;
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let fd = rustix::fs::open(path, flags, Mode::empty())
            .map_err(|errno| failed("open the directory")(errno.into()))?;
        match rustix::fs::flock(&fd, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(Errno::WOULDBLOCK) => return Err(OpenError::Locked { directory: path.into() }),
            Err(errno) => return Err(failed("lock the directory")(errno.into())),
        }
        let mut directory = Self {
            fd,
            direct: false,
            quota_bytes: options.quota_bytes,
            reserve_free_bytes: options.reserve_free_bytes,
            handles: Mutex::default(),
            failure: OnceLock::new(),
            zeros_bytes: AtomicU64::new(0),
            zero_fill: ZeroFill::default(),
        };
        directory.sweep().map_err(failed("sweep the directory"))?;
        rustix::fs::fsync(&directory.fd)
            .map_err(|errno| failed("fsync the directory")(errno.into()))?;
        directory.direct = !options.buffered && directory.takes_direct();
        Ok(directory)
    }

    /// Whether reads and writes bypass the page cache.
    pub(super) const fn is_direct(&self) -> bool {
        self.direct
    }

    /// Executes a list, create, rename or remove operation.
    pub(super) fn carry_out(&self, op: &DiskOp) -> Result<DiskOutput, DiskError> {
        match *op {
            DiskOp::List => self.list(),
            DiskOp::Create { file, bytes } => self.create(file, bytes),
            DiskOp::Rename { from, to } => self.rename(from, to),
            DiskOp::Remove { file } => self.remove(file),
            DiskOp::Read { .. } | DiskOp::Write { .. } => {
                unreachable!("reads and writes have engines of their own")
            }
        }
    }

    /// Returns the file's handle, opening the file if necessary.
    pub(super) fn handle(&self, file: File) -> Result<Arc<Handle>, DiskError> {
        self.handle_in(&mut self.lock(), file)
    }

    /// Makes the file's completed writes durable (D2), and records a failure (D3).
    pub(super) fn barrier(&self, file: File, handle: &Handle) -> Result<(), DiskError> {
        let flush = || handle.barrier().map_err(|error| self.fail("fdatasync", file, error));
        self.flush_alone(handle, flush)
    }

    /// Runs `flush`, which must record its own failure, while no other thread flushes the file (D3).
    ///
    /// Linux reports a write-back error once for each open file, to whichever flush asks first. A flush that
    /// succeeds therefore proves nothing until the other thread has recorded its result.
    pub(super) fn flush_alone<T>(
        &self,
        handle: &Handle,
        flush: impl FnOnce() -> Result<T, DiskError>,
    ) -> Result<T, DiskError> {
        let _alone = handle.flushing.lock().expect("no panic under this lock");
        let output = flush()?;
        self.check_not_failed()?;
        Ok(output)
    }

    /// Records the first failure of a write or barrier permanently (D3), and returns this failure as an
    /// error.
    pub(super) fn fail(&self, call: &str, file: File, error: io::Error) -> DiskError {
        let error = io_error(call, file, error);
        if self.failure.set(error.to_string()).is_ok() {
            tracing::error!(%error, "the disk has failed: nothing is written any more");
        }
        error
    }

    /// Like `fail`, for a write. A lack of space is not recorded, because the write may be retried.
    pub(super) fn fail_write(&self, file: File, error: io::Error) -> DiskError {
        if Errno::from_io_error(&error).is_some_and(is_no_space) {
            return DiskError::Full;
        }
        self.fail("write", file, error)
    }

    /// Records a permanent failure because a call was abandoned for lack of space.
    pub(super) fn fail_for_lack_of_space(&self) {
        self.failure.get_or_init(|| DiskError::Full.to_string());
    }

    /// Returns an error if a write or a barrier has ever failed (D3).
    pub(super) fn check_not_failed(&self) -> Result<(), DiskError> {
        self.failure.get().map_or(Ok(()), |first| {
            Err(DiskError::Io { detail: format!("refused after an earlier failure: {first}") })
        })
    }

    /// Creates an unlinked file filled with zeros, which disappears with its handle.
    pub(super) fn scratch(&self, bytes: u64) -> io::Result<Handle> {
        let fd = self.open_file(SCRATCH, OFlags::CREATE | OFlags::TRUNC, self.direct)?;
        rustix::fs::unlinkat(&self.fd, SCRATCH, AtFlags::empty())?;
        write_zeros(&fd, bytes, |_| {})?;
        Handle::new(fd, false)
    }

    pub(super) fn zeros_bytes(&self) -> u64 {
        self.zeros_bytes.load(Ordering::Relaxed)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<File, Arc<Handle>>> {
        self.handles.lock().expect("no panic under this lock")
    }

    fn handle_in(
        &self,
        handles: &mut BTreeMap<File, Arc<Handle>>,
        file: File,
    ) -> Result<Arc<Handle>, DiskError> {
        if let Some(handle) = handles.get(&file) {
            return Ok(Arc::clone(handle));
        }
        let opened = self
            .open_file(&file.name(), OFlags::empty(), self.direct)
            .and_then(|fd| Handle::new(fd, true));
        let handle = match opened {
            Ok(handle) => Arc::new(handle),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(DiskError::NotFound(file));
            }
            Err(error) => return Err(io_error("open", file, error)),
        };
        make_room(handles);
        handles.insert(file, Arc::clone(&handle));
        Ok(handle)
    }

    fn open_file(&self, name: &str, flags: OFlags, direct: bool) -> io::Result<OwnedFd> {
        let direct = if direct { OFlags::DIRECT } else { OFlags::empty() };
        let flags = flags | direct | OFlags::RDWR | OFlags::CLOEXEC | OFlags::NOFOLLOW;
        Ok(rustix::fs::openat(&self.fd, name, flags, Mode::RUSR | Mode::WUSR | Mode::RGRP)?)
    }

    /// Whether the file system supports opening and writing a file with `O_DIRECT`.
    fn takes_direct(&self) -> bool {
        let Ok(fd) = self.open_file(SCRATCH, OFlags::CREATE | OFlags::TRUNC, true) else {
            return false;
        };
        // If the unlink fails, the next use truncates the file.
        let _ = rustix::fs::unlinkat(&self.fd, SCRATCH, AtFlags::empty());
        write_zeros(&fd, PAGE_BYTES, |_| {}).is_ok()
    }

    /// The names in the directory with their lengths, foreign ones included.
    fn entries(&self) -> io::Result<Vec<(String, u64)>> {
        let mut entries = Vec::new();
        for entry in Dir::read_from(&self.fd)? {
            let entry = entry?;
            let Ok(name) = entry.file_name().to_str() else { continue };
            if name == "." || name == ".." {
                continue;
            }
            match rustix::fs::statat(&self.fd, name, AtFlags::SYMLINK_NOFOLLOW) {
                Ok(stat) => {
                    let bytes = u64::try_from(stat.st_size).expect("a length is not negative");
                    entries.push((name.to_owned(), bytes));
                }
                // The other queue's thread has removed it meanwhile.
                Err(Errno::NOENT) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        Ok(entries)
    }

    /// Removes the incomplete and scratch files that a crash has left.
    fn sweep(&self) -> io::Result<()> {
        for (name, bytes) in self.entries()? {
            if name.strip_prefix(CREATING).and_then(File::parse).is_some() || name == SCRATCH {
                tracing::info!(
                    name,
                    bytes,
                    "removing a file that was being made in an earlier life"
                );
                rustix::fs::unlinkat(&self.fd, &*name, AtFlags::empty())?;
            }
        }
        Ok(())
    }

    fn list(&self) -> Result<DiskOutput, DiskError> {
        let failed = |error: io::Error| DiskError::Io { detail: format!("list: {error}") };
        let entries = self.entries().map_err(failed)?;
        let free_bytes = self.free_bytes(&entries, 0).map_err(failed)?;
        let mut files: Vec<_> = entries
            .into_iter()
            .filter_map(|(name, bytes)| Some((File::parse(&name)?, bytes)))
            .collect();
        files.sort_unstable();
        Ok(DiskOutput::Listing { files, free_bytes })
    }

    /// The bytes available for a new file, in whole pages, if it replaces a file of `replaced_bytes`.
    fn free_bytes(&self, entries: &[(String, u64)], replaced_bytes: u64) -> io::Result<u64> {
        let stat = rustix::fs::fstatvfs(&self.fd)?;
        let space = (stat.f_bavail * stat.f_frsize).saturating_sub(self.reserve_free_bytes);
        let used: u64 = entries
            .iter()
            .filter(|(name, _)| File::parse(name).is_some())
            .map(|(_, bytes)| bytes)
            .sum();
        let quota = self
            .quota_bytes
            .map_or(u64::MAX, |quota| quota.saturating_sub(used.saturating_sub(replaced_bytes)));
        let free = space.min(quota);
        Ok(free - free % PAGE_BYTES)
    }

    fn create(&self, file: File, bytes: u64) -> Result<DiskOutput, DiskError> {
        let failed = |call: &'static str| {
            move |error: io::Error| match Errno::from_io_error(&error) {
                Some(Errno::NOSPC | Errno::DQUOT) => DiskError::Full,
                _ => io_error(call, file, error),
            }
        };
        if !is_aligned(bytes) {
            return Err(failed("create")(io::ErrorKind::InvalidInput.into()));
        }
        let name = file.name();
        // Only a quota needs the lengths of all files, and there can be very many.
        let entries = self
            .quota_bytes
            .map_or(Ok(Vec::new()), |_| self.entries())
            .map_err(failed("create"))?;
        let replaced_bytes =
            entries.iter().find(|(old, _)| *old == name).map_or(0, |(_, bytes)| *bytes);
        let free_bytes = self.free_bytes(&entries, replaced_bytes).map_err(failed("create"))?;
        let Some(free_bytes) = free_bytes.checked_sub(bytes) else { return Err(DiskError::Full) };
        let half_made = format!("{CREATING}{name}");
        let made = self.make(file, &half_made, bytes).and_then(|handle| {
            let mut handles = self.lock();
            rustix::fs::renameat(&self.fd, &*half_made, &self.fd, &*name)?;
            make_room(&mut handles);
            Ok(handles.insert(file, Arc::new(handle)))
        });
        let replaced = made.map_err(|error| {
            let _ = rustix::fs::unlinkat(&self.fd, &*half_made, AtFlags::empty());
            failed("create")(error)
        })?;
        drop(replaced);
        self.names_are_durable("fsync of the directory after the creation", file)?;
        Ok(DiskOutput::Created { free_bytes })
    }

    /// Creates a durable file that reads as zeros.
    fn make(&self, file: File, name: &str, bytes: u64) -> io::Result<Handle> {
        let fd = self.open_file(name, OFlags::CREATE | OFlags::TRUNC, self.direct)?;
        let is_allocated = bytes == 0
            || match rustix::fs::fallocate(&fd, FallocateFlags::empty(), 0, bytes) {
                Ok(()) => true,
                // Some file systems do not support `fallocate`. Writing zeros allocates the space too.
                Err(Errno::OPNOTSUPP | Errno::NOSYS) => false,
                Err(errno) => return Err(errno.into()),
            };
        // A history file is written once, as a whole. Other files get small writes, so only segments have a
        // choice.
        let needs_zeros = match file {
            File::Spare(_) => self.zero_fill.is_wanted(),
            _ => !file.is_history(),
        };
        if !is_allocated || needs_zeros {
            write_zeros(&fd, bytes, |written| {
                self.zeros_bytes.fetch_add(written, Ordering::Relaxed);
            })?;
        }
        if let Err(errno) = rustix::io::retry_on_intr(|| rustix::fs::fsync(&fd)) {
            // Record the failure at once: this flush may have dropped data that the other queue is about to
            // report as durable (D3).
            if !is_no_space(errno) {
                let _latched = self.fail("fsync", file, errno.into());
            }
            return Err(errno.into());
        }
        let handle = Handle::new(fd, false)?;
        assert_eq!(handle.length(), bytes, "a new file has another length than was written");
        Ok(handle)
    }

    fn rename(&self, from: File, to: File) -> Result<DiskOutput, DiskError> {
        let replaced = {
            let mut handles = self.lock();
            let handle = self.handle_in(&mut handles, from)?;
            rustix::fs::renameat(&self.fd, from.name(), &self.fd, to.name())
                .map_err(|errno| full_or_io_error("rename", from, errno))?;
            handles.remove(&from);
            handles.insert(to, handle)
        };
        drop(replaced);
        self.names_are_durable("fsync of the directory after the rename", to)
    }

    fn remove(&self, file: File) -> Result<DiskOutput, DiskError> {
        let removed = {
            let mut handles = self.lock();
            // Keep the file open, so that the unlink under the lock only removes the name and frees no
            // blocks. A damaged file may fail to open, and is removed anyway.
            let handle = match self.handle_in(&mut handles, file) {
                Err(missing @ DiskError::NotFound(_)) => return Err(missing),
                opened => opened.ok(),
            };
            rustix::fs::unlinkat(&self.fd, file.name(), AtFlags::empty())
                .map_err(|errno| full_or_io_error("unlink", file, errno))?;
            handles.remove(&file);
            handle
        };
        drop(removed);
        self.names_are_durable("fsync of the directory after the removal", file)
    }

    fn names_are_durable(&self, call: &str, file: File) -> Result<DiskOutput, DiskError> {
        match rustix::io::retry_on_intr(|| rustix::fs::fsync(&self.fd)) {
            Ok(()) => Ok(DiskOutput::Done),
            Err(errno) => Err(self.fail(call, file, errno.into())),
        }
    }

    /// Replaces the descriptor of `file` with `fd`, so that tests can inject failures.
    #[cfg(test)]
    pub(super) fn replace_fd(&self, file: File, fd: OwnedFd) {
        let handle = Handle::new(fd, false).expect("an open file has a length");
        self.lock().insert(file, Arc::new(handle));
    }
}

/// If too many files are open, closes one that is unused and has no unflushed write of its own.
fn make_room(handles: &mut BTreeMap<File, Arc<Handle>>) {
    if handles.len() < HANDLES_MAX {
        return;
    }
    let unused = handles
        .iter()
        .find(|(_, handle)| Arc::strong_count(handle) == 1 && handle.may_close())
        .map(|(&file, _)| file);
    if let Some(file) = unused {
        handles.remove(&file);
    }
}

fn write_zeros(fd: &OwnedFd, bytes: u64, count: impl Fn(u64)) -> io::Result<()> {
    let zeros = Pages::zeroed(ZEROS_BYTES.min(usize::try_from(bytes).unwrap_or(ZEROS_BYTES)));
    let mut offset = 0;
    while offset < bytes {
        let rest = usize::try_from(bytes - offset).unwrap_or(ZEROS_BYTES);
        let piece = &zeros.bytes()[..rest.min(ZEROS_BYTES)];
        match rustix::io::retry_on_intr(|| rustix::io::pwrite(fd, piece, offset))? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            written => {
                offset += written as u64;
                count(written as u64);
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;
    use std::time::Duration;

    use super::*;
    use common::SegmentId;

    fn open(path: &Path) -> Result<Directory, OpenError> {
        Directory::open(path, &Options::default())
    }

    #[test]
    fn a_second_opener_is_refused() {
        let path = tempfile::tempdir().unwrap();
        let first = open(path.path()).unwrap();
        assert!(matches!(open(path.path()), Err(OpenError::Locked { .. })));
        drop(first);
        open(path.path()).unwrap();
    }

    #[test]
    fn what_a_crash_left_half_made_is_swept_and_foreign_files_are_left_alone() {
        let path = tempfile::tempdir().unwrap();
        let half_made = format!("{CREATING}{}", File::Spare(1).name());
        for name in [&*half_made, "creating-havoc", "lost+found"] {
            std::fs::write(path.path().join(name), [1; 4096]).unwrap();
        }
        let directory = open(path.path()).unwrap();
        let mut names: Vec<_> =
            directory.entries().unwrap().into_iter().map(|(name, _)| name).collect();
        names.sort();
        assert_eq!(names, ["creating-havoc", "lost+found"]);
        let Ok(DiskOutput::Listing { files, .. }) = directory.list() else { panic!("a listing") };
        assert_eq!(files, []);
    }

    #[test]
    fn a_reserve_beyond_the_disk_makes_it_full() {
        let path = tempfile::tempdir().unwrap();
        let options = Options { reserve_free_bytes: u64::MAX, ..Options::default() };
        let directory = Directory::open(path.path(), &options).unwrap();
        assert_eq!(directory.create(File::Spare(0), PAGE_BYTES), Err(DiskError::Full));
        assert_eq!(directory.entries().unwrap(), []);
    }

    #[test]
    fn a_barrier_covers_only_what_was_written_before_it() {
        let path = tempfile::tempdir().unwrap();
        let directory = open(path.path()).unwrap();
        directory.create(File::Meta(0), PAGE_BYTES).unwrap();
        let handle = directory.handle(File::Meta(0)).unwrap();
        assert!(!handle.is_dirty(), "a new file is durable");
        handle.note_written(2 * PAGE_BYTES);
        assert!(handle.is_dirty());
        handle.barrier().unwrap();
        assert!(!handle.is_dirty());
        handle.note_written_durably(3 * PAGE_BYTES);
        assert!(!handle.is_dirty());
        assert_eq!(handle.length(), 3 * PAGE_BYTES);
        drop(directory);
        let directory = open(path.path()).unwrap();
        assert!(directory.handle(File::Meta(0)).unwrap().is_dirty(), "nobody knows");
    }

    #[test]
    fn a_barrier_fails_if_a_concurrent_one_took_the_error() {
        let path = tempfile::tempdir().unwrap();
        let directory = open(path.path()).unwrap();
        let file = File::Meta(0);
        directory.create(file, PAGE_BYTES).unwrap();
        let handle = directory.handle(file).unwrap();
        let (finish, finished) = channel();
        std::thread::scope(|scope| {
            let first: Result<(), DiskError> = directory.flush_alone(&handle, || {
                // This thread has the kernel's error, and is delayed before it records it.
                scope.spawn(|| finish.send(directory.barrier(file, &handle)).unwrap());
                let early = finished.recv_timeout(Duration::from_millis(100));
                assert!(early.is_err(), "the second barrier did not wait: {early:?}");
                Err(directory.fail("fdatasync", file, Errno::IO.into()))
            });
            assert!(first.is_err());
        });
        assert!(finished.recv().unwrap().is_err());
    }

    #[test]
    fn open_files_are_bounded_and_dirty_ones_stay() {
        let path = tempfile::tempdir().unwrap();
        let directory = open(path.path()).unwrap();
        let segment = |id| File::Segment(SegmentId(id));
        directory.create(segment(0), PAGE_BYTES).unwrap();
        let dirty = directory.handle(segment(0)).unwrap();
        dirty.note_written(PAGE_BYTES);
        let dirty = Arc::downgrade(&dirty);
        for id in 1..HANDLES_MAX as u64 + 10 {
            std::fs::write(path.path().join(segment(id).name()), []).unwrap();
            // Most files are only read, and so are never flushed.
            let handle = directory.handle(segment(id)).unwrap();
            if id.is_multiple_of(10) {
                handle.note_written(PAGE_BYTES);
                handle.barrier().unwrap();
            }
        }
        assert_eq!(directory.lock().len(), HANDLES_MAX);
        assert!(dirty.upgrade().is_some(), "an open file that no barrier has covered was closed");
    }
}
