//! Rust futures, polled by a Python thread or an asyncio loop with the GIL released.
//!
//! A future makes progress only while its caller polls it. Cancelling a call is therefore dropping the
//! future, with the guarantees that the Rust client gives for that.

use std::io::{Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;

use crate::connection::{Connection, Handle};
use crate::convert::{Failure, Result};

/// The longest delay of a signal handler during a blocking call.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(50);

/// A result that becomes a Python object once the GIL is held.
type Output = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

/// What a call can return.
pub(crate) trait Value: for<'py> IntoPyObject<'py> + Send + 'static {}

impl<T: for<'py> IntoPyObject<'py> + Send + 'static> Value for T {}

#[pyclass(frozen, generic, module = "millrace._native")]
pub(crate) struct Call(Handle<Mutex<Option<BoxFuture<'static, Result<Output>>>>>);

/// Tells an event loop, through a socket, which of its calls to poll again.
#[pyclass(frozen, module = "millrace._native")]
pub(crate) struct Notifier(Arc<Wakeups>);

struct Wakeups {
    /// The socket holds one byte exactly while this is not empty.
    tokens: Mutex<Vec<u64>>,
    reader: UnixStream,
    writer: UnixStream,
}

enum Waiter {
    Thread(Thread),
    Task(Arc<Wakeups>, u64),
}

#[pymethods]
impl Call {
    #[getter]
    fn is_blocking(&self) -> bool {
        self.0.connection().is_blocking
    }

    fn wait(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let waker = Arc::new(Waiter::Thread(thread::current())).into();
        loop {
            // Before polling, so that an interrupted wait has not consumed its result.
            py.check_signals()?;
            let polled = py.detach(|| {
                let polled = self.poll_with(&waker);
                if polled.is_pending() {
                    thread::park_timeout(SIGNAL_INTERVAL);
                }
                polled
            });
            if let Poll::Ready(output) = polled {
                return output?(py);
            }
        }
    }

    fn poll(
        &self,
        py: Python<'_>,
        notifier: &Notifier,
        token: u64,
    ) -> PyResult<Option<(Py<PyAny>,)>> {
        let waker = Arc::new(Waiter::Task(notifier.0.clone(), token)).into();
        match py.detach(|| self.poll_with(&waker)) {
            Poll::Ready(output) => Ok(Some((output?(py)?,))),
            Poll::Pending => Ok(None),
        }
    }

    fn cancel(&self) {
        if let Ok(future) = self.0.in_process() {
            *lock(future) = None;
        }
    }
}

impl Call {
    pub(crate) fn new<T: Value>(
        connection: &Arc<Connection>,
        future: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Self {
        let future = connection
            .until_closed(future)
            .map(|result| result.map(|value| -> Output { Box::new(|py| value.into_py_any(py)) }));
        Self(connection.handle(Mutex::new(Some(future.boxed()))))
    }

    fn poll_with(&self, waker: &Waker) -> Poll<Result<Output>> {
        let mut future = lock(self.0.in_process()?);
        let future = future.as_mut().ok_or(Failure::Closed("call"))?;
        self.0.connection().enter(|| future.poll_unpin(&mut Context::from_waker(waker)))?
    }
}

#[pymethods]
impl Notifier {
    #[new]
    fn new() -> PyResult<Self> {
        let (reader, writer) = UnixStream::pair()?;
        Ok(Self(Arc::new(Wakeups { tokens: Mutex::default(), reader, writer })))
    }

    fn fileno(&self) -> RawFd {
        self.0.reader.as_raw_fd()
    }

    fn take(&self) -> PyResult<Vec<u64>> {
        let mut tokens = lock(&self.0.tokens);
        if !tokens.is_empty() {
            (&self.0.reader).read_exact(&mut [0])?;
        }
        Ok(std::mem::take(&mut tokens))
    }
}

impl Wake for Waiter {
    fn wake(self: Arc<Self>) {
        match &*self {
            Self::Thread(thread) => thread.unpark(),
            Self::Task(wakeups, token) => {
                let mut tokens = lock(&wakeups.tokens);
                if tokens.is_empty() {
                    (&wakeups.writer).write_all(&[0]).expect("the socket is open and empty");
                }
                tokens.push(*token);
            }
        }
    }
}

/// A panic reaches Python as an exception, and cleaning up after it must not raise another.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
