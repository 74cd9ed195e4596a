//! Arithmetic, with PostgreSQL's overflows and scales.

use bigdecimal::{BigDecimal, RoundingMode, Zero};
use chrono::TimeDelta;

use self::Operator::*;
use super::binary::digit_groups;
use super::{Kind, Value, time};
use crate::error::{Error, Result, fail};

const WHOLE_DIGITS_MAX: i64 = 131_072;
const SCALE_MAX: i64 = 16_383;
const QUOTIENT_DIGITS_MIN: i64 = 16;
const QUOTIENT_SCALE_MAX: i64 = 1000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operator {
    Add,
    Subtract,
    Multiply,
    Divide,
    Remainder,
}

impl Value {
    /// `kind` is that of the result.
    pub(crate) fn calculate(&self, operator: Operator, other: &Self, kind: Kind) -> Result<Self> {
        match (self, other) {
            (Self::Integer(a), Self::Integer(b)) => {
                check_divisor(operator, *b == 0)?;
                let result = match operator {
                    Add => a.checked_add(*b),
                    Subtract => a.checked_sub(*b),
                    Multiply => a.checked_mul(*b),
                    Divide => a.checked_div(*b),
                    Remainder => Some(a.wrapping_rem(*b)),
                };
                Self::integer(result, kind)
            }
            (Self::Numeric(a), Self::Numeric(b)) => numerics(a, operator, b),
            // A double is wide enough for the second rounding to change nothing.
            (Self::Real(a), Self::Real(b)) => {
                Self::real(floats((*a).into(), operator, (*b).into())?)
            }
            (Self::Double(a), Self::Double(b)) => floats(*a, operator, *b).map(Self::Double),
            (Self::Date(a), Self::Date(b)) => Ok(Self::Integer((*a - *b).num_days())),
            (Self::Date(date), Self::Integer(days)) | (Self::Integer(days), Self::Date(date)) => {
                let delta = TimeDelta::days(if operator == Add { *days } else { -days });
                Ok(Self::Date(time::add((*date).into(), delta)?.date()))
            }
            _ => unreachable!("binding checks the operands' types"),
        }
    }

    pub(crate) fn negated(&self, kind: Kind) -> Result<Self> {
        match self {
            Self::Numeric(number) => Ok(Self::Numeric(-number)),
            Self::Real(number) => Ok(Self::Real(-number)),
            Self::Double(number) => Ok(Self::Double(-number)),
            integer => Self::Integer(0).calculate(Subtract, integer, kind),
        }
    }

    pub(crate) fn abs(&self, kind: Kind) -> Result<Self> {
        Ok(match self {
            Self::Integer(number) => Self::integer(number.checked_abs(), kind)?,
            Self::Numeric(number) => Self::Numeric(number.abs()),
            Self::Real(number) => Self::Real(number.abs()),
            Self::Double(number) => Self::Double(number.abs()),
            _ => unreachable!("binding checks the argument's type"),
        })
    }

    pub(crate) fn rounded(number: &BigDecimal, scale: i64) -> Result<Self> {
        Self::numeric(
            number.with_scale_round(
                scale.clamp(-WHOLE_DIGITS_MAX - 1, SCALE_MAX),
                RoundingMode::HalfUp,
            ),
        )
    }

    /// `None` stands for an overflow.
    pub(super) fn integer(number: Option<i64>, kind: Kind) -> Result<Self> {
        let max = i64::MAX >> (64 - 8 * kind.size());
        number
            .filter(|of| (-max - 1..=max).contains(of))
            .map(Self::Integer)
            .ok_or_else(|| out_of_range(kind))
    }

    pub(super) fn real(wide: f64) -> Result<Self> {
        let narrow = wide as f32;
        if narrow.is_infinite() != wide.is_infinite() || (narrow == 0.0) != (wide == 0.0) {
            return Err(out_of_range(Kind::Real));
        }
        Ok(Self::Real(narrow))
    }

    pub(super) fn numeric(number: BigDecimal) -> Result<Self> {
        let scale = number.fractional_digit_count();
        if scale > SCALE_MAX || whole_digits(&number) > WHOLE_DIGITS_MAX {
            return Err(out_of_range(Kind::Numeric));
        }
        Ok(Self::Numeric(if scale < 0 { number.with_scale(0) } else { number }))
    }
}

pub(super) fn whole_digits(number: &BigDecimal) -> i64 {
    if number.is_zero() {
        0
    } else {
        (number.digits() as i64).saturating_sub(number.fractional_digit_count())
    }
}

pub(super) fn out_of_range(of: impl core::fmt::Display) -> Error {
    Error::new("22003", format!("value out of range for type {of}"))
}

fn numerics(a: &BigDecimal, operator: Operator, b: &BigDecimal) -> Result<Value> {
    check_divisor(operator, b.is_zero())?;
    let [a_scale, b_scale] = [a, b].map(BigDecimal::fractional_digit_count);
    let scale = a_scale.max(b_scale);
    match operator {
        Add => Value::rounded(&(a + b), scale),
        Subtract => Value::rounded(&(a - b), scale),
        Remainder => Value::rounded(&(a % b), scale),
        Multiply => Value::rounded(&(a * b), a_scale + b_scale),
        Divide => {
            let [(a_groups, a_weight), (b_groups, b_weight)] = [a, b].map(digit_groups);
            let weight = a_weight - b_weight - i64::from(a_groups.first() <= b_groups.first());
            let scale = (QUOTIENT_DIGITS_MIN - 4 * weight).max(scale).min(QUOTIENT_SCALE_MAX);
            // One more digit decides the rounding.
            let (dividend, _) = a.with_scale(b_scale + scale + 1).into_bigint_and_scale();
            Value::rounded(
                &BigDecimal::new(dividend / &*b.as_bigint_and_scale().0, scale + 1),
                scale,
            )
        }
    }
}

fn floats(a: f64, operator: Operator, b: f64) -> Result<f64> {
    check_divisor(operator, b == 0.0 && !a.is_nan())?;
    let result = match operator {
        Add => a + b,
        Subtract => a - b,
        Multiply => a * b,
        Divide => a / b,
        Remainder => a % b,
    };
    let underflows = result == 0.0 && a != 0.0 && b != 0.0 && matches!(operator, Multiply | Divide);
    if a.is_finite() && b.is_finite() && (result.is_infinite() || underflows) {
        return Err(out_of_range(Kind::Double));
    }
    Ok(result)
}

fn check_divisor(operator: Operator, is_zero: bool) -> Result<()> {
    if is_zero && matches!(operator, Divide | Remainder) {
        fail!("22012", "division by zero");
    }
    Ok(())
}
