//! The log disk as the host's loop sees it: the driver, and the requests that it has no room for yet.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use common::Halt;
use common::disk::{DiskCompletion, DiskRequest};
use logserver::driver::{Driver, Options};
use status::Status;
use tokio::sync::Notify;

/// Requests that wait for room in the driver: far more than the roles make at once.
const WAITING_REQUESTS_MAX: usize = 65_536;
/// Measuring the free space lists all files.
const MEASUREMENT_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct Disk {
    driver: Driver,
    wake: Arc<Notify>,
    waiting: VecDeque<DiskRequest>,
    /// Newest first.
    completions: Vec<DiskCompletion>,
    measured_at: Instant,
}

impl Disk {
    /// Opens and locks a log directory.
    pub(super) fn open(log: &Path, options: &Options) -> Result<Self> {
        let wake = Arc::new(Notify::new());
        let notifier = Arc::clone(&wake);
        let driver = Driver::open(log, options, Arc::new(move || notifier.notify_one()))?;
        Ok(Self {
            driver,
            wake,
            waiting: VecDeque::new(),
            completions: Vec::new(),
            measured_at: Instant::now(),
        })
    }

    pub(super) fn take_measurement_due(&mut self, now: Instant) -> bool {
        let is_due = now >= self.measured_at + MEASUREMENT_INTERVAL;
        if is_due {
            self.measured_at = now;
        }
        is_due
    }

    pub(super) const fn driver(&self) -> &Driver {
        &self.driver
    }

    /// Requests reach the driver in the order of these calls.
    pub(super) fn submit(&mut self, request: DiskRequest) -> Result<(), Halt> {
        self.waiting.push_back(request);
        self.submit_waiting()
    }

    /// Waits until there may be completions.
    pub(super) async fn completed(&self) {
        self.wake.notified().await;
    }

    /// Takes the completions, and submits the requests for which that makes room.
    pub(super) fn drain(&mut self) -> Result<(), Halt> {
        assert!(self.completions.is_empty(), "earlier completions were not handled");
        self.driver.drain(&mut self.completions);
        self.completions.reverse();
        self.submit_waiting()
    }

    /// The oldest completion of the last [`Disk::drain`].
    pub(super) fn next_completion(&mut self) -> Option<DiskCompletion> {
        self.completions.pop()
    }

    pub(super) fn check_alive(&self) -> Result<(), Halt> {
        if self.driver.is_alive() {
            return Ok(());
        }
        Err(Halt {
            reason: "disk_driver_ended",
            detail: "a disk I/O thread has stopped".to_owned(),
        })
    }

    pub(super) fn report(&self, status: &mut Status) {
        let stats = self.driver.stats();
        let disk = &mut status.disk;
        disk.engine = self.driver.info().to_string();
        disk.flushes = stats.flushes;
        disk.writes = stats.writes;
        disk.bytes_written = stats.bytes_written;
        disk.reads = stats.reads;
        disk.bytes_read = stats.bytes_read;
        disk.log.flushes = stats.log.flushes;
        disk.log.kernel_writes = stats.log.kernel_writes;
        disk.log.bytes_written = stats.log.bytes_written;
    }

    fn submit_waiting(&mut self) -> Result<(), Halt> {
        let refused = |detail| Halt { reason: "disk_driver_refused", detail };
        while self.driver.has_room() {
            let Some(request) = self.waiting.pop_front() else { return Ok(()) };
            self.driver.submit(request).map_err(|error| refused(error.to_string()))?;
        }
        if self.waiting.len() > WAITING_REQUESTS_MAX {
            return Err(refused(format!("{} requests wait for the disk", self.waiting.len())));
        }
        Ok(())
    }
}
