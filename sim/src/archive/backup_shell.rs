//! The faulty bucket and a process's executor, as the shell of backups.
//!
//! A shell must be `Send`, so it passes its work to a task of the process.

use core::time::Duration;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, Mutex};

use archive::Bucket;
use async_trait::async_trait;
use backup::internal::{Creation, Shell, Target};
use backup::{Error, ErrorKind};
use bytes::Bytes;
use common::{Prng, WallTime};
use futures_channel::{mpsc, oneshot};
use futures_util::future::{BoxFuture, LocalBoxFuture, ready};
use futures_util::{FutureExt, StreamExt};
use millrace_client::Clock;

use super::bucket::Connection;
use crate::tasks::{Executor, VirtualClock};

/// Few enough that outages and faults also interrupt backups.
const ATTEMPTS_MAX: u32 = 3;

type Result<T> = core::result::Result<T, Error>;
type Job = Box<dyn FnOnce(&Connection, &Executor) + Send>;

#[derive(Clone)]
struct SimShell {
    jobs: mpsc::UnboundedSender<Job>,
    clock: VirtualClock,
    prng: Arc<Mutex<Prng>>,
    object_bytes: usize,
    attempts_max: u32,
}

pub(super) fn start(
    connection: Connection,
    executor: &Rc<Executor>,
    object_bytes: usize,
) -> Target {
    let (jobs, queue) = mpsc::unbounded();
    let shared = executor.clone();
    executor.spawn(Box::pin(queue.for_each(move |job: Job| {
        job(&connection, &shared);
        ready(())
    })));
    let prng = Arc::new(Prng::new(executor.random()).into());
    Arc::new(SimShell {
        jobs,
        clock: executor.clock.clone(),
        prng,
        object_bytes,
        attempts_max: ATTEMPTS_MAX,
    })
}

impl SimShell {
    fn send(&self, job: impl FnOnce(&Connection, &Executor) + Send + 'static) {
        self.jobs.unbounded_send(Box::new(job)).expect("the process is running");
    }

    async fn request<T: Send + 'static>(
        &self,
        name: &str,
        request: impl FnOnce(&Connection, String) -> LocalBoxFuture<'static, archive::Result<T>>
        + Clone
        + Send
        + 'static,
    ) -> Result<T> {
        for _ in 0..self.attempts_max {
            let (sender, response) = oneshot::channel();
            let request = request.clone();
            let name = name.to_owned();
            self.send(move |connection, executor| {
                executor.spawn(Box::pin(
                    request(connection, name).map(|result| drop(sender.send(result))),
                ));
            });
            if let Ok(Ok(response)) = response.await {
                return Ok(response);
            }
        }
        Err(Error::Backup(ErrorKind::Store, format!("{name}: no response")))
    }
}

#[async_trait]
impl Shell for SimShell {
    fn locate(&self, name: &str) -> String {
        name.to_owned()
    }

    fn object_bytes(&self) -> usize {
        self.object_bytes
    }

    fn without_retries(&self) -> Target {
        Arc::new(Self { attempts_max: 1, ..self.clone() })
    }

    fn protect(&self, _: &str) -> Result<()> {
        Ok(())
    }

    async fn read(&self, name: &str, _: u64) -> Result<Bytes> {
        let found = self.request(name, |connection, name| connection.read(name, None)).await?;
        found.ok_or_else(|| Error::Backup(ErrorKind::Missing, format!("{name} does not exist")))
    }

    async fn write(&self, name: &str, parts: Vec<Bytes>) -> Result<()> {
        let bytes = Bytes::from(parts.concat());
        self.request(name, |connection, name| connection.replace(&name, bytes)).await
    }

    async fn write_new(&self, name: &str, bytes: Bytes) -> Result<Creation> {
        self.request(name, |connection, name| connection.create_new(&name, bytes)).await
    }

    async fn list(&self, folder: &str) -> Result<BTreeMap<String, u64>> {
        self.request(folder, Connection::sizes).await
    }

    async fn folders(&self, parent: &str) -> Result<Vec<String>> {
        self.request(parent, Connection::list).await
    }

    async fn delete_in(
        &self,
        folder: &str,
        keep: &(dyn for<'a> Fn(&'a str) -> bool + Sync),
    ) -> Result<()> {
        let names = Vec::from_iter(self.list(folder).await?.into_keys().filter(|name| !keep(name)));
        self.request(folder, |connection, _| connection.delete(names)).await
    }

    async fn wall(&self) -> WallTime {
        let (sender, wall) = oneshot::channel();
        self.send(|_, executor| sender.send(executor.wall()).unwrap_or_default());
        wall.await.expect("the process is running")
    }

    async fn sleep(&self, duration: Duration) {
        self.clock.sleep(duration).await;
    }

    fn random(&self) -> u64 {
        self.prng.lock().expect("nothing panics with the lock").next()
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.send(|_, executor| executor.spawn(task));
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        self.send(|_, _| work());
    }
}
