//! What a verification found. The field names are the JSON keys of `millrace audit verify`.

use core::fmt;
use std::collections::BTreeMap;

use serde::Serialize;

use crate::Verdict;

/// Mismatches, and gaps, that a report lists. All are counted.
const LISTED_MAX: usize = 100;

/// The result of a verification. Each transaction counts in exactly one of the fields from `committed` to
/// `unchecked`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Report {
    /// The versions above this one were examined.
    pub after: u64,
    /// The last version that was examined.
    pub through: u64,
    /// Whether every transaction of these versions was checked.
    pub complete: bool,
    /// Epochs with a record.
    pub epochs: u64,
    /// Recorded batches.
    pub batches: u64,
    /// Transactions in these batches.
    pub transactions: u64,
    /// Confirmed commits.
    pub committed: u64,
    /// Confirmed conflicts with a committed write.
    pub conflicts: u64,
    /// Confirmed to have read before the conflict window.
    pub too_old: u64,
    /// Free of conflicts and aborted with their lane, or confirmed to have a future read version.
    pub refused: u64,
    /// Aborted by a single resolver for the writes of a transaction that was aborted with its lane.
    pub false_conflicts: u64,
    /// Verdicts that contradict the log.
    pub mismatches: u64,
    /// Verdicts that were omitted, or depend on writes in a gap.
    pub unchecked: u64,
    /// The number of gaps for each reason. It is unknown how many transactions a gap holds.
    pub gaps: BTreeMap<GapReason, u64>,
    /// The earliest gaps.
    pub first_gaps: Vec<Gap>,
    /// The earliest mismatches.
    pub first_mismatches: Vec<Mismatch>,
    /// The most write ranges held in memory at a time.
    pub window_writes_max: u64,
}

/// A transaction's place in the commit order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
pub struct Position {
    /// The version of its batch.
    pub version: u64,
    /// Its index in the batch.
    pub index: u16,
}

/// Versions whose transactions are not all in the audit stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct Gap {
    /// Exclusive.
    pub after: u64,
    /// Inclusive.
    pub through: u64,
    /// Why.
    pub reason: GapReason,
}

/// Why records are missing.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum GapReason {
    /// They were trimmed.
    Trimmed,
    /// They were not written, or an epoch ended before its first record.
    AuditOff,
    /// They were not written, although another proxy of the same epoch wrote its own.
    AuditDiffers,
    /// The record was cut short to save space on a full disk.
    DiskFull,
    /// The record was cut short to fit the largest frame.
    TooLarge,
}

/// A verdict that contradicts the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[non_exhaustive]
pub struct Mismatch {
    /// The transaction.
    #[serde(flatten)]
    pub position: Position,
    /// Its read version.
    pub read_version: u64,
    /// The node of the proxy that recorded it.
    pub node: u64,
    /// The verdict in the log.
    pub recorded: Verdict,
    /// The verdict by the rules.
    pub expected: Expected,
    /// The commit that it should have lost to.
    pub winner: Option<Position>,
}

/// A verdict by the rules.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Expected {
    /// It commits, unless its lane is broken.
    Committed,
    /// It conflicts.
    Conflict,
    /// No known write conflicts with it, but some writes are unknown.
    CommittedOrConflict,
    /// It read before the conflict window.
    TooOld,
    /// Its read version is not below its commit version.
    FutureVersion,
}

impl Report {
    /// Adds the part of a gap that lies in the examined versions.
    pub(crate) fn add_gap(&mut self, after: u64, through: u64, reason: GapReason) {
        let gap = Gap { after: after.max(self.after), through: through.min(self.through), reason };
        if gap.after < gap.through {
            *self.gaps.entry(reason).or_default() += 1;
            list(&mut self.first_gaps, gap);
        }
    }

    pub(crate) fn add_mismatch(&mut self, mismatch: Mismatch) {
        self.mismatches += 1;
        list(&mut self.first_mismatches, mismatch);
    }
}

fn list<T>(listed: &mut Vec<T>, item: T) {
    if listed.len() < LISTED_MAX {
        listed.push(item);
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "v{}.{}", self.version, self.index)
    }
}

impl fmt::Display for GapReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Trimmed => "the audit stream is trimmed",
            Self::AuditOff => "audit was off, or an epoch ended before its first record",
            Self::AuditDiffers => "audit was off on some proxies and on for others",
            Self::DiskFull => "a disk was full",
            Self::TooLarge => "the batch was too large to record",
        })
    }
}
