//! Records, which clients append to streams, and their encoding.
//!
//! Stored records outlive releases, so their layout is defined by hand and never changes under the same
//! [`RECORD_FORMAT`]. Little-endian, without padding:
//!
//! ```text
//! off  size  field
//!   0     4  length      bytes of this record after this field (>= 20)
//!   4     1  op          0 append, 1 put, 2 delete
//!   5     1  format      RECORD_FORMAT
//!   6     8  event time  microseconds since 1970, signed; i64::MIN = none
//!  14     4  key length
//!  18     4  value length
//!  22     2  header count
//!  24     -  key, value, then each header: u16 name length, u32 value length, name, value
//! ```
//!
//! A *section* holds the records that one transaction appends to one stream. A *block* holds all sections of
//! one stream in one version, and is the unit that is stored, replicated, indexed and delivered:
//!
//! ```text
//! block = section*      section = | u16 index | u16 0 | u32 record count | u32 bytes | records |
//! ```
//!
//! `index` is the transaction's index in the batch. With the block's version, it gives the records' position.
//! A block may be compressed: see [`crate::packed`].

use bytes::{Buf, BufMut, Bytes, BytesMut};

pub use super::record_error::RecordError;
use crate::packed::{is_packed, unpack};

/// The format byte of the layout above.
pub const RECORD_FORMAT: u8 = 1;
/// The size of a section's header.
pub const SECTION_HEADER_BYTES: usize = 12;

const LENGTH_BYTES: usize = 4;
const FIXED_BYTES: usize = 24;
const HEADER_FIXED_BYTES: usize = 6;
const NO_EVENT_TIME: i64 = i64::MIN;

/// What a record does to its key.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Op {
    /// An event: the key, if any, only names what it is about.
    Append,
    /// The key's value from here on.
    Put,
    /// The key has no value from here on.
    Delete,
}

impl Op {
    /// The name in JSON and on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Append => "append",
            Self::Put => "put",
            Self::Delete => "delete",
        }
    }
}

/// One record of a stream.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Record {
    /// The operation.
    pub op: Op,
    /// The event time that the client supplied, in microseconds since 1970.
    pub event_time_us: Option<i64>,
    /// The key; empty when there is none.
    pub key: Bytes,
    /// The value; empty for a delete.
    pub value: Bytes,
    /// Names and values.
    pub headers: Vec<(Bytes, Bytes)>,
}

impl Record {
    /// An event.
    #[must_use]
    pub fn append(value: impl Into<Bytes>) -> Self {
        Self {
            op: Op::Append,
            event_time_us: None,
            key: Bytes::new(),
            value: value.into(),
            headers: vec![],
        }
    }

    /// A key's new value.
    #[must_use]
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self { op: Op::Put, key: key.into(), ..Self::append(value) }
    }

    /// A key's deletion.
    #[must_use]
    pub fn delete(key: impl Into<Bytes>) -> Self {
        Self { op: Op::Delete, key: key.into(), ..Self::append(Bytes::new()) }
    }

    /// Bytes of the encoded record.
    #[must_use]
    pub fn encoded_bytes(&self) -> usize {
        encoded_bytes(&self.key, &self.value, &self.headers)
    }

    /// Appends the encoded record to `out`. It panics if a length overflows its field; the limits on
    /// transactions are far lower.
    pub fn encode(&self, out: &mut BytesMut) {
        encode_fields(out, self.op, self.event_time_us, (&self.key, &self.value), &self.headers);
    }

    /// The body of a block that has only this record.
    #[must_use]
    pub fn to_block(&self) -> Bytes {
        let mut body = BytesMut::from(&Section::header(0, 1, self.encoded_bytes())[..]);
        self.encode(&mut body);
        body.freeze()
    }
}

/// Decodes all records. They share the memory of `bytes`.
///
/// # Errors
/// [`RecordError`] at the first record that does not fit the layout.
pub fn decode_records(bytes: &Bytes) -> Result<Vec<Record>, RecordError> {
    records(bytes).collect()
}

/// Decodes records one at a time. Ends after the first error.
pub fn records(bytes: &Bytes) -> impl Iterator<Item = Result<Record, RecordError>> + '_ {
    borrowed_records(bytes).map(|record| Ok(record?.share(bytes)))
}

/// Validates and counts encoded records without building them.
///
/// # Errors
/// [`RecordError`] at the first record that does not fit the layout.
pub fn count_records(bytes: &Bytes) -> Result<u32, RecordError> {
    count_borrowed(bytes)
}

pub(crate) fn count_borrowed(bytes: &[u8]) -> Result<u32, RecordError> {
    borrowed_records(bytes).try_fold(0, |count, record| record.map(|_| count + 1))
}

/// Iterates over encoded records without copying or reference counting. Ends after the first error.
pub fn borrowed_records(bytes: &[u8]) -> impl Iterator<Item = Result<RecordRef<'_>, RecordError>> {
    let mut rest = bytes;
    core::iter::from_fn(move || {
        let at = bytes.len() - rest.len();
        let record = (!rest.is_empty()).then(|| RecordRef::read(rest))?;
        rest = record.map_or(&[], |record| &rest[record.encoded.len()..]);
        Some(record.map_err(|what| RecordError { at, what }))
    })
}

/// A [`Record`] that borrows from its encoding.
#[derive(Clone, Copy, Debug)]
pub struct RecordRef<'a> {
    /// See [`Record::op`].
    pub op: Op,
    /// See [`Record::event_time_us`].
    pub event_time_us: Option<i64>,
    /// See [`Record::key`].
    pub key: &'a [u8],
    /// See [`Record::value`].
    pub value: &'a [u8],
    /// The whole record, with its length field.
    pub encoded: &'a [u8],
    /// Encoded and validated.
    headers: &'a [u8],
}

impl<'a> RecordRef<'a> {
    /// Names and values.
    pub fn headers(&self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone + use<'a> {
        let mut rest = self.headers;
        core::iter::from_fn(move || next_header(&mut rest).ok())
    }

    /// The record as slices of `source`, which must be the bytes that it was read from.
    #[must_use]
    pub fn share(&self, source: &Bytes) -> Record {
        let share = |part| source.slice_ref(part);
        Record {
            op: self.op,
            event_time_us: self.event_time_us,
            key: share(self.key),
            value: share(self.value),
            headers: self.headers().map(|(name, value)| (share(name), share(value))).collect(),
        }
    }

    #[inline]
    fn read(bytes: &'a [u8]) -> Result<Self, &'static str> {
        let (length, rest) = bytes.split_first_chunk().ok_or("the length is truncated")?;
        let body =
            rest.get(..u32::from_le_bytes(*length) as usize).ok_or("the record is truncated")?;
        let (mut fixed, rest) =
            body.split_at_checked(FIXED_BYTES - LENGTH_BYTES).ok_or("too short")?;
        let op = match fixed.get_u8() {
            0 => Op::Append,
            1 => Op::Put,
            2 => Op::Delete,
            _ => return Err("unknown op"),
        };
        if fixed.get_u8() != RECORD_FORMAT {
            return Err("unknown format");
        }
        let event_time_us = Some(fixed.get_i64_le()).filter(|time| *time != NO_EVENT_TIME);
        let (key_len, value_len) = (fixed.get_u32_le() as usize, fixed.get_u32_le() as usize);
        let (key, rest) = rest.split_at_checked(key_len).ok_or("the key is truncated")?;
        let (value, headers) = rest.split_at_checked(value_len).ok_or("the value is truncated")?;
        let mut rest = headers;
        for _ in 0..fixed.get_u16_le() {
            next_header(&mut rest)?;
        }
        if !rest.is_empty() {
            return Err("trailing bytes after the last header");
        }
        let encoded = &bytes[..LENGTH_BYTES + body.len()];
        Ok(Self { op, event_time_us, key, value, encoded, headers })
    }
}

fn next_header<'a>(rest: &mut &'a [u8]) -> Result<(&'a [u8], &'a [u8]), &'static str> {
    let (mut lengths, tail) =
        rest.split_at_checked(HEADER_FIXED_BYTES).ok_or("a header is truncated")?;
    let (name_len, len) = (lengths.get_u16_le() as usize, lengths.get_u32_le() as usize);
    let (name, tail) = tail.split_at_checked(name_len).ok_or("a header name is truncated")?;
    let (value, tail) = tail.split_at_checked(len).ok_or("a header value is truncated")?;
    *rest = tail;
    Ok((name, value))
}

/// Appends a record to `out`, as [`Record::encode`] does, from borrowed fields.
pub fn encode_fields<T: AsRef<[u8]>>(
    out: &mut BytesMut,
    op: Op,
    event_time_us: Option<i64>,
    (key, value): (&[u8], &[u8]),
    headers: &[(T, T)],
) {
    let width = |len: usize| u32::try_from(len).expect("a field below 4 GiB");
    let (start, bytes) = (out.len(), encoded_bytes(key, value, headers));
    out.reserve(bytes);
    let mut fixed = [0; FIXED_BYTES];
    let mut fields = &mut fixed[..];
    fields.put_u32_le(width(bytes - LENGTH_BYTES));
    fields.put_u8(match op {
        Op::Append => 0,
        Op::Put => 1,
        Op::Delete => 2,
    });
    fields.put_u8(RECORD_FORMAT);
    fields.put_i64_le(event_time_us.unwrap_or(NO_EVENT_TIME));
    fields.put_u32_le(width(key.len()));
    fields.put_u32_le(width(value.len()));
    fields.put_u16_le(u16::try_from(headers.len()).expect("at most 65,535 headers"));
    out.extend_from_slice(&fixed);
    out.extend_from_slice(key);
    out.extend_from_slice(value);
    for (name, value) in headers {
        let (name, value) = (name.as_ref(), value.as_ref());
        out.put_u16_le(u16::try_from(name.len()).expect("a header name below 64 KiB"));
        out.put_u32_le(width(value.len()));
        out.extend_from_slice(name);
        out.extend_from_slice(value);
    }
    assert_eq!(out.len() - start, bytes, "a record has the length it claims");
}

fn encoded_bytes<T: AsRef<[u8]>>(key: &[u8], value: &[u8], headers: &[(T, T)]) -> usize {
    let header =
        |(name, value): &(T, T)| HEADER_FIXED_BYTES + name.as_ref().len() + value.as_ref().len();
    FIXED_BYTES + key.len() + value.len() + headers.iter().map(header).sum::<usize>()
}

/// One transaction's records in a block.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Section {
    /// The transaction's index in the batch.
    pub index: u16,
    /// How many records.
    pub record_count: u32,
    /// Their bytes.
    pub records: Bytes,
}

impl Section {
    /// The header that goes in front of the records.
    #[must_use]
    pub fn header(index: u16, record_count: u32, bytes: usize) -> [u8; SECTION_HEADER_BYTES] {
        let mut header = [0; SECTION_HEADER_BYTES];
        header[..2].copy_from_slice(&index.to_le_bytes());
        header[4..8].copy_from_slice(&record_count.to_le_bytes());
        let bytes = u32::try_from(bytes).expect("a section below 4 GiB");
        header[8..].copy_from_slice(&bytes.to_le_bytes());
        header
    }
}

/// Splits a block's body into sections. They share the memory of the body, or of its decompressed form.
///
/// # Errors
/// [`RecordError`] where the body does not fit the layout.
pub fn sections(body: &Bytes) -> Result<Vec<Section>, RecordError> {
    if is_packed(body) { unpacked_sections(&unpack(body)?) } else { unpacked_sections(body) }
}

pub(crate) fn unpacked_sections(body: &Bytes) -> Result<Vec<Section>, RecordError> {
    let mut found = Vec::new();
    visit_unpacked(body, |index, record_count, records| {
        found.push(Section { index, record_count, records: body.slice_ref(records) });
        Ok(())
    })?;
    Ok(found)
}

/// Decodes the records of all sections of a block's body.
///
/// # Errors
/// [`RecordError`] where the body does not fit the layout.
pub fn decode_block(body: &Bytes) -> Result<Vec<Record>, RecordError> {
    sections(body)?.iter().flat_map(|section| records(&section.records)).collect()
}

/// Visits each record of a block's body with its transaction's index, without counting references.
///
/// # Errors
/// [`RecordError`] where the body does not fit the layout.
pub fn visit_records(
    body: &Bytes,
    mut visit: impl FnMut(u16, RecordRef<'_>),
) -> Result<(), RecordError> {
    let body = if is_packed(body) { &unpack(body)? } else { body };
    visit_unpacked(body, |index, _, records| {
        borrowed_records(records).try_for_each(|record| record.map(|record| visit(index, record)))
    })
}

/// Visits the index, record count and records of each section.
pub(crate) fn visit_unpacked(
    body: &[u8],
    mut visit: impl FnMut(u16, u32, &[u8]) -> Result<(), RecordError>,
) -> Result<(), RecordError> {
    let mut rest = body;
    while !rest.is_empty() {
        let at = body.len() - rest.len();
        if rest.len() < SECTION_HEADER_BYTES {
            return Err(RecordError { at, what: "a section header is truncated" });
        }
        let (index, zero) = (rest.get_u16_le(), rest.get_u16_le());
        if zero != 0 {
            return Err(RecordError { at, what: "an unknown kind of section" });
        }
        let (record_count, bytes) = (rest.get_u32_le(), rest.get_u32_le() as usize);
        let records =
            rest.split_off(..bytes).ok_or(RecordError { at, what: "a section is truncated" })?;
        visit(index, record_count, records)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn blob() -> impl Strategy<Value = Bytes> {
        prop::collection::vec(any::<u8>(), 0..20).prop_map(Bytes::from)
    }

    fn record() -> impl Strategy<Value = Record> {
        (
            0_usize..3,
            any::<Option<u32>>(),
            blob(),
            blob(),
            prop::collection::vec((blob(), blob()), 0..3),
        )
            .prop_map(|(op, time, key, value, headers)| Record {
                op: [Op::Append, Op::Put, Op::Delete][op],
                event_time_us: time.map(i64::from),
                key,
                value,
                headers,
            })
    }

    #[test]
    fn the_bytes_of_a_record_are_frozen() {
        let mut out = BytesMut::new();
        let record = Record {
            event_time_us: Some(1),
            headers: vec![(Bytes::from_static(b"h"), Bytes::from_static(b"w"))],
            ..Record::put("k", "v")
        };
        record.encode(&mut out);
        let golden = [
            &[30, 0, 0, 0, 1, 1, 1, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0, 1, 0][..],
            b"kv\x01\0\x01\0\0\0hw",
        ]
        .concat();
        assert_eq!(out, golden);
    }

    proptest! {
        #[test]
        fn records_round_trip(records in prop::collection::vec(record(), 0..6)) {
            let mut out = BytesMut::new();
            records.iter().for_each(|record| record.encode(&mut out));
            let bytes = out.freeze();
            prop_assert_eq!(&decode_records(&bytes).unwrap(), &records);
            prop_assert_eq!(count_records(&bytes).unwrap() as usize, records.len());
            for (label, record) in borrowed_records(&bytes).zip(&records) {
                let label = label.unwrap();
                prop_assert_eq!(label.key, &record.key);
                let headers = record.headers.iter().map(|(name, value)| (&name[..], &value[..]));
                prop_assert!(label.headers().eq(headers));
            }
            prop_assert_eq!(borrowed_records(&bytes).count(), records.len());
        }

        #[test]
        fn any_cut_is_refused_or_shorter(
            records in prop::collection::vec(record(), 1..4),
            cut in any::<prop::sample::Index>(),
        ) {
            let mut out = BytesMut::new();
            records.iter().for_each(|record| record.encode(&mut out));
            let bytes = out.freeze();
            let cut = cut.index(bytes.len());
            let cut = bytes.slice(..cut);
            if let Ok(found) = decode_records(&cut) {
                prop_assert!(found.len() < records.len());
            }
            // The iterator yields the intact records, and nothing after the first error.
            let found: Vec<_> = super::records(&cut).collect();
            let whole = found.iter().take_while(|record| record.is_ok()).count();
            prop_assert!(found.len() - whole <= 1);
            for (record, expected) in found.into_iter().zip(&records).take(whole) {
                prop_assert_eq!(&record.unwrap(), expected);
            }
        }

        #[test]
        fn hostile_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let bytes = Bytes::from(bytes);
            let _ = decode_records(&bytes);
            let _ = sections(&bytes);
            let looked_at = borrowed_records(&bytes).take_while(Result::is_ok).count();
            let decoded = records(&bytes).take_while(Result::is_ok).count();
            prop_assert!(looked_at >= decoded);
        }
    }
}
