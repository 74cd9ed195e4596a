//! Names the seed of a run that blocks its thread. Virtual time stands still then, so no time limit ends it.

use core::time::Duration;
use std::io::Write as _;
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::thread;

use crate::environment::assignments;

const PATIENCE: Duration = Duration::from_secs(60);

/// Its thread ends when it is dropped.
pub(crate) struct Watchdog(SyncSender<u64>);

impl Watchdog {
    pub(crate) fn start() -> Self {
        let (sender, seeds) = mpsc::sync_channel(16);
        let test = thread::current().name().unwrap_or("a test").to_owned();
        thread::spawn(move || {
            let mut current = None;
            loop {
                match (seeds.recv_timeout(PATIENCE), current.take()) {
                    (Ok(seed), _) => current = Some(seed),
                    (Err(RecvTimeoutError::Disconnected), _) => return,
                    (Err(RecvTimeoutError::Timeout), None) => {}
                    (Err(RecvTimeoutError::Timeout), Some(seed)) => warn(&format!(
                        "{test}: seed {seed} has run for {PATIENCE:?} of real time, and may block \
                         or loop without an await; replay it with {}",
                        assignments(seed, None)
                    )),
                }
            }
        });
        Self(sender)
    }

    pub(crate) fn begin_run(&self, seed: u64) {
        self.0.send(seed).expect("the watchdog runs until it is dropped");
    }
}

/// Bypasses the test runner, which shows what it has captured only after a test has failed.
pub(crate) fn warn(line: &str) {
    let _closed = writeln!(std::io::stderr(), "{line}");
}
