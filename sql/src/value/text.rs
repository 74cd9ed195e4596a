//! PostgreSQL's text format of values.

use core::fmt::{Display, LowerExp};
use core::num::IntErrorKind;
use core::str::FromStr;

use bigdecimal::BigDecimal;
use serde::de::IgnoredAny;
use uuid::Uuid;

use super::arithmetic::out_of_range;
use super::{Kind, Value, Zone, time};
use crate::error::{Error, Result, fail, unsupported};

/// Longer numbers overflow, and would take long to parse.
const NUMERIC_CHARS_MAX: usize = 150_000;

impl Value {
    pub(crate) fn from_text(text: &str, kind: Kind, zone: Zone) -> Result<Self> {
        let trimmed = text.trim_ascii();
        let value = match kind {
            Kind::Unknown | Kind::Text | Kind::Varchar => Some(Self::Text(text.into())),
            Kind::Char => Some(Self::Char(text.into())),
            Kind::Json => {
                serde_json::from_str::<IgnoredAny>(text).ok().map(|_| Self::Text(text.into()))
            }
            Kind::Boolean => boolean(&trimmed.to_ascii_lowercase()).map(Self::Boolean),
            Kind::Smallint | Kind::Integer | Kind::Bigint => match trimmed.parse::<i64>() {
                Err(error)
                    if matches!(error.kind(), IntErrorKind::Empty | IntErrorKind::InvalidDigit) =>
                {
                    None
                }
                number => Some(Self::integer(number.ok(), kind)?),
            },
            Kind::Numeric => numeric(trimmed)?,
            Kind::Real => float(trimmed, kind)?.map(Self::Real),
            Kind::Double => float(trimmed, kind)?.map(Self::Double),
            Kind::Bytea => match text.strip_prefix("\\x") {
                Some(digits) => Some(Self::from_hex(digits)?),
                None => escaped_bytes(text.as_bytes()).map(Self::Bytes),
            },
            Kind::Uuid => {
                Uuid::try_parse(text).ok().filter(|_| !text.contains(':')).map(Self::Uuid)
            }
            Kind::Date | Kind::Time | Kind::Timestamp | Kind::Timestamptz => {
                Some(time::parse(trimmed, kind, zone)?)
            }
        };
        value.ok_or_else(|| {
            Error::new("22P02", format!("invalid input syntax for type {kind}: \"{text:.100}\""))
        })
    }

    pub(crate) fn from_hex(digits: &str) -> Result<Self> {
        let groups: Result<Vec<_>, _> = digits.split_ascii_whitespace().map(hex::decode).collect();
        let Ok(groups) = groups else { fail!("22023", "invalid hexadecimal data") };
        Ok(Self::Bytes(groups.concat()))
    }

    pub(crate) fn to_text(&self, zone: Zone) -> String {
        match self {
            Self::Null => "null".into(),
            Self::Boolean(value) => if *value { "t" } else { "f" }.into(),
            Self::Integer(number) => number.to_string(),
            Self::Real(number) => show_float(number, f32::DIGITS),
            Self::Double(number) => show_float(number, f64::DIGITS),
            Self::Numeric(number) => number.to_plain_string(),
            Self::Text(text) | Self::Char(text) => text.clone(),
            Self::Bytes(bytes) => format!("\\x{}", hex::encode(bytes)),
            Self::Date(date) => date.to_string(),
            Self::Time(time) => time::show(time),
            Self::Timestamp(time) => time::show(time),
            Self::Timestamptz(utc) => zone.show(*utc),
            Self::Uuid(id) => id.to_string(),
        }
    }
}

pub(crate) fn utf8(bytes: &[u8]) -> Result<&str> {
    let text = str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
    text.ok_or_else(|| Error::new("22021", "invalid byte sequence for encoding \"UTF8\""))
}

fn boolean(text: &str) -> Option<bool> {
    let begins = |words: [&str; 4]| words.iter().any(|word| word.starts_with(text));
    let is_true = begins(["true", "yes", "on", "1"]);
    (is_true != begins(["false", "no", "off", "0"])).then_some(is_true)
}

fn numeric(text: &str) -> Result<Option<Value>> {
    // Floats have the same grammar.
    if text.parse::<f64>().is_err() {
        return Ok(None);
    }
    if text.contains(['n', 'N']) {
        return unsupported(format!("the numeric value {text}"));
    }
    let number = (text.len() <= NUMERIC_CHARS_MAX).then(|| text.parse().ok()).flatten();
    Value::numeric(number.ok_or_else(|| out_of_range(Kind::Numeric))?).map(Some)
}

fn float<T: FromStr + Into<f64> + Copy>(text: &str, kind: Kind) -> Result<Option<T>> {
    let Ok(number) = text.parse::<T>() else { return Ok(None) };
    let mut mantissa = text.bytes().take_while(|byte| !b"eE".contains(byte));
    if (number.into() == 0.0 || number.into().is_infinite())
        && mantissa.any(|byte| matches!(byte, b'1'..=b'9'))
    {
        return Err(out_of_range(kind));
    }
    Ok(Some(number))
}

fn show_float<T: Display + LowerExp + FromStr + PartialEq>(
    number: &T,
    plain_digits: u32,
) -> String {
    let Some(shortest) = digits_and_power(&format!("{number:e}")).filter(|of| of.0 != 0) else {
        return number.to_string().replace("inf", "Infinity");
    };
    // Unlike Rust, PostgreSQL rounds a tie to even, and avoids the midpoint between two floats.
    let is_inside = |&(digits, power): &(i128, i32)| {
        [-1, 1].iter().all(|step| {
            format!("{}e{}", digits * 10_i128.pow(20) + step, power - 20)
                .parse::<T>()
                .is_ok_and(|near| near == *number)
        })
    };
    let rounded = (shortest.0.abs().ilog10() as usize..17)
        .filter_map(|places| digits_and_power(&format!("{number:.places$e}")));
    let (digits, power) = rounded.flat_map(|of| [of, shortest]).find(is_inside).unwrap_or(shortest);
    let places = digits.abs().ilog10() as i32;
    let plain = |scale: i32| BigDecimal::new(digits.into(), scale.into()).to_plain_string();
    match power + places {
        exponent if (-4..plain_digits as i32).contains(&exponent) => plain(-power),
        exponent => format!("{}e{exponent:+03}", plain(places)),
    }
}

/// 15 and 2 for `1.5e3`.
fn digits_and_power(scientific: &str) -> Option<(i128, i32)> {
    let (mantissa, exponent) = scientific.split_once('e')?;
    let places = mantissa.split_once('.').map_or(0, |(_, fraction)| fraction.len() as i32);
    Some((mantissa.replace('.', "").parse().ok()?, exponent.parse::<i32>().ok()? - places))
}

fn escaped_bytes(mut rest: &[u8]) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    loop {
        let (byte, length) = match *rest {
            [] => return Some(bytes),
            [b'\\', b'\\', ..] => (b'\\', 2),
            [b'\\', a @ b'0'..=b'3', b @ b'0'..=b'7', c @ b'0'..=b'7', ..] => {
                ((a & 7) << 6 | (b & 7) << 3 | c & 7, 4)
            }
            [b'\\', ..] => return None,
            [byte, ..] => (byte, 1),
        };
        bytes.push(byte);
        rest = &rest[length..];
    }
}
