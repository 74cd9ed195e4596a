//! The register in a file of two checksummed slots: of a single node, or of all on one machine.
//!
//! ```text
//! off        size   field                                home slot of revision r: r mod 2
//!   0           8   magic  "MRREGST1"
//!   8           8   revision, from 1
//!  16           4   value length
//!  20           4   crc32c over bytes 8..20 and the value
//!  24           -   value
//! ```
//!
//! A write goes to its home slot and is then mirrored to the other, with an fdatasync after each. A torn
//! write leaves one slot intact, and a completed write survives damage to either. The highest intact
//! revision counts. Reads never change the slots. Builds without mirroring take the mirror for a torn write,
//! since it is not in its home slot, so they can share the file.
//!
//! The directory's lock (held by the log's driver) keeps a second process out, so a compare-and-set is a
//! compare and a write.
//!
//! A shared file has no such lock around it: each operation takes one on the file itself, reads both slots
//! anew, and only then compares and writes. It works for processes of one machine, on a local file system.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use common::disk::PAGE_BYTES;
use common::durable::sync_parent;
use common::register::{REGISTER_BYTES_MAX, RegisterOp, RegisterOutcome, Revision};
use rustix::io::Errno;
use thiserror::Error;

const MAGIC: &[u8; 8] = b"MRREGST1";
const HEADER_BYTES: usize = 24;
/// Bytes of a slot; a value is smaller by the header.
const SLOT_BYTES: usize = 256 << 10;
const FILE_BYTES: u64 = 2 * SLOT_BYTES as u64;
/// Replaced files that may be kept beside a register.
const KEPT_MAX: usize = 1000;
const _: () = assert!(HEADER_BYTES + REGISTER_BYTES_MAX <= SLOT_BYTES, "every value fits a slot");

/// Why a register file can't be used.
#[derive(Debug, Error)]
pub enum RegisterError {
    /// A call failed.
    #[error("register {}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The system's answer.
        source: io::Error,
    },
    /// Both slots are damaged, or a truncation has removed one.
    #[error("corrupt_register: {}: both slots are corrupt, or the file is truncated", path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
    },
}

/// An open register file.
#[derive(Debug)]
pub struct FileRegister {
    file: File,
    newest: (Revision, Bytes),
}

#[derive(PartialEq, Eq)]
enum Slot {
    Empty,
    Broken,
    Whole(Revision, Bytes),
}

impl FileRegister {
    /// Opens the file; makes it when it does not exist.
    ///
    /// # Errors
    /// See [`RegisterError`].
    pub fn open(path: &Path) -> Result<Self, RegisterError> {
        let file = open_or_make(path)?;
        let newest = newest(&file, path)?;
        Ok(Self { file, newest })
    }

    /// Carries out one operation.
    pub fn apply(&mut self, op: RegisterOp) -> RegisterOutcome {
        carry_out(&self.file, &mut self.newest, op)
    }
}

/// How long an operation waits for others that have the file.
const LOCK_PATIENCE: Duration = super::ANSWER_TIMEOUT;
/// How soon it looks again.
const LOCK_PAUSE: Duration = Duration::from_millis(2);

/// A register file that the processes of one machine share.
#[derive(Debug)]
pub struct SharedFileRegister {
    path: PathBuf,
}

impl SharedFileRegister {
    /// Opens the file; makes it when it does not exist.
    ///
    /// # Errors
    /// See [`RegisterError`].
    pub fn open(path: &Path) -> Result<Self, RegisterError> {
        open_or_make(path)?;
        Ok(Self { path: path.to_owned() })
    }

    /// Carries out one operation, under a lock that ends with it or with the process.
    pub async fn apply(&mut self, op: RegisterOp) -> RegisterOutcome {
        self.try_apply(op)
            .await
            .unwrap_or_else(|error| RegisterOutcome::Unavailable(error.to_string()))
    }

    async fn try_apply(&self, op: RegisterOp) -> Result<RegisterOutcome, RegisterError> {
        // Opened each time: after a deletion or a rename, a kept handle would be a second register.
        let file = Locked::open(&self.path).await.map_err(io_error(&self.path))?;
        Ok(carry_out(&file.0, &mut newest(&file.0, &self.path)?, op))
    }
}

/// An existing file, locked exclusively.
struct Locked(File);

impl Locked {
    async fn open(path: &Path) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        let lock = async {
            loop {
                match file.try_lock() {
                    Ok(()) => return Ok(Self(file)),
                    Err(TryLockError::WouldBlock) => tokio::time::sleep(LOCK_PAUSE).await,
                    Err(TryLockError::Error(error)) => return Err(error),
                }
            }
        };
        let waited = tokio::time::timeout(LOCK_PATIENCE, lock).await;
        waited.unwrap_or_else(|_| Err(io::Error::other("another process holds its lock")))
    }
}

impl Drop for Locked {
    fn drop(&mut self) {
        // Closing is not enough while a forked child still has the descriptor.
        let _ = self.0.unlock();
    }
}

/// Stores `value` whatever the file holds. Also returns where the previous file was kept.
pub(super) async fn replace(
    path: &Path,
    value: Bytes,
) -> Result<(RegisterOutcome, Option<PathBuf>), RegisterError> {
    replace_with(path, value, copy_durably).await
}

async fn replace_with(
    path: &Path,
    value: Bytes,
    copy: fn(&Path, &Path) -> io::Result<()>,
) -> Result<(RegisterOutcome, Option<PathBuf>), RegisterError> {
    let io = io_error(path);
    let existed = path.try_exists().map_err(io)?;
    if !existed {
        open_or_make(path)?;
    }
    let path = &fs::canonicalize(path).map_err(io)?;
    let old = Locked::open(path).await.map_err(io)?;
    let kept = (1..=KEPT_MAX)
        .map(|number| path.with_added_extension(format!("replaced-{number}")))
        .find(|name| name.symlink_metadata().is_err())
        .ok_or_else(|| io(io::Error::other(format!("{KEPT_MAX} replaced files exist already"))))?;
    let mut must_keep = existed;
    // In place if possible, so that a process that has the file open cannot continue from the old value.
    if let Ok(mut newest) = newest(&old.0, path) {
        if must_keep && copy(path, &kept).is_err() {
            // There may be no partial copy. If one stays, `swap` reports that the name is taken.
            let _ = fs::remove_file(&kept);
        } else {
            must_keep = false;
            let op = RegisterOp::Cas { expect: newest.0, value: value.clone() };
            if let written @ RegisterOutcome::Written(_) = carry_out(&old.0, &mut newest, op) {
                return Ok((written, existed.then_some(kept)));
            }
        }
    }
    let revision = swap(&old.0, path, must_keep.then_some(kept.as_path()), &value).map_err(io)?;
    Ok((RegisterOutcome::Written(revision), existed.then_some(kept)))
}

fn copy_durably(from: &Path, to: &Path) -> io::Result<()> {
    fs::copy(from, to)?;
    File::open(to)?.sync_all()?;
    sync_parent(to)
}

/// Puts a new file in the place of a damaged one. `path` exists throughout, since a missing file would
/// open as an empty register.
fn swap(old: &File, path: &Path, kept: Option<&Path>, value: &[u8]) -> io::Result<Revision> {
    let new = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(path))?;
    let (file, metadata) = (new.as_file(), old.metadata()?);
    // Only root may change the owner, and must, or the node could not open the file.
    let _ = fchown(file, Some(metadata.uid()), Some(metadata.gid()));
    file.set_permissions(metadata.permissions())?;
    file.set_len(FILE_BYTES)?;
    write(file, Revision(1), value)?;
    file.sync_all()?;
    if let Some(kept) = kept {
        fs::hard_link(path, kept)?;
        sync_parent(kept)?;
    }
    new.persist(path)?;
    sync_parent(path)?;
    Ok(Revision(1))
}

/// Answers out of the newest value, or replaces it: in the file first.
fn carry_out(file: &File, newest: &mut (Revision, Bytes), op: RegisterOp) -> RegisterOutcome {
    match op {
        RegisterOp::Read => RegisterOutcome::Value(newest.0, newest.1.clone()),
        RegisterOp::Cas { expect, .. } if expect != newest.0 => RegisterOutcome::Lost,
        RegisterOp::Cas { expect, value } => {
            let Some(revision) = expect.0.checked_add(1).map(Revision) else {
                let what = "corrupt_register: the revision is at its maximum";
                return RegisterOutcome::Unavailable(what.to_owned());
            };
            if let Err(error) = repair(file, expect, &newest.1) {
                return RegisterOutcome::Unavailable(error.to_string());
            }
            match write(file, revision, &value) {
                Ok(()) => {
                    *newest = (revision, value);
                    RegisterOutcome::Written(revision)
                }
                Err(error) => RegisterOutcome::Indeterminate(error.to_string()),
            }
        }
    }
}

fn io_error(path: &Path) -> impl Fn(io::Error) -> RegisterError + Copy {
    move |source| RegisterError::Io { path: path.to_owned(), source }
}

fn open_or_make(path: &Path) -> Result<File, RegisterError> {
    let io = io_error(path);
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false);
    let file = options.open(path).map_err(io)?;
    // Any other short length is a truncation, which extending the file would hide.
    if file.metadata().map_err(io)?.len() == 0 {
        // The name first, so that a file with a length has a durable name.
        sync_parent(path).map_err(io)?;
        // Two processes that make it at once do the same.
        file.set_len(FILE_BYTES).map_err(io)?;
        file.sync_all().map_err(io)?;
    }
    Ok(file)
}

fn newest(file: &File, path: &Path) -> Result<(Revision, Bytes), RegisterError> {
    let io = io_error(path);
    // A writer may have been killed before its sync: persist the value before anything acts on it.
    file.sync_data().map_err(io)?;
    let is_complete = file.metadata().map_err(io)?.len() >= FILE_BYTES;
    newest_slot(file, path, is_complete)
}

fn newest_slot(
    file: &impl FileExt,
    path: &Path,
    is_complete: bool,
) -> Result<(Revision, Bytes), RegisterError> {
    let io = io_error(path);
    match (read_slot(file, 0).map_err(io)?, read_slot(file, 1).map_err(io)?) {
        (Slot::Whole(one, first), Slot::Whole(two, second)) => {
            Ok(if one > two { (one, first) } else { (two, second) })
        }
        (Slot::Whole(revision, value), _) | (_, Slot::Whole(revision, value)) if is_complete => {
            Ok((revision, value))
        }
        // The first write starts with slot 1, so it has not completed while slot 0 is untouched.
        (Slot::Empty, _) if is_complete => Ok((Revision(0), Bytes::new())),
        _ => Err(RegisterError::Corrupt { path: path.to_owned() }),
    }
}

/// Restores the current value's home slot: it is the only copy while the next write replaces the mirror.
fn repair(file: &File, revision: Revision, value: &Bytes) -> io::Result<()> {
    let home = revision.0 % 2;
    if revision.0 > 0 && read_slot(file, home)? != Slot::Whole(revision, value.clone()) {
        write_slot(file, home, revision, value)?;
    }
    if file.metadata()?.len() < FILE_BYTES {
        file.set_len(FILE_BYTES)?;
        file.sync_data()?;
    }
    Ok(())
}

fn write(file: &File, revision: Revision, value: &[u8]) -> io::Result<()> {
    let home = revision.0 % 2;
    write_slot(file, home, revision, value)?;
    write_slot(file, 1 - home, revision, value)
}

fn write_slot(file: &File, place: u64, revision: Revision, value: &[u8]) -> io::Result<()> {
    assert!(
        value.len() + HEADER_BYTES <= SLOT_BYTES,
        "{} bytes are too many for a register",
        value.len()
    );
    let mut slot = Vec::with_capacity(HEADER_BYTES + value.len());
    slot.extend_from_slice(MAGIC);
    slot.extend_from_slice(&revision.0.to_le_bytes());
    slot.extend_from_slice(&u32::try_from(value.len()).expect("below a slot").to_le_bytes());
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&slot[8..20]), value);
    slot.extend_from_slice(&checksum.to_le_bytes());
    slot.extend_from_slice(value);
    // The kernel reads a page before it overwrites a part of it, which fails on a bad sector.
    slot.resize(slot.len().next_multiple_of(PAGE_BYTES as usize), 0);
    file.write_all_at(&slot, slot_offset(place))?;
    // Persist before anybody hears of it.
    file.sync_data()
}

const fn slot_offset(place: u64) -> u64 {
    place * SLOT_BYTES as u64
}

fn read_slot(file: &impl FileExt, place: u64) -> io::Result<Slot> {
    let mut slot = vec![0; SLOT_BYTES];
    let mut filled = 0;
    while filled < SLOT_BYTES {
        match file.read_at(&mut slot[filled..], slot_offset(place) + filled as u64) {
            Ok(0) => break,
            Ok(count) => filled += count,
            Err(error) if Errno::from_io_error(&error) == Some(Errno::IO) => {
                return Ok(Slot::Broken);
            }
            Err(error) => return Err(error),
        }
    }
    if slot.iter().all(|byte| *byte == 0) {
        return Ok(Slot::Empty);
    }
    let number = |range: core::ops::Range<usize>| {
        slot[range].iter().rev().fold(0_u64, |sum, byte| sum << 8 | u64::from(*byte))
    };
    let (revision, length, stored) = (number(8..16), number(16..20) as usize, number(20..24));
    if slot[..8] != MAGIC[..] || length > SLOT_BYTES - HEADER_BYTES {
        return Ok(Slot::Broken);
    }
    let value = &slot[HEADER_BYTES..HEADER_BYTES + length];
    let computed = crc32c::crc32c_append(crc32c::crc32c(&slot[8..20]), value);
    if u64::from(computed) != stored {
        return Ok(Slot::Broken);
    }
    Ok(Slot::Whole(Revision(revision), Bytes::copy_from_slice(value)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cas(register: &mut FileRegister, expect: u64, value: &'static [u8]) -> RegisterOutcome {
        let value = Bytes::from_static(value);
        register.apply(RegisterOp::Cas { expect: Revision(expect), value })
    }

    fn value(register: &mut FileRegister) -> (u64, Bytes) {
        match register.apply(RegisterOp::Read) {
            RegisterOutcome::Value(revision, value) => (revision.0, value),
            other => panic!("{other:?}"),
        }
    }

    /// A file in which reads of some slots fail.
    struct Unreadable<'a>(&'a File, &'a [u64], Errno);

    impl FileExt for Unreadable<'_> {
        fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
            if self.1.contains(&(offset / SLOT_BYTES as u64)) {
                return Err(self.2.into());
            }
            self.0.read_at(buffer, offset)
        }

        fn write_at(&self, buffer: &[u8], offset: u64) -> io::Result<usize> {
            self.0.write_at(buffer, offset)
        }
    }

    #[test]
    fn an_unreadable_slot_counts_as_broken() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("register");
        let mut register = FileRegister::open(&path).unwrap();
        let _ = cas(&mut register, 0, b"one");
        let read = |slots: &[u64], error| {
            newest_slot(&Unreadable(&register.file, slots, error), &path, true)
        };
        assert_eq!(read(&[0], Errno::IO).unwrap(), register.newest);
        assert_eq!(read(&[1], Errno::IO).unwrap(), register.newest);
        assert!(matches!(read(&[0, 1], Errno::IO), Err(RegisterError::Corrupt { .. })));
        assert!(matches!(read(&[0], Errno::NOMEM), Err(RegisterError::Io { .. })));
    }

    #[test]
    fn a_file_that_cannot_be_copied_or_updated_is_swapped() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let fail: fn(&Path, &Path) -> io::Result<()> =
            |_, to| fs::write(to, "partial").and(Err(Errno::IO.into()));
        for (revision, copy) in [(7, fail), (u64::MAX, copy_durably)] {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path().join("register");
            write(&open_or_make(&path).unwrap(), Revision(revision), b"old").unwrap();
            let (before, new) = (fs::read(&path).unwrap(), Bytes::from_static(b"new"));
            let (outcome, kept) = runtime.block_on(replace_with(&path, new.clone(), copy)).unwrap();
            assert_eq!(outcome, RegisterOutcome::Written(Revision(1)));
            assert!(fs::read(kept.unwrap()).unwrap() == before);
            assert_eq!(value(&mut FileRegister::open(&path).unwrap()), (1, new));
        }
    }

    #[test]
    fn values_survive_and_a_stale_write_loses() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("register");
        let mut register = FileRegister::open(&path).unwrap();
        assert_eq!(value(&mut register), (0, Bytes::new()));
        assert_eq!(cas(&mut register, 0, b"one"), RegisterOutcome::Written(Revision(1)));
        assert_eq!(cas(&mut register, 0, b"other"), RegisterOutcome::Lost);
        assert_eq!(cas(&mut register, 1, b"two"), RegisterOutcome::Written(Revision(2)));
        drop(register);
        assert_eq!(value(&mut FileRegister::open(&path).unwrap()), (2, Bytes::from_static(b"two")));
    }

    #[test]
    fn a_write_torn_after_a_repair_leaves_the_previous_value() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("register");
        let mut register = FileRegister::open(&path).unwrap();
        let _ = cas(&mut register, 0, b"one");
        let break_slot =
            |place| register.file.write_all_at(b"garbage", slot_offset(place) + 20).unwrap();
        break_slot(1);
        repair(&register.file, Revision(1), &register.newest.1).unwrap();
        break_slot(0);
        assert_eq!(value(&mut FileRegister::open(&path).unwrap()), (1, Bytes::from_static(b"one")));
        break_slot(1);
        assert!(matches!(FileRegister::open(&path), Err(RegisterError::Corrupt { .. })));
    }

    #[test]
    fn a_shared_file_shows_everybody_the_same_and_waits_for_its_lock_only_so_long() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(async {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path().join("register");
            let mut one = SharedFileRegister::open(&path).unwrap();
            let mut two = SharedFileRegister::open(&path).unwrap();
            let cas = |expect, value: &'static [u8]| RegisterOp::Cas {
                expect: Revision(expect),
                value: Bytes::from_static(value),
            };
            assert_eq!(one.apply(cas(0, b"one")).await, RegisterOutcome::Written(Revision(1)));
            assert_eq!(two.apply(cas(0, b"two")).await, RegisterOutcome::Lost);
            assert_eq!(two.apply(cas(1, b"two")).await, RegisterOutcome::Written(Revision(2)));
            let read = one.apply(RegisterOp::Read).await;
            assert_eq!(read, RegisterOutcome::Value(Revision(2), Bytes::from_static(b"two")));

            let holder = File::open(&path).unwrap();
            holder.lock().unwrap();
            assert!(matches!(one.apply(RegisterOp::Read).await, RegisterOutcome::Unavailable(_)));
            drop(holder);
            assert!(matches!(one.apply(RegisterOp::Read).await, RegisterOutcome::Value(..)));
        });
    }
}
