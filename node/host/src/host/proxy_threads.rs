//! The threads that run the jobs of busy proxies. Each proxy has at most one job, which bounds the channels.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, mpsc};
use std::{io, thread};

use common::Knobs;
use node::ProxyJob;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

/// The load from which a proxy leaves the main thread: 32 small requests, or fewer large ones.
pub(super) const JOB_BYTES_MIN: u64 = 128 << 10;

/// The threads end when this is dropped.
pub(super) struct ProxyThreads {
    jobs: Vec<mpsc::Sender<Box<ProxyJob>>>,
    finished: mpsc::Receiver<thread::Result<Box<ProxyJob>>>,
    wake: Arc<Notify>,
    running_count: usize,
    job_count: u64,
}

impl ProxyThreads {
    pub(super) fn start(count: usize, knobs: &Knobs) -> io::Result<Self> {
        let ((finish, finished), wake) = (mpsc::channel(), Arc::new(Notify::new()));
        let spawn = |index| {
            let (sender, jobs) = mpsc::channel::<Box<ProxyJob>>();
            let (finish, wake, knobs) = (finish.clone(), Arc::clone(&wake), knobs.clone());
            thread::Builder::new().name(format!("proxy-{index}")).spawn(move || {
                for mut job in jobs {
                    // A failed assertion must end the node, as on the main thread.
                    let ran = catch_unwind(AssertUnwindSafe(|| job.run(&knobs)));
                    let _host_has_ended = finish.send(ran.map(|()| job));
                    wake.notify_one();
                }
            })?;
            Ok(sender)
        };
        let jobs = (0..count).map(spawn).collect::<io::Result<_>>()?;
        Ok(Self { jobs, finished, wake, running_count: 0, job_count: 0 })
    }

    pub(super) const fn count(&self) -> usize {
        self.jobs.len()
    }

    pub(super) const fn is_running(&self) -> bool {
        self.running_count > 0
    }

    /// Waits until there may be a finished job.
    pub(super) fn finished(&self) -> Notified<'_> {
        self.wake.notified()
    }

    pub(super) fn try_take(&mut self) -> Option<Box<ProxyJob>> {
        let result = self.is_running().then(|| self.finished.try_recv())?.ok()?;
        Some(self.finish(result))
    }

    /// Blocks for a running job. A job does no I/O, so this takes no longer than running it here.
    pub(super) fn take(&mut self) -> Option<Box<ProxyJob>> {
        let result = self.is_running().then(|| self.finished.recv())?;
        Some(self.finish(result.expect("a thread outlives its channel")))
    }

    fn finish(&mut self, result: thread::Result<Box<ProxyJob>>) -> Box<ProxyJob> {
        self.running_count -= 1;
        result.unwrap_or_else(|panic| resume_unwind(panic))
    }

    pub(super) const fn report(&self) -> status::ProxyThreads {
        status::ProxyThreads { threads: self.count(), jobs: self.job_count }
    }

    pub(super) fn submit(&mut self, job: Box<ProxyJob>) {
        (self.running_count, self.job_count) = (self.running_count + 1, self.job_count + 1);
        let thread = &self.jobs[usize::from(job.index()) % self.jobs.len()];
        thread.send(job).expect("a thread outlives its channel");
    }
}
