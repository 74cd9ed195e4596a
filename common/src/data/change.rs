//! What a record does to a table. The log has three operations, and headers express the rest.
//!
//! Code that folds or classifies records matches on a [`Change`], so it cannot overlook a kind.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde_json::value::RawValue;

use crate::record::{Op, Record, RecordRef};

/// Header of an append: `I`, `U`, `D` or `T` for insert, update, delete or truncate.
pub const ACTION: &str = "action";
/// Header of an update without a known key: the columns that identify the previous row, as a JSON object.
pub const OLD: &str = "old";
/// Header of a partial put whose key changed: the key that the preceding record of the stream deleted.
pub const OLD_KEY: &str = "old_key";
/// Name and value of the header that marks an update as partial: omitted columns keep their values.
pub const PARTIAL: (&str, &str) = ("partial", "columns");
/// Header of a put: its row's time to live, in decimal milliseconds.
pub const TTL: &str = "millrace.ttl_ms";

/// The meaning of a record. Keys are as the record has them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change<'a> {
    /// Sets a whole row.
    Put {
        /// The row's key.
        key: &'a [u8],
        /// Its value.
        row: &'a [u8],
        /// Its time to live, above 0.
        ttl_ms: Option<u64>,
    },
    /// Sets some columns of a captured row.
    PartialPut {
        /// The row's key.
        key: &'a [u8],
        /// The columns, and where the others are.
        partial: Partial<'a>,
        /// As in a whole put.
        ttl_ms: Option<u64>,
    },
    /// Removes a row.
    Delete {
        /// The row's key.
        key: &'a [u8],
    },
    /// Removes all rows.
    Truncate,
    /// Any other append. It changes no row that has a key, and a table holds none.
    Event(Option<Keyless<'a>>),
}

/// The columns of a partial put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Partial<'a> {
    /// A JSON object.
    pub columns: &'a [u8],
    /// If the row has moved: the key that the preceding record deleted.
    pub old_key: Option<&'a [u8]>,
}

/// What an event does to a captured table without a key. The record's value is the row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keyless<'a> {
    /// Adds the row.
    Insert,
    /// Replaces the row that has these columns, if the source has sent them.
    Update(Option<&'a [u8]>),
    /// Removes the row.
    Delete,
}

/// A row's columns. Values stay JSON text, so numbers are exact.
#[derive(Debug, Default)]
pub struct Columns {
    values: BTreeMap<String, Box<RawValue>>,
    memory_bytes: usize,
}

impl<'a> Change<'a> {
    /// Decodes a record.
    #[inline]
    #[must_use]
    pub fn of(record: &RecordRef<'a>) -> Self {
        Self::decode(record.op, record.key, record.value, record.headers())
    }

    /// Like [`Change::of`].
    #[inline]
    #[must_use]
    pub fn of_owned(record: &'a Record) -> Self {
        let headers = record.headers.iter().map(|(name, value)| (&name[..], &value[..]));
        Self::decode(record.op, &record.key, &record.value, headers)
    }

    /// Whether it can only remove rows.
    #[must_use]
    pub const fn is_removal(&self) -> bool {
        matches!(self, Self::Delete { .. } | Self::Truncate)
    }

    /// The time to live that it gives a row.
    #[must_use]
    pub const fn ttl_ms(&self) -> Option<u64> {
        match self {
            Self::Put { ttl_ms, .. } | Self::PartialPut { ttl_ms, .. } => *ttl_ms,
            Self::Delete { .. } | Self::Truncate | Self::Event(_) => None,
        }
    }

    /// Of several headers with one name, the first counts.
    #[inline]
    fn decode(
        op: Op,
        key: &'a [u8],
        value: &'a [u8],
        headers: impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone,
    ) -> Self {
        let header = |name: &str| headers.clone().find(|of| of.0 == name.as_bytes()).map(|of| of.1);
        match op {
            Op::Delete => Self::Delete { key },
            Op::Put => {
                let ttl_ms = header(TTL).and_then(parse_ttl_ms);
                if header(PARTIAL.0) != Some(PARTIAL.1.as_bytes()) {
                    return Self::Put { key, row: value, ttl_ms };
                }
                let partial = Partial { columns: value, old_key: header(OLD_KEY) };
                Self::PartialPut { key, partial, ttl_ms }
            }
            Op::Append => match header(ACTION) {
                Some(b"T") if key.is_empty() && value == b"{}" => Self::Truncate,
                Some(b"I") => Self::Event(Some(Keyless::Insert)),
                Some(b"U") => Self::Event(Some(Keyless::Update(header(OLD)))),
                Some(b"D") => Self::Event(Some(Keyless::Delete)),
                _ => Self::Event(None),
            },
        }
    }
}

impl<'a> Partial<'a> {
    /// The headers that make a put this one.
    pub fn headers(&self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + use<'a> {
        let old_key = self.old_key.map(|key| (OLD_KEY.as_bytes(), key));
        [(PARTIAL.0.as_bytes(), PARTIAL.1.as_bytes())].into_iter().chain(old_key)
    }

    /// The whole row. `deleted` is the key and value that the preceding record deleted, and `current` the
    /// value of the put's own key.
    #[must_use]
    pub fn complete(&self, deleted: Option<(Bytes, Bytes)>, current: Option<Bytes>) -> Bytes {
        let previous = match self.old_key {
            Some(old) => deleted.filter(|(key, _)| key == old).map(|(_, value)| value),
            None => current,
        };
        let merged = previous.and_then(|previous| merge(&previous, self.columns));
        merged.unwrap_or_else(|| Bytes::copy_from_slice(self.columns))
    }
}

impl Columns {
    /// `None` unless it is a JSON object.
    #[must_use]
    pub fn parse(row: &[u8]) -> Option<Self> {
        let values = serde_json::from_slice::<BTreeMap<String, Box<RawValue>>>(row).ok()?;
        let memory_bytes = values.iter().map(|(name, value)| column_bytes(name, value)).sum();
        Some(Self { values, memory_bytes })
    }

    /// Only these columns, or `None` if it lacks one.
    #[must_use]
    pub fn select(mut self, names: &[String]) -> Option<Self> {
        let mut selected = Self::default();
        for name in names {
            selected.insert(name.clone(), self.values.remove(name)?);
        }
        Some(selected)
    }

    /// Sets the columns that `update` has.
    pub fn extend(&mut self, update: Self) {
        update.values.into_iter().for_each(|(name, value)| self.insert(name, value));
    }

    /// An object with sorted names.
    #[must_use]
    pub fn to_json(&self) -> Bytes {
        serde_json::to_vec(&self.values).expect("its keys are strings").into()
    }

    /// An estimate.
    #[must_use]
    pub const fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    fn insert(&mut self, name: String, value: Box<RawValue>) {
        self.memory_bytes += column_bytes(&name, &value);
        self.memory_bytes -= self.values.get(&name).map_or(0, |old| column_bytes(&name, old));
        self.values.insert(name, value);
    }
}

/// The record that removes all rows of its stream.
#[must_use]
pub fn truncate() -> Record {
    with_action("T", "{}".into())
}

/// The record that sets a row for a limited time.
#[must_use]
pub fn put_with_ttl(key: Bytes, row: Bytes, ttl_ms: u64) -> Record {
    Record { headers: vec![(TTL.into(), ttl_ms.to_string().into())], ..Record::put(key, row) }
}

/// The record of a change to a captured table without a key.
#[must_use]
pub fn keyless(change: Keyless<'_>, row: Bytes) -> Record {
    match change {
        Keyless::Insert => with_action("I", row),
        Keyless::Update(old) => {
            let mut update = with_action("U", row);
            old.into_iter().for_each(|old| add_old_row(&mut update, Bytes::copy_from_slice(old)));
            update
        }
        Keyless::Delete => with_action("D", row),
    }
}

/// Marks an update as omitting unchanged columns. `old_key` is the key that the row had, if that differs.
pub fn mark_partial(update: &mut Record, old_key: Option<&[u8]>) {
    let headers = Partial { columns: &[], old_key }.headers();
    let owned = |(name, value)| (Bytes::copy_from_slice(name), Bytes::copy_from_slice(value));
    update.headers.extend(headers.map(owned));
}

/// Adds the columns that identify the previous row of an update, whose key is not known.
pub fn add_old_row(update: &mut Record, columns: Bytes) {
    update.headers.push((OLD.into(), columns));
}

/// Whether the header of this name makes a put partial.
#[must_use]
pub fn is_partial_header(name: &[u8]) -> bool {
    name == PARTIAL.0.as_bytes()
}

/// Whether the header of this name is a row's time to live.
#[must_use]
pub fn is_ttl_header(name: &[u8]) -> bool {
    name == TTL.as_bytes()
}

/// Merges the columns of `update` over `previous`. Values are copied as text, so numbers stay exact.
/// Returns `None` unless both are JSON objects.
#[must_use]
pub fn merge(previous: &[u8], update: &[u8]) -> Option<Bytes> {
    let parse = |row| serde_json::from_slice::<BTreeMap<String, &RawValue>>(row).ok();
    let mut columns = parse(previous)?;
    columns.extend(parse(update)?);
    serde_json::to_vec(&columns).ok().map(Bytes::from)
}

/// Whether a header makes some record a partial row, or an update or delete without a key.
pub(crate) fn is_of_captured_change((name, value): (&[u8], &[u8])) -> bool {
    (name, value) == (PARTIAL.0.as_bytes(), PARTIAL.1.as_bytes())
        || (name == ACTION.as_bytes() && matches!(value, b"U" | b"D"))
}

fn with_action(action: &'static str, row: Bytes) -> Record {
    Record { headers: vec![(ACTION.into(), action.into())], ..Record::append(row) }
}

fn column_bytes(name: &str, value: &RawValue) -> usize {
    const OVERHEAD_BYTES: usize = 96;
    name.len() + value.get().len() + OVERHEAD_BYTES
}

fn parse_ttl_ms(text: &[u8]) -> Option<u64> {
    str::from_utf8(text).ok()?.parse().ok().filter(|ms| *ms > 0)
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::record::borrowed_records;

    fn with(record: Record, headers: &[(&'static str, &'static str)]) -> Record {
        let headers = headers.iter().map(|(name, value)| ((*name).into(), (*value).into()));
        Record { headers: headers.collect(), ..record }
    }

    #[test]
    fn stored_records_keep_their_meaning() {
        let (key, row) = (&b"k"[..], &b"{}"[..]);
        let (put, append) = (|| Record::put("k", "{}"), || Record::append("{}"));
        let whole = |ttl_ms| Change::Put { key, row, ttl_ms };
        let partial = |old_key| Change::PartialPut {
            key,
            partial: Partial { columns: row, old_key },
            ttl_ms: None,
        };
        let keyless = |change| Change::Event(Some(change));
        for (record, change) in [
            (put(), whole(None)),
            (with(put(), &[("action", "T"), ("old_key", "a")]), whole(None)),
            (with(put(), &[("millrace.ttl_ms", "15")]), whole(Some(15))),
            (put_with_ttl("k".into(), "{}".into(), 15), whole(Some(15))),
            (with(put(), &[("millrace.ttl_ms", "0")]), whole(None)),
            (with(put(), &[("millrace.ttl_ms", "1h")]), whole(None)),
            (with(put(), &[("partial", "no"), ("partial", "columns")]), whole(None)),
            (with(put(), &[("partial", "columns")]), partial(None)),
            (with(put(), &[("partial", "columns"), ("old_key", "a")]), partial(Some(b"a"))),
            (with(Record::delete("k"), &[("millrace.ttl_ms", "15")]), Change::Delete { key }),
            (with(append(), &[("action", "T")]), Change::Truncate),
            (truncate(), Change::Truncate),
            (Record { key: "k".into(), ..truncate() }, Change::Event(None)),
            (Record { value: "{ }".into(), ..truncate() }, Change::Event(None)),
            (append(), Change::Event(None)),
            (with(append(), &[("action", "I")]), keyless(Keyless::Insert)),
            (with(append(), &[("action", "D")]), keyless(Keyless::Delete)),
            (super::keyless(Keyless::Delete, "{}".into()), keyless(Keyless::Delete)),
            (
                super::keyless(Keyless::Update(Some(b"o")), "{}".into()),
                keyless(Keyless::Update(Some(b"o"))),
            ),
            (
                with(append(), &[("action", "U"), ("old", "o")]),
                keyless(Keyless::Update(Some(b"o"))),
            ),
        ] {
            assert_eq!(Change::of_owned(&record), change, "{record:?}");
            let mut encoded = BytesMut::new();
            record.encode(&mut encoded);
            let borrowed = borrowed_records(&encoded).next().unwrap().unwrap();
            assert_eq!(Change::of(&borrowed), change, "{record:?}");
        }
    }
}
