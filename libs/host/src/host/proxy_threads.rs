//! The threads that run the jobs of busy proxies. Each proxy has at most one job, which bounds the channels.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Mutex, mpsc};
use std::{io, thread};

use common::Knobs;
use node::ProxyJob;
use tokio::sync::Notify;

use super::Host;

/// The load from which a proxy leaves the main thread: 32 small requests, or fewer large ones.
pub(super) const JOB_BYTES_MIN: u64 = 128 << 10;

/// The threads end when this is dropped.
pub(super) struct ProxyThreads {
    jobs: Vec<mpsc::Sender<ProxyJob>>,
    /// Never locked. The mutex keeps [`Host`] `Sync`, as it was released.
    finished: Mutex<mpsc::Receiver<thread::Result<ProxyJob>>>,
    wake: Arc<Notify>,
    running_count: usize,
    pub(super) job_count: u64,
}

impl ProxyThreads {
    pub(super) fn start(count: usize, knobs: &Knobs) -> io::Result<Self> {
        let ((finish, finished), wake) = (mpsc::channel(), Arc::new(Notify::new()));
        let spawn = |index| {
            let (sender, jobs) = mpsc::channel::<ProxyJob>();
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
        Ok(Self { jobs, finished: Mutex::new(finished), wake, running_count: 0, job_count: 0 })
    }

    pub(super) const fn count(&self) -> usize {
        self.jobs.len()
    }

    pub(super) const fn is_running(&self) -> bool {
        self.running_count > 0
    }

    /// Waits until there may be a finished job.
    pub(super) async fn finished(&self) {
        self.wake.notified().await;
    }

    fn results(&mut self) -> &mpsc::Receiver<thread::Result<ProxyJob>> {
        self.finished.get_mut().expect("it is never locked")
    }

    fn submit(&mut self, job: ProxyJob) {
        (self.running_count, self.job_count) = (self.running_count + 1, self.job_count + 1);
        let thread = &self.jobs[usize::from(job.index()) % self.jobs.len()];
        thread.send(job).expect("a thread outlives its channel");
    }
}

impl Host {
    pub(super) fn start_proxy_jobs(&mut self) {
        if self.proxy_threads.count() == 0 {
            return;
        }
        if self.node.has_proxy_backlog() {
            self.await_proxy_jobs();
        }
        while let Some(job) = self.with_node(node::Node::take_proxy_job) {
            self.proxy_threads.submit(job);
        }
        self.endpoint.set_busy(self.proxy_threads.is_running());
    }

    pub(super) fn collect_proxy_jobs(&mut self) {
        while self.proxy_threads.is_running()
            && let Ok(job) = self.proxy_threads.results().try_recv()
        {
            self.finish_proxy_job(job);
        }
    }

    /// Blocks until all proxies are back. A job does no I/O, so this takes no longer than running it here.
    pub(super) fn await_proxy_jobs(&mut self) {
        while self.proxy_threads.is_running() {
            let job = self.proxy_threads.results().recv().expect("a thread outlives its channel");
            self.finish_proxy_job(job);
        }
    }

    fn finish_proxy_job(&mut self, job: thread::Result<ProxyJob>) {
        self.proxy_threads.running_count -= 1;
        let job = job.unwrap_or_else(|panic| resume_unwind(panic));
        self.with_node(|node, s| node.finish_proxy_job(s, job));
    }
}
