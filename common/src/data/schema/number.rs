//! Decimal numbers of any length. They are compared and measured, but never computed with.

use core::fmt;

/// A number that needs more zeros than this is printed with an exponent.
const ZEROS_MAX: i64 = 40;
/// As in PostgreSQL.
const EXPONENT_MAX: i64 = 131_072;

/// `0.DIGITS` times ten to the `exponent`.
#[derive(Debug)]
pub struct Number<'a> {
    pub(super) is_negative: bool,
    /// Two runs, without leading or trailing zeros. Zero has none.
    pub(super) digits: [&'a str; 2],
    pub(super) exponent: i32,
}

impl<'a> Number<'a> {
    pub(super) fn parse(text: &'a str) -> Option<Self> {
        let unsigned = text.strip_prefix('-').unwrap_or(text);
        let is_negative = unsigned.len() < text.len();
        // Most keys are such integers.
        if let [b'1'..=b'9', rest @ ..] = unsigned.as_bytes()
            && rest.len() < 40
            && rest.iter().all(u8::is_ascii_digit)
        {
            let zero_count = rest.iter().rev().take_while(|digit| **digit == b'0').count();
            let digits = [&unsigned[..unsigned.len() - zero_count], ""];
            return Some(Self { is_negative, digits, exponent: unsigned.len() as i32 });
        }
        let (mantissa, power) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, "0"));
        let is_digits = |run: &str| !run.is_empty() && run.bytes().all(|of| of.is_ascii_digit());
        if !is_digits(whole) || !is_digits(fraction) {
            return None;
        }
        let (whole, fraction) = (whole.trim_start_matches('0'), fraction.trim_end_matches('0'));
        let (digits, point) = match (whole, fraction) {
            ("", _) => {
                let rest = fraction.trim_start_matches('0');
                (["", rest], rest.len() as i64 - fraction.len() as i64)
            }
            (_, "") => ([whole.trim_end_matches('0'), ""], whole.len() as i64),
            _ => ([whole, fraction], whole.len() as i64),
        };
        let exponent = point + i64::from(power.parse::<i32>().ok()?);
        let exponent = (exponent.abs() <= EXPONENT_MAX).then_some(exponent as i32)?;
        Some(Self { is_negative, digits, exponent })
    }

    pub(super) fn is_zero(&self) -> bool {
        self.digits == ["", ""]
    }

    /// Whether it needs no rounding.
    pub(super) fn fits(&self, precision: u32, scale: u32) -> bool {
        let (before, scale) = (i64::from(self.exponent), i64::from(scale));
        let after = (self.digits[0].len() + self.digits[1].len()) as i64 - before;
        self.is_zero() || (before <= i64::from(precision) - scale && after <= scale)
    }
}

impl fmt::Display for Number<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (digits, point) = (self.digits.concat(), i64::from(self.exponent));
        let (sign, power) = (if self.is_negative { "-" } else { "" }, point - digits.len() as i64);
        let zeros = |count: i64| "0".repeat(count as usize);
        if power > ZEROS_MAX || point < -ZEROS_MAX {
            write!(f, "{sign}{digits}e{power}")
        } else if power >= 0 {
            write!(f, "{sign}{digits}{}", zeros(power))
        } else if point <= 0 {
            write!(f, "{sign}0.{}{digits}", zeros(-point))
        } else {
            let (whole, fraction) = digits.split_at(point as usize);
            write!(f, "{sign}{whole}.{fraction}")
        }
    }
}
