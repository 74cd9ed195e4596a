//! Conversions between types, and to a type's length or precision.

use bigdecimal::{RoundingMode, ToPrimitive};
use chrono::{NaiveTime, TimeDelta};

use super::arithmetic::{out_of_range, whole_digits};
use super::time::{EPOCH, add, microseconds, time_of_day};
use super::{Kind, Type, Value, Zone};
use crate::error::{Result, fail};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Coercion {
    Assignment,
    /// CAST allows more, and truncates strings.
    Explicit,
}

impl Coercion {
    pub(crate) fn allows(self, from: Kind, to: Kind) -> bool {
        use Kind::*;
        match (from, to) {
            _ if from.category() == to.category() => true,
            (Unknown, _) | (_, Varchar | Char | Text) | (Timestamp | Timestamptz, Time) => true,
            (Varchar | Char | Text, _) | (Integer, Boolean) | (Boolean, Integer) => {
                self == Self::Explicit
            }
            _ => false,
        }
    }
}

impl Value {
    /// The conversion must be [allowed](Coercion::allows).
    pub(crate) fn convert(self, to: Kind, zone: Zone) -> Result<Self> {
        let parse = |text: &str| Self::from_text(text, to, zone);
        Ok(match (self, to) {
            (Self::Null, _) => Self::Null,
            (Self::Char(text), Kind::Text | Kind::Varchar) => parse(super::without_padding(&text))?,
            (Self::Boolean(value), Kind::Integer) => Self::Integer(value.into()),
            (Self::Boolean(value), _) => parse(&value.to_string())?,
            (Self::Integer(number), Kind::Boolean) => Self::Boolean(number != 0),
            (Self::Integer(number), _) if to.is_integer() => Self::integer(Some(number), to)?,
            (Self::Numeric(number), _) if to.is_integer() => {
                Self::integer(number.with_scale_round(0, RoundingMode::HalfUp).to_i64(), to)?
            }
            (Self::Real(number), _) if to.is_integer() => {
                Self::integer(number.round_ties_even().to_i64(), to)?
            }
            (Self::Double(number), _) if to.is_integer() => {
                Self::integer(number.round_ties_even().to_i64(), to)?
            }
            (Self::Real(number), Kind::Double) => Self::Double(number.into()),
            (Self::Double(number), Kind::Real) => Self::real(number)?,
            (Self::Real(number), Kind::Numeric) => parse(&significant(number.into(), f32::DIGITS))?,
            (Self::Double(number), Kind::Numeric) => parse(&significant(number, f64::DIGITS))?,
            (Self::Timestamptz(utc), Kind::Date | Kind::Timestamp) => {
                Self::Timestamp(zone.to_local(utc)?).convert(to, zone)?
            }
            (value, _) => parse(&value.to_text(zone))?,
        })
    }

    /// Rounds, pads or refuses a value of the type's kind.
    pub(crate) fn fit(self, to: Type, coercion: Coercion) -> Result<Self> {
        let Some(limit) = to.limit else { return Ok(self) };
        let round = |delta| {
            let us = microseconds(delta);
            let unit = 10_i64.pow(6 - limit);
            TimeDelta::microseconds((us + us.signum() * (unit / 2)) / unit * unit)
        };
        let shorten = |mut text: String| {
            let end = text.char_indices().nth(limit as usize).map_or(text.len(), |(at, _)| at);
            if text.drain(end..).any(|of| of != ' ') && coercion == Coercion::Assignment {
                fail!("22001", "value too long for type {to}");
            }
            Ok(text)
        };
        Ok(match self {
            Self::Numeric(number) => {
                let rounded = number.with_scale_round(to.scale.into(), RoundingMode::HalfUp);
                if whole_digits(&rounded) > (limit - to.scale).into() {
                    return Err(out_of_range(to));
                }
                Self::Numeric(rounded)
            }
            Self::Text(text) => Self::Text(shorten(text)?),
            Self::Char(text) => {
                let padding = " ".repeat((limit as usize).saturating_sub(text.chars().count()));
                Self::Char(shorten(text)? + &padding)
            }
            Self::Time(time) => time_of_day(round(time - NaiveTime::MIN))?,
            Self::Timestamp(time) => Self::Timestamp(add(EPOCH, round(time - EPOCH))?),
            Self::Timestamptz(time) => Self::Timestamptz(add(EPOCH, round(time - EPOCH))?),
            other => other,
        })
    }
}

/// At most so many digits, without trailing zeros.
fn significant(number: f64, digits: u32) -> String {
    let text = format!("{number:.*e}", digits as usize - 1);
    match text.split_once('e') {
        Some((mantissa, power)) => {
            format!("{}e{power}", mantissa.trim_end_matches('0').trim_end_matches('.'))
        }
        None => text,
    }
}
