//! Reads of tables that nodes serve.

use bytes::{Buf, BufMut, Bytes};
use rkyv::{Archive, Deserialize, Serialize};

use crate::table::BOUND_BYTES_MAX;
use crate::{Code, Position, Refusal, RequestId, StreamId, Version};

/// What a row counts for in a response, beside its key and value.
const ROW_OVERHEAD_BYTES: usize = 64;
/// Of [`RowQuery::further_keys`]. They bound a waiting request's memory, and its turn on the node.
const FURTHER_KEYS_BYTES_MAX: usize = 32 << 10;
const FURTHER_KEYS_MAX: usize = 1023;

/// Client to node: reads rows of a table at a committed version.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ReadRows {
    /// The client's number.
    pub request: RequestId,
    /// The table.
    pub table: StreamId,
    /// The read version.
    pub version: Version,
    /// Which rows.
    pub query: RowQuery,
}

/// Node to client: the first rows of a query.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Rows {
    /// The client's number.
    pub request: RequestId,
    /// In the query's direction.
    pub rows: Vec<Row>,
    /// A limit was reached, so the range may have further rows.
    pub has_more: bool,
    /// The stream of the table's priority requests, if it exists.
    pub priority_stream: Option<StreamId>,
    /// The catalog has no record after this version through the read version. It is the payload, from
    /// protocol 17.
    #[doc(hidden)]
    #[rkyv(with = rkyv::with::Skip)]
    pub catalog_version: Option<Version>,
    /// How many of the query's [further keys](RowQuery::further_keys) were read. It follows in the payload.
    #[doc(hidden)]
    #[rkyv(with = rkyv::with::Skip)]
    pub further_key_count: u16,
}

/// A range of keys, and the limits of one response.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RowQuery {
    /// Inclusive.
    pub begin: Bytes,
    /// Exclusive; `None` for the end of the table.
    pub end: Option<Bytes>,
    /// The most rows.
    pub rows_max: u64,
    /// The row that exceeds this size is the last one.
    pub bytes_max: u64,
    /// The highest key first.
    pub is_reverse: bool,
    /// Keys to read after a query's one key, each after its length as a little-endian `u16`. It is the
    /// payload, which nodes before protocol 17 ignore.
    #[doc(hidden)]
    #[rkyv(with = rkyv::with::Skip)]
    pub further_keys: Bytes,
}

/// A row of a table.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Row {
    /// The key.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// Of the transaction that last wrote it.
    pub position: Position,
}

impl ReadRows {
    /// A request that has no number yet.
    #[must_use]
    pub const fn new(table: StreamId, version: Version, query: RowQuery) -> Self {
        Self { request: RequestId::ZERO, table, version, query }
    }
}

impl Rows {
    /// The sum of [`Row::bytes`].
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.rows.iter().map(Row::bytes).sum()
    }

    /// Version 0 stands for none.
    pub(super) fn encode_payload(&self) -> Bytes {
        let mut payload = Vec::new();
        if self.catalog_version.is_some() || self.further_key_count > 0 {
            payload.put_u64_le(self.catalog_version.map_or(0, |version| version.0));
        }
        if self.further_key_count > 0 {
            payload.put_u16_le(self.further_key_count);
        }
        payload.into()
    }

    pub(super) fn decode_payload(&mut self, mut payload: &[u8]) {
        self.catalog_version = payload.try_get_u64_le().ok().filter(|of| *of > 0).map(Version);
        self.further_key_count = payload.try_get_u16_le().unwrap_or(0);
    }
}

impl RowQuery {
    /// All rows of a range, ascending.
    #[must_use]
    pub const fn range(begin: Bytes, end: Option<Bytes>) -> Self {
        let further_keys = Bytes::new();
        Self {
            begin,
            end,
            rows_max: u64::MAX,
            bytes_max: u64::MAX,
            is_reverse: false,
            further_keys,
        }
    }

    /// The row of one key.
    #[must_use]
    pub fn key(key: &[u8]) -> Self {
        let end = successor(key);
        Self::range(end.slice(..key.len()), Some(end))
    }

    /// The rows of a key, and of as many further ones as fit a request.
    #[doc(hidden)]
    #[must_use]
    pub fn keys<'a>(first: &[u8], further: impl Iterator<Item = &'a [u8]>) -> Self {
        let mut encoded = Vec::new();
        for key in further.take(FURTHER_KEYS_MAX) {
            if encoded.len() + size_of::<u16>() + key.len() > FURTHER_KEYS_BYTES_MAX {
                break;
            }
            encoded.put_u16_le(key.len() as u16);
            encoded.put_slice(key);
        }
        Self { further_keys: encoded.into(), ..Self::key(first) }
    }

    /// Reads its range, and then its further keys until the rows exceed `bytes_max`.
    ///
    /// # Errors
    /// The first error of `read`.
    #[doc(hidden)]
    pub fn read_each<E>(&self, mut read: impl FnMut(&Self) -> Result<Rows, E>) -> Result<Rows, E> {
        let mut page = read(self)?;
        let mut rest = &self.further_keys[..];
        let mut bytes = if rest.is_empty() { 0 } else { page.bytes() };
        while bytes as u64 <= self.bytes_max
            && usize::from(page.further_key_count) < FURTHER_KEYS_MAX
            && let Some(key) = rest.try_get_u16_le().ok().and_then(|of| rest.split_off(..of.into()))
        {
            let found = read(&Self::key(key))?;
            bytes += found.bytes();
            page.rows.extend(found.rows);
            page.further_key_count += 1;
        }
        Ok(page)
    }

    /// Checks that a node takes it.
    ///
    /// # Errors
    /// [`Code::KeyTooLong`], or [`Code::Malformed`].
    pub fn check(&self) -> Result<(), Refusal> {
        let bytes = self.further_keys.len();
        if bytes > FURTHER_KEYS_BYTES_MAX {
            let detail =
                format!("the keys have {bytes} bytes; the limit is {FURTHER_KEYS_BYTES_MAX}");
            return Err(Refusal::new(Code::Malformed, detail));
        }
        if bytes > 0 && !self.is_key() {
            return Err(Refusal::new(Code::Malformed, "a query of a range has no further keys"));
        }
        if self.end.iter().chain([&self.begin]).any(|key| key.len() > BOUND_BYTES_MAX) {
            return Err(Refusal::new(
                Code::KeyTooLong,
                format!("a bound has over {BOUND_BYTES_MAX} bytes"),
            ));
        }
        Ok(())
    }

    /// Whether the range has only the key `begin`.
    #[must_use]
    pub fn is_key(&self) -> bool {
        self.end.as_ref().is_some_and(|end| end.strip_suffix(&[0]) == Some(&self.begin))
    }

    /// Takes the range's rows, which come in the query's direction, up to the limits.
    ///
    /// # Errors
    /// The first error of `rows`.
    pub fn take<E>(&self, mut rows: impl Iterator<Item = Result<Row, E>>) -> Result<Rows, E> {
        let (mut taken, mut bytes) = (Rows::default(), 0);
        while (taken.rows.len() as u64) < self.rows_max && bytes <= self.bytes_max {
            let Some(row) = rows.next().transpose()? else { return Ok(taken) };
            bytes += row.bytes() as u64;
            taken.rows.push(row);
        }
        taken.has_more = taken.rows.is_empty() || !self.is_key();
        Ok(taken)
    }

    /// Narrows the range to the keys that follow `row` in the query's direction.
    pub fn continue_after(&mut self, row: &Row) {
        if self.is_reverse {
            self.end = Some(row.key.clone());
        } else {
            self.begin = successor(&row.key);
        }
    }
}

impl Row {
    /// A row.
    #[must_use]
    pub const fn new(key: Bytes, value: Bytes, position: Position) -> Self {
        Self { key, value, position }
    }

    /// What it counts for against [`RowQuery::bytes_max`].
    #[must_use]
    pub const fn bytes(&self) -> usize {
        ROW_OVERHEAD_BYTES + self.key.len() + self.value.len()
    }
}

fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

#[cfg(test)]
mod tests {
    use core::convert::Infallible;

    use super::*;

    /// A table has the keys that begin with an even byte.
    fn read(query: &RowQuery) -> (Vec<Bytes>, u16) {
        let Ok(page) = query.read_each(|one| {
            let row = Row::new(one.begin.clone(), Bytes::new(), Position::default());
            one.take((one.begin[0] % 2 == 0).then_some(Ok::<_, Infallible>(row)).into_iter())
        });
        (page.rows.into_iter().map(|row| row.key).collect(), page.further_key_count)
    }

    #[test]
    fn further_keys_are_read_in_their_order_within_the_limits() {
        let mut query =
            RowQuery::keys(b"1", [b"4", b"3", b"2", b"4"].into_iter().map(|of| &of[..]));
        assert_eq!(read(&query), (["4", "2", "4"].map(Bytes::from).into(), 4));
        query.further_keys.truncate(query.further_keys.len() - 1);
        assert_eq!(read(&query).1, 3);
        query.bytes_max = 1;
        assert_eq!(read(&query), (vec!["4".into()], 1));
        for (key_bytes, count) in [(1, 1023), (10_000, 3), (70_000, 0)] {
            let key = vec![0; key_bytes];
            let query = RowQuery::keys(b"1", core::iter::repeat(&key[..]));
            assert_eq!((query.check(), read(&query).1), (Ok(()), count));
        }
        let range = RowQuery { end: None, ..query };
        assert_eq!(range.check().unwrap_err().code(), Code::Malformed);
    }
}
