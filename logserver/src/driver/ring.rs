//! The io_uring engine. It writes from one registered buffer, reads into a separate buffer for each request,
//! and polls the wake-up signal of the log thread's inbox (the *doorbell*).
//!
//! ```text
//!  user data of an entry:   63      56 55      48 47                 0
//!                           [ kind  ] [ slot   ] [ expected bytes    ]
//! ```
//! The slot of a write is the index of its run.
//!
//! Only the thread that created the ring may use it. Writes block that thread, and small ones bypass the
//! ring. Reads are asynchronous: they are split into *pieces*, whose completions are reaped whenever the
//! thread enters the ring.
//!
//! # Why the kernel's access to this memory is sound (D5)
//! * The staging area and the read buffers are vectors of pages that are never resized, so their memory keeps
//!   its address when the owner moves.
//! * Only [`Ring::write`] changes the staging area, and it returns only after every write has been reaped. If
//!   entering the ring fails before that, the ring is marked as broken and never writes again.
//! * A read's buffer leaves its slot only when none of its pieces is outstanding.
//! * Dropping the ring waits for all outstanding reads and writes, and leaks their memory if the wait fails.
#![expect(unsafe_code, reason = "the kernel reads and writes memory behind the compiler's back")]

use std::io::{self, IoSlice};
use std::mem::{self, MaybeUninit};
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use common::disk::{DiskCompletion, DiskOpId, DiskOutput, File, PAGE_BYTES, padded};
use io_uring::types::Fd;
use io_uring::{IoUring, Probe, opcode, squeue};
use rustix::event::PollFlags;
use rustix::io::{Errno, ReadWriteFlags};
use rustix::mm::{Advice, madvise};

use super::buffers::{Buffer, Buffers};
use super::directory::{Handle, io_error};
use super::handoff::WakeSignal;
use super::plain;
use super::staging::{Feed, RUNS_MAX, Run, Staging, Write};

/// Reads in flight.
pub(super) const READS_MAX: usize = 8;

/// Pieces of one read in flight.
const READ_PIECES_MAX: usize = 2;

/// The largest piece of a read. A read that fits in one piece saves a ring entry and a wake-up.
const READ_PIECE_BYTES: usize = 2 << 20;

/// The piece size while the log is being written, when only one piece is in flight at a time. A device serves
/// requests in turn, so a flush after a large read would wait for all of it.
///
/// Pieces grow to twice the size of the last group, up to [`READ_PIECE_BYTES`]. Reads advance only between
/// groups, and a lagging consumer must read faster than the log grows.
const SHARED_PIECE_BYTES: usize = 128 << 10;
/// The log counts as being written for this long after a write.
const SHARED_FOR: Duration = Duration::from_millis(20);

/// The size of the staging area, which is the registered buffer for writes.
const STAGING_BYTES: usize = 8 << 20;

/// A single run of up to this size is written by a system call, which wakes the thread as soon as the device
/// is done. A ring entry is first completed by a kernel worker, which adds much to the time of a small write.
const CALL_BYTES_MAX: usize = 64 << 10;

/// Entries of the submission queue; the completion queue has twice as many.
const ENTRIES: usize = 64;

/// Entering the ring fails after this many consecutive transient errors (interrupted, no memory, queue full).
const ENTER_RETRIES_MAX: u32 = 10_000;

const _: () = assert!(
    RUNS_MAX + READS_MAX * READ_PIECES_MAX < ENTRIES,
    "a round of writes, all reads and the doorbell fit into the queue at the same time"
);

/// A ring and the memory that the kernel may touch.
pub(super) struct Ring {
    ring: IoUring,
    staging: Staging,
    registered: bool,
    writes_outstanding: usize,
    write_error: Option<io::Error>,
    /// The parts of runs that short writes have left.
    unwritten: Vec<Run>,
    /// Shortens each write entry, so that the kernel completes only part of a run.
    #[cfg(test)]
    entry_bytes_max: u32,
    broken: bool,
    /// The start time and the bytes of the last group.
    last_write: Option<(Instant, u64)>,
    reads: [Option<ReadJob>; READS_MAX],
    /// The slot whose read is submitted first next time, for round-robin order.
    next_read: usize,
    buffers: Buffers,
    finished: Vec<DiskCompletion>,
    bell: Bell,
}

/// The state of the ring's poll on the doorbell's signal.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Bell {
    Idle,
    Armed,
    /// The poll has ended; the signal is still to be consumed.
    Rang,
}

/// A read in progress. Its pieces are submitted in order, at most [`READ_PIECES_MAX`] at a time.
struct ReadJob {
    id: DiskOpId,
    file: File,
    handle: Arc<Handle>,
    offset: u64,
    wanted: usize,
    buffer: Buffer,
    /// The address and length of the pages to read into. They are computed once, so that no reference to the
    /// buffer exists while the kernel writes to it.
    memory: (*mut u8, usize),
    submitted: usize,
    outstanding: usize,
    error: Option<io::Error>,
}

impl ReadJob {
    fn new(
        id: DiskOpId,
        (file, handle): (File, Arc<Handle>),
        offset: u64,
        wanted: usize,
        mut buffer: Buffer,
    ) -> Self {
        let pages = padded(wanted as u64) as usize;
        let memory = &mut buffer.bytes_mut()[..pages];
        let memory = (memory.as_mut_ptr(), memory.len());
        Self {
            id,
            file,
            handle,
            offset,
            wanted,
            buffer,
            memory,
            submitted: 0,
            outstanding: 0,
            error: None,
        }
    }

    /// The next piece of at most `bytes_max`: its offset in the buffer, the bytes to request, and the bytes
    /// to expect, which are fewer at the end of the file.
    fn next_piece(&self, bytes_max: usize) -> Option<(usize, usize, usize)> {
        let (_, whole) = self.memory;
        if self.submitted == whole || self.outstanding == READ_PIECES_MAX || self.error.is_some() {
            return None;
        }
        let asked = (whole - self.submitted).min(bytes_max);
        Some((self.submitted, asked, asked.min(self.wanted - self.submitted)))
    }

    fn is_finished(&self) -> bool {
        self.outstanding == 0 && (self.submitted == self.memory.1 || self.error.is_some())
    }

    fn into_completion(self) -> DiskCompletion {
        let result = match self.error {
            None => Ok(DiskOutput::Data(Bytes::from_owner(self.buffer).slice(..self.wanted))),
            Some(error) => Err(io_error("read", self.file, error)),
        };
        DiskCompletion { id: self.id, result }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Write,
    Read,
    Bell,
}

fn tag(kind: Kind, slot: usize, expected: usize) -> u64 {
    assert!(slot >> 8 == 0 && expected >> 48 == 0, "slot {slot}, {expected} bytes: out of range");
    (kind as u64) << 56 | (slot as u64) << 48 | expected as u64
}

fn untag(tag: u64) -> (Kind, usize, usize) {
    let kind = match tag >> 56 {
        0 => Kind::Write,
        1 => Kind::Read,
        _ => Kind::Bell,
    };
    ((kind), (tag >> 48 & 0xff) as usize, (tag & 0xffff_ffff_ffff) as usize)
}

impl Ring {
    /// Sets a ring up for the calling thread.
    pub(super) fn new() -> io::Result<Self> {
        let ring = set_up()?;
        let mut probe = Probe::new();
        ring.submitter().register_probe(&mut probe)?;
        let needed = [opcode::Write::CODE, opcode::Read::CODE, opcode::PollAdd::CODE];
        if !needed.into_iter().all(|code| probe.is_supported(code)) {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let staging = Staging::new(STAGING_BYTES);
        let registered = register(&ring, &staging);
        Ok(Self {
            ring,
            staging,
            registered,
            writes_outstanding: 0,
            write_error: None,
            unwritten: Vec::new(),
            #[cfg(test)]
            entry_bytes_max: u32::MAX,
            broken: false,
            last_write: None,
            reads: Default::default(),
            next_read: 0,
            buffers: Buffers::default(),
            finished: Vec::new(),
            bell: Bell::Idle,
        })
    }

    /// Writes a group, waits for all of it, and returns the number of kernel writes. With `dsync`, each write
    /// is its own barrier.
    pub(super) fn write(
        &mut self,
        handle: &Handle,
        writes: &[Write],
        dsync: bool,
    ) -> io::Result<u64> {
        assert!(!self.broken, "a write after the ring has failed");
        self.last_write = Some((Instant::now(), writes.iter().map(Write::padded_bytes).sum()));
        let fd = handle.as_fd().as_raw_fd();
        let mut feed = Feed::new(writes);
        let mut kernel_writes = 0;
        while feed.fill(&mut self.staging) {
            if let [run] = *self.staging.runs()
                && run.bytes <= CALL_BYTES_MAX
            {
                kernel_writes += plain::write_run(&self.staging, run, handle, dsync)?;
                continue;
            }
            self.push_runs(fd, dsync);
            kernel_writes += self.writes_outstanding as u64;
            self.finish_writes().inspect_err(|_| self.broken = true)?;
            let unwritten = mem::take(&mut self.unwritten);
            if let Some(error) = self.write_error.take() {
                return Err(error);
            }
            // Short writes are rare. A system call finishes them, or reports the cause, such as a full disk.
            for run in unwritten {
                kernel_writes += plain::write_run(&self.staging, run, handle, dsync)?;
            }
        }
        Ok(kernel_writes)
    }

    /// Submits what was pushed and returns when all writes have ended.
    fn finish_writes(&mut self) -> io::Result<()> {
        while self.writes_outstanding > 0 {
            self.enter(1)?;
            self.reap();
        }
        Ok(())
    }

    /// Whether a read may be started.
    pub(super) fn has_room_for_read(&self) -> bool {
        self.reads.iter().any(Option::is_none)
    }

    pub(super) fn reads_outstanding(&self) -> bool {
        self.reads.iter().any(Option::is_some)
    }

    /// Starts a read of `wanted` bytes at `offset`. The file must have those bytes, and a slot must be free.
    pub(super) fn start_read(
        &mut self,
        id: DiskOpId,
        (file, handle): (File, Arc<Handle>),
        offset: u64,
        wanted: usize,
    ) {
        let slot =
            self.reads.iter().position(Option::is_none).expect("has_room_for_read() was asked");
        assert!(wanted > 0, "an empty read of {file:?} has nothing to wait for");
        let buffer = self.buffers.take(wanted);
        self.reads[slot] = Some(ReadJob::new(id, (file, handle), offset, wanted, buffer));
    }

    /// Submits and reaps pieces of reads without waiting, and moves completed reads to `finished`.
    pub(super) fn advance_reads(&mut self, finished: &mut Vec<DiskCompletion>) -> io::Result<()> {
        if self.reads_outstanding() {
            self.push_reads();
            self.enter(0)?;
            self.reap();
        }
        finished.append(&mut self.finished);
        Ok(())
    }

    /// Waits until the signal is raised or a read makes progress. May return spuriously.
    pub(super) fn wait(&mut self, signal: &WakeSignal) -> io::Result<()> {
        if self.bell == Bell::Idle && !self.reads_outstanding() && self.finished.is_empty() {
            // Only the signal can end the wait, and waiting on it directly wakes faster than the ring does.
            signal.wait();
            return Ok(());
        }
        if self.bell == Bell::Idle {
            let poll = opcode::PollAdd::new(
                Fd(signal.as_fd().as_raw_fd()),
                u32::from(PollFlags::IN.bits()),
            );
            self.push(&poll.build().user_data(tag(Kind::Bell, 0, 0)));
            self.bell = Bell::Armed;
        }
        if self.bell == Bell::Armed && self.finished.is_empty() {
            self.push_reads();
            self.enter(1)?;
            self.reap();
        }
        // Return after consuming the signal, so that the caller checks its inbox before it waits again. The
        // signal may be for a request that arrived after the last check.
        if self.bell == Bell::Rang {
            signal.wait();
            self.bell = Bell::Idle;
        }
        Ok(())
    }

    fn push_runs(&mut self, fd: RawFd, dsync: bool) {
        let flags = if dsync { ReadWriteFlags::DSYNC.bits() } else { 0 }.cast_signed();
        assert_eq!(self.writes_outstanding, 0, "the staging area is still being written");
        for index in 0..self.staging.runs().len() {
            let run = self.staging.runs()[index];
            let bytes = self.staging.run_bytes(run);
            let (start, len) = (bytes.as_ptr(), entry_bytes(run.bytes));
            #[cfg(test)]
            let len = len.min(self.entry_bytes_max);
            let entry = if self.registered {
                let write = opcode::WriteFixed::new(Fd(fd), start, len, 0);
                write.offset(run.offset).rw_flags(flags).build()
            } else {
                opcode::Write::new(Fd(fd), start, len).offset(run.offset).rw_flags(flags).build()
            };
            self.push(&entry.user_data(tag(Kind::Write, index, run.bytes)));
            self.writes_outstanding += 1;
        }
    }

    fn push_reads(&mut self) {
        let (bytes_max, pieces_max) = match self.last_write {
            Some((at, written)) if at.elapsed() < SHARED_FOR => {
                let twice = padded(2 * written) as usize;
                (twice.clamp(SHARED_PIECE_BYTES, READ_PIECE_BYTES), 1)
            }
            _ => (READ_PIECE_BYTES, usize::MAX),
        };
        let mut pieces: usize = self.reads.iter().flatten().map(|job| job.outstanding).sum();
        for turn in 0..READS_MAX {
            let slot = (self.next_read + turn) % READS_MAX;
            while pieces < pieces_max
                && let Some(job) = &mut self.reads[slot]
                && let Some((start, asked, expected)) = job.next_piece(bytes_max)
            {
                assert!(
                    start + asked <= job.memory.1,
                    "{asked} bytes at {start}: out of the buffer"
                );
                let target = job.memory.0.wrapping_add(start);
                let fd = Fd(job.handle.as_fd().as_raw_fd());
                let entry = opcode::Read::new(fd, target, entry_bytes(asked))
                    .offset(job.offset + start as u64)
                    .build()
                    .user_data(tag(Kind::Read, slot, expected));
                job.submitted += asked;
                job.outstanding += 1;
                pieces += 1;
                self.push(&entry);
            }
        }
        self.next_read = (self.next_read + 1) % READS_MAX;
    }

    fn push(&mut self, entry: &squeue::Entry) {
        // SAFETY: the memory that the entry points to belongs to `self` and outlives the operation (see the
        // module header). The descriptor is kept open by the caller of `write`, by the `ReadJob`, or for the
        // doorbell by the inbox.
        let pushed = unsafe { self.ring.submission().push(entry) };
        pushed.expect("the queue holds all that can be in flight, by the assertion at ENTRIES");
    }

    /// Submits what was pushed and waits for `wanted` completions.
    fn enter(&self, wanted: usize) -> io::Result<()> {
        for _ in 0..ENTER_RETRIES_MAX {
            match self.ring.submit_and_wait(wanted) {
                Ok(_) => return Ok(()),
                Err(error) => match Errno::from_io_error(&error) {
                    Some(Errno::INTR | Errno::AGAIN | Errno::BUSY) => std::thread::yield_now(),
                    _ => return Err(error),
                },
            }
        }
        Err(io::ErrorKind::TimedOut.into())
    }

    fn reap(&mut self) {
        while let Some(entry) = { self.ring.completion().next() } {
            let (kind, slot, expected) = untag(entry.user_data());
            match kind {
                Kind::Write => self.reap_write(slot, entry.result()),
                Kind::Read => self.reap_read(slot, outcome(entry.result(), expected)),
                Kind::Bell => self.bell = Bell::Rang,
            }
        }
    }

    fn reap_write(&mut self, index: usize, result: i32) {
        assert!(self.writes_outstanding > 0, "a completion of no write");
        self.writes_outstanding -= 1;
        let run = self.staging.runs()[index];
        match usize::try_from(result) {
            Ok(written) if written >= run.bytes => {}
            Ok(written) => {
                // O_DIRECT needs an aligned start, so a partly written page is written again.
                let done = written - written % PAGE_BYTES as usize;
                self.unwritten.push(Run {
                    start: run.start + done,
                    bytes: run.bytes - done,
                    offset: run.offset + done as u64,
                });
            }
            Err(_) => {
                self.write_error.get_or_insert_with(|| io::Error::from_raw_os_error(-result));
            }
        }
    }

    fn reap_read(&mut self, slot: usize, outcome: io::Result<()>) {
        let job = self.reads[slot].as_mut().expect("a slot is kept while a piece is outstanding");
        assert!(job.outstanding > 0, "a completion of no piece of {:?}", job.file);
        job.outstanding -= 1;
        job.error = job.error.take().or(outcome.err());
        if job.is_finished() {
            let job = self.reads[slot].take().expect("it was there a line ago");
            self.finished.push(job.into_completion());
        }
    }

    fn is_memory_in_use(&self) -> bool {
        self.writes_outstanding > 0 || self.reads.iter().flatten().any(|job| job.outstanding > 0)
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        while self.is_memory_in_use() {
            if self.enter(1).is_err() {
                tracing::error!(
                    "a ring with writes or reads in flight can't be left: leaking its memory"
                );
                mem::forget(mem::replace(&mut self.staging, Staging::new(4096)));
                self.reads.iter_mut().for_each(|job| mem::forget(job.take()));
                return;
            }
            self.reap();
        }
    }
}

/// The outcome of a read of `expected` bytes. A short read inside a file is an error.
fn outcome(result: i32, expected: usize) -> io::Result<()> {
    match usize::try_from(result) {
        Ok(moved) if moved >= expected => Ok(()),
        Ok(moved) => Err(io::Error::other(format!("{moved} of {expected} bytes"))),
        Err(_) => Err(io::Error::from_raw_os_error(-result)),
    }
}

fn entry_bytes(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("an entry moves at most RUN_BYTES_MAX")
}

/// A ring with the best flags that the kernel takes.
fn set_up() -> io::Result<IoUring> {
    let entries = entry_bytes(ENTRIES);
    let mut best = IoUring::builder();
    best.setup_single_issuer().setup_defer_taskrun().setup_taskrun_flag();
    let mut fewer = IoUring::builder();
    fewer.setup_coop_taskrun().setup_taskrun_flag();
    for builder in [best, fewer] {
        match builder.build(entries) {
            Err(error) if Errno::from_io_error(&error) == Some(Errno::INVAL) => {}
            answer => return answer,
        }
    }
    IoUring::new(entries)
}

/// Requests huge pages for memory that has not been accessed yet. A refusal only costs speed.
pub(super) fn advise_huge<T>(memory: &mut [MaybeUninit<T>]) {
    let (start, bytes) = (memory.as_mut_ptr(), size_of_val(memory));
    // SAFETY: the advice only affects how the kernel backs these pages, and does not change their contents.
    let advised = unsafe { madvise(start.cast(), bytes, Advice::LinuxHugepage) };
    if let Err(error) = advised {
        tracing::debug!(%error, "no huge pages for reads");
    }
}

/// Pins the staging area once instead of with each write. A limit on locked memory may forbid it.
fn register(ring: &IoUring, staging: &Staging) -> bool {
    let slice = IoSlice::new(staging.memory());
    // SAFETY: `IoSlice` is documented to have the layout of an `iovec`. The slice lives until the end of the
    // call, and the memory that it points to lives as long as the ring.
    let registered = unsafe {
        let buffers = std::slice::from_raw_parts((&raw const slice).cast(), 1);
        ring.submitter().register_buffers(buffers)
    };
    match registered {
        Ok(()) => true,
        Err(error) => {
            tracing::info!(%error, "the write buffer of the ring is not registered");
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::Options;
    use crate::driver::directory::Directory;
    use crate::driver::staging::Pages;

    #[test]
    fn tags_round_trip() {
        for kind in [Kind::Write, Kind::Read, Kind::Bell] {
            for (slot, expected) in [(0, 0), (READS_MAX - 1, READ_PIECE_BYTES)] {
                assert_eq!(untag(tag(kind, slot, expected)), (kind, slot, expected));
            }
        }
    }

    #[test]
    fn short_writes_are_resumed() {
        const BYTES: usize = 32 << 10;
        // Where the kernel refuses io_uring, this engine is never used.
        let Ok(mut ring) = Ring::new() else { return };
        let data: Vec<u8> = (0..4 * BYTES).map(|n| (n % 251) as u8).collect();
        let mut expected = vec![0; data.len()];
        let writes = [0, 2 * BYTES].map(|start| {
            let part = &data[start..start + BYTES];
            expected[start..start + BYTES].copy_from_slice(part);
            let data = Bytes::copy_from_slice(part).into();
            Write { id: DiskOpId(start as u64), offset: start as u64, data }
        });
        for (limit, buffered, dsync) in [(0, true, false), (5000, true, true), (8192, false, true)]
        {
            let path = tempfile::tempdir().unwrap();
            let options = Options { buffered, ..Options::default() };
            let directory = Directory::open(path.path(), &options).unwrap();
            let handle = directory.scratch(data.len() as u64).unwrap();
            ring.entry_bytes_max = limit;
            assert_eq!(ring.write(&handle, &writes, dsync).unwrap(), 4, "two for each run");
            let mut found = Pages::zeroed(data.len());
            rustix::io::pread(&handle, found.bytes_mut(), 0).unwrap();
            assert!(found.bytes() == expected, "after {limit} bytes");
        }
    }

    #[test]
    fn short_reads_are_errors() {
        assert!(outcome(4096, 4096).is_ok());
        assert!(outcome(8192, 4096).is_ok());
        assert!(outcome(0, 0).is_ok());
        assert_eq!(outcome(512, 4096).unwrap_err().to_string(), "512 of 4096 bytes");
        assert_eq!(outcome(-5, 4096).unwrap_err().raw_os_error(), Some(5));
    }
}
