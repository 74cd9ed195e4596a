//! Decodes audit records. The proxy writes one for each batch; see `docs/src/audit.md` for the layout.

use serde::Serialize;

/// The record format that this build reads.
pub const FORMAT: u8 = 1;

const DISK_FULL: u8 = 1;
const FENCE: u8 = 1;
const IN_LANE: u8 = 4;

/// Why a record cannot be checked.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A newer build wrote it.
    #[error("the audit record of v{version} has format {format}; this build reads format {FORMAT}")]
    Unsupported {
        /// The record's version.
        version: u64,
        /// Its format.
        format: u8,
    },
    /// No proxy writes such a record.
    #[error("the audit record of v{version} is invalid: {what}")]
    Invalid {
        /// The record's version.
        version: u64,
        /// What is wrong.
        what: &'static str,
    },
}

/// The transactions of one version, in the order in which they were decided.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Batch<'a> {
    /// The commit version.
    pub version: u64,
    /// The version of the batch before it, recorded or not. The epoch's recovery transaction is skipped.
    pub previous: u64,
    /// The last version of the epochs before.
    pub recovery_version: u64,
    /// The length of the conflict window, in versions.
    pub window: u64,
    /// The node of the proxy.
    pub node: u64,
    /// The number of resolvers in the epoch.
    pub resolvers: u16,
    /// Whether a log server was out of disk space.
    pub is_disk_full: bool,
    /// The recorded transactions, from index 0.
    pub transactions: Vec<Transaction<'a>>,
    /// Transactions after those, for which the record had no room.
    pub omitted: u16,
}

/// What the resolvers were asked, and what the client was told.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Transaction<'a> {
    /// The outcome.
    pub verdict: Verdict,
    /// Its purpose.
    pub kind: Kind,
    /// Whether it was part of an ordered lane.
    pub is_in_lane: bool,
    /// The version that it read at.
    pub read_version: u64,
    /// The read ranges, with the system keys.
    pub reads: Vec<Range<'a>>,
    /// The write ranges, with the system keys.
    pub writes: Vec<Range<'a>>,
}

/// A transaction's recorded outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// It committed.
    Committed,
    /// A read range was written after the read version.
    Conflict,
    /// The read version had left the conflict window.
    TooOld,
    /// The resolvers accepted it, but an earlier transaction of its lane had failed.
    LaneBroken,
    /// The read version was not below the commit version.
    FutureVersion,
}

/// A transaction's purpose. The rules are the same for all.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// A client's transaction.
    User,
    /// Keeps an earlier attempt with the same idempotency id from committing.
    Fence,
}

/// One key, or the keys from `begin` up to but not including `end`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Range<'a> {
    /// The first key.
    pub begin: &'a [u8],
    /// `None` for a single key.
    pub end: Option<&'a [u8]>,
}

impl<'a> Batch<'a> {
    /// Decodes the value of the record that the log holds at `version`.
    ///
    /// # Errors
    /// If the format is unknown or the bytes do not follow it.
    pub fn decode(version: u64, value: &'a [u8]) -> Result<Self, Error> {
        match value.split_first() {
            Some((&FORMAT, rest)) => {
                Input(rest).batch(version).map_err(|what| Error::Invalid { version, what })
            }
            Some((&format, _)) => Err(Error::Unsupported { version, format }),
            None => Err(Error::Invalid { version, what: TRUNCATED }),
        }
    }
}

const TRUNCATED: &str = "it is truncated";

type Parsed<T> = Result<T, &'static str>;

/// The bytes that are still to be read.
struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    fn batch(mut self, version: u64) -> Parsed<Batch<'a>> {
        let [flags] = self.array()?;
        let resolvers = u16::from_le_bytes(self.array()?);
        let count = u16::from_le_bytes(self.array()?);
        let (previous, recovery_version) = (self.word()?, self.word()?);
        let (window, node) = (self.word()?, self.word()?);
        if flags & !DISK_FULL != 0 {
            return Err("it has unknown flags");
        }
        if recovery_version > previous || previous >= version {
            return Err("its versions are out of order");
        }
        let (mut transactions, mut omitted) = (Vec::new(), count);
        while !self.0.is_empty() {
            omitted = omitted.checked_sub(1).ok_or("it has more transactions than it declares")?;
            transactions.push(self.transaction()?);
        }
        Ok(Batch {
            version,
            previous,
            recovery_version,
            window,
            node,
            resolvers,
            is_disk_full: flags == DISK_FULL,
            transactions,
            omitted,
        })
    }

    fn transaction(&mut self) -> Parsed<Transaction<'a>> {
        let [verdict, flags] = self.array()?;
        let verdict = match verdict {
            0 => Verdict::Committed,
            1 => Verdict::Conflict,
            2 => Verdict::TooOld,
            3 => Verdict::LaneBroken,
            4 => Verdict::FutureVersion,
            _ => return Err("a transaction has an unknown verdict"),
        };
        let kind = match flags & !IN_LANE {
            0 => Kind::User,
            FENCE => Kind::Fence,
            _ => return Err("a transaction has unknown flags"),
        };
        let read_version = self.word()?;
        let (mut reads, mut writes, system) = (self.ranges()?, self.ranges()?, self.ranges()?);
        reads.extend(&system);
        writes.extend(&system);
        let is_in_lane = flags & IN_LANE != 0;
        Ok(Transaction { verdict, kind, is_in_lane, read_version, reads, writes })
    }

    fn ranges(&mut self) -> Parsed<Vec<Range<'a>>> {
        (0..self.varint()?).map(|_| self.range()).collect()
    }

    fn range(&mut self) -> Parsed<Range<'a>> {
        let tag = self.varint()?;
        let begin = self.bytes(tag >> 1)?;
        if tag & 1 == 0 {
            return Ok(Range { begin, end: None });
        }
        let length = self.varint()?;
        Ok(Range { begin, end: Some(self.bytes(length)?) })
    }

    fn varint(&mut self) -> Parsed<u64> {
        let mut value = 0;
        for shift in [0, 7, 14, 21, 28] {
            let [byte] = self.array()?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err("a length has more than 5 bytes")
    }

    fn word(&mut self) -> Parsed<u64> {
        self.array().map(u64::from_le_bytes)
    }

    fn array<const N: usize>(&mut self) -> Parsed<[u8; N]> {
        let (array, rest) = self.0.split_first_chunk().ok_or(TRUNCATED)?;
        self.0 = rest;
        Ok(*array)
    }

    fn bytes(&mut self, length: u64) -> Parsed<&'a [u8]> {
        let length = usize::try_from(length).map_err(|_| TRUNCATED)?;
        self.0.split_off(..length).ok_or(TRUNCATED)
    }
}
