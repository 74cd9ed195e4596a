//! The driver as its server sees it: open, submit, drain, drop.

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

/// Why a request was not taken. Both are errors of the server, not of its disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum SubmitError {
    /// More than [`OUTSTANDING_MAX`] requests are outstanding.
    #[error("more than {OUTSTANDING_MAX} disk requests are outstanding")]
    Full,
    /// A thread of the driver has panicked.
    #[error("a thread of the disk driver has ended")]
    Dead,
}

/// What a driver has done since it was opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DriverStats {
    /// Barriers: flushes of the device's cache, one for each group of durable writes.
    pub flushes: u64,
    /// Requests to write that went well.
    pub writes: u64,
    /// Bytes written by them, the padding included, and the zeros of new files.
    pub bytes_written: u64,
    /// Requests to read.
    pub reads: u64,
    /// Bytes that they asked for and got.
    pub bytes_read: u64,
    /// The part of the log lane: what commits cost.
    pub log: LogLaneStats,
}

/// What the log lane has done since the driver was opened. Zero-filling and whatever else is done in the
/// background is not in it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LogLaneStats {
    /// Barriers.
    pub flushes: u64,
    /// Writes to the kernel: a request of neighbours' bytes is one of at most 1 MiB.
    pub kernel_writes: u64,
    /// Bytes written by them, the padding included.
    pub bytes_written: u64,
}

/// A log directory, open. Requests go in by [`Driver::submit`]; the waker says when to call
/// [`Driver::drain`].
///
/// Dropping it waits until everything submitted has been carried out.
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
    /// Opens a log directory, which is made if it does not exist, and starts the threads of its driver.
    ///
    /// `waker` is called by those threads after each batch of completions, and once if one of them dies.
    ///
    /// # Errors
    /// When the directory is in use, or the system refuses what is needed.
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

    /// Whether one more request would be taken, for whoever is the only one to submit.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.shared.outstanding.load(Ordering::Acquire) < OUTSTANDING_MAX
    }

    /// Hands a request to the disk; its completion will be among those of a later [`Driver::drain`].
    ///
    /// # Errors
    /// The request was not taken; see [`SubmitError`].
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

    /// Whether [`Driver::drain`] would find something.
    #[must_use]
    pub fn has_completions(&self) -> bool {
        !self.shared.outbox.is_empty()
    }

    /// Whether all threads still run. Once `false`, what is outstanding may never complete: the server must
    /// halt the role.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        !self.shared.dead.load(Ordering::Acquire)
    }

    /// Whether a write is waiting because the file system has no space for it.
    #[must_use]
    pub fn is_waiting_for_space(&self) -> bool {
        self.shared.waiting_for_space.load(Ordering::Relaxed) > 0
    }

    /// What the driver runs on.
    #[must_use]
    pub const fn info(&self) -> &DriverInfo {
        &self.info
    }

    /// What it has done so far.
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

    /// Puts another open file in a file's place, for tests of failures.
    #[cfg(test)]
    pub(super) fn bug(&self, file: common::disk::File, fd: std::os::fd::OwnedFd) {
        self.shared.directory.bug(file, fd);
    }

    /// The ring belongs to the thread that makes it, so the log thread chooses and reports.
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
            // Nobody listens when the opener has gone; then the inbox is closed too.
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
                let _obituary = Obituary(&shared);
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

/// Tells the server when a thread panics.
struct Obituary<'a>(&'a Shared);

impl Drop for Obituary<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            self.0.dead.store(true, Ordering::Release);
            self.0.outbox.wake();
        }
    }
}
