//! One table's rows at its recent versions. The engine has them at `floor`; later changes are in memory.
//!
//! ```text
//! 'r' key -> u64 version | u16 index | value
//! 's'     -> u8 format (1) | 16 bytes of history id | u64 version of the rows
//! ```
//!
//! Numbers are big-endian. An engine without a matching 's' is cleared, so formats need no migration.

use core::cmp::Ordering;
use core::ops::Bound;
use core::time::Duration;

use bytes::{Buf, Bytes};
use client::{Error, RecordRun, row};
use common::message::{Row, RowQuery, Rows};
use common::record::Op;
use common::table::BOUND_BYTES_MAX;
use common::{Code, Position, Version};

use crate::Engine;
use crate::recent::RecentChanges;

const FORMAT: u8 = 1;
const ROW_PREFIX: &[u8] = b"r";
/// Follows all rows.
const STATE_KEY: &[u8] = b"s";
/// Memory beside the key and value in an engine's write buffer.
const WRITE_OVERHEAD_BYTES: usize = 128;

/// Tells the log of this cluster from that of another, and from itself before a restore.
pub(crate) type HistoryId = [u64; 2];

pub(crate) struct VersionedRows {
    pub(crate) engine: Box<dyn Engine>,
    /// The state's value before the version.
    state_prefix: Vec<u8>,
    /// The version of the engine's last change.
    pub(crate) floor: Version,
    /// Records through this version go straight to the engine.
    pub(crate) direct_through: Version,
    pub(crate) unflushed_bytes: usize,
    recent: RecentChanges,
    /// The previous record, if it is a delete. It waits, because only a partial put after it needs the row.
    pending_delete: Option<(Bytes, Position, Duration)>,
}

impl VersionedRows {
    /// `floor` is zero unless the engine has rows of this history.
    pub(crate) fn open(mut engine: Box<dyn Engine>, history: HistoryId) -> Result<Self, Error> {
        let state_prefix = [&[FORMAT][..], history.map(u64::to_be_bytes).as_flattened()].concat();
        let state = engine.get(STATE_KEY)?.unwrap_or_default();
        let floor =
            state.strip_prefix(&state_prefix[..]).and_then(|mut rest| rest.try_get_u64().ok());
        if floor.is_none() {
            engine.clear()?;
        }
        Ok(Self {
            engine,
            state_prefix,
            floor: Version(floor.unwrap_or(0)),
            direct_through: Version::ZERO,
            unflushed_bytes: 0,
            recent: RecentChanges::default(),
            pending_delete: None,
        })
    }

    /// All records through `at` must be applied.
    pub(crate) fn read(&mut self, query: &RowQuery, at: Version) -> Result<Rows, Error> {
        let floor = self.floor;
        let too_old = || {
            Error::new(
                Code::TooOld,
                format!("{at} is too old; the node has the table from {floor} on"),
            )
        };
        if query.is_key() {
            let row = self.get(&query.begin, at)?;
            if at < self.floor && row.as_ref().is_none_or(|row| row.position.version > at) {
                return Err(too_old());
            }
            return query.take(row.into_iter().map(Ok));
        }
        if at < self.floor {
            return Err(too_old());
        }
        let (begin, end) = (&query.begin, query.end.as_ref());
        if end.is_some_and(|end| end <= begin) {
            return Ok(Rows::default());
        }
        let recent = self
            .recent
            .range((Bound::Included(begin), end.map_or(Bound::Unbounded, Bound::Excluded)), at);
        let stored = self.engine.range(
            row_key(begin),
            end.map_or(STATE_KEY.to_vec(), |end| row_key(end)),
            query.is_reverse,
        );
        let stored =
            stored.map(|entry| entry.and_then(|(key, value)| decode(key.slice(1..), value)));
        if query.is_reverse {
            query.take(merge(recent.rev(), stored, Ordering::Greater))
        } else {
            query.take(merge(recent, stored, Ordering::Less))
        }
    }

    /// Applies the next records, as a `client::View` does.
    pub(crate) fn apply(&mut self, run: &RecordRun, now: Duration) -> Result<(), Error> {
        for record in run.records() {
            let record = record?.1.share(&run.encoded);
            if record.key.len() >= BOUND_BYTES_MAX {
                let detail = format!("nodes serve only keys below {BOUND_BYTES_MAX} bytes");
                return Err(Error::new(Code::Unsupported, detail));
            }
            let is_partial = record.op == Op::Put && row::is_partial(&record);
            let deleted = match self.pending_delete.clone().filter(|_| is_partial) {
                Some((key, ..)) => self.current(&key)?.map(|value| (key, value)),
                None => None,
            };
            self.apply_pending_delete();
            match record.op {
                Op::Put if is_partial => {
                    let value = row::apply_partial(&record, deleted, self.current(&record.key)?);
                    self.change(&record.key, run.position, Some(&value), now);
                }
                Op::Put => self.change(&record.key, run.position, Some(&record.value), now),
                Op::Delete => self.pending_delete = Some((record.key, run.position, now)),
                // A table's only append is a truncate.
                Op::Append => self.truncate(run.position.version)?,
            }
        }
        Ok(())
    }

    /// Must end each version: a row moves to another key only within one.
    pub(crate) fn apply_pending_delete(&mut self) {
        if let Some((key, position, arrived)) = self.pending_delete.take() {
            self.change(&key, position, None, arrived);
        }
    }

    /// Moves whole versions to the engine: those that arrived before a time, and more until the rest fits.
    pub(crate) fn store_oldest(&mut self, arrived_before: Duration, bytes_max: usize) {
        for change in self.recent.take_oldest(self.floor, arrived_before, bytes_max) {
            self.store(change.key(), change.position, change.value());
        }
    }

    /// Lets the next flush be resumed from. The engine must have whole versions.
    pub(crate) fn write_state(&mut self) {
        let next = self.recent.oldest_version().unwrap_or(Version::MAX);
        assert!(next > self.floor, "{next} is in memory, and the engine is at {}", self.floor);
        let state = [&self.state_prefix[..], &self.floor.0.to_be_bytes()].concat();
        self.engine.write(STATE_KEY, Some(&state));
    }

    pub(crate) fn flush(&mut self) {
        self.engine.flush();
        self.unflushed_bytes = 0;
    }

    fn current(&mut self, key: &Bytes) -> Result<Option<Bytes>, Error> {
        Ok(self.get(key, Version::MAX)?.map(|row| row.value))
    }

    fn get(&mut self, key: &Bytes, at: Version) -> Result<Option<Row>, Error> {
        if let Some(row) = self.recent.get(key, at) {
            return Ok(row);
        }
        self.engine.get(&row_key(key))?.map(|value| decode(key.clone(), value)).transpose()
    }

    fn change(&mut self, key: &[u8], position: Position, value: Option<&[u8]>, now: Duration) {
        if position.version <= self.direct_through {
            return self.store(key, position, value);
        }
        self.recent.push(key, position, value, now);
    }

    fn store(&mut self, key: &[u8], position: Position, value: Option<&[u8]>) {
        let value = value.map(|value| [&position.versionstamp(), value].concat());
        self.unflushed_bytes +=
            WRITE_OVERHEAD_BYTES + key.len() + value.as_ref().map_or(0, Vec::len);
        self.engine.write(&row_key(key), value.as_deref());
        self.floor = self.floor.max(position.version);
    }

    fn truncate(&mut self, version: Version) -> Result<(), Error> {
        self.recent = RecentChanges::default();
        self.floor = version;
        self.engine.clear()
    }
}

/// `first` is how a key compares with those that follow it.
fn merge<'a>(
    recent: impl Iterator<Item = (&'a Bytes, Option<Row>)>,
    stored: impl Iterator<Item = Result<Row, Error>>,
    first: Ordering,
) -> impl Iterator<Item = Result<Row, Error>> {
    let (mut recent, mut stored) = (recent.peekable(), stored.peekable());
    core::iter::from_fn(move || {
        loop {
            let is_next = |(key, _): &(&Bytes, _)| {
                stored
                    .peek()
                    .is_none_or(|row| row.as_ref().is_ok_and(|row| row.key.cmp(key) != first))
            };
            let Some((key, row)) = recent.next_if(is_next) else { return stored.next() };
            stored.next_if(|row| row.as_ref().is_ok_and(|row| row.key == key));
            if let Some(row) = row {
                return Some(Ok(row));
            }
        }
    })
}

fn row_key(key: &[u8]) -> Vec<u8> {
    [ROW_PREFIX, key].concat()
}

fn decode(key: Bytes, mut value: Bytes) -> Result<Row, Error> {
    let (Ok(version), Ok(index)) = (value.try_get_u64(), value.try_get_u16()) else {
        return Err(Error::new(Code::Internal, "a stored row is too short"));
    };
    Ok(Row::new(key, value, Position { version: Version(version), index }))
}
