//! The log disk as the host's loop sees it: the driver, and the requests that it has no room for yet.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use common::Halt;
use common::disk::{DiskCompletion, DiskRequest};
use logserver::driver::{Driver, Options};
use tokio::sync::Notify;

/// Requests that wait for room in the driver: far more than the roles make at once.
const WAITING_REQUESTS_MAX: usize = 65_536;

pub(super) struct Disk {
    driver: Driver,
    wake: Arc<Notify>,
    waiting: VecDeque<DiskRequest>,
}

impl Disk {
    /// Opens and locks a log directory.
    pub(super) fn open(log: &Path, options: &Options) -> Result<Self> {
        let wake = Arc::new(Notify::new());
        let notifier = Arc::clone(&wake);
        let driver = Driver::open(log, options, Arc::new(move || notifier.notify_one()))?;
        Ok(Self { driver, wake, waiting: VecDeque::new() })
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
    pub(super) fn drain(&mut self, completions: &mut Vec<DiskCompletion>) -> Result<(), Halt> {
        self.driver.drain(completions);
        self.submit_waiting()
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
