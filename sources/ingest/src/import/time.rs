//! Parses dates and times as people and programs write them. A spelling with two readings is an error.

use std::str::FromStr;

use chrono::format::{Item, Numeric, Parsed, StrftimeItems};
use chrono::{
    DateTime, MappedLocalTime, Month, NaiveDate, NaiveDateTime, NaiveTime, TimeDelta, Utc, Weekday,
};
use chrono_tz::Tz;
use common::Refusal;

use super::errors::{ambiguous, malformed, quoted};

const NANOSECOND_DIGITS: u32 = 9;
const NS_PER_SECOND: i128 = 1_000_000_000;

/// How times are spelled: `dmy`, `mdy`, `epoch-s`, `epoch-ms`, `epoch-us`, `epoch-ns` or a strftime pattern.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum TimeFormat {
    /// The year comes first, or the month is a name.
    #[default]
    Auto,
    /// Also dates such as 31/12/2024.
    DayFirst,
    /// Also dates such as 12/31/2024.
    MonthFirst,
    /// A number since 1970, in units of ten to this power nanoseconds.
    #[non_exhaustive]
    Epoch(u32),
    /// A strftime pattern.
    Pattern(String),
}

/// An offset such as `+01:00`, or an IANA zone such as `Europe/Berlin`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeZone(Zone);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Zone {
    /// Seconds east of UTC.
    Fixed(i32),
    Named(Tz),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Timestamp {
    pub(super) utc: DateTime<Utc>,
    pub(super) has_zone: bool,
}

/// Marks the error for a time that is valid, except in its zone.
#[derive(Debug)]
pub(super) struct ZoneError;

/// A local time, and its zone if the text has one.
type Local = (NaiveDateTime, Option<TimeZone>);

impl std::fmt::Display for ZoneError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the event time")
    }
}

impl FromStr for TimeZone {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // Abbreviations such as CST mean different zones in different places.
        let named = || text.parse().ok().filter(|_| text.contains('/')).map(Zone::Named);
        let zone = parse_offset(text).map(Zone::Fixed).or_else(named);
        zone.map(Self).ok_or("expected a zone such as Europe/Berlin, UTC or +01:00")
    }
}

impl TimeZone {
    pub(super) const fn fixed(offset_seconds: i32) -> Self {
        Self(Zone::Fixed(offset_seconds))
    }

    fn to_utc(self, local: NaiveDateTime, text: &str) -> Result<DateTime<Utc>, Refusal> {
        match self.0 {
            Zone::Fixed(seconds) => {
                let utc = local.checked_sub_signed(TimeDelta::seconds(seconds.into()));
                Ok(utc
                    .ok_or_else(|| malformed(format!("{} is out of range", quoted(text))))?
                    .and_utc())
            }
            Zone::Named(zone) => match local.and_local_timezone(zone) {
                MappedLocalTime::Single(time) => Ok(time.to_utc()),
                MappedLocalTime::Ambiguous(..) => Err(ambiguous(format!(
                    "{} occurs twice in {zone}, when the clocks go back; add its offset",
                    quoted(text)
                ))),
                MappedLocalTime::None => {
                    Err(malformed(format!("the clocks of {zone} skip {}", quoted(text))))
                }
            },
        }
    }
}

impl FromStr for TimeFormat {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(match text {
            "dmy" => Self::DayFirst,
            "mdy" => Self::MonthFirst,
            "epoch-s" => Self::Epoch(9),
            "epoch-ms" => Self::Epoch(6),
            "epoch-us" => Self::Epoch(3),
            "epoch-ns" => Self::Epoch(0),
            _ if text.contains("%Z") => {
                return Err("%Z would ignore the zone; use %z or --time-zone");
            }
            _ if text.contains('%') && StrftimeItems::new(text).all(|item| item != Item::Error) => {
                Self::Pattern(text.to_owned())
            }
            _ => {
                return Err(
                    "expected dmy, mdy, epoch-s, epoch-ms, epoch-us, epoch-ns or a strftime pattern",
                );
            }
        })
    }
}

/// Parses a time on the command line into microseconds since 1970. The default zone is UTC.
///
/// # Errors
/// Unless it is an unambiguous date with an optional time, or `@` and seconds since 1970.
pub fn parse_time_us(text: &str) -> Result<i64, &'static str> {
    let time = match text.strip_prefix('@') {
        Some(seconds) => parse(seconds, &TimeFormat::Epoch(NANOSECOND_DIGITS), None),
        None => parse(text, &TimeFormat::Auto, None),
    };
    time.map(|time| time.utc.timestamp_micros())
        .map_err(|_| "expected a time such as 2024-03-01, 2024-03-01T12:30:00+01:00 or @1709251200")
}

/// Parses `Z`, `UTC`, `+01`, `-0330` or `+05:30` into seconds east of UTC.
#[must_use]
pub fn parse_offset(text: &str) -> Option<i32> {
    let mut rest = Scanner(text);
    let is_named = ["Z", "UTC", "GMT"].iter().any(|name| rest.eat(name));
    if rest.0.is_empty() {
        return is_named.then_some(0);
    }
    let sign = if rest.eat("-") { -1 } else { rest.eat("+").then_some(1)? };
    let (hours, minutes) = match rest.digits() {
        both if both.len() == 4 => both.split_at(2),
        hours => (hours, if rest.eat(":") { rest.digits() } else { "0" }),
    };
    let (hours, minutes) = (two_digits(hours)?, two_digits(minutes)?);
    (rest.0.is_empty() && hours < 24 && minutes < 60)
        .then(|| sign * (hours * 60 + minutes) as i32 * 60)
}

pub(super) fn parse(
    text: &str,
    format: &TimeFormat,
    default_zone: Option<TimeZone>,
) -> Result<Timestamp, Refusal> {
    let text = text.trim();
    let local = match format {
        TimeFormat::Epoch(unit) => from_epoch(text, *unit),
        TimeFormat::Pattern(pattern) => from_pattern(text, pattern),
        order => from_calendar(text, order),
    };
    let (local, zone) = local.ok_or_else(|| explain(text, format))?;
    let utc = zone.or(default_zone).unwrap_or(TimeZone::fixed(0)).to_utc(local, text)?;
    Ok(Timestamp { utc, has_zone: zone.is_some() })
}

/// Whether `text` is a valid local time, which [`parse`] can refuse only for its zone.
pub(super) fn is_calendar_time(text: &str, order: &TimeFormat) -> bool {
    from_calendar(text.trim(), order).is_some()
}

fn explain(text: &str, format: &TimeFormat) -> Refusal {
    let (shown, orders) = (quoted(text), [TimeFormat::DayFirst, TimeFormat::MonthFirst]);
    let has_order = orders.iter().any(|order| from_calendar(text, order).is_some());
    match format {
        TimeFormat::Epoch(_) | TimeFormat::Pattern(_) => {
            malformed(format!("the time {shown} does not match --time-format"))
        }
        TimeFormat::Auto if has_order => ambiguous(format!(
            "{shown} may start with the day or the month; give --time-format dmy or mdy"
        )),
        _ if has_order => {
            malformed(format!("{shown} has the day and the month in the other order"))
        }
        _ if text.parse().is_ok_and(f64::is_finite) => ambiguous(format!(
            "the time {shown} has no unit; give --time-format epoch-s, epoch-ms, epoch-us, epoch-ns or \
             %Y%m%d. Save a spreadsheet's day numbers as dates"
        )),
        _ => malformed(format!(
            "{shown} is not a valid time with a four-digit year and an offset or IANA zone, if any; fix \
             it, or give a --time-format such as '%d/%m/%y %H:%M'"
        )),
    }
}

fn from_epoch(text: &str, unit: u32) -> Option<Local> {
    let mut rest = Scanner(text);
    let sign = if rest.eat("-") { -1 } else { 1 };
    let whole = i128::from(rest.digits().parse::<u64>().ok()?) * 10_i128.pow(unit);
    let ns = sign * (whole + i128::from(rest.fraction(unit)?));
    let seconds = ns.div_euclid(NS_PER_SECOND).try_into().ok()?;
    let time = DateTime::from_timestamp(seconds, ns.rem_euclid(NS_PER_SECOND) as u32)?.naive_utc();
    // A year of five digits means that the unit is wrong.
    (rest.0.is_empty() && time.date() <= NaiveDate::from_ymd_opt(9999, 12, 31)?)
        .then_some((time, Some(TimeZone::fixed(0))))
}

fn from_pattern(text: &str, pattern: &str) -> Option<Local> {
    let mut parsed = Parsed::new();
    chrono::format::parse(&mut parsed, text, StrftimeItems::new(pattern)).ok()?;
    // The parser takes fewer digits for any number: `24` for a year, and `241111` for 2411-1-1.
    let is_short = |year: i32| year < 1000 && !text.contains(&format!("{year:04}"));
    let mut runs = text.split(|c: char| !c.is_ascii_digit()).map(str::len);
    let has_all_digits =
        joined_digits(pattern).into_iter().all(|width| runs.any(|run| run >= width));
    if parsed.year().or(parsed.isoyear()).is_some_and(is_short) || !has_all_digits {
        return None;
    }
    let offset = parsed.offset().or_else(|| parsed.timestamp().map(|_| 0));
    let zone = offset.map(TimeZone::fixed);
    if (parsed.hour_mod_12(), parsed.minute(), parsed.timestamp()) == (None, None, None) {
        return Some((parsed.to_naive_date().ok()?.into(), zone));
    }
    Some((parsed.to_naive_datetime_with_offset(offset.unwrap_or(0)).ok()?, zone))
}

/// The digits of each run of numbers that `pattern` does not separate.
fn joined_digits(pattern: &str) -> Vec<usize> {
    let widths = Vec::from_iter(StrftimeItems::new(pattern).map(|item| match item {
        Item::Numeric(Numeric::Year | Numeric::IsoYear, _) => 4,
        Item::Numeric(Numeric::Ordinal, _) => 3,
        Item::Numeric(Numeric::WeekdayFromMon | Numeric::NumDaysFromSun, _) => 1,
        Item::Numeric(..) => 2,
        _ => 0,
    }));
    widths
        .split(|width| *width == 0)
        .filter(|run| run.len() > 1)
        .map(|run| run.iter().sum())
        .collect()
}

fn from_calendar(text: &str, order: &TimeFormat) -> Option<Local> {
    let mut rest = Scanner(text);
    let date = rest.date(order)?;
    if rest.0.is_empty() {
        return Some((date.into(), None));
    }
    rest.take(|c| c.is_whitespace() || matches!(c, 'T' | 't' | ',' | ':'));
    let time = rest.time()?;
    // In `+01:00[Europe/Berlin]`, the offset says it all.
    let zone = match rest.0.trim_start().strip_suffix(']').and_then(|zone| zone.split_once('[')) {
        Some(("", zone) | (zone, _)) => zone,
        None => rest.0.trim_start(),
    };
    Some((date.and_time(time), if zone.is_empty() { None } else { Some(zone.parse().ok()?) }))
}

fn two_digits(text: &str) -> Option<u32> {
    text.parse().ok().filter(|_| text.len() <= 2)
}

/// The text that is not parsed yet.
struct Scanner<'a>(&'a str);

impl<'a> Scanner<'a> {
    fn date(&mut self, order: &TimeFormat) -> Option<NaiveDate> {
        let first = Some(self.word()).filter(|word| word.parse::<Weekday>().is_err());
        let words = [first.unwrap_or_else(|| self.next_word()), self.next_word(), self.next_word()];
        let named = |word: &str| word.parse::<Month>().ok().map(|month| month.number_from_month());
        let (year, month, day) = match words {
            [month, day, year] | [day, month, year]
                if year.len() == 4 && named(month).is_some() =>
            {
                (year, month, day)
            }
            [year, month, day] if year.len() == 4 => (year, month, day),
            [day, month, year] if *order == TimeFormat::DayFirst => (year, month, day),
            [month, day, year] if *order == TimeFormat::MonthFirst => (year, month, day),
            _ => return None,
        };
        let year = year.parse().ok().filter(|_| year.len() == 4)?;
        NaiveDate::from_ymd_opt(year, two_digits(month).or_else(|| named(month))?, two_digits(day)?)
    }

    fn time(&mut self) -> Option<NaiveTime> {
        let mut hour = two_digits(self.digits()).filter(|_| self.eat(":"))?;
        let minute = two_digits(self.digits())?;
        let (mut second, mut ns) = (0, 0);
        if self.eat(":") {
            (second, ns) = (two_digits(self.digits())?, self.fraction(NANOSECOND_DIGITS)?);
        }
        self.take(char::is_whitespace);
        // Not the start of `America/`.
        let is_word = !self.0.get(2..).is_some_and(|rest| rest.starts_with(char::is_alphabetic));
        if let Some(half) = ["AM", "PM"].iter().position(|half| is_word && self.eat(half)) {
            hour = (1..=12).contains(&hour).then_some(hour % 12 + 12 * half as u32)?;
        }
        NaiveTime::from_hms_nano_opt(hour, minute, second, ns)
    }

    /// An optional fraction, times ten to the power `digits`. `None` if that would round it.
    fn fraction(&mut self, digits: u32) -> Option<u32> {
        let fraction = if self.eat(".") || self.eat(",") { self.digits() } else { "" };
        match fraction.trim_end_matches('0') {
            "" => Some(0),
            kept => {
                Some(kept.parse::<u32>().ok()? * 10_u32.pow(digits.checked_sub(kept.len() as u32)?))
            }
        }
    }

    fn next_word(&mut self) -> &'a str {
        self.take(|c| c.is_whitespace() || matches!(c, '-' | '/' | '.' | ','));
        self.word()
    }

    /// A number or a name.
    fn word(&mut self) -> &'a str {
        Some(self.digits())
            .filter(|digits| !digits.is_empty())
            .unwrap_or_else(|| self.take(char::is_alphabetic))
    }

    fn digits(&mut self) -> &'a str {
        self.take(|c| c.is_ascii_digit())
    }

    fn take(&mut self, accepts: impl Fn(char) -> bool) -> &'a str {
        let taken;
        (taken, self.0) = self.0.split_at(self.0.find(|c| !accepts(c)).unwrap_or(self.0.len()));
        taken
    }

    fn eat(&mut self, prefix: &str) -> bool {
        let found = self.0.split_at_checked(prefix.len());
        let found = found.filter(|(head, _)| head.eq_ignore_ascii_case(prefix));
        found.inspect(|(_, rest)| self.0 = rest).is_some()
    }
}
