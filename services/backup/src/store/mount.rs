//! Runs the requests to a directory on threads of their own. A system call on a hung mount cannot be
//! cancelled, so its thread is abandoned. A Tokio runtime would wait for its blocking threads when it ends.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

/// Including abandoned ones. Further requests wait, within their time limits.
const THREADS_MAX: usize = 64;

#[derive(Clone)]
pub(crate) struct Threads(Arc<Semaphore>);

struct Unpark(Thread);

impl Threads {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Semaphore::new(THREADS_MAX)))
    }

    /// `request` runs outside a Tokio runtime, where `object_store` makes its system calls directly.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        limit: Duration,
        request: impl AsyncFnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let run = async {
            let permit = self.0.clone().acquire_owned().await.map_err(io::Error::other)?;
            let (sender, result) = oneshot::channel();
            thread::Builder::new().name("archive files".to_owned()).spawn(move || {
                let _abandoned = sender.send(block_on(request()));
                drop(permit);
            })?;
            result.await.map_err(io::Error::other)
        };
        let late = |_| io::Error::other(format!("timed out after {} s", limit.as_secs()));
        timeout(limit, run).await.map_err(late)?
    }
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => thread::park(),
        }
    }
}

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}
