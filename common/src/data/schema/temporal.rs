//! Dates and times of the years 1 to 9999. Their canonical text is PostgreSQL's, which sorts by value.

use core::fmt::Display;

use chrono::{Datelike, NaiveDate, NaiveDateTime, NaiveTime, TimeDelta};

const FRACTION_DIGITS_MAX: usize = 6;

pub(super) fn date(text: &str) -> Option<NaiveDate> {
    let [year @ 1..=9999, month, day] = fields(text, '-', [4, 2, 2])? else { return None };
    NaiveDate::from_ymd_opt(year as i32, month, day)
}

pub(super) fn time(text: &str) -> Option<NaiveTime> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let is_digits = !fraction.is_empty() && fraction.bytes().all(|of| of.is_ascii_digit());
    let digits = fraction.trim_end_matches('0');
    if !is_digits || digits.len() > FRACTION_DIGITS_MAX {
        return None;
    }
    let padded = digits.bytes().chain(core::iter::repeat(b'0')).take(FRACTION_DIGITS_MAX);
    let us = padded.fold(0, |us, digit| 10 * us + u32::from(digit - b'0'));
    let [hour, minute, second] = fields(whole, ':', [2, 2, 2])?;
    NaiveTime::from_hms_micro_opt(hour, minute, second, us)
}

pub(super) fn timestamp(text: &str) -> Option<NaiveDateTime> {
    let (day, rest) = text.split_once([' ', 'T'])?;
    Some(date(day)?.and_time(time(rest)?))
}

/// In UTC, which also applies without an offset.
pub(super) fn instant(text: &str) -> Option<NaiveDateTime> {
    let zone_at = text.rfind(['Z', '+', '-']).filter(|at| *at > "2026-03-01".len());
    let (local, zone) = text.split_at(zone_at.unwrap_or(text.len()));
    let offset = match zone.split_at_checked(1) {
        None | Some(("Z", "")) => [0, 0],
        Some(("Z", _)) => return None,
        Some((_, rest)) => {
            fields(rest, ':', [2, 2]).or_else(|| Some([fields(rest, ':', [2])?[0], 0]))?
        }
    };
    let [hours @ 0..16, minutes @ 0..60] = offset else { return None };
    let offset = TimeDelta::minutes((hours * 60 + minutes).into());
    let local = timestamp(local)?;
    let utc = if zone.starts_with('-') { local + offset } else { local - offset };
    (1..=9999).contains(&utc.year()).then_some(utc)
}

/// The canonical text of a time, which has no trailing zeros in its fraction.
pub(super) fn show(time: impl Display) -> String {
    let mut text = time.to_string();
    if text.contains('.') {
        text.truncate(text.trim_end_matches('0').len());
    }
    text
}

fn fields<const N: usize>(text: &str, separator: char, widths: [usize; N]) -> Option<[u32; N]> {
    let (mut parts, mut values) = (text.splitn(N, separator), [0; N]);
    for (value, width) in values.iter_mut().zip(widths) {
        *value =
            parts.next().filter(|of| of.len() == width && !of.starts_with('+'))?.parse().ok()?;
    }
    Some(values)
}
