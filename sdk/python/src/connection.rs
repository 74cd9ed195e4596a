//! A connection's I/O thread, and what happens to its objects on `close` and after `fork`.

use std::sync::Arc;
use std::{io, process, thread};

use tokio::runtime;
use tokio::sync::{Mutex, OwnedMutexGuard, watch};

use crate::call::{Call, Value};
use crate::convert::{Failure, Result};

/// The thread runs until this is closed or dropped.
pub(crate) struct Connection {
    pub(crate) is_blocking: bool,
    pid: u32,
    runtime: watch::Sender<Option<runtime::Handle>>,
}

/// An object of the Rust client, usable while its connection is open and only in the same process.
pub(crate) struct Handle<T>(Option<(T, Arc<Connection>)>);

/// An object that serves one call at a time. Any thread can close it, which fails the waiting calls.
pub(crate) struct Exclusive<T> {
    name: &'static str,
    slot: Handle<watch::Sender<Option<Arc<Mutex<T>>>>>,
}

impl Connection {
    pub(crate) fn start(is_blocking: bool) -> io::Result<Arc<Self>> {
        let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
        let (sender, mut closed) = watch::channel(Some(runtime.handle().clone()));
        thread::Builder::new()
            .name("millrace".into())
            .spawn(move || runtime.block_on(closed.changed()))?;
        Ok(Arc::new(Self { is_blocking, pid: process::id(), runtime: sender }))
    }

    pub(crate) fn handle<T>(self: &Arc<Self>, value: T) -> Handle<T> {
        Handle(Some((value, self.clone())))
    }

    pub(crate) fn exclusive<T>(self: &Arc<Self>, name: &'static str, value: T) -> Exclusive<T> {
        Exclusive { name, slot: self.handle(watch::Sender::new(Some(Arc::new(value.into())))) }
    }

    /// Runs `work` in the runtime's context. The borrow holds off `close`: timers panic once it has stopped.
    pub(crate) fn enter<T>(&self, work: impl FnOnce() -> T) -> Result<T> {
        let runtime = self.runtime.borrow();
        let _context = runtime.as_ref().ok_or(Failure::Closed("connection"))?.enter();
        Ok(work())
    }

    pub(crate) fn until_closed<T, F: Future<Output = Result<T>>>(
        &self,
        future: F,
    ) -> impl Future<Output = Result<T>> + use<T, F> {
        until_closed("connection", self.runtime.subscribe(), future)
    }

    pub(crate) fn close(&self) {
        if !self.is_inherited() {
            self.runtime.send_replace(None);
        }
    }

    fn is_inherited(&self) -> bool {
        self.pid != process::id()
    }
}

impl<T> Handle<T> {
    /// Starts a call on a clone of the object.
    pub(crate) fn call<V: Value, F>(&self, start: impl FnOnce(T) -> F) -> Result<Call>
    where
        T: Clone,
        F: Future<Output = Result<V>> + Send + 'static,
    {
        Ok(Call::new(self.connection(), start(self.get()?.clone())))
    }

    pub(crate) fn get(&self) -> Result<&T> {
        let value = self.in_process()?;
        self.connection().enter(|| value)
    }

    /// The object, even if the connection is closed.
    pub(crate) fn in_process(&self) -> Result<&T> {
        let (value, connection) = self.parts();
        if connection.is_inherited() { Err(Failure::Forked) } else { Ok(value) }
    }

    pub(crate) fn connection(&self) -> &Arc<Connection> {
        &self.parts().1
    }

    fn parts(&self) -> &(T, Arc<Connection>) {
        self.0.as_ref().expect("only drop takes them")
    }
}

impl<T> Drop for Handle<T> {
    fn drop(&mut self) {
        // A destructor could wait for a lock whose owner did not survive the fork.
        if self.connection().is_inherited() {
            std::mem::forget(self.0.take());
        }
    }
}

impl<T: Send + 'static> Exclusive<T> {
    pub(crate) fn call<V: Value, F>(
        &self,
        start: impl FnOnce(OwnedMutexGuard<T>) -> F + Send + 'static,
    ) -> Result<Call>
    where
        F: Future<Output = Result<V>> + Send + 'static,
    {
        Ok(Call::new(self.connection(), self.locked(start)?))
    }

    pub(crate) fn locked<V, F: Future<Output = Result<V>>, S: FnOnce(OwnedMutexGuard<T>) -> F>(
        &self,
        start: S,
    ) -> Result<impl Future<Output = Result<V>> + use<T, V, F, S>> {
        let slot = self.slot.get()?.subscribe();
        let value = slot.borrow().clone().ok_or(Failure::Closed(self.name))?;
        Ok(until_closed(self.name, slot, async { start(value.lock_owned().await).await }))
    }

    pub(crate) fn connection(&self) -> &Arc<Connection> {
        self.slot.connection()
    }

    pub(crate) fn close(&self) {
        if let Ok(slot) = self.slot.in_process() {
            slot.send_replace(None);
        }
    }
}

/// A slot changes only by being emptied.
async fn until_closed<S, T>(
    name: &'static str,
    mut slot: watch::Receiver<S>,
    future: impl Future<Output = Result<T>>,
) -> Result<T> {
    tokio::select! {
        biased;
        result = future => result,
        _ = slot.changed() => Err(Failure::Closed(name)),
    }
}
