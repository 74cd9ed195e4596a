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
    /// Opens a table's engine as of one of its writes, or an empty one.
    fn open(&self, table: StreamId) -> Result<Box<dyn Engine>, Error>;
    /// Fails with `disk_full` unless further tables may be loaded. Those that are loaded stay.
    fn check_space(&self) -> Result<(), Error>;
    /// Deletes the files of a table that is not open.
    fn remove(&self, table: StreamId);
}

/// One ordered map.
pub trait Engine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error>;
    /// The entries in `begin..end`. Only one scan may be open.
    fn range(&self, begin: Vec<u8>, end: Vec<u8>, is_reverse: bool) -> Entries<'_>;
    /// Starts to store the writes, atomically; the last of a key counts. Reads may see them at any time from
    /// now on. The engine must be ready.
    fn write(&mut self, writes: Vec<Write>) -> Result<(), Error>;
    /// The entries as they are now. The engine must be ready, and not be cleared before this is dropped.
    fn snapshot(&self) -> Box<dyn Snapshot>;
    /// Deletes everything. A crash leaves nothing, or the state after a write.
    fn clear(&mut self) -> Result<(), Error>;
    /// Continues background work. Returns whether it is ready: reads see the last write, and it has room.
    fn poll(&mut self) -> Result<bool, Error>;
    /// Whether a write or a merge has ended since the last poll.
    fn has_finished_work(&self) -> bool;
    /// The sorted runs that its merges are behind by. With a few dozen, it has no room.
    fn excess_run_count(&self) -> usize;
}

/// An earlier state of an engine.
pub trait Snapshot {
    /// The entries in `begin..end`.
    fn range(&self, begin: Vec<u8>, end: Vec<u8>, is_reverse: bool) -> Entries<'_>;
}

/// A key's new value, or its deletion.
#[derive(Clone)]
pub struct Write {
    /// The key and then the value, which is empty only for a deletion.
    pub bytes: Bytes,
    pub key_length: usize,
}

impl Write {
    pub fn key(&self) -> &[u8] {
        &self.bytes[..self.key_length]
    }

    pub fn value(&self) -> Option<&[u8]> {
        Some(&self.bytes[self.key_length..]).filter(|value| !value.is_empty())
    }
}
