//! Time zones, and dates and times of the years 1 to 9999.

use core::fmt::Display;

use chrono::{Datelike, Month, NaiveDate, NaiveDateTime, NaiveTime, Offset, TimeDelta, TimeZone};
use chrono_tz::{TZ_VARIANTS, Tz};

use super::{Kind, Value};
use crate::error::{Error, Result, fail, unsupported};

/// PostgreSQL counts from here.
pub(super) const EPOCH: NaiveDateTime =
    NaiveDate::from_ymd_opt(2000, 1, 1).expect("a date").and_time(NaiveTime::MIN);
/// `chrono-tz` lists no later change to daylight saving time.
const LAST_LISTED_YEAR: i32 = 2099;
const SPECIAL_VALUES: [&str; 8] =
    ["infinity", "-infinity", "epoch", "now", "today", "tomorrow", "yesterday", "allballs"];

#[derive(Clone, Copy, Debug)]
pub(crate) enum Zone {
    /// East of Greenwich.
    Fixed(TimeDelta),
    Named(Tz),
}

impl Zone {
    pub(crate) const UTC: Self = Self::Fixed(TimeDelta::zero());

    pub(crate) fn named(name: &str) -> Result<Self> {
        if let Some(zone) = TZ_VARIANTS.iter().find(|of| of.name().eq_ignore_ascii_case(name)) {
            return Ok(Self::Named(*zone));
        }
        match name.strip_prefix("GMT").or(name.strip_prefix("UTC")).and_then(offset) {
            // POSIX counts westwards.
            Some(west) => Ok(Self::Fixed(-west?)),
            None if name.contains('/') => fail!("22023", "time zone \"{name}\" not recognized"),
            None => unsupported(format!("the time zone \"{name}\"")),
        }
    }

    /// In a value or after AT TIME ZONE, where PostgreSQL takes `CET` for a fixed offset.
    pub(crate) fn unabbreviated(name: &str) -> Result<Self> {
        match &*name.to_ascii_uppercase() {
            "Z" | "UTC" | "GMT" => Ok(Self::UTC),
            _ if name.contains('/') => Self::named(name),
            _ => unsupported(format!("the time zone or suffix \"{name}\"")),
        }
    }

    pub(crate) fn to_local(self, utc: NaiveDateTime) -> Result<NaiveDateTime> {
        add(utc, self.offset_at(utc))
    }

    /// A repeated time is the later one, and a skipped time has the offset from before the change.
    pub(crate) fn to_utc(self, local: NaiveDateTime) -> Result<NaiveDateTime> {
        let [before, after] = [-1, 1].map(|days| self.offset_at(local + TimeDelta::days(days)));
        add(local, -if self.offset_at(local - after) == after { after } else { before })
    }

    pub(super) fn show(self, utc: NaiveDateTime) -> String {
        let east = self.offset_at(utc);
        let sign = if east < TimeDelta::zero() { '-' } else { '+' };
        let offset = (NaiveTime::MIN + east.abs()).to_string();
        let text = format!("{}{sign}{}", show(utc + east), offset.trim_end_matches(":00"));
        // The offset may lead into the year 0 or 10000.
        match text.strip_prefix("0000") {
            Some(rest) => format!("0001{rest} BC"),
            None => text.trim_start_matches('+').into(),
        }
    }

    fn offset_at(self, utc: NaiveDateTime) -> TimeDelta {
        let zone = match self {
            Self::Fixed(east) => return east,
            Self::Named(zone) => zone,
        };
        // The rules go by the day of the month and of the week.
        let years = (0..=utc.year().min(LAST_LISTED_YEAR)).rev();
        let alike =
            years.filter_map(|year| utc.with_year(year)).find(|of| of.weekday() == utc.weekday());
        TimeDelta::seconds(
            zone.offset_from_utc_datetime(&alike.unwrap_or(utc)).fix().local_minus_utc().into(),
        )
    }
}

pub(super) fn parse(text: &str, kind: Kind, zone: Zone) -> Result<Value> {
    if !text.contains(|of: char| of.is_ascii_digit())
        && !SPECIAL_VALUES.contains(&&*text.to_lowercase())
    {
        fail!("22007", "invalid input syntax for type {kind}: \"{text:.100}\"");
    }
    let overflow =
        || Error::new("22008", format!("date/time field value out of range: \"{text}\""));
    let other_format = || unsupported(format!("the {kind} format of \"{text:.100}\""));
    let mut rest = text;
    let mut date = EPOCH.date();
    if let Some([year, month, day]) = take_date(&mut rest) {
        date = NaiveDate::from_ymd_opt(year as i32, month, day)
            .filter(|_| year > 0)
            .ok_or_else(overflow)?;
        rest = rest.strip_prefix('T').unwrap_or(rest).trim_ascii_start();
    } else if kind != Kind::Time && text.len() == 5 && text.parse::<u32>().is_ok() {
        fail!("22007", "invalid input syntax for type {kind}: \"{text}\"");
    } else if kind != Kind::Time {
        return other_format();
    }
    let clock = take(&mut rest, |of| matches!(of, '0'..='9' | ':'));
    let fraction = take(&mut rest, |of| matches!(of, '0'..='9' | '.'));
    let (hour, minute, second) = match (numbers(clock, ':').as_deref(), fraction) {
        (_, "") if clock.is_empty() && kind != Kind::Time => (0, 0, 0),
        (Some(&[hour, minute]), "") => (hour, minute, 0),
        (Some(&[hour, minute, second]), _) => (hour, minute, second),
        _ => return other_format(),
    };
    let Ok(fraction) = format!("0{fraction}").parse::<f64>() else { return other_format() };
    let time = TimeDelta::seconds(((hour * 60 + minute) * 60 + second).into())
        + TimeDelta::microseconds((fraction * 1e6).round_ties_even() as i64);
    if minute > 59 || second > 60 || time > TimeDelta::days(1) {
        return Err(overflow());
    }
    let zone = match rest.trim_ascii_start() {
        "" => zone,
        name => {
            offset(name).map_or_else(|| Zone::unabbreviated(name), |east| east.map(Zone::Fixed))?
        }
    };
    Ok(match kind {
        Kind::Date => Value::Date(date),
        Kind::Time => time_of_day(time)?,
        Kind::Timestamp => Value::Timestamp(add(date.into(), time)?),
        _ => Value::Timestamptz(zone.to_utc(NaiveDateTime::from(date) + time)?),
    })
}

/// Without trailing zeros in the fraction.
pub(super) fn show(time: impl Display) -> String {
    let text = time.to_string();
    if text.contains('.') { text.trim_end_matches('0').into() } else { text }
}

pub(super) fn add(time: NaiveDateTime, delta: TimeDelta) -> Result<NaiveDateTime> {
    let sum = time.checked_add_signed(delta).filter(|sum| (1..=9999).contains(&sum.year()));
    sum.map_or_else(|| unsupported("a date outside the years 1 to 9999"), Ok)
}

pub(super) fn time_of_day(since_midnight: TimeDelta) -> Result<Value> {
    match NaiveTime::MIN.overflowing_add_signed(since_midnight) {
        (time, 0) => Ok(Value::Time(time)),
        _ => unsupported("a time of 24:00 or later"),
    }
}

pub(super) fn microseconds(delta: TimeDelta) -> i64 {
    delta.num_microseconds().expect("it is under 10,000 years")
}

/// Splits off a year of four digits, a month and a day. A leading number is the month, as with DateStyle MDY.
fn take_date(text: &mut &str) -> Option<[u32; 3]> {
    let mut rest = *text;
    let mut fields = [""; 3];
    for (index, field) in fields.iter_mut().enumerate() {
        if index > 0 {
            rest = rest.strip_prefix(", ").or(rest.strip_prefix(['-', '/', '.', ' ']))?;
        }
        let is_name = rest.starts_with(char::is_alphabetic);
        *field =
            take(&mut rest, |of| if is_name { of.is_alphabetic() } else { of.is_ascii_digit() });
    }
    let named = |name: &str| Some(name.parse::<Month>().ok()?.number_from_month());
    let [year, month, day] = match fields {
        [year, ..] if year.len() == 4 && named(year).is_none() => fields,
        [day, month, year] if named(month).is_some() => [year, month, day],
        [month, day, year] => [year, month, day],
    };
    let number = |digits: &str| digits.parse().ok().filter(|_| digits.len() <= 2);
    let date = [
        year.parse().ok().filter(|_| year.len() == 4)?,
        number(month).or_else(|| named(month))?,
        number(day)?,
    ];
    *text = rest;
    Some(date)
}

/// `None` unless it has the form `+02`, `+0230`, `+02:30` or `+02:30:15`.
fn offset(text: &str) -> Option<Result<TimeDelta>> {
    let (hours, minutes, seconds) = match numbers(text.strip_prefix(['+', '-'])?, ':')?[..] {
        [both] if text.len() > 3 => (both / 100, both % 100, 0),
        [hours] => (hours, 0, 0),
        [hours, minutes] => (hours, minutes, 0),
        [hours, minutes, seconds] => (hours, minutes, seconds),
        _ => return None,
    };
    if hours > 15 || minutes > 59 || seconds > 59 {
        return Some(Err(Error::new(
            "22009",
            format!("time zone displacement out of range: \"{text}\""),
        )));
    }
    let east = TimeDelta::seconds(((hours * 60 + minutes) * 60 + seconds).into());
    Some(Ok(if text.starts_with('-') { -east } else { east }))
}

fn take<'a>(text: &mut &'a str, is_wanted: impl Fn(char) -> bool) -> &'a str {
    let rest = text.trim_start_matches(is_wanted);
    let taken = &text[..text.len() - rest.len()];
    *text = rest;
    taken
}

fn numbers(text: &str, separator: char) -> Option<Vec<u32>> {
    text.split(separator).map(|of| of.parse::<u16>().ok().map(u32::from)).collect()
}
