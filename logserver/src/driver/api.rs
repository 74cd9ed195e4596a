//! The driver's public interface: open, submit, drain and drop.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::sync_channel;
use std::thread::{self, JoinHandle};
use std::{fmt, io};

use common::disk::{DiskCompletion, DiskOp, DiskRequest, Lane};
use thiserror::Error;

use super::background;
use super::directory::Directory;
use super::engine::{DriverInfo, Engine, choose_barrier};
use super::log::LogThread;
use super::options::{Barrier, EngineKind, OpenError, Options};
use super::ring::Ring;
use super::shared::{OUTSTANDING_MAX, Shared};

pub use super::handoff::Waker;

/// Why a request was refused. Both cases are faults of the server, not of its disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum SubmitError {
    /// [`OUTSTANDING_MAX`] requests are already outstanding.
    #[error("more than {OUTSTANDING_MAX} disk requests are outstanding")]
    Full,
    /// A thread of the driver has panicked.
    #[error("a thread of the disk driver has ended")]
    Dead,
}

/// A driver's counters since it was opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DriverStats {
    /// Barriers: flushes of the device's cache, one for each group of durable writes.
    pub flushes: u64,
    /// Successful write requests.
    pub writes: u64,
    /// Bytes written by them, the padding included, and the zeros of new files.
    pub bytes_written: u64,
    /// Read requests.
    pub reads: u64,
    /// Bytes that they read.
    pub bytes_read: u64,
    /// The log queue's part of the writes, which shows the cost of commits.
    pub log: LogLaneStats,
}

/// The log queue's counters since the driver was opened. They exclude zero-filling and other background work.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LogLaneStats {
    /// Barriers.
    pub flushes: u64,
    /// Writes issued to the kernel. Adjacent requests are merged into writes of at most 4 MiB.
    pub kernel_writes: u64,
    /// Bytes written by them, the padding included.
    pub bytes_written: u64,
}

/// An open log directory. [`Driver::submit`] queues requests, and the waker signals when to call
/// [`Driver::drain`].
///
/// Dropping it waits until all submitted requests have been executed.
pub struct Driver {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
    info: DriverInfo,
}

impl fmt::Debug for Driver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Driver").field("info", &self.info).field("stats", &self.stats()).finish()
    }
}

impl Driver {
    /// Opens a log directory, creating it if necessary, and starts the driver's threads.
    ///
    /// `waker` is called by those threads after each batch of completions, and once if one of them dies.
    ///
    /// # Errors
    /// The directory is in use, or a system call fails.
    pub fn open(directory: &Path, options: &Options, waker: Waker) -> Result<Self, OpenError> {
        let opened = Directory::open(directory, options)?;
        let direct = opened.is_direct();
        let shared = Shared::new(opened, waker)
            .map_err(|source| OpenError::Io { call: "make an eventfd", source })?;
        let mut driver = Self {
            shared: Arc::new(shared),
            threads: Vec::new(),
            info: DriverInfo {
                engine: EngineKind::Plain,
                barrier: Barrier::InlineFdatasync,
                direct,
                probe: None,
                reason: String::new(),
            },
        };
        driver.info = driver.start_log_thread(options)?;
        driver.start("disk-background", background::run)?;
        if driver.info.engine == EngineKind::Plain {
            driver.start("disk-read", background::run_reads)?;
        }
        tracing::info!(directory = %directory.display(), info = %driver.info, "the log disk is open");
        Ok(driver)
    }

    /// Whether one more request would be accepted. Reliable only if a single thread submits.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.shared.outstanding.load(Ordering::Acquire) < OUTSTANDING_MAX
    }

    /// Queues a request. A later [`Driver::drain`] returns its completion.
    ///
    /// # Errors
    /// The request was refused; see [`SubmitError`].
    pub fn submit(&self, request: DiskRequest) -> Result<(), SubmitError> {
        if !self.is_alive() {
            return Err(SubmitError::Dead);
        }
        let one_more = |count| (count < OUTSTANDING_MAX).then_some(count + 1);
        let outstanding = &self.shared.outstanding;
        if outstanding.fetch_update(Ordering::AcqRel, Ordering::Relaxed, one_more).is_err() {
            return Err(SubmitError::Full);
        }
        let plain = self.info.engine == EngineKind::Plain;
        let inbox = match (&request.op, request.lane) {
            (DiskOp::Read { .. }, _) if plain => &self.shared.reads,
            (DiskOp::Read { .. }, _) | (_, Lane::Log) => &self.shared.log,
            (_, Lane::Background) => &self.shared.background,
        };
        assert!(inbox.push(request).is_ok(), "an inbox of {OUTSTANDING_MAX} requests is full (D4)");
        Ok(())
    }

    /// Appends the completions that have arrived to `completions`.
    pub fn drain(&self, completions: &mut Vec<DiskCompletion>) {
        for _ in 0..OUTSTANDING_MAX {
            let Some(completion) = self.shared.outbox.pop() else { return };
            completions.push(completion);
            let before = self.shared.outstanding.fetch_sub(1, Ordering::AcqRel);
            assert!(before > 0, "a completion came for no request");
        }
    }

    /// Whether [`Driver::drain`] would return a completion.
    #[must_use]
    pub fn has_completions(&self) -> bool {
        !self.shared.outbox.is_empty()
    }

    /// Whether all threads are still running. Once this is `false`, outstanding requests may never complete,
    /// so the server must halt the role.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        !self.shared.dead.load(Ordering::Acquire)
    }

    /// Whether a write is waiting because the file system has no space for it.
    #[must_use]
    pub fn is_waiting_for_space(&self) -> bool {
        self.shared.waiting_for_space.load(Ordering::Relaxed) > 0
    }

    /// The engine and barrier in use.
    #[must_use]
    pub const fn info(&self) -> &DriverInfo {
        &self.info
    }

    /// The current counters.
    #[must_use]
    pub fn stats(&self) -> DriverStats {
        let counters = &self.shared.counters;
        DriverStats {
            flushes: counters.flushes.load(Ordering::Relaxed),
            writes: counters.writes.load(Ordering::Relaxed),
            bytes_written: counters.bytes_written.load(Ordering::Relaxed)
                + self.shared.directory.zeros_bytes(),
            reads: counters.reads.load(Ordering::Relaxed),
            bytes_read: counters.bytes_read.load(Ordering::Relaxed),
            log: LogLaneStats {
                flushes: counters.log_flushes.load(Ordering::Relaxed),
                kernel_writes: counters.log_kernel_writes.load(Ordering::Relaxed),
                bytes_written: counters.log_bytes_written.load(Ordering::Relaxed),
            },
        }
    }

    /// Replaces the descriptor of `file` with `fd`, so that tests can inject failures.
    #[cfg(test)]
    pub(super) fn replace_fd(&self, file: common::disk::File, fd: std::os::fd::OwnedFd) {
        self.shared.directory.replace_fd(file, fd);
    }

    /// Only the thread that creates a ring may use it, so the log thread chooses the engine and reports back.
    fn start_log_thread(&mut self, options: &Options) -> Result<DriverInfo, OpenError> {
        let (report, reported) = sync_channel(1);
        let options = options.clone();
        self.start("disk-log", move |shared| {
            let chosen = Engine::choose(options.engine, Ring::new);
            let (mut engine, engine_reason) = match chosen {
                Ok(chosen) => chosen,
                Err(error) => {
                    let _ = report.send(Err(error));
                    return;
                }
            };
            let (barrier, probe, barrier_reason) =
                choose_barrier(&options, &mut engine, &shared.directory);
            let info = DriverInfo {
                engine: engine.kind(),
                barrier,
                direct: shared.directory.is_direct(),
                probe,
                reason: format!("{engine_reason}; {barrier_reason}"),
            };
            // The send fails only if the opening thread is gone, and then the inbox is closed too.
            let _ = report.send(Ok(info));
            LogThread::new(Arc::clone(shared), engine, barrier).run();
        })?;
        reported.recv().unwrap_or_else(|_| {
            let source = io::Error::other("the log thread died");
            Err(OpenError::Io { call: "start the log thread", source })
        })
    }

    fn start(
        &mut self,
        name: &str,
        run: impl FnOnce(&Arc<Shared>) + Send + 'static,
    ) -> Result<(), OpenError> {
        let shared = Arc::clone(&self.shared);
        let thread = thread::Builder::new()
            .name(name.into())
            .spawn(move || {
                let _panic_guard = PanicGuard(&shared);
                run(&shared);
            })
            .map_err(|source| OpenError::Io { call: "start a thread", source })?;
        self.threads.push(thread);
        Ok(())
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        for inbox in [&self.shared.log, &self.shared.background, &self.shared.reads] {
            inbox.close();
        }
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("a thread of the disk driver had panicked");
            }
        }
    }
}

/// Marks the driver as dead and wakes the server if its thread panics.
struct PanicGuard<'a>(&'a Shared);

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            self.0.dead.store(true, Ordering::Release);
            self.0.outbox.wake();
        }
    }
}
