//! Chooses the recovery version (RV) from the log servers' responses to the lock (I9).
//!
//! A log server responds *from memory* if its process ran through the whole generation, and *from disk* if it
//! has restarted, in which case its log may have lost its tail.
//!
//! An acknowledged version was durable on every log server of the epoch, so only a damaged log can lack it. A
//! version is therefore discarded only if
//!
//! - at least `replication` log servers lack it, are silent or are absent, which is more faults than I9
//!   allows for an acknowledged version, or
//! - a log server that responds from memory lacks it, which proves that it was never acknowledged.
//!
//! ```text
//! replication 3    n1 disk 90    n2 disk 70      n3 silent     RV = 90; n2 copies (70, 90]
//!                  n1 disk 90    n2 memory 70    n3 silent     RV = 70
//! ```
//!
//! Fewer than `replication` log servers lack RV, so every stream has a replica to copy from. An interrupted
//! recovery has truncated no log below its RV, and the versions that it copied do not count in the next
//! response to a lock. The next attempt therefore covers every acknowledged version too.

use common::message::LockSource;
use common::{
    DOWNTIME_US_MAX, FENCE_JUMP_VERSIONS, LIFE_VERSIONS_MAX, NodeId, VERSIONS_PER_DOWNTIME_US,
    Version,
};

/// A log that ends further below RV catches up in the background, so that it does not delay the recovery.
const LAG_VERSIONS_MAX: u64 = 2 * LIFE_VERSIONS_MAX;
// Log servers use this distance to distinguish versions copied in an unpublished epoch from the commits of a
// published one.
const _: () = assert!(LAG_VERSIONS_MAX < FENCE_JUMP_VERSIONS);

/// The lock response of a log server that is not known to be damaged.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogEnd {
    pub(super) node: NodeId,
    /// Inclusive.
    pub(super) end: Version,
    /// `None` if the `LockSource` message was lost.
    pub(super) source: Option<LockSource>,
}

/// Where the next epoch starts, and on which log servers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Start {
    pub(super) recovery_version: Version,
    pub(super) first_version: Version,
    /// Log servers that have everything through RV.
    pub(super) whole: Vec<NodeId>,
    /// Log servers that copy through RV before they are recruited.
    pub(super) lagging: Vec<NodeId>,
}

/// Returns RV, assuming that up to `spare_count` of the logs may have lost their tail.
pub(super) fn choose(logs: &[LogEnd], spare_count: usize) -> Version {
    assert!(spare_count < logs.len(), "I9: {spare_count} of {} logs are spare", logs.len());
    let mut ends: Vec<Version> = logs.iter().map(|log| log.end).collect();
    ends.sort_unstable();
    // A log server of an old release is trusted, as it was by that release. Otherwise each recovery of a
    // rolling upgrade would leave out the healthy replicas that lag by one push.
    let trusted = logs
        .iter()
        .filter(|log| matches!(log.source, Some(LockSource::Memory | LockSource::OldRelease)));
    trusted.map(|log| log.end).fold(ends[spare_count], Version::min)
}

impl Start {
    /// The start of the first epoch.
    pub(super) const fn first(whole: Vec<NodeId>) -> Self {
        let first_version = Version(FENCE_JUMP_VERSIONS);
        Self { recovery_version: Version::ZERO, first_version, whole, lagging: Vec::new() }
    }

    pub(super) fn at(recovery_version: Version, logs: &[LogEnd]) -> Self {
        let (whole, short): (Vec<LogEnd>, Vec<LogEnd>) =
            logs.iter().partition(|log| log.end >= recovery_version);
        let is_near = |log: &&LogEnd| recovery_version.since(log.end) <= LAG_VERSIONS_MAX;
        let downtime_us = logs.iter().map(|log| log.downtime_us().unwrap_or(0)).min();
        let downtime_us = downtime_us.unwrap_or(0).min(DOWNTIME_US_MAX);
        let jump = (FENCE_JUMP_VERSIONS + downtime_us).max(VERSIONS_PER_DOWNTIME_US * downtime_us);
        Self {
            recovery_version,
            first_version: recovery_version.plus(jump),
            whole: whole.iter().map(|log| log.node).collect(),
            lagging: short.iter().filter(is_near).map(|log| log.node).collect(),
        }
    }
}

impl LogEnd {
    /// `None` unless the log server is known to have restarted.
    pub(super) const fn downtime_us(&self) -> Option<u64> {
        match self.source {
            Some(LockSource::Disk { downtime_us }) => Some(downtime_us),
            Some(LockSource::Memory | LockSource::OldRelease) | None => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn restarted(ends: &[u64], downtime_us: u64) -> Vec<LogEnd> {
        let source = Some(LockSource::Disk { downtime_us });
        let log =
            |(node, end): (u64, &u64)| LogEnd { node: NodeId(node), end: Version(*end), source };
        (1..).zip(ends).map(log).collect()
    }

    #[test]
    fn a_version_survives_exactly_when_no_more_than_the_spare_logs_lack_it() {
        for digits in 0..4_u64.pow(4) {
            let ends = [0, 2, 4, 6].map(|shift| digits >> shift & 3);
            for spare_count in 0..4 {
                let chosen = choose(&restarted(&ends, 0), spare_count);
                for version in 0..5 {
                    let lacking = ends.iter().filter(|end| **end < version).count();
                    assert_eq!(version <= chosen.0, lacking <= spare_count, "{ends:?}");
                }
            }
        }
    }

    #[test]
    fn an_answer_from_memory_is_an_upper_bound() {
        let mut logs = restarted(&[50, 70, 90], 0);
        logs[1].source = Some(LockSource::Memory);
        assert_eq!(choose(&logs, 2), Version(70));
        assert_eq!(choose(&logs, 0), Version(50));
        logs[0].source = Some(LockSource::OldRelease);
        assert_eq!(choose(&logs, 2), Version(50));
    }

    #[test]
    fn only_a_log_near_the_recovery_version_copies_during_recovery() {
        let end = LAG_VERSIONS_MAX + 2;
        let start = Start::at(Version(end), &restarted(&[1, 2, end], 0));
        assert_eq!((start.whole, start.lagging), (vec![NodeId(3)], vec![NodeId(2)]));
    }

    #[test]
    fn versions_skip_the_time_in_which_every_log_was_down() {
        let mut logs = restarted(&[5, 5], 1_000_000);
        assert_eq!(Start::at(Version(5), &logs).first_version, Version(32_000_005));
        assert_eq!(Start::at(Version(5), &restarted(&[5], 100)).first_version, Version(20_000_105));
        logs[0].source = Some(LockSource::Memory);
        assert_eq!(Start::at(Version(5), &logs).first_version, Version(20_000_005));
        assert!(Start::at(Version(5), &restarted(&[5], u64::MAX)).first_version.0 < 1 << 50);
    }
}
