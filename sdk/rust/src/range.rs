//! Ranges of keys: as applications give them, and as resolvers see them.

use core::ops::Bound;
use std::borrow::Cow;

use bytes::Bytes;
use common::message::RowQuery;
use common::table::{PREFIX_BYTES, conflict_key, conflict_key_end, stream_of_conflict_key};
use common::transaction::append_key;
use common::{KeyRange, RangeEnd, StreamId};

use crate::{Code, Error, Result};

/// Which rows of a table to scan or delete. Keys are ordered as unsigned bytes.
///
/// ```
/// use millrace_client::Range;
///
/// assert_eq!(Range::prefix("order/"), Range::between("order/", "order0"));
/// assert_eq!(Range::prefix(b"a\xff"), Range::between(b"a\xff", "b"));
/// assert_eq!(Range::prefix(""), Range::all());
/// let newest_ten = Range::prefix("order/").reverse().limit(10);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct Range {
    pub(crate) begin: Bytes,
    pub(crate) end: Option<Bytes>,
    pub(crate) limit: Option<usize>,
    pub(crate) is_reverse: bool,
}

impl Range {
    /// Every row.
    pub fn all() -> Self {
        Self::default()
    }

    /// From `begin` (inclusive) to the end of the table.
    pub fn starting_at(begin: impl AsRef<[u8]>) -> Self {
        Self { begin: owned(begin), ..Self::all() }
    }

    /// From `begin` (inclusive) to `end` (exclusive).
    pub fn between(begin: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> Self {
        Self { end: Some(owned(end)), ..Self::starting_at(begin) }
    }

    /// The keys that start with `prefix`.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
        let prefix = prefix.as_ref();
        match prefix.iter().rposition(|byte| *byte < u8::MAX) {
            Some(last) => Self::between(prefix, [&prefix[..last], &[prefix[last] + 1]].concat()),
            None => Self::starting_at(prefix),
        }
    }

    /// Ends after the last key that starts with `prefix`.
    pub fn through_prefix(self, prefix: impl AsRef<[u8]>) -> Self {
        Self { end: Self::prefix(prefix).end, ..self }
    }

    /// The rest of the range after one of its keys, in its direction: the next page of a scan.
    pub fn after(self, key: impl AsRef<[u8]>) -> Self {
        match self.is_reverse {
            true => Self { end: Some(owned(key)), ..self },
            false => Self { begin: [key.as_ref(), &[0]].concat().into(), ..self },
        }
    }

    /// At most so many rows. Writes beyond the last of them cause no conflict.
    pub fn limit(self, rows: usize) -> Self {
        Self { limit: Some(rows), ..self }
    }

    /// The highest key first.
    pub fn reverse(self) -> Self {
        Self { is_reverse: true, ..self }
    }

    /// As a node or a view takes it.
    #[doc(hidden)]
    pub fn query(&self) -> Result<RowQuery> {
        if self.end.as_ref().is_some_and(|end| *end < self.begin) {
            return Err(Error::new(Code::RangeInverted, "the range begins after its end"));
        }
        let mut query = RowQuery::range(self.begin.clone(), self.end.clone());
        query.rows_max = self.limit.map_or(u64::MAX, |limit| limit as u64);
        query.is_reverse = self.is_reverse;
        Ok(query)
    }
}

/// A range of conflict keys.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ConflictRange {
    pub(crate) begin: Vec<u8>,
    /// Exclusive; `None` for a single key.
    pub(crate) end: Option<Vec<u8>>,
}

impl ConflictRange {
    pub(crate) const fn point(begin: Vec<u8>) -> Self {
        Self { begin, end: None }
    }

    /// The key that every append to a stream writes.
    pub(crate) fn end_of(stream: StreamId) -> Self {
        Self::point(append_key(stream).into())
    }

    /// The inverse of [`Self::end_of`].
    pub(crate) fn ended_stream(&self) -> Option<StreamId> {
        let stream = StreamId(u64::from_be_bytes(*self.begin.last_chunk()?));
        (self.begin == append_key(stream)).then_some(stream)
    }

    /// `None` for a lock, or the end of a stream.
    pub(crate) fn table(&self) -> Option<StreamId> {
        stream_of_conflict_key(&self.begin)
    }

    pub(crate) fn bounds(&self) -> (Bound<&Vec<u8>>, Bound<&Vec<u8>>) {
        let begin = Bound::Included(&self.begin);
        (begin, self.end.as_ref().map_or(begin, Bound::Excluded))
    }

    /// Its upper bound and whether that is included, to order ranges by their highest key.
    pub(crate) fn reach(&self) -> (&[u8], bool) {
        (self.end.as_ref().unwrap_or(&self.begin), self.end.is_none())
    }

    pub(crate) fn borrowed(&self) -> KeyRange<'_> {
        KeyRange {
            begin: &self.begin,
            end: self.end.as_deref().map_or(RangeEnd::Point, RangeEnd::Before),
        }
    }

    /// Widens the bounds that are longer than a key, such as the start of the page after a longest key.
    pub(crate) fn within(&self, key_bytes_max: usize) -> Cow<'_, Self> {
        let (Some(table), Some(end)) = (self.table(), &self.end) else {
            return Cow::Borrowed(self);
        };
        if self.begin.len().max(end.len()) <= key_bytes_max {
            return Cow::Borrowed(self);
        }
        let end = match end.len() > key_bytes_max {
            true => Range::prefix(&end[PREFIX_BYTES..key_bytes_max])
                .end
                .map_or_else(|| conflict_key_end(table), |end| conflict_key(table, &end)),
            false => end.clone(),
        };
        Cow::Owned(Self {
            begin: self.begin[..self.begin.len().min(key_bytes_max)].to_vec(),
            end: Some(end),
        })
    }

    pub(crate) fn declare_read(&self, transaction: &mut client::Transaction) {
        match &self.end {
            Some(end) => transaction.read(&self.begin, end),
            None => transaction.read_point(&self.begin),
        };
    }

    pub(crate) fn declare_write(&self, transaction: &mut client::Transaction) {
        match &self.end {
            Some(end) => transaction.write(&self.begin, end),
            None => transaction.write_point(&self.begin),
        };
    }
}

pub(crate) fn owned(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}
