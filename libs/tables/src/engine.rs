//! What the server needs from an embedded engine. Damage is reported as `internal`.

use bytes::Bytes;
use client::Error;
use common::StreamId;

/// Keys with their values.
pub type Entries<'a> = Box<dyn Iterator<Item = Result<(Bytes, Bytes), Error>> + 'a>;

/// The engines of all tables.
pub trait Store {
    /// The tables that have files.
    fn tables(&self) -> Vec<StreamId>;
    /// Opens a table's engine as of one of its flushes, or an empty one.
    fn open(&self, table: StreamId) -> Result<Box<dyn Engine>, Error>;
    /// Deletes the files of a table that is not open.
    fn remove(&self, table: StreamId);
}

/// One ordered map.
pub trait Engine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error>;
    /// The entries in `begin..end`.
    fn range(&self, begin: Vec<u8>, end: Vec<u8>, is_reverse: bool) -> Entries<'_>;
    /// `None` deletes the key.
    fn write(&mut self, key: &[u8], value: Option<&[u8]>);
    /// Deletes everything. A crash leaves nothing, or the last flush.
    fn clear(&mut self) -> Result<(), Error>;
    /// Starts to persist all writes so far, atomically.
    fn flush(&mut self);
    /// Continues background work, and returns whether it keeps up with the writes.
    fn poll(&mut self) -> Result<bool, Error>;
}
