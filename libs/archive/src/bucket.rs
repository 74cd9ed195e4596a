//! What the archive needs from its shell.

use core::ops::Range;
use core::time::Duration;
use std::rc::Rc;

use bytes::Bytes;
use common::WallTime;
use futures_util::future::LocalBoxFuture;

use crate::Result;

/// Named objects. Reads and listings see every write that has completed.
///
/// A request that fails may still take effect, also much later. Every request must end within a bounded time.
pub trait Bucket {
    /// Reads an object, or a part of it. `None` if it does not exist.
    fn read(
        &self,
        name: String,
        range: Option<Range<u64>>,
    ) -> LocalBoxFuture<'static, Result<Option<Bytes>>>;

    /// Creates an object, or succeeds without a change if it exists.
    fn create(&self, name: String, bytes: Bytes) -> LocalBoxFuture<'static, Result<()>>;

    /// The full names of the objects and folders directly in a folder.
    fn list(&self, folder: String) -> LocalBoxFuture<'static, Result<Vec<String>>>;

    /// Deletes those of the objects that exist.
    fn delete(&self, names: Vec<String>) -> LocalBoxFuture<'static, Result<()>>;

    /// Where it is, in a form that [`Bucket::open`] accepts on any node.
    fn location(&self) -> String;

    /// Another location, with the same credentials.
    fn open(&self, location: &str) -> Result<Rc<dyn Bucket>>;
}

/// Clocks and randomness.
pub trait Runtime {
    /// A monotonic time.
    fn now(&self) -> Duration;

    /// The wall clock.
    fn wall(&self) -> WallTime;

    /// A number that no other process draws.
    fn random(&self) -> u64;
}
