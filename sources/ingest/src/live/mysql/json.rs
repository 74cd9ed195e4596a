//! Prints MySQL's binary JSON as the server does, so that a change equals the snapshot.

use std::io;

use anyhow::Result;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use mysql_common::binlog::jsonb::{JsonDom, JsonNumber, JsonScalar, ObjectKey, OpaqueValue, Value};
use mysql_common::io::ParseBuf;

use super::charset::Charset;
use crate::live::database::unexpected;
use crate::live::values::Json;

/// Above MySQL's own limit of 100.
const DEPTH_MAX: usize = 128;
/// The input bytes in one line of MySQL's base64.
const BASE64_LINE_BYTES: usize = 57;

pub(super) fn text(binary: &[u8]) -> Result<String> {
    let mut out = Json::default();
    let written =
        ParseBuf(binary).parse(()).map_err(Into::into).and_then(|value| write(&value, 0, &mut out));
    written.map_err(|error| {
        if error.is::<io::Error>() {
            unexpected(format!("invalid binary JSON: {error}"))
        } else {
            error
        }
    })?;
    Ok(String::from_utf8(out.0)?)
}

fn write(value: &Value<'_>, depth: usize, out: &mut Json) -> Result<()> {
    match value {
        _ if depth > DEPTH_MAX => return Err(unexpected("JSON that is nested too deeply")),
        Value::Null => out.raw("null"),
        Value::Bool(value) => out.display(value),
        Value::I16(number) => out.display(number),
        Value::U16(number) => out.display(number),
        Value::I32(number) => out.display(number),
        Value::U32(number) => out.display(number),
        Value::I64(number) => out.display(number),
        Value::U64(number) => out.display(number),
        Value::F64(number) => write_double(*number, out),
        Value::String(text) => out.string(&Charset::Utf8.decode(text.str_raw())?),
        Value::SmallArray(array) => write_array(array.iter(), depth, out)?,
        Value::LargeArray(array) => write_array(array.iter(), depth, out)?,
        Value::SmallObject(object) => write_object(object.iter(), depth, out)?,
        Value::LargeObject(object) => write_object(object.iter(), depth, out)?,
        Value::Opaque(opaque) => write_opaque(opaque, out)?,
    }
    Ok(())
}

fn write_array<'a>(
    items: impl Iterator<Item = io::Result<Value<'a>>>,
    depth: usize,
    out: &mut Json,
) -> Result<()> {
    out.raw("[");
    for (index, item) in items.enumerate() {
        out.raw(if index == 0 { "" } else { ", " });
        write(&item?, depth + 1, out)?;
    }
    out.raw("]");
    Ok(())
}

fn write_object<'a>(
    members: impl Iterator<Item = io::Result<(ObjectKey<'a>, Value<'a>)>>,
    depth: usize,
    out: &mut Json,
) -> Result<()> {
    out.raw("{");
    for (index, member) in members.enumerate() {
        let (key, value) = member?;
        out.raw(if index == 0 { "" } else { ", " });
        out.string(&Charset::Utf8.decode(key.value_raw())?);
        out.raw(": ");
        write(&value, depth + 1, out)?;
    }
    out.raw("}");
    Ok(())
}

fn write_double(number: f64, out: &mut Json) {
    match (number.abs(), number.fract() == 0.0) {
        (..1e15, true) => out.display(format_args!("{number:.1}")),
        (1e-15.., false) => out.display(number),
        _ => out.display(format_args!("{number:e}")),
    }
}

/// An SQL value that JSON has no type for.
fn write_opaque(opaque: &OpaqueValue<'_>, out: &mut Json) -> Result<()> {
    match Value::Opaque(opaque.clone()).parse()? {
        JsonDom::Scalar(JsonScalar::Number(JsonNumber::Decimal(number))) => out.display(number),
        JsonDom::Scalar(JsonScalar::DateTime(time)) => out.display(format_args!("\"{time:.6}\"")),
        JsonDom::Scalar(JsonScalar::String(text)) => out.string(&text),
        _ => {
            let lines = opaque
                .data_raw()
                .chunks(BASE64_LINE_BYTES)
                .map(|line| BASE64_STANDARD.encode(line));
            let lines = lines.collect::<Vec<_>>().join("\n");
            out.string(&format!("base64:type{}:{lines}", opaque.value_type() as u8));
        }
    }
    Ok(())
}
