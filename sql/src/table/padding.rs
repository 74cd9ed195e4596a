//! The order of a captured table's `char` keys, which are stored with their padding.
//!
//! SQL ignores the padding. The orders differ only where a control character follows another key's text:
//! `'a\t'` is stored before `'a '`, but sorts after it.

use super::{Definition, Key};
use crate::error::{Error, Result};
use crate::value::{Value, without_padding};

/// Stored bounds that include all keys between two SQL bounds.
pub(super) fn widen(table: &Definition, first: &[Value], last: &[Value]) -> [Key; 2] {
    let common_count = first.iter().zip(last).take_while(|(a, b)| a == b).count();
    let shorten = |key: &[Value], shorter: fn(&str) -> Option<Value>| {
        let mut found =
            padded(table, key, common_count).filter_map(|(at, of)| Some((at, shorter(of)?)));
        found.next().map_or_else(|| key.to_vec(), |(at, value)| [&key[..at], &[value]].concat())
    };
    [
        shorten(first, |text| Some(unpadded(text))),
        shorten(last, |text| Some(Value::Char(text[..text.find(is_control)?].into()))),
    ]
}

/// Fails if the key may be stored out of order, among those with the same `fixed_count` first columns.
pub(super) fn check_order(table: &Definition, key: &[Value], fixed_count: usize) -> Result<()> {
    match padded(table, key, fixed_count).any(|(_, text)| text.contains(is_control)) {
        true => Err(unordered()),
        false => Ok(()),
    }
}

/// The stored ranges, each without its end, of the keys that sort after this one and are stored before it.
pub(super) fn displaced(table: &Definition, key: &[Value], fixed_count: usize) -> Vec<[Key; 2]> {
    let range = |(at, text)| [[&key[..at], &[unpadded(text)]].concat(), key[..=at].to_vec()];
    padded(table, key, fixed_count).map(range).collect()
}

pub(super) fn unordered() -> Error {
    let detail = "ORDER BY a captured char key that has a control character is not supported";
    Error::new("0A000", detail)
}

fn padded<'a>(
    table: &Definition,
    key: &'a [Value],
    skipped_count: usize,
) -> impl Iterator<Item = (usize, &'a str)> {
    let key = if table.schema.source.is_some() { key } else { &[] };
    key.iter().enumerate().skip(skipped_count).filter_map(|(at, value)| match value {
        Value::Char(text) => Some((at, &**text)),
        _ => None,
    })
}

/// It is not comparable with a `char`, and only to be encoded.
fn unpadded(text: &str) -> Value {
    Value::Text(without_padding(text).into())
}

const fn is_control(character: char) -> bool {
    character < ' '
}
