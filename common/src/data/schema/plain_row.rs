//! Splits the rows that most writers produce without a JSON parser. They have their members in the
//! schema's order, without spaces, escapes or exponents.

use super::Column;
use super::row::Members;

/// `None` for any other row, valid or not.
pub(super) fn split<'a>(columns: &[Column], row: &'a [u8]) -> Option<Members<'a>> {
    let mut rest = str::from_utf8(row).ok()?.strip_prefix('{')?;
    let mut members = Members::from_elem(None, columns.len());
    let mut later = columns.iter().zip(&mut members);
    loop {
        let (quoted, after) = rest.split_at(string_length(rest.as_bytes())?);
        let name = &quoted[1..quoted.len() - 1];
        let (_, member) = later.find(|(column, _)| column.name == name)?;
        rest = after.strip_prefix(':')?;
        let (value, after) = rest.split_at(value_length(rest.as_bytes())?);
        *member = Some(value);
        match after.strip_prefix(',') {
            Some(more) => rest = more,
            None => return (after == "}").then_some(members),
        }
    }
}

fn value_length(json: &[u8]) -> Option<usize> {
    match json {
        [b'"', ..] => string_length(json),
        [b'n', b'u', b'l', b'l', ..] | [b't', b'r', b'u', b'e', ..] => Some(4),
        [b'f', b'a', b'l', b's', b'e', ..] => Some(5),
        [b'-', unsigned @ ..] => Some(1 + unsigned_length(unsigned)?),
        _ => unsigned_length(json),
    }
}

/// With its quotes.
fn string_length(json: &[u8]) -> Option<usize> {
    let text = json.strip_prefix(b"\"")?;
    let length = text.iter().position(|byte| matches!(byte, b'"' | b'\\' | ..b' '))?;
    (text[length] == b'"').then_some(length + 2)
}

fn unsigned_length(json: &[u8]) -> Option<usize> {
    let digit_count = |json: &[u8]| {
        Some(json.iter().take_while(|byte| byte.is_ascii_digit()).count()).filter(|of| *of > 0)
    };
    let whole = if json.starts_with(b"0") { 1 } else { digit_count(json)? };
    match json[whole..].strip_prefix(b".") {
        Some(fraction) => Some(whole + 1 + digit_count(fraction)?),
        None => Some(whole),
    }
}

#[test]
fn it_agrees_with_the_json_parser_on_mutated_rows() {
    let schema: super::Schema = "a int primary key, b text, c double, d boolean".parse().unwrap();
    let rows = [r#"{"a":10,"b":"xé,}","c":-0.25,"d":false}"#, r#"{"a":0,"c":null,"d":true}"#];
    let (mut prng, mut split_count) = (crate::Prng::new(1), 0);
    for round in 0..50_000 {
        let mut row = rows[round % 2].as_bytes().to_vec();
        for _ in 0..prng.below(3) {
            let bytes = b"\"\\{}:,.-+019eEabcd \n\x7f\xc3";
            let (at, byte) = (prng.below(row.len() as u64), prng.below(bytes.len() as u64));
            let inserted = (prng.below(3) > 0).then_some(bytes[byte as usize]);
            row.splice(at as usize..(at + prng.below(2)) as usize, inserted);
        }
        if let Some(members) = split(&schema.columns, &row) {
            assert_eq!(Ok(members), schema.parse_members(&row), "{}", row.escape_ascii());
            split_count += 1;
        }
    }
    assert!((20_000..30_000).contains(&split_count), "{split_count}");
}
