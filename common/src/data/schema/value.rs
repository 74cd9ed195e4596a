//! The parser of stored values: which JSON each type takes, and what it means.

use std::borrow::Cow;

use chrono::{NaiveDate, NaiveDateTime, NaiveTime};
use serde::de::IgnoredAny;

use super::number::Number;
use super::{DataType, temporal};

const NON_FINITE: [&str; 3] = ["-Infinity", "Infinity", "NaN"];
const INFINITE_TIMES: [&str; 2] = ["-infinity", "infinity"];

/// A value other than NULL.
#[derive(Debug)]
pub enum Value<'a> {
    /// `true` or `false`.
    Boolean(bool),
    /// A finite number. The literal's text has it in decimal, perhaps with an exponent.
    Number(Number<'a>),
    /// `-Infinity`, `Infinity` or `NaN`, or for a date or timestamp `-infinity` or `infinity`.
    NonFinite(&'a str),
    /// Also a JSON document or an array.
    Text(&'a str),
    /// An even number of hexadecimal digits.
    Bytes(&'a str),
    /// With its hyphens.
    Uuid(&'a str),
    /// Of the years 1 to 9999.
    Date(NaiveDate),
    /// With at most microseconds.
    Time(NaiveTime),
    /// Without a zone.
    Timestamp(NaiveDateTime),
    /// In UTC.
    Timestamptz(NaiveDateTime),
}

/// A JSON value other than null.
#[derive(Debug)]
pub struct Literal<'a> {
    /// Without the quotes and escapes of a string.
    pub text: Cow<'a, str>,
    is_string: bool,
}

impl<'a> Literal<'a> {
    /// `json` is valid. `None` if a string has half of a surrogate pair.
    #[must_use]
    pub fn new(json: &'a str) -> Option<Self> {
        let inner = json.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
        let text = match inner {
            Some(text) if text.contains('\\') => serde_json::from_str::<String>(json).ok()?.into(),
            _ => inner.unwrap_or(json).into(),
        };
        Some(Self { text, is_string: inner.is_some() })
    }

    /// Its value in a column of this type. It ignores the type's limits, which a later schema may raise.
    #[must_use]
    pub fn parse(&self, of: &DataType) -> Option<Value<'_>> {
        let text = &*self.text;
        Some(match of {
            // A captured domain has PostgreSQL's text.
            DataType::Boolean => {
                let [no, yes] = if self.is_string { ["f", "t"] } else { ["false", "true"] };
                [no, yes].contains(&text).then_some(Value::Boolean(text == yes))?
            }
            DataType::Real | DataType::Double | DataType::Decimal(_)
                if NON_FINITE.contains(&text) =>
            {
                Value::NonFinite(text)
            }
            _ if of.is_number() => Value::Number(Number::parse(text)?),
            _ if !self.is_string => return None,
            DataType::Bytes => {
                let digits = text.strip_prefix("\\x").unwrap_or(text);
                (digits.len().is_multiple_of(2) && is_hex(digits))
                    .then_some(Value::Bytes(digits))?
            }
            DataType::Uuid => {
                let lengths = text.split('-').map(|part| if is_hex(part) { part.len() } else { 0 });
                lengths.eq([8, 4, 4, 4, 12]).then_some(Value::Uuid(text))?
            }
            DataType::Time => Value::Time(temporal::time(text)?),
            DataType::Date | DataType::Timestamp | DataType::Timestamptz
                if INFINITE_TIMES.contains(&text) =>
            {
                Value::NonFinite(text)
            }
            DataType::Date => Value::Date(temporal::date(text)?),
            DataType::Timestamp => Value::Timestamp(temporal::timestamp(text)?),
            DataType::Timestamptz => Value::Timestamptz(temporal::instant(text)?),
            _ => Value::Text(text),
        })
    }

    /// Whether a column of this type takes it, within its limits.
    pub(super) fn fits(&self, of: &DataType) -> bool {
        let text = &*self.text;
        match of {
            DataType::Smallint | DataType::Integer | DataType::Bigint if text.starts_with('+') => {
                false
            }
            DataType::Smallint => text.parse::<i16>().is_ok(),
            DataType::Integer => text.parse::<i32>().is_ok(),
            DataType::Bigint => text.parse::<i64>().is_ok(),
            DataType::Decimal(limits) => Number::parse(text).is_some_and(|number| {
                limits.is_none_or(|(precision, scale)| number.fits(precision, scale))
            }),
            _ => self.parse(of).is_some_and(|value| match (of, value) {
                (DataType::Real, Value::Number(_)) => text.parse().is_ok_and(f32::is_finite),
                (DataType::Double, Value::Number(_)) => text.parse().is_ok_and(f64::is_finite),
                (DataType::Text(Some(max)), _) => text.chars().nth(*max as usize).is_none(),
                (DataType::Json, _) => serde_json::from_str::<IgnoredAny>(text).is_ok(),
                _ => true,
            }),
        }
    }
}

fn is_hex(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_hexdigit())
}
