//! SQL values, which compare, convert and print as in PostgreSQL with the C collation.

mod arithmetic;
mod binary;
mod cast;
mod text;
mod time;
mod types;

use core::cmp::Ordering;

use bigdecimal::BigDecimal;
use chrono::{NaiveDate, NaiveDateTime, NaiveTime};
use uuid::Uuid;

pub(crate) use self::arithmetic::Operator;
pub(crate) use self::cast::Coercion;
pub(crate) use self::text::utf8;
pub(crate) use self::time::Zone;
pub(crate) use self::types::{Comparisons, Kind, Type};

pub(crate) type Row = Vec<Value>;

#[derive(Clone, Debug)]
pub(crate) enum Value {
    Null,
    Boolean(bool),
    /// Of any width.
    Integer(i64),
    Real(f32),
    Double(f64),
    /// Its scale is the number of digits that it shows.
    Numeric(BigDecimal),
    /// Also JSON, and a literal that has no type yet.
    Text(String),
    /// Trailing spaces do not count.
    Char(String),
    Bytes(Vec<u8>),
    Date(NaiveDate),
    Time(NaiveTime),
    Timestamp(NaiveDateTime),
    /// In UTC.
    Timestamptz(NaiveDateTime),
    Uuid(Uuid),
}

impl Value {
    pub(crate) const fn is_null(&self) -> bool {
        matches!(self, Self::Null)
    }

    pub(crate) const fn is_true(&self) -> bool {
        matches!(self, Self::Boolean(true))
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<Self>()
            + match self {
                Self::Text(text) | Self::Char(text) => text.len(),
                Self::Bytes(bytes) => bytes.len(),
                Self::Numeric(number) => number.digits() as usize,
                _ => 0,
            }
    }
}

/// For values of one type. Keys have the same order in the cluster.
impl Ord for Value {
    fn cmp(&self, other: &Self) -> Ordering {
        use Value::*;
        let floats = |a: f64, b: f64| a.partial_cmp(&b).unwrap_or(a.is_nan().cmp(&b.is_nan()));
        match (self, other) {
            (Null, _) | (_, Null) => self.is_null().cmp(&other.is_null()),
            (Boolean(a), Boolean(b)) => a.cmp(b),
            (Integer(a), Integer(b)) => a.cmp(b),
            (Real(a), Real(b)) => floats((*a).into(), (*b).into()),
            (Double(a), Double(b)) => floats(*a, *b),
            (Numeric(a), Numeric(b)) => a.cmp(b),
            (Text(a), Text(b)) => a.cmp(b),
            (Char(a), Char(b)) => without_padding(a).cmp(without_padding(b)),
            (Bytes(a), Bytes(b)) => a.cmp(b),
            (Date(a), Date(b)) => a.cmp(b),
            (Time(a), Time(b)) => a.cmp(b),
            (Timestamp(a), Timestamp(b)) | (Timestamptz(a), Timestamptz(b)) => a.cmp(b),
            (Uuid(a), Uuid(b)) => a.cmp(b),
            _ => unreachable!("binding gives both operands one type"),
        }
    }
}

impl PartialOrd for Value {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Value {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Value {}

/// Faster than `trim_end_matches`, which decodes each character.
pub(crate) fn without_padding(text: &str) -> &str {
    &text[..text.bytes().rposition(|byte| byte != b' ').map_or(0, |last| last + 1)]
}
