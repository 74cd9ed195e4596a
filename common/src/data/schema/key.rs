//! The keys of typed tables. Users see a JSON array of the key's values. The log stores bytes that sort as
//! the values do, so conflict ranges, replicas and compaction need no schema.
//!
//! ```text
//! key      = value+
//! value    = 10 (false) | 11 (true) | 12 (-Infinity) | 13 ~number | 14 (zero) | 15 number | 16 text
//! number   = exponent + 2^31, 4 bytes big-endian | ASCII digits | 00        `~` inverts all bits
//! text     = UTF-8, with 1 added to each byte | 00
//! ```
//!
//! No JSON starts with one of these tags, so a key that is already stored passes through unchanged.

use core::fmt::Write;
use core::mem::discriminant;

use bytes::Bytes;
use serde_json::value::RawValue;

use super::number::Number;
use super::value::{Literal, Value};
use super::{Column, DataType, Schema, excerpt, mismatch, temporal};
use crate::Refusal;

const FALSE: u8 = 0x10;
const TRUE: u8 = 0x11;
const MINUS_INFINITY: u8 = 0x12;
const NEGATIVE: u8 = 0x13;
const ZERO: u8 = 0x14;
const POSITIVE: u8 = 0x15;
const TEXT: u8 = 0x16;

#[doc(hidden)]
impl Schema {
    /// The stored form of a whole key.
    pub(crate) fn stored_key(&self, key: &[u8]) -> Result<Bytes, Refusal> {
        self.encode(key, self.key.len())
    }

    /// The stored form of a range's bound, which may have only the key's first values. Clients derive two
    /// further bounds from the text: a zero byte follows a key, and a prefix ends where `]` is incremented.
    pub(crate) fn stored_bound(&self, bound: &[u8]) -> Result<Bytes, Refusal> {
        let (json, suffix): (Vec<u8>, &[u8]) = match bound {
            [] | [FALSE..=TEXT, ..] => return Ok(Bytes::copy_from_slice(bound)),
            [key @ .., 0] => (key.into(), &[0]),
            [prefix @ .., b'^'] => ([prefix, b"]"].concat(), &[u8::MAX]),
            _ => (bound.into(), &[]),
        };
        Ok([&self.encode(&json, 0)?[..], suffix].concat().into())
    }

    /// Clients keep a table's schema, so they would otherwise look for rows under the wrong keys.
    pub fn check_stores_keys_like(&self, earlier: &Self) -> Result<(), Refusal> {
        let is_alike = |new: &DataType, old: &DataType| {
            discriminant(new) == discriminant(old) || (new.is_number() && old.is_number())
        };
        let mut pairs = self.key_columns().zip(earlier.key_columns());
        match pairs.find(|(new, old)| !is_alike(&new.data_type, &old.data_type)) {
            Some((new, old)) => Err(mismatch(format!(
                "the key's column {:?} cannot change from {} to {}; delete the table, and capture it again \
                 with --resnapshot",
                new.name, old.data_type, new.data_type
            ))),
            None => Ok(()),
        }
    }

    fn key_columns(&self) -> impl Iterator<Item = &Column> {
        self.key.iter().filter_map(|name| self.column(name))
    }

    fn encode(&self, key: &[u8], count_min: usize) -> Result<Bytes, Refusal> {
        if is_stored(key) {
            return Ok(Bytes::copy_from_slice(key));
        }
        let values = serde_json::from_slice::<Vec<&RawValue>>(key).ok();
        let Some(values) = values.filter(|of| (count_min..=self.key.len()).contains(&of.len()))
        else {
            let shown = excerpt(&String::from_utf8_lossy(key));
            return Err(mismatch(format!(
                "the key {shown} must be a JSON array of {:?}",
                self.key
            )));
        };
        let mut stored = Vec::with_capacity(key.len() + 8);
        for (column, json) in self.key_columns().zip(values) {
            self.encode_value(column, json.get(), &mut stored)?;
        }
        Ok(stored.into())
    }

    /// Appends the stored form of one of the key's values.
    pub fn encode_value(
        &self,
        column: &Column,
        json: &str,
        out: &mut Vec<u8>,
    ) -> Result<(), Refusal> {
        let literal = Literal::new(json).ok_or_else(|| column.refuse(json))?;
        let is_time = matches!(
            column.data_type,
            DataType::Date | DataType::Time | DataType::Timestamp | DataType::Timestamptz
        );
        match literal.parse(&column.data_type) {
            Some(Value::Boolean(value)) => out.push(if value { TRUE } else { FALSE }),
            Some(Value::Number(number)) => put_number(out, number),
            Some(Value::NonFinite("-Infinity")) => out.push(MINUS_INFINITY),
            Some(Value::NonFinite(text) | Value::Text(text)) => put_text(out, text),
            Some(Value::Bytes(text) | Value::Uuid(text)) => {
                put_text(out, &text.to_ascii_lowercase())
            }
            Some(Value::Date(_)) => put_text(out, &literal.text),
            Some(Value::Time(time)) => put_text(out, &temporal::show(time)),
            Some(Value::Timestamp(time)) => put_text(out, &temporal::show(time)),
            Some(Value::Timestamptz(time)) => put_text(out, &(temporal::show(time) + "+00")),
            // Databases have further dates, such as 0000-00-00.
            None if is_time && self.source.is_some() => put_text(out, &literal.text),
            None => return Err(column.refuse(json)),
        }
        Ok(())
    }
}

fn put_text(out: &mut Vec<u8>, text: &str) {
    out.push(TEXT);
    out.extend(text.bytes().map(|byte| byte + 1).chain([0]));
}

fn put_number(out: &mut Vec<u8>, number: Number<'_>) {
    if number.is_zero() {
        return out.push(ZERO);
    }
    let Number { is_negative, digits, exponent } = number;
    let (tag, mask) = if is_negative { (NEGATIVE, u8::MAX) } else { (POSITIVE, 0) };
    let exponent = (exponent ^ i32::MIN).to_be_bytes();
    out.push(tag);
    for bytes in [&exponent, digits[0].as_bytes(), digits[1].as_bytes(), &[0]] {
        out.extend(bytes.iter().map(|byte| byte ^ mask));
    }
}

/// Whether a key of a typed table starts as a stored one does.
#[must_use]
pub const fn is_stored(key: &[u8]) -> bool {
    matches!(key, [FALSE..=TEXT, ..])
}

/// A stored key as users see it. Any other bytes stay, such as the empty key of a truncate.
#[must_use]
pub fn to_json(stored: &[u8]) -> Bytes {
    decode(stored).map_or_else(|| Bytes::copy_from_slice(stored), Bytes::from)
}

pub(super) fn decode(mut rest: &[u8]) -> Option<String> {
    let mut json = String::new();
    while let Some(&tag) = rest.split_off_first() {
        json.push(if json.is_empty() { '[' } else { ',' });
        match tag {
            FALSE => json.push_str("false"),
            TRUE => json.push_str("true"),
            MINUS_INFINITY => json.push_str("\"-Infinity\""),
            ZERO => json.push('0'),
            NEGATIVE | POSITIVE => {
                let is_negative = tag == NEGATIVE;
                let mask = if is_negative { u8::MAX } else { 0 };
                let exponent: [u8; 4] = rest.split_off(..4)?.try_into().ok()?;
                let exponent = i32::from_be_bytes(exponent.map(|byte| byte ^ mask)) ^ i32::MIN;
                let digits =
                    take_text(&mut rest, mask, |byte| byte ^ mask).filter(|of| of.is_ascii())?;
                write!(json, "{}", Number { is_negative, digits: [&digits, ""], exponent }).ok()?;
            }
            TEXT => {
                json += &serde_json::to_string(&take_text(&mut rest, 0, |byte| byte - 1)?).ok()?
            }
            _ => return None,
        }
    }
    (!json.is_empty()).then(|| json + "]")
}

fn take_text(rest: &mut &[u8], end: u8, restore: impl Fn(u8) -> u8) -> Option<String> {
    let length = rest.iter().position(|byte| *byte == end)?;
    String::from_utf8(rest.split_off(..=length)?[..length].iter().copied().map(restore).collect())
        .ok()
}
