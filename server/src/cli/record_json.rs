//! The JSON form of a record: `pull` writes it, and `append --from-json` reads it.
//!
//! `key`, `value` and `headers` are always text. Where that loses bytes, `key_base64`, `value_base64` or
//! `headers_base64` is added, and takes precedence on reading.

use anyhow::{Context, Result, anyhow, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use common::record::{Op, Record};
use serde::Deserialize;
use serde_json::{Value, json};

/// The fields of a record, without its position.
pub(super) fn encode(record: &Record) -> Value {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut json = json!({
        "op": record.op.name(),
        "event_time_us": record.event_time_us,
        "key": text(&record.key),
        "value": text(&record.value),
        "headers": encode_headers(record, text),
    });
    add_base64(&mut json, record);
    json
}

/// Adds the exact bytes of each field that is not UTF-8.
pub(super) fn add_base64(json: &mut Value, record: &Record) {
    let is_binary = |bytes: &[u8]| str::from_utf8(bytes).is_err();
    for (field, bytes) in [("key_base64", &record.key), ("value_base64", &record.value)] {
        if is_binary(bytes) {
            json[field] = BASE64_STANDARD.encode(bytes).into();
        }
    }
    if record.headers.iter().any(|(name, value)| is_binary(name) || is_binary(value)) {
        json["headers_base64"] = encode_headers(record, |bytes| BASE64_STANDARD.encode(bytes));
    }
}

/// Parses one line. Blank lines and the watermarks of `pull --marks` hold no record.
pub(super) fn decode(line: &[u8]) -> Result<Option<Record>> {
    let Some(first) = line.trim_ascii().first() else { return Ok(None) };
    ensure!(*first == b'{', "expected one JSON object per line");
    let fields: Fields = serde_json::from_slice(line).map_err(|error| {
        // The parser sees one line, so its own line number would mislead.
        anyhow!(error.to_string().replace(" at line 1 column ", " at column "))
    })?;
    let key = exact(fields.key, fields.key_base64).context("key_base64")?;
    let value = exact(fields.value, fields.value_base64).context("value_base64")?;
    let op = match (fields.op.as_deref(), &key) {
        (None, None) if value.is_none() && fields.through.is_some() => return Ok(None),
        (Some("append"), _) | (None, None) => Op::Append,
        (Some("put") | None, Some(_)) => Op::Put,
        (Some("delete"), Some(_)) => Op::Delete,
        (Some("put" | "delete"), None) => bail!("missing field `key`"),
        (Some(other), _) => bail!("`op` ({other:?}) must be append, put or delete"),
    };
    ensure!(value.is_some() || op == Op::Delete, "missing field `value`");
    let event_time_us = fields.event_time_us;
    ensure!(event_time_us != Some(i64::MIN), "`event_time_us` must be above {}", i64::MIN);
    let headers = match fields.headers_base64 {
        Some(pairs) => pairs
            .iter()
            .map(|(name, value)| Ok((from_base64(name)?, from_base64(value)?)))
            .collect::<Result<_>>()
            .context("headers_base64")?,
        None => {
            fields.headers.into_iter().map(|(name, value)| (name.into(), value.into())).collect()
        }
    };
    let (key, value) = (key.unwrap_or_default(), value.unwrap_or_default());
    Ok(Some(Record { op, event_time_us, key, value, headers }))
}

/// Unknown fields are refused, because ignoring them would drop data.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Fields {
    op: Option<String>,
    event_time_us: Option<i64>,
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    #[serde(default)]
    headers: Vec<(String, String)>,
    headers_base64: Option<Vec<(String, String)>>,
    through: Option<u64>,
    // The commit assigns a new position.
    #[serde(rename = "stream")]
    _stream: Option<String>,
    #[serde(rename = "version")]
    _version: Option<u64>,
    #[serde(rename = "index")]
    _index: Option<u64>,
    #[serde(rename = "offset")]
    _offset: Option<u64>,
}

fn encode_headers(record: &Record, encode: fn(&[u8]) -> String) -> Value {
    record.headers.iter().map(|(name, value)| json!([encode(name), encode(value)])).collect()
}

fn exact(text: Option<String>, base64: Option<String>) -> Result<Option<Bytes>> {
    Ok(base64.as_deref().map(from_base64).transpose()?.or(text.map(Bytes::from)))
}

fn from_base64(text: &str) -> Result<Bytes> {
    Ok(BASE64_STANDARD.decode(text)?.into())
}
