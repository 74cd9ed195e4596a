//! Runs the jobs that would delay a shared thread, within a budget of memory.

use std::collections::VecDeque;
use std::panic::resume_unwind;

use common::{Code, Refusal};
use tokio::task::{JoinError, JoinSet};

pub(super) struct Workers<T> {
    threads_max: usize,
    /// For the input of all jobs, and again for the buffers of the running ones, of which the last may exceed
    /// it.
    bytes_max: u64,
    waiting: VecDeque<(Size, Box<dyn FnOnce() -> T + Send>)>,
    running: JoinSet<(Size, T)>,
    used: Size,
}

/// The memory of a job.
#[derive(Clone, Copy, Default)]
pub(super) struct Size {
    pub(super) input_bytes: u64,
    /// What it allocates while it runs.
    pub(super) buffer_bytes: u64,
}

impl<T: Send + 'static> Workers<T> {
    pub(super) fn new(bytes_max: u64) -> Self {
        let core_count = std::thread::available_parallelism().map_or(1, usize::from);
        // With one, a request at the limit would delay all others.
        Self::with_threads((core_count / 2).max(2), bytes_max)
    }

    pub(super) fn with_threads(threads_max: usize, bytes_max: u64) -> Self {
        Self {
            threads_max,
            bytes_max,
            waiting: VecDeque::new(),
            running: JoinSet::new(),
            used: Size::default(),
        }
    }

    pub(super) const fn threads_max(&self) -> usize {
        self.threads_max
    }

    pub(super) fn is_running(&self) -> bool {
        !self.running.is_empty()
    }

    /// A lone job may have any size.
    pub(super) fn check_room(&self, size: Size) -> Result<(), Refusal> {
        let (used, max) = (self.used.input_bytes, self.bytes_max);
        if used == 0 || used + size.input_bytes <= max {
            return Ok(());
        }
        let detail = format!(
            "large messages of {used} bytes wait for a worker; their share of proxy_bytes_max is {max}"
        );
        Err(Refusal::new(Code::Overloaded, detail))
    }

    pub(super) fn submit(&mut self, size: Size, job: impl FnOnce() -> T + Send + 'static) {
        self.used.input_bytes += size.input_bytes;
        self.waiting.push_back((size, Box::new(job)));
        self.start_waiting();
    }

    /// `None` while nothing runs.
    pub(super) async fn next(&mut self) -> Option<T> {
        let done = self.running.join_next().await?;
        Some(self.finish(done))
    }

    pub(super) fn try_next(&mut self) -> Option<T> {
        let done = self.running.try_join_next()?;
        Some(self.finish(done))
    }

    fn finish(&mut self, done: Result<(Size, T), JoinError>) -> T {
        // A failed assertion must end the node, as on the main thread.
        let (size, result) = done.unwrap_or_else(|error| resume_unwind(error.into_panic()));
        self.used.input_bytes -= size.input_bytes;
        self.used.buffer_bytes -= size.buffer_bytes;
        self.start_waiting();
        result
    }

    fn start_waiting(&mut self) {
        while self.running.len() < self.threads_max {
            let has_room = self.used.buffer_bytes < self.bytes_max;
            let first =
                self.waiting.iter().position(|(size, _)| has_room || size.buffer_bytes == 0);
            let Some((size, job)) = first.and_then(|index| self.waiting.remove(index)) else {
                return;
            };
            self.used.buffer_bytes += size.buffer_bytes;
            self.running.spawn_blocking(move || (size, job()));
        }
    }
}

#[tokio::test]
async fn a_job_waits_for_its_buffers_and_lets_those_without_any_pass() {
    let mut workers = Workers::new(100);
    let size = |buffer_bytes| Size { input_bytes: 30, buffer_bytes };
    let (release, released) = std::sync::mpsc::channel();
    workers.submit(size(100), move || released.recv().unwrap());
    workers.submit(size(1), || "second");
    workers.submit(size(0), || "third");
    assert_eq!(workers.check_room(size(0)).unwrap_err().code(), Code::Overloaded);
    assert_eq!(workers.next().await, Some("third"));
    assert_eq!(workers.check_room(size(0)), Ok(()));
    assert_eq!(workers.running.len(), 1);
    release.send("first").unwrap();
    for expected in [Some("first"), Some("second"), None] {
        assert_eq!(workers.next().await, expected);
    }
}
