//! One table's rows at its recent versions. The engine has them at `floor`; later changes are in memory.
//!
//! ```text
//! 'r' key -> u64 version | u16 index | value
//! 's'     -> u8 format (1) | 16 bytes of history id | u64 version of the rows
//! ```
//!
//! Numbers are big-endian. An engine without a matching 's' is cleared, so formats need no migration.

use core::cmp::Ordering;
use core::iter::from_fn;
use core::time::Duration;

use bytes::{Buf, Bytes};
use client::internal::{EmptyRanges, Scanned};
use client::{Error, RecordRun};
use common::internal::change::Change;
use common::message::{Row, RowQuery, Rows};
use common::record::RecordRef;
use common::table::BOUND_BYTES_MAX;
use common::{Code, Position, Version};

use crate::recent::{ChangedKey, RecentChanges};
use crate::scans::PagedScans;
use crate::{Engine, Entries, Write};

const FORMAT: u8 = 1;
const ROW_PREFIX: &[u8] = b"r";
/// Follows all rows.
const STATE_KEY: &[u8] = b"s";

/// Tells the log of this cluster from that of another, and from itself before a restore.
pub(crate) type HistoryId = [u64; 2];

pub(crate) struct VersionedRows {
    pub(crate) scans: PagedScans,
    engine: Box<dyn Engine>,
    /// The state's value before the version.
    state_prefix: Vec<u8>,
    /// Earlier versions may be gone: it is that of the snapshot, or of the engine's last change.
    pub(crate) floor: Version,
    /// A snapshot is being applied, so the engine cannot be resumed from.
    is_in_snapshot: bool,
    /// Whether the engine can be resumed from.
    has_state: bool,
    /// More of its records may follow.
    open_version: Option<Version>,
    recent: RecentChanges,
    empty_ranges: EmptyRanges,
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
            scans: PagedScans::default(),
            engine,
            state_prefix,
            floor: Version(floor.unwrap_or(0)),
            is_in_snapshot: false,
            has_state: floor.is_some(),
            open_version: None,
            recent: RecentChanges::default(),
            empty_ranges: EmptyRanges::default(),
            pending_delete: None,
        })
    }

    /// All records through `at` must be applied.
    pub(crate) fn read(&mut self, query: &RowQuery, at: Version) -> Result<Rows, Error> {
        query.read_each(|query| self.read_range(query, at))
    }

    fn read_range(&mut self, query: &RowQuery, at: Version) -> Result<Rows, Error> {
        let floor = self.floor;
        let too_old = || {
            Error::new(
                Code::TooOld,
                format!("{at} is too old; the node has the table from {floor} on"),
            )
        };
        if let Some(snapshot) = self.scans.snapshot(at).filter(|_| at < floor) {
            let (begin, end) = stored_range(&query.begin, query.end.as_ref());
            let entries = snapshot.range(begin, end, query.is_reverse);
            return query.take(entries.map(|entry| entry.and_then(stored_row)));
        }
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
        self.recent.update_index();
        let Self { recent, engine, empty_ranges, .. } = self;
        let source = |begin: Bytes, end: Option<Bytes>| {
            let (begin, end) = stored_range(&begin, end.as_ref());
            let changed = recent.range(&begin, &end, at);
            merge(changed, engine.range(begin, end, query.is_reverse), query.is_reverse, at)
        };
        query.take(EmptyRanges::scan(empty_ranges, query.clone(), at, source))
    }

    /// Applies the next record, as a `client::View` does.
    pub(crate) fn apply(
        &mut self,
        run: &RecordRun,
        record: &RecordRef<'_>,
        now: Duration,
    ) -> Result<(), Error> {
        if record.key.len() >= BOUND_BYTES_MAX {
            let detail = format!("nodes serve only keys below {BOUND_BYTES_MAX} bytes");
            return Err(Error::new(Code::Unsupported, detail));
        }
        self.open_version = Some(run.position.version);
        let change = Change::of(record);
        let is_partial = matches!(change, Change::PartialPut { .. });
        let deleted = match self.pending_delete.clone().filter(|_| is_partial) {
            Some((key, ..)) => self.current(&key)?.map(|value| (key, value)),
            None => None,
        };
        self.apply_pending_delete();
        match change {
            Change::PartialPut { key, partial, .. } => {
                let row = partial.complete(deleted, self.current(&run.encoded.slice_ref(key))?);
                self.change(key, run.position, Some(&row), now);
            }
            Change::Put { key, row, .. } => self.change(key, run.position, Some(row), now),
            Change::Delete { key } => {
                self.pending_delete = Some((run.encoded.slice_ref(key), run.position, now))
            }
            Change::Truncate => self.truncate(run.position.version)?,
            Change::Event(_) => {}
        }
        Ok(())
    }

    /// A row moves to another key only within one version.
    pub(crate) fn end_version(&mut self) {
        self.apply_pending_delete();
        self.open_version = None;
    }

    /// Whether [`Self::store`] cannot wait for the end of the version.
    pub(crate) const fn is_overfull(&self, kept_bytes: usize) -> bool {
        self.recent.bytes() > 8 * kept_bytes
    }

    /// Whether a restart would have to load the whole table unless the changes in memory are stored.
    /// Otherwise they wait until they fill it: each merge of tiny files rewrites much of the table.
    pub(crate) fn restart_needs_changes(&self, compacted_at: Version) -> bool {
        !self.has_state || self.recent.first_version().is_some_and(|first| first <= compacted_at)
    }

    /// Drops what an earlier attempt has applied.
    pub(crate) fn begin_snapshot(&mut self) -> Result<(), Error> {
        self.pending_delete = None;
        let is_restart = core::mem::replace(&mut self.is_in_snapshot, true);
        if is_restart { self.truncate(Version::ZERO) } else { Ok(()) }
    }

    pub(crate) fn end_snapshot(&mut self, through: Version) {
        self.end_version();
        self.floor = through;
        self.is_in_snapshot = false;
    }

    /// Moves the oldest changes to the engine, until the rest is newer than `arrived_before` and fits
    /// `kept_bytes`. Without a time, it first lets twice those bytes gather. Returns whether there is room
    /// for more. An engine with a part of a version has no state, and serves only later versions.
    pub(crate) fn store(
        &mut self,
        arrived_before: Option<Duration>,
        kept_bytes: usize,
    ) -> Result<bool, Error> {
        if self.engine.poll()? {
            self.recent.drop_stored();
            if let Some(next) = self.recent.first_version()
                && (arrived_before.is_some() || self.recent.bytes() > 2 * kept_bytes)
            {
                let limit = self.scans.prepare_write(&*self.engine, next);
                let arrived_before = arrived_before.unwrap_or_default();
                let mut writes =
                    self.recent.select_oldest(&mut self.floor, limit, arrived_before, kept_bytes);
                if !writes.is_empty() {
                    writes.extend((!self.is_in_snapshot).then(|| self.state()));
                    self.has_state = !self.is_in_snapshot && self.open_version != Some(self.floor);
                    self.engine.write(writes)?;
                }
            }
        }
        Ok(self.recent.bytes() <= kept_bytes * 5 / 2)
    }

    pub(crate) fn has_finished_work(&self) -> bool {
        self.engine.has_finished_work()
    }

    pub(crate) fn excess_run_count(&self) -> usize {
        self.engine.excess_run_count()
    }

    fn state(&self) -> Write {
        let bytes = match self.open_version == Some(self.floor) {
            true => STATE_KEY.into(),
            false => [STATE_KEY, &self.state_prefix, &self.floor.0.to_be_bytes()].concat().into(),
        };
        Write { bytes, key_length: STATE_KEY.len() }
    }

    fn apply_pending_delete(&mut self) {
        if let Some((key, position, arrived)) = self.pending_delete.take() {
            self.change(&key, position, None, arrived);
        }
    }

    fn current(&mut self, key: &Bytes) -> Result<Option<Bytes>, Error> {
        Ok(self.get(key, Version::MAX)?.map(|row| row.value))
    }

    fn get(&mut self, key: &Bytes, at: Version) -> Result<Option<Row>, Error> {
        let stored_key = row_key(key);
        if let Some(write) = self.recent.get(&stored_key, at) {
            return row_of(write).transpose();
        }
        self.engine.get(&stored_key)?.map(|value| decode(key.clone(), value)).transpose()
    }

    fn change(&mut self, key: &[u8], position: Position, value: Option<&[u8]>, now: Duration) {
        if value.is_some() {
            self.empty_ranges.note_put(key);
        }
        let versionstamp = position.versionstamp();
        let value = value.map(|value| [&versionstamp, value]).unwrap_or_default();
        self.recent.push([ROW_PREFIX, key], value, position.version, now);
    }

    fn truncate(&mut self, version: Version) -> Result<(), Error> {
        self.recent = RecentChanges::default();
        self.scans = PagedScans::default();
        self.floor = version;
        self.has_state = false;
        self.engine.clear()
    }
}

/// `changed` ascends, and `stored` has the scan's direction.
fn merge<'a>(
    mut changed: impl DoubleEndedIterator<Item = ChangedKey<'a>>,
    stored: Entries<'a>,
    is_reverse: bool,
    at: Version,
) -> impl Iterator<Item = Result<Scanned<Row>, Error>> {
    let changed = from_fn(move || if is_reverse { changed.next_back() } else { changed.next() });
    let (mut changed, mut stored) = (changed.peekable(), stored.peekable());
    let precedes = if is_reverse { Ordering::Greater } else { Ordering::Less };
    from_fn(move || {
        let is_next = |next: &ChangedKey<'_>| {
            stored.peek().is_none_or(|entry| {
                entry.as_ref().is_ok_and(|(key, _)| key[..].cmp(next.key) != precedes)
            })
        };
        let Some(next) = changed.next_if(is_next) else {
            let row = stored.next()?.and_then(stored_row);
            return Some(row.map(|row| Scanned::Key(row.key.clone(), Some(row))));
        };
        let older = stored.next_if(|entry| entry.as_ref().is_ok_and(|(key, _)| key == next.key));
        if next.deleted_since.is_some_and(|since| since <= EmptyRanges::horizon(at)) {
            return Some(Ok(Scanned::Deleted(1)));
        }
        let row = next.write.map_or_else(|| older.map(|entry| entry.and_then(stored_row)), row_of);
        let key = Bytes::copy_from_slice(&next.key[ROW_PREFIX.len()..]);
        Some(row.transpose().map(|row| Scanned::Key(key, row)))
    })
}

fn stored_range(begin: &[u8], end: Option<&Bytes>) -> (Vec<u8>, Vec<u8>) {
    (row_key(begin), end.map_or(STATE_KEY.to_vec(), |end| row_key(end)))
}

fn stored_row((key, value): (Bytes, Bytes)) -> Result<Row, Error> {
    decode(key.slice(ROW_PREFIX.len()..), value)
}

fn row_key(key: &[u8]) -> Vec<u8> {
    [ROW_PREFIX, key].concat()
}

/// `None` for a deletion. It is a copy, so that a waiting response keeps no buffer in memory.
fn row_of(write: &Write) -> Option<Result<Row, Error>> {
    write.value()?;
    let mut value = Bytes::copy_from_slice(&write.bytes);
    Some(decode(value.split_to(write.key_length).slice(ROW_PREFIX.len()..), value))
}

fn decode(key: Bytes, mut value: Bytes) -> Result<Row, Error> {
    let (Ok(version), Ok(index)) = (value.try_get_u64(), value.try_get_u16()) else {
        return Err(Error::new(Code::Internal, "a stored row is too short"));
    };
    Ok(Row::new(key, value, Position { version: Version(version), index }))
}
