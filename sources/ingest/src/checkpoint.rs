//! How much of a database's history is in the log: the key `checkpoint` of a live source's position.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::change::TableName;
use crate::gtid::{Domains, GtidSet};
use crate::lsn::Lsn;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Checkpoint {
    /// All transactions before this point are in the log.
    pub(crate) at: Point,
    /// The last of them. Reading it again shows whether the database still has the same history.
    pub(crate) last: Option<Header>,
    /// The next transaction, if some of it is in the log.
    pub(crate) part: Option<Part>,
    /// Where PostgreSQL's slot began. A slot before this point comes from a backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) slot_start: Option<Point>,
}

/// A point between two transactions of the database.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Point {
    Lsn(Lsn),
    Gtids(GtidSet),
    Mariadb(Domains),
}

/// Identifies a transaction of the database.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Header {
    /// The point just before its commit.
    pub(crate) from: Point,
    /// The xid or GTID.
    pub(crate) id: String,
    pub(crate) time_us: i64,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Part {
    pub(crate) transaction: Header,
    /// The number of stored changes. It is kept by table, because a later run may select other tables.
    pub(crate) changes: Vec<(TableName, u64)>,
}

impl Checkpoint {
    pub(crate) const fn at(at: Point) -> Self {
        Self { at, last: None, part: None, slot_start: None }
    }
}

impl Point {
    /// What `other` has and this point lacks: bytes of WAL, or transactions.
    pub(crate) fn distance_to(&self, other: &Self) -> u64 {
        match (self, other) {
            (Self::Lsn(own), Self::Lsn(other)) => other.0.saturating_sub(own.0),
            (Self::Gtids(own), Self::Gtids(other)) => own.distance_to(other),
            (Self::Mariadb(own), Self::Mariadb(other)) => own.distance_to(other),
            _ => u64::MAX,
        }
    }

    pub(crate) fn covers(&self, other: &Self) -> bool {
        self.distance_to(other) == 0
    }
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lsn(lsn) => lsn.fmt(f),
            Self::Gtids(set) => set.fmt(f),
            Self::Mariadb(domains) => domains.fmt(f),
        }
    }
}
