//! The queues and counters that the threads of a driver share.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use common::disk::{DiskCompletion, DiskRequest};

use super::directory::Directory;
use super::handoff::{Inbox, Outbox, Waker};

/// The most requests that may be submitted and not yet drained (D4). Apart from brief peaks, the log server
/// keeps far fewer in flight.
pub const OUTSTANDING_MAX: usize = 1024;

/// The live counters for [`DriverStats`](super::DriverStats).
#[derive(Debug, Default)]
pub(super) struct Counters {
    pub(super) flushes: AtomicU64,
    pub(super) writes: AtomicU64,
    pub(super) bytes_written: AtomicU64,
    pub(super) reads: AtomicU64,
    pub(super) bytes_read: AtomicU64,
    pub(super) log_flushes: AtomicU64,
    pub(super) log_kernel_writes: AtomicU64,
    pub(super) log_bytes_written: AtomicU64,
}

impl Counters {
    pub(super) fn count_writes(&self, writes: u64, bytes: u64, durable: bool) {
        self.writes.fetch_add(writes, Ordering::Relaxed);
        self.bytes_written.fetch_add(bytes, Ordering::Relaxed);
        self.flushes.fetch_add(u64::from(durable), Ordering::Relaxed);
    }

    /// Counts a group of the log queue, in addition to [`Counters::count_writes`].
    pub(super) fn count_group(&self, kernel_writes: u64, bytes: u64, durable: bool) {
        self.log_kernel_writes.fetch_add(kernel_writes, Ordering::Relaxed);
        self.log_bytes_written.fetch_add(bytes, Ordering::Relaxed);
        self.log_flushes.fetch_add(u64::from(durable), Ordering::Relaxed);
    }

    pub(super) fn count_read(&self, bytes: u64) {
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.bytes_read.fetch_add(bytes, Ordering::Relaxed);
    }
}

/// The state that the driver's threads share with its `Driver` handle.
pub(super) struct Shared {
    pub(super) directory: Directory,
    pub(super) log: Inbox<DiskRequest>,
    pub(super) background: Inbox<DiskRequest>,
    pub(super) reads: Inbox<DiskRequest>,
    pub(super) outbox: Outbox<DiskCompletion>,
    pub(super) counters: Counters,
    pub(super) outstanding: AtomicUsize,
    pub(super) dead: AtomicBool,
    /// The number of threads that are retrying a call for lack of space.
    pub(super) waiting_for_space: AtomicUsize,
}

impl Shared {
    pub(super) fn new(directory: Directory, waker: Waker) -> io::Result<Self> {
        Ok(Self {
            directory,
            log: Inbox::new(OUTSTANDING_MAX)?,
            background: Inbox::new(OUTSTANDING_MAX)?,
            reads: Inbox::new(OUTSTANDING_MAX)?,
            outbox: Outbox::new(OUTSTANDING_MAX, waker),
            counters: Counters::default(),
            outstanding: AtomicUsize::new(0),
            dead: AtomicBool::new(false),
            waiting_for_space: AtomicUsize::new(0),
        })
    }
}
