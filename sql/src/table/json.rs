//! Rows and keys as the JSON of typed tables.

use std::borrow::Cow;
use std::collections::BTreeMap;

use millrace_client::gateway::{Literal, StoredKey, Value as Stored};
use millrace_client::{Bytes, DataType};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::{Column, Definition};
use crate::error::{Error, Result, fail, unsupported};
use crate::value::{Coercion, Kind, Row, Type, Value, Zone, without_padding};

#[derive(Deserialize, PartialEq, Eq, PartialOrd, Ord)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

/// As users write it.
pub(super) fn encode_key(table: &Definition, key: &[Value]) -> Vec<u8> {
    let mut out = Vec::with_capacity(16);
    out.push(b'[');
    for (index, (value, column)) in key.iter().zip(&table.key).enumerate() {
        out.extend((index > 0).then_some(b','));
        encode_in_key(table, *column, value, &mut out);
    }
    out.push(b']');
    out
}

/// The stored form of a key, or of its first values. It reuses the buffers.
pub(super) fn store_key<'a>(
    table: &Definition,
    key: impl IntoIterator<Item = &'a Value>,
    [json, out]: &mut [Vec<u8>; 2],
) -> Result<StoredKey> {
    out.clear();
    for (value, column) in key.into_iter().zip(&table.key) {
        json.clear();
        encode_in_key(table, *column, value, json);
        let json = str::from_utf8(json).expect("JSON is UTF-8");
        if let Err(refusal) = table.schema.encode_value(&table.schema.columns[*column], json, out) {
            let detail = format!("{}: {}", table.name, refusal.detail);
            return Err(millrace_client::Error::new(refusal.code(), detail).into());
        }
    }
    Ok(StoredKey::from_cluster(Bytes::copy_from_slice(out)))
}

/// `out` is a buffer to reuse.
pub(super) fn encode_row(table: &Definition, row: &[Value], out: &mut Vec<u8>) -> Bytes {
    out.clear();
    for (prefix, value) in table.member_prefixes.iter().zip(row) {
        out.extend_from_slice(prefix);
        encode(value, out);
    }
    out.push(b'}');
    Bytes::copy_from_slice(out)
}

/// What precedes each column's value in a row.
pub(super) fn member_prefixes(columns: &[Column]) -> Vec<Vec<u8>> {
    let prefix = |(index, column): (usize, &Column)| {
        let mut out = vec![if index == 0 { b'{' } else { b',' }];
        write(&column.name, &mut out);
        out.push(b':');
        out
    };
    columns.iter().enumerate().map(prefix).collect()
}

pub(super) fn decode_row(table: &Definition, json: &[u8]) -> Result<Row> {
    let mut members: BTreeMap<Text<'_>, Option<&RawValue>> =
        serde_json::from_slice(json).map_err(corrupt)?;
    let mut row = Vec::with_capacity(table.columns.len());
    for (index, column) in table.columns.iter().enumerate() {
        row.push(match members.remove(&Text(Cow::Borrowed(&column.name))).flatten() {
            Some(member) => decode(
                member.get(),
                (&table.schema.columns[index].data_type, column.of),
                table.key.contains(&index) && table.schema.source.is_none(),
            )
            .map_err(|error| {
                let (name, row) = (&column.name, String::from_utf8_lossy(json));
                error.within(format!("column {name} of the stored row {row:.200}"))
            })?,
            None => Value::Null,
        });
    }
    Ok(row)
}

fn encode_in_key(table: &Definition, column: usize, value: &Value, out: &mut Vec<u8>) {
    match value {
        // A source stores its keys with their padding.
        Value::Char(text) if table.schema.source.is_some() => {
            let width = table.columns[column].of.limit.unwrap_or(0) as usize;
            write(format!("{:width$}", without_padding(text)), out);
        }
        _ => encode(value, out),
    }
}

fn encode(value: &Value, out: &mut Vec<u8>) {
    match value {
        Value::Null => out.extend_from_slice(b"null"),
        Value::Numeric(_) => out.extend(value.to_text(Zone::UTC).bytes()),
        Value::Boolean(value) => write(value, out),
        Value::Integer(number) => write(number, out),
        Value::Real(number) if number.is_finite() => write(number, out),
        Value::Double(number) if number.is_finite() => write(number, out),
        Value::Text(text) => write(text, out),
        Value::Char(text) => write(without_padding(text), out),
        _ => write(value.to_text(Zone::UTC), out),
    }
}

/// It never rounds: other clients may write more digits than SQL's type has, and an UPDATE must keep them.
fn decode(json: &str, (stored, of): (&DataType, Type), is_written_key: bool) -> Result<Value> {
    let Some(literal) = Literal::new(json) else {
        fail!("XX001", "a stored string is not Unicode")
    };
    let value = match literal.parse(stored) {
        Some(Stored::Boolean(value)) => Value::Boolean(value),
        Some(Stored::Bytes(digits)) => Value::from_hex(digits)?,
        Some(Stored::Date(date)) => Value::Date(date),
        Some(Stored::Time(time)) => Value::Time(time),
        Some(Stored::Timestamp(time)) => Value::Timestamp(time),
        Some(Stored::Timestamptz(time)) => Value::Timestamptz(time),
        // A write would store the row under a second key.
        Some(Stored::Text(text))
            if of.kind == Kind::Char && is_written_key && text.ends_with(' ') =>
        {
            return unsupported("a char key that is stored with its padding");
        }
        // Their text is SQL's own. So is that of a captured value which no declared column would take.
        Some(Stored::Number(_) | Stored::NonFinite(_) | Stored::Text(_) | Stored::Uuid(_))
        | None => Value::from_text(&literal.text, of.kind, Zone::UTC)?,
    };
    if !matches!(of.kind, Kind::Char | Kind::Numeric) {
        return Ok(value);
    }
    Ok(value
        .clone()
        .fit(of, Coercion::Assignment)
        .ok()
        .filter(|padded| *padded == value)
        .unwrap_or(value))
}

fn write(value: impl Serialize, out: &mut Vec<u8>) {
    serde_json::to_writer(out, &value).expect("a vector takes any scalar");
}

fn corrupt(error: serde_json::Error) -> Error {
    Error::new("XX001", format!("a stored row is not a JSON object: {error}"))
}
