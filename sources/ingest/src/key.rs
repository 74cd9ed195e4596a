//! Record keys: the JSON array of the key columns' values.
//!
//! A row must keep its key for the life of a stream, and existing streams spell the key `1.50` as `1.5`.
//! So a number takes its `f64` spelling if that is exactly the same decimal, and is copied otherwise.

use serde_json::Number;

use crate::change::Columns;

/// The key of a row, or `None` if the row lacks one of the columns.
pub(crate) fn key_of(names: &[String], row: &Columns<'_>) -> Option<String> {
    let values: Option<Vec<String>> =
        names.iter().map(|name| row.get(name).map(|value| spelling(value.get()))).collect();
    Some(format!("[{}]", values?.join(",")))
}

/// Whether the value is a number that `f64` changes. Sources in position format 1 stored such keys rounded.
pub(crate) fn was_rounded(json: &str) -> bool {
    json.parse::<Number>().is_ok_and(|number| number.to_string() != spelling(json))
}

/// A value as a part of a key.
pub(crate) fn spelling(json: &str) -> String {
    let short = json.parse::<Number>().ok().map(|number| number.to_string());
    short
        .filter(|short| short == json || magnitude(short) == magnitude(json))
        .unwrap_or_else(|| json.to_owned())
}

/// The significant digits of a JSON number, and the power of ten of the last one.
fn magnitude(number: &str) -> Option<(String, i64)> {
    let (mantissa, exponent) = number.split_once(['e', 'E']).unwrap_or((number, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = format!("{whole}{fraction}");
    let digits = digits.trim_end_matches('0');
    let power = i64::from(exponent.parse::<i32>().ok()?) + whole.len() as i64 - digits.len() as i64;
    let digits = digits.trim_start_matches(['-', '0']);
    Some((digits.to_owned(), if digits.is_empty() { 0 } else { power }))
}
