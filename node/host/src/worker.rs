//! A thread that runs one future on a runtime of its own.

use std::thread::JoinHandle;

use anyhow::{Context, Result};
use futures_util::future::LocalBoxFuture;
use tokio::sync::oneshot;

/// Dropping it drops the future and its tasks, and waits for the thread.
pub(crate) struct Worker(Option<(oneshot::Sender<()>, JoinHandle<()>)>);

impl Worker {
    pub(crate) fn start(name: &str, work: impl AsyncFnOnce() + Send + 'static) -> Result<Self> {
        Self::start_boxed(name, Box::new(|| Box::pin(async move { work().await })))
    }

    /// Not generic, so the thread and its runtime are compiled once.
    fn start_boxed(
        name: &str,
        work: Box<dyn FnOnce() -> LocalBoxFuture<'static, ()> + Send>,
    ) -> Result<Self> {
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
