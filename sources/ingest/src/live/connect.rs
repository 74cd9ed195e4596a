//! Wraps Debezium's keys and envelopes with their schemas, for Kafka Connect's JSON converter.
//!
//! The converter drops a member that its schema lacks, and reads a string as the number 0. An old row may
//! predate its table's schema, so each value decides its own type, and that schema only refines it.

use std::collections::BTreeMap;

use anyhow::Result;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use common::schema::{DataType, Schema};
use serde_json::value::RawValue;

use super::values::Json;

/// No plain key or envelope starts like this, because a column's value is never an object.
const WRAPPED: &str = r#"{"schema":{"#;

type Members<'a> = BTreeMap<String, &'a RawValue>;

/// Writes the schemas of one table's records.
pub(super) struct ConnectSchemas {
    name: String,
    types: BTreeMap<String, DataType>,
}

/// The envelope in a record's value.
pub(super) fn payload(value: &[u8]) -> &[u8] {
    let inner = || serde_json::from_slice::<Members<'_>>(value).ok()?.remove("payload");
    value
        .starts_with(WRAPPED.as_bytes())
        .then(inner)
        .flatten()
        .map_or(value, |of| of.get().as_bytes())
}

impl ConnectSchemas {
    pub(super) fn new(name: String, schema: Option<&Schema>) -> Self {
        let columns = schema.into_iter().flat_map(|of| &of.columns);
        Self { name, types: columns.map(|of| (of.name.clone(), of.data_type.clone())).collect() }
    }

    /// Compaction compares these bytes, so they must never change. A key that was read back stays as it is.
    pub(super) fn wrap_key(&self, key: &Bytes) -> Result<Bytes> {
        if key.starts_with(WRAPPED.as_bytes()) {
            return Ok(key.clone());
        }
        wrap(key, |out| self.write_row("Key", key, out))
    }

    pub(super) fn wrap_envelope(&self, envelope: &[u8]) -> Result<Bytes> {
        let members: Members<'_> = serde_json::from_slice(envelope)?;
        let any_row = ["after", "before"]
            .iter()
            .filter_map(|name| Some(members.get(*name)?.get()))
            .find(|row| *row != "null");
        wrap(envelope, |out| {
            self.write_struct("Envelope", &members, out, |name, json, out| match (name, json) {
                ("before" | "after", "null") => {
                    self.write_row("Value", any_row.unwrap_or("{}").as_bytes(), out)
                }
                ("before" | "after", _) => self.write_row("Value", json.as_bytes(), out),
                ("source", _) => self.write_struct(
                    "Source",
                    &serde_json::from_str(json)?,
                    out,
                    |name, json, out| {
                        let is_number = ["txId", "lsn", "xmin", "thread"].contains(&name);
                        write_type(is_number.then_some(&DataType::Bigint), json, out);
                        Ok(())
                    },
                ),
                _ => {
                    write_type(None, json, out);
                    Ok(())
                }
            })
        })
    }

    fn write_row(&self, role: &str, row: &[u8], out: &mut Json) -> Result<()> {
        self.write_struct(role, &serde_json::from_slice(row)?, out, |name, json, out| {
            write_type(self.types.get(name), json, out);
            Ok(())
        })
    }

    fn write_struct(
        &self,
        role: &str,
        members: &Members<'_>,
        out: &mut Json,
        write_member: impl Fn(&str, &str, &mut Json) -> Result<()>,
    ) -> Result<()> {
        out.raw(r#""type":"struct","name":"#);
        out.string(&format!("{}.{role}", self.name));
        out.raw(r#","fields":["#);
        for (name, json) in members {
            out.raw(r#"{"field":"#);
            out.string(name);
            out.display(format_args!(r#","optional":{},"#, role != "Key"));
            write_member(name, json.get(), out)?;
            out.raw("},");
        }
        out.0.pop_if(|last| *last == b',');
        out.raw("]");
        Ok(())
    }
}

fn wrap(payload: &[u8], write_schema: impl FnOnce(&mut Json) -> Result<()>) -> Result<Bytes> {
    let mut out = Json(WRAPPED.into());
    write_schema(&mut out)?;
    [br#"},"payload":"#, payload, b"}"].iter().for_each(|part| out.raw(part));
    Ok(out.0.into())
}

fn write_type(column: Option<&DataType>, json: &str, out: &mut Json) {
    use DataType::{Bigint, Boolean, Decimal, Double, Integer, Real, Smallint};
    let name = match (column, json.as_bytes()) {
        // A domain over bytea has PostgreSQL's text, and an old row may have had any.
        (Some(DataType::Bytes), [b'"', text @ .., _]) if BASE64_STANDARD.decode(text).is_ok() => {
            "bytes"
        }
        (Some(DataType::Bytes), b"null") => "bytes",
        (_, [b'"', ..]) => "string",
        (_, b"true" | b"false") | (Some(Boolean), b"null") => "boolean",
        (Some(Real | Double), _) => "double",
        (Some(Decimal(limits)), _) => return write_decimal(limits.map_or(0, |of| of.1), json, out),
        (Some(Smallint | Integer | Bigint), b"null") => "int64",
        (_, b"null") => "string",
        _ if json.parse::<i64>().is_ok() => "int64",
        _ if json.contains(['e', 'E']) => "double",
        _ => return write_decimal(0, json, out),
    };
    out.display(format_args!(r#""type":"{name}""#));
}

fn write_decimal(column_scale: u32, json: &str, out: &mut Json) {
    let digits = json.split_once('.').map_or(0, |(_, fraction)| fraction.len());
    let scale = digits.max(column_scale as usize);
    out.raw(r#""type":"bytes","name":"org.apache.kafka.connect.data.Decimal","version":1"#);
    out.display(format_args!(r#","parameters":{{"scale":"{scale}"}}"#));
}

#[test]
fn keys_are_frozen_and_each_type_fits_its_value() {
    let schema = "a int, b bytes, c decimal(5,2), d double, e boolean".parse().unwrap();
    let schemas = ConnectSchemas::new("t".into(), Some(&schema));
    let key = schemas.wrap_key(&r#"{"a":1}"#.into()).unwrap();
    let frozen = [
        r#"{"schema":{"type":"struct","name":"t.Key","fields":"#,
        r#"[{"field":"a","optional":false,"type":"int64"}]},"payload":{"a":1}}"#,
    ];
    assert_eq!(key, frozen.concat());
    assert_eq!(schemas.wrap_key(&key).unwrap(), key);

    let envelope =
        br#"{"after":{"a":1,"b":"AA==","c":1.50,"d":"NaN","e":null,"new":2},"before":null}"#;
    let wrapped = schemas.wrap_envelope(envelope).unwrap();
    assert_eq!(payload(&wrapped), envelope);
    let json: serde_json::Value = serde_json::from_slice(&wrapped).unwrap();
    for row in json["schema"]["fields"].as_array().unwrap() {
        let types = Vec::from_iter(row["fields"].as_array().unwrap().iter().map(|of| &of["type"]));
        assert_eq!(types, ["int64", "bytes", "bytes", "string", "boolean", "int64"]);
        assert_eq!(row["fields"][2]["parameters"]["scale"], "2");
    }
}
