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
use std::collections::{BTreeMap, VecDeque};

use bytes::{Buf, Bytes};
use client::{Error, RecordRun, row};
use common::message::{Row, RowQuery, Rows};
use common::record::Op;
use common::table::BOUND_BYTES_MAX;
use common::{Code, Position, Version};

use crate::Engine;

const FORMAT: u8 = 1;
const ROW_PREFIX: &[u8] = b"r";
/// Follows all rows.
const STATE_KEY: &[u8] = b"s";
/// Memory beside the key and value, here and in an engine's write buffer.
const CHANGE_OVERHEAD_BYTES: usize = 256;
const WRITE_OVERHEAD_BYTES: usize = 128;

/// Tells the log of this cluster from that of another, and from itself before a restore.
pub(crate) type HistoryId = [u64; 2];
/// `None` is a delete.
type Changes = VecDeque<(Position, Option<Bytes>)>;

pub(crate) struct VersionedRows {
    pub(crate) engine: Box<dyn Engine>,
    /// The state's value before the version.
    state_prefix: Vec<u8>,
    /// The version of the engine's last change.
    pub(crate) floor: Version,
    /// Records through this version go straight to the engine.
    pub(crate) direct_through: Version,
    pub(crate) unflushed_bytes: usize,
    recent: BTreeMap<Bytes, Changes>,
    recent_bytes: usize,
    /// Each recent change's version, time of arrival and key, in order.
    queue: VecDeque<(Version, Duration, Bytes)>,
    /// The row that the previous record deleted.
    deleted: Option<(Bytes, Bytes)>,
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
            recent: BTreeMap::new(),
            recent_bytes: 0,
            queue: VecDeque::new(),
            deleted: None,
        })
    }

    /// All records through `at` must be applied.
    pub(crate) fn read(&self, query: &RowQuery, at: Version) -> Result<Rows, Error> {
        let too_old = || {
            Error::new(
                Code::TooOld,
                format!("{at} is too old; the node has the table from {} on", self.floor),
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
        let recent = self.recent.range::<Bytes, _>((
            Bound::Included(begin),
            end.map_or(Bound::Unbounded, Bound::Excluded),
        ));
        let recent = recent.filter_map(|(key, changes)| Some((key, row_at(key, changes, at)?)));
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
            let (record, deleted) = (record?.1.share(&run.encoded), self.deleted.take());
            if record.key.len() >= BOUND_BYTES_MAX {
                let detail = format!("nodes serve only keys below {BOUND_BYTES_MAX} bytes");
                return Err(Error::new(Code::Unsupported, detail));
            }
            let current =
                || self.get(&record.key, Version::MAX).map(|row| row.map(|row| row.value));
            let value = match record.op {
                Op::Put if row::is_partial(&record) => {
                    Some(row::apply_partial(&record, deleted, current()?))
                }
                Op::Put => Some(record.value),
                Op::Delete => {
                    self.deleted = current()?.map(|value| (record.key.clone(), value));
                    None
                }
                // A table's only append is a truncate.
                Op::Append => {
                    self.truncate(run.position.version)?;
                    continue;
                }
            };
            self.change(&record.key, run.position, value.as_deref(), now);
        }
        Ok(())
    }

    /// A row moves to another key only within a version.
    pub(crate) fn end_version(&mut self) {
        self.deleted = None;
    }

    /// Moves whole versions to the engine: those that arrived before a time, and more until the rest fits.
    pub(crate) fn store_oldest(&mut self, arrived_before: Duration, bytes_max: usize) {
        while let Some((_, _, key)) = self.queue.pop_front_if(|(version, arrived, _)| {
            *version <= self.floor || *arrived < arrived_before || self.recent_bytes > bytes_max
        }) {
            let changes = self.recent.get_mut(&key).expect("a queued key has changes");
            let (position, value) = changes.pop_front().expect("one for each entry of the queue");
            if changes.is_empty() {
                self.recent.remove(&key);
            }
            self.recent_bytes -=
                CHANGE_OVERHEAD_BYTES + key.len() + value.as_ref().map_or(0, Bytes::len);
            self.store(&key, position, value.as_deref());
        }
    }

    /// Lets the next flush be resumed from. The engine must have whole versions.
    pub(crate) fn write_state(&mut self) {
        let next = self.queue.front().map_or(Version::MAX, |(version, ..)| *version);
        assert!(next > self.floor, "{next} is in memory, and the engine is at {}", self.floor);
        let state = [&self.state_prefix[..], &self.floor.0.to_be_bytes()].concat();
        self.engine.write(STATE_KEY, Some(&state));
    }

    pub(crate) fn flush(&mut self) {
        self.engine.flush();
        self.unflushed_bytes = 0;
    }

    fn get(&self, key: &Bytes, at: Version) -> Result<Option<Row>, Error> {
        if let Some(row) = self.recent.get(key).and_then(|changes| row_at(key, changes, at)) {
            return Ok(row);
        }
        self.engine.get(&row_key(key))?.map(|value| decode(key.clone(), value)).transpose()
    }

    fn change(&mut self, key: &[u8], position: Position, value: Option<&[u8]>, now: Duration) {
        if position.version <= self.direct_through {
            return self.store(key, position, value);
        }
        self.recent_bytes += CHANGE_OVERHEAD_BYTES + key.len() + value.map_or(0, <[u8]>::len);
        // Copies, because a slice would keep its whole pull response in memory.
        let (key, value) = (Bytes::copy_from_slice(key), value.map(Bytes::copy_from_slice));
        self.queue.push_back((position.version, now, key.clone()));
        self.recent
            .entry(key)
            .or_insert_with(|| Changes::with_capacity(1))
            .push_back((position, value));
    }

    fn store(&mut self, key: &[u8], position: Position, value: Option<&[u8]>) {
        let value = value.map(|value| [&position.versionstamp(), value].concat());
        self.unflushed_bytes +=
            WRITE_OVERHEAD_BYTES + key.len() + value.as_ref().map_or(0, Vec::len);
        self.engine.write(&row_key(key), value.as_deref());
        self.floor = position.version;
    }

    fn truncate(&mut self, version: Version) -> Result<(), Error> {
        (self.recent, self.recent_bytes, self.queue) = Default::default();
        self.floor = version;
        self.engine.clear()
    }
}

/// `None` if the key has no change through `at`, and `Some(None)` if it is deleted.
fn row_at(key: &Bytes, changes: &Changes, at: Version) -> Option<Option<Row>> {
    let count = changes.partition_point(|(position, _)| position.version <= at);
    let (position, value) = changes[count.checked_sub(1)?].clone();
    Some(value.map(|value| Row::new(key.clone(), value, position)))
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
