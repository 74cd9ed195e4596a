//! What a log server tells the leader about its disk. Protocol 2: an older leader receives neither message.

use rkyv::{Archive, Deserialize, Serialize};

use super::Body;
use crate::Version;

/// Log server to leader, sent before [`Locked`](super::Locked): where that answer comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub enum LockSource {
    /// This process took part in the whole generation. It announced nothing above its answer, whatever has
    /// happened to its disk.
    Memory,
    /// The process has restarted and read its answer from the disk, which may have lost its tail.
    Disk {
        /// Wall-clock time since this log last served an epoch.
        downtime_us: u64,
    },
    /// The log server speaks protocol 1, and can't copy during a recovery. The leader's node says so for it.
    OldRelease,
}

/// Log server to leader: the log has damage that block repair cannot fix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub enum LogDamaged {
    /// The log does not open. This is the answer to a lock.
    Closed {
        /// What its remains show to be committed; an open log that ends below it has lost data too.
        known_committed: Version,
    },
    /// The log is open, and asks to be left out of the next generation if the other replicas suffice.
    Open,
}

impl Body for LockSource {}
impl Body for LogDamaged {}
