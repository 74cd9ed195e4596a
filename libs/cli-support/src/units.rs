//! Sizes and durations as people write them.

use std::time::Duration;

/// Ascending. Lookups ignore case.
const SIZE_UNITS: [(&str, u64); 9] = [
    ("B", 1),
    ("kB", 1000),
    ("KiB", 1 << 10),
    ("MB", 1_000_000),
    ("MiB", 1 << 20),
    ("GB", 1_000_000_000),
    ("GiB", 1 << 30),
    ("TB", 1_000_000_000_000),
    ("TiB", 1 << 40),
];
/// Ascending, in milliseconds.
const TIME_UNITS: [(&str, u64); 5] =
    [("ms", 1), ("s", 1000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000)];
/// More digits after the point could overflow, and cannot name a whole byte.
const FRACTION_DIGITS_MAX: usize = 12;

/// Parses a number of bytes, or a size such as `10GB` or `1.5 GiB`. A part of a byte is dropped.
///
/// # Errors
/// If it is neither, or does not fit 64 bits.
pub fn parse_bytes(text: &str) -> Result<u64, String> {
    let expected = || "expected bytes, or a size such as 500MB or 10GiB".to_owned();
    let (number, unit) = split_unit(text);
    if unit.is_empty() {
        return number.parse().map_err(|_| expected());
    }
    let found = SIZE_UNITS.into_iter().find(|(name, _)| name.eq_ignore_ascii_case(unit));
    let (_, factor) = found.ok_or_else(expected)?;
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits = format!("{whole}{fraction}").parse::<u64>().ok();
    let digits = digits.filter(|_| fraction.len() <= FRACTION_DIGITS_MAX).ok_or_else(expected)?;
    let bytes = u128::from(digits) * u128::from(factor) / 10_u128.pow(fraction.len() as u32);
    u64::try_from(bytes).map_err(|_| format!("size {text} overflows 64 bits"))
}

/// Parses a duration with its unit, such as `90s` or `7d`, into milliseconds.
///
/// # Errors
/// If it is none, or does not fit 64 bits.
pub fn parse_duration_ms(text: &str) -> Result<u64, String> {
    let (digits, unit) = split_unit(text);
    let found = TIME_UNITS.into_iter().find(|(name, _)| *name == unit);
    let (_, factor) = found.ok_or("expected a number followed by ms, s, m, h or d")?;
    let number: u64 = digits.parse().map_err(|error| format!("{digits:?}: {error}"))?;
    number
        .checked_mul(factor)
        .ok_or_else(|| format!("duration {text} overflows 64 bits of milliseconds"))
}

/// Parses a number of seconds, or a duration of whole seconds such as `10m`.
///
/// # Errors
/// If it is neither.
pub fn parse_seconds(text: &str) -> Result<u64, String> {
    text.parse().or_else(|_| match parse_duration_ms(text)? {
        ms if ms.is_multiple_of(1000) => Ok(ms / 1000),
        _ => Err(format!("{text} is not a whole number of seconds")),
    })
}

/// A size such as `10 GB` or `1.5 MiB`. Decimal units are used only where they are exact.
#[must_use]
pub fn bytes(count: u64) -> String {
    let fits = |(_, factor): &(&str, u64)| count >= *factor && count / factor < 1024;
    let mut units = SIZE_UNITS.into_iter().rev();
    if let Some((unit, factor)) =
        units.clone().filter(fits).find(|(_, of)| count.is_multiple_of(*of))
    {
        return format!("{} {unit}", count / factor);
    }
    match units.find(|(_, factor)| factor.is_power_of_two() && count >= *factor) {
        Some((unit, factor)) => format!("{:.1} {unit}", count as f64 / factor as f64),
        None => "0 B".to_owned(),
    }
}

/// A duration in its two largest units, such as `250ms`, `1h 30m` or `7d`.
#[must_use]
pub fn duration(duration: Duration) -> String {
    let mut ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let largest = TIME_UNITS.iter().rposition(|(_, factor)| ms >= *factor).unwrap_or(0);
    let mut parts = Vec::new();
    for (unit, factor) in TIME_UNITS[..=largest].iter().rev().take(2) {
        if parts.is_empty() || ms >= *factor {
            parts.push(format!("{}{unit}", ms / factor));
        }
        ms %= factor;
    }
    parts.join(" ")
}

fn split_unit(text: &str) -> (&str, &str) {
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    (number.trim_end(), &text[number.len()..])
}

/// Parses a node id such as `2` or `n2`.
///
/// # Errors
/// A message for the user.
pub fn node_id(text: &str) -> Result<u64, String> {
    let digits = text.strip_prefix('n').unwrap_or(text);
    digits.parse().map_err(|_| format!("{text:?} is not a node id such as 2 or n2"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_units() {
        assert_eq!(parse_duration_ms("250ms"), Ok(250));
        assert_eq!(parse_duration_ms("90s"), Ok(90_000));
        assert_eq!(parse_duration_ms("7d"), Ok(604_800_000));
        for bad in ["", "7", "d", "-1s", "1w", "1.5h", "99999999999999999999d"] {
            assert!(parse_duration_ms(bad).is_err(), "{bad}");
        }
        assert_eq!(["600", "10m"].map(parse_seconds), [Ok(600), Ok(600)]);
        assert!(parse_seconds("1500ms").is_err());
    }

    #[test]
    fn sizes_are_parsed_exactly() {
        for (text, count) in [
            ("0", 0),
            ("18446744073709551615", u64::MAX),
            ("10GB", 10_000_000_000),
            ("10gb", 10_000_000_000),
            ("1.5 GiB", 3 << 29),
            ("0.1kB", 100),
        ] {
            assert_eq!(parse_bytes(text), Ok(count), "{text}");
        }
        for bad in ["", "GB", "10G", "1.5", "-1MB", "1.2.3MB", "1,5MB", "99999999TiB", "1e3MB"] {
            assert!(parse_bytes(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn sizes_and_durations_are_printed_briefly() {
        let sizes = [0, 999, 1023, 1536, 64 << 20, 10_000_000_000, 123_456_789];
        assert_eq!(
            sizes.map(bytes),
            ["0 B", "999 B", "1023 B", "1.5 KiB", "64 MiB", "10 GB", "117.7 MiB"]
        );
        let durations = [0, 250, 1250, 5_400_000, 604_800_001].map(Duration::from_millis);
        assert_eq!(durations.map(duration), ["0ms", "250ms", "1s 250ms", "1h 30m", "7d"]);
    }
}
