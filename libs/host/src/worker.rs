//! A thread that runs one future on a runtime of its own.

use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result};
use client::{Client, ConnectOptions};
use millrace_client::{Database, Limits};
use tokio::sync::oneshot;

const CONNECT_RETRY: Duration = Duration::from_secs(1);

/// Dropping it drops the future and its tasks, and waits for the thread.
pub(crate) struct Worker(Option<(oneshot::Sender<()>, JoinHandle<()>)>);

impl Worker {
    pub(crate) fn start(name: &str, work: impl AsyncFnOnce() + Send + 'static) -> Result<Self> {
        let (stop, stopped) = oneshot::channel();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            tokio::task::LocalSet::new().block_on(&runtime, async {
                tokio::select! {
                    biased;
                    _ = stopped => {}
                    () = work() => {}
                }
            });
            runtime.shutdown_background();
        });
        Ok(Self(Some((stop, thread.with_context(|| format!("starting the {name} thread"))?))))
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let Some((stop, thread)) = self.0.take() else { return };
        drop(stop);
        // A panic has been printed by then.
        let _ended = thread.join();
    }
}

/// Connects to the node's own cluster, however long that takes.
pub(crate) async fn connect(cluster: &(Vec<String>, ConnectOptions), limits: Limits) -> Database {
    loop {
        let connect = async {
            let client = Client::connect(cluster.0.clone(), cluster.1.clone()).await?;
            anyhow::Ok(Database::on_client(client, limits).await?)
        };
        match connect.await {
            Ok(db) => return db,
            Err(error) => tracing::info!("the node cannot connect to its cluster: {error:#}"),
        }
        tokio::time::sleep(CONNECT_RETRY).await;
    }
}
