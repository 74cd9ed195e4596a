//! Dates and times of the years 1 to 9999. Their canonical text is PostgreSQL's, which sorts by value.

use chrono::{Datelike, NaiveDate, NaiveDateTime, NaiveTime, TimeDelta};

const FRACTION_DIGITS_MAX: usize = 6;

pub(super) fn date(text: &str) -> Option<NaiveDate> {
    let [year @ 1..=9999, month, day] = fields(text, '-', [4, 2, 2])? else { return None };
    NaiveDate::from_ymd_opt(year as i32, month, day)
}

pub(super) fn time(text: &str) -> Option<String> {
    time_of_day(text).map(|(time, fraction)| format!("{time}{fraction}"))
}

pub(super) fn timestamp(text: &str) -> Option<String> {
    date_time(text).map(|(time, fraction)| format!("{time}{fraction}"))
}

/// In UTC, which also applies without an offset.
pub(super) fn instant(text: &str) -> Option<String> {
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
    let (local, fraction) = date_time(local)?;
    let utc = if zone.starts_with('-') { local + offset } else { local - offset };
    (1..=9999).contains(&utc.year()).then(|| format!("{utc}{fraction}+00"))
}

fn date_time(text: &str) -> Option<(NaiveDateTime, &str)> {
    let (day, rest) = text.split_once([' ', 'T'])?;
    let (time, fraction) = time_of_day(rest)?;
    Some((date(day)?.and_time(time), fraction))
}

/// The whole seconds, and the fraction with its point and without trailing zeros.
fn time_of_day(text: &str) -> Option<(NaiveTime, &str)> {
    let (whole, fraction) = text.split_at(text.find('.').unwrap_or(text.len()));
    let is_digits = fraction != "." && fraction.bytes().skip(1).all(|of| of.is_ascii_digit());
    let fraction = fraction.trim_end_matches(['0', '.']);
    let [hour, minute, second] = fields(whole, ':', [2, 2, 2])?;
    let time = NaiveTime::from_hms_opt(hour, minute, second)?;
    (is_digits && fraction.len() <= 1 + FRACTION_DIGITS_MAX).then_some((time, fraction))
}

fn fields<const N: usize>(text: &str, separator: char, widths: [usize; N]) -> Option<[u32; N]> {
    let (mut parts, mut values) = (text.splitn(N, separator), [0; N]);
    for (value, width) in values.iter_mut().zip(widths) {
        *value =
            parts.next().filter(|of| of.len() == width && !of.starts_with('+'))?.parse().ok()?;
    }
    Some(values)
}
