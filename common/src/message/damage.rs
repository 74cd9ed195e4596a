//! A log server's reports to the leader about its disk (protocol 2). An older leader receives neither
//! message.

use rkyv::{Archive, Deserialize, Serialize};

use crate::Version;

/// Log server to leader, sent before [`Locked`](super::Locked): the source of the log end that it reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub enum LockSource {
    /// This process took part in the whole generation. It announced nothing above the reported end, whatever
    /// has happened to its disk.
    Memory,
    /// The process has restarted and read the end from the disk, which may have lost its tail.
    Disk {
        /// Wall-clock time since this log last served an epoch.
        downtime_us: u64,
    },
    /// The log server uses protocol 1, and cannot copy during a recovery. The leader's node reports this on
    /// its behalf.
    OldRelease,
}

/// Log server to leader: the log has damage that block repair cannot fix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub enum LogDamaged {
    /// The log does not open. This is the response to a lock.
    Closed {
        /// The highest version that the readable parts show to be committed. An open log that ends below it
        /// has lost data too.
        known_committed: Version,
    },
    /// The log is open, and asks to be left out of the next generation if the other replicas suffice.
    Open,
}
