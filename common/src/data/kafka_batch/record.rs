//! One record of a batch, and its translation.

use bytes::BytesMut;

use super::{COMMIT_VERSION, EXPECTED_OFFSET, NO_TIMESTAMP, NULLS, varint};
use crate::record::{Op, encode_fields};

const RESERVED_PREFIX: &[u8] = b"millrace.";
/// One less than a record can hold, to leave room for [`NULLS`].
const HEADERS_MAX: i64 = u16::MAX as i64 - 1;

/// Why a record has no translation.
pub enum Untranslatable {
    ReservedHeader,
    Timestamp,
}

#[derive(Default)]
pub struct Record<'a> {
    /// With its length field.
    bytes: usize,
    attributes: u8,
    offset_delta: i64,
    pub timestamp_delta: i64,
    pub key: Option<&'a [u8]>,
    value: Option<&'a [u8]>,
    headers: Vec<(&'a [u8], &'a [u8])>,
    nulls: Vec<u8>,
    pub expected_offsets: Vec<&'a [u8]>,
}

impl<'a> Record<'a> {
    #[inline]
    pub fn read(rest: &mut &'a [u8]) -> Option<Self> {
        let before = rest.len();
        let (&attributes, mut body) = nullable(rest)??.split_first()?;
        let (timestamp_delta, offset_delta) = (varint::get(&mut body)?, varint::get(&mut body)?);
        let (key, value) = (nullable(&mut body)?, nullable(&mut body)?);
        let bytes = before - rest.len();
        let mut record = Self {
            bytes,
            attributes,
            offset_delta,
            timestamp_delta,
            key,
            value,
            ..Self::default()
        };
        if key.is_none() && value.is_none() {
            record.set_null(0);
        }
        let count = varint::get(&mut body).filter(|count| (0..=HEADERS_MAX).contains(count))?;
        for _ in 0..count {
            let name = nullable(&mut body)?.filter(|name| name.len() <= usize::from(u16::MAX))?;
            let value = nullable(&mut body)?;
            match name {
                EXPECTED_OFFSET => record.expected_offsets.push(value.unwrap_or_default()),
                COMMIT_VERSION => {}
                _ => {
                    record.headers.push((name, value.unwrap_or_default()));
                    if value.is_none() {
                        record.set_null(record.headers.len());
                    }
                }
            }
        }
        body.is_empty().then_some(record)
    }

    /// False if it has a wrong offset, a padded varint, or anything that is not stored.
    pub fn is_canonical(&self, index: i64) -> bool {
        let field = |bytes: &[u8]| varint::size(bytes.len() as i64) + bytes.len();
        let numbers = [0, self.timestamp_delta, index, self.headers.len() as i64];
        let body = numbers.into_iter().map(varint::size).sum::<usize>()
            + field(self.key.unwrap_or_default())
            + field(self.value.unwrap_or_default())
            + self.headers.iter().map(|(name, value)| field(name) + field(value)).sum::<usize>();
        self.attributes == 0
            && self.offset_delta == index
            && self.bytes == varint::size(body as i64) + body
    }

    fn set_null(&mut self, bit: usize) {
        self.nulls.resize(bit / 8 + 1, 0);
        self.nulls[bit / 8] |= 1 << (bit % 8);
    }

    #[inline]
    pub fn translate(self, base_timestamp: i64, out: &mut BytesMut) -> Result<(), Untranslatable> {
        let Self { timestamp_delta, key, value, nulls, headers, .. } = self;
        let mut headers: Vec<(&[u8], &[u8])> = headers;
        if headers.iter().any(|(name, _)| name.starts_with(RESERVED_PREFIX)) {
            return Err(Untranslatable::ReservedHeader);
        }
        if !nulls.is_empty() {
            headers.push((NULLS, &nulls));
        }
        let event_time_us = match base_timestamp.checked_add(timestamp_delta) {
            Some(NO_TIMESTAMP) => None,
            ms => Some(ms.and_then(|ms| ms.checked_mul(1000)).ok_or(Untranslatable::Timestamp)?),
        };
        let op = match (key, value) {
            (None, _) => Op::Append,
            (Some(_), Some(_)) => Op::Put,
            (Some(_), None) => Op::Delete,
        };
        encode_fields(
            out,
            op,
            event_time_us,
            (key.unwrap_or_default(), value.unwrap_or_default()),
            &headers,
        );
        Ok(())
    }
}

#[inline]
fn nullable<'a>(rest: &mut &'a [u8]) -> Option<Option<&'a [u8]>> {
    match varint::get(rest)? {
        -1 => Some(None),
        length => rest.split_off(..usize::try_from(length).ok()?).map(Some),
    }
}
