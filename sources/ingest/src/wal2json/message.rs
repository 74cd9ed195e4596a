//! The JSON objects that wal2json writes.
//!
//! ```text
//! format 1  {"xid":7,"nextlsn":"0/9","change":[{"kind":"insert","columnnames":[..],..},..]}
//! format 2  {"action":"B","xid":7,"nextlsn":"0/9"}
//!           {"action":"U","schema":"public","table":"t","columns":[..],"identity":[..],"pk":[..]}
//!           {"action":"C","xid":7,"nextlsn":"0/9"}
//! ```
//!
//! Values stay JSON text. The content of a logical message is never decoded, so it need not be UTF-8.

use std::borrow::Cow;
use std::collections::BTreeMap;

use chrono::DateTime;
use common::{Code, Refusal};
use serde::Deserialize;
use serde_json::value::{RawValue, to_raw_value};

use crate::change::{Action, Row, RowChange, TableName};
use crate::lsn::Lsn;

/// A top-level object of either format.
#[derive(Default, Deserialize)]
#[serde(default, expecting = "a wal2json object")]
pub(super) struct Message<'a> {
    pub(super) action: Option<String>,
    pub(super) xid: Option<u64>,
    pub(super) lsn: Option<Lsn>,
    pub(super) nextlsn: Option<Lsn>,
    pub(super) timestamp: Option<String>,
    #[serde(borrow)]
    pub(super) change: Option<Vec<Format1Change<'a>>>,
    schema: String,
    table: String,
    columns: Option<Vec<Column<'a>>>,
    identity: Vec<Column<'a>>,
    pk: Option<Vec<Column<'a>>>,
}

#[derive(Deserialize)]
struct Column<'a> {
    name: String,
    #[serde(borrow)]
    value: Option<&'a RawValue>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Format1Change<'a> {
    kind: String,
    schema: String,
    table: String,
    columnnames: Option<Vec<String>>,
    #[serde(borrow)]
    columnvalues: Vec<&'a RawValue>,
    oldkeys: OldKeys<'a>,
    pk: Option<PrimaryKey>,
}

#[derive(Default, Deserialize)]
struct OldKeys<'a> {
    keynames: Vec<String>,
    #[serde(borrow)]
    keyvalues: Vec<&'a RawValue>,
}

#[derive(Deserialize)]
struct PrimaryKey {
    pknames: Vec<String>,
}

impl<'a> Message<'a> {
    /// Parses the object at `offset` of a line, and moves `offset` past it. A line has two objects if
    /// `pg_recvlogical` was killed between writing an object and its newline.
    pub(super) fn parse(line: &'a [u8], offset: &mut usize) -> Result<Option<Self>, Refusal> {
        let rest = line.get(*offset..).unwrap_or_default();
        if let Some(length) = stray_comma_message(rest) {
            *offset += length;
            return Ok(Some(Self { action: Some("M".to_owned()), ..Self::default() }));
        }
        let mut objects = serde_json::Deserializer::from_slice(rest).into_iter();
        let parsed = objects.next().transpose();
        *offset += if parsed.is_ok() { objects.byte_offset() } else { rest.len() };
        parsed.map_err(|error| {
            let hint = if error.is_eof() {
                "the line is cut off"
            } else if str::from_utf8(rest).is_err() {
                "the line is not UTF-8; convert the capture from the database's encoding"
            } else {
                "expected one wal2json object per line"
            };
            let cause = error.to_string().replace(" at line 1 column ", " at column ");
            malformed(format!("{cause:.200}: {hint}"))
        })
    }

    /// Whether the change says which columns, if any, form the primary key.
    pub(super) const fn has_key_information(&self) -> bool {
        self.pk.is_some()
    }

    pub(super) fn into_change(self, event_time_us: Option<i64>) -> Result<RowChange, Refusal> {
        let action = match self.action.as_deref().unwrap_or_default() {
            "I" | "insert" => Action::Insert,
            "U" | "update" => Action::Update,
            "D" | "delete" => Action::Delete,
            "T" | "truncate" => Action::Truncate,
            other => return Err(malformed(format!("unknown action {:?}", format!("{other:.20}")))),
        };
        if self.table.is_empty() {
            return Err(malformed("the change has no \"table\""));
        }
        if matches!(action, Action::Insert | Action::Update) && self.columns.is_none() {
            return Err(malformed("the change has no \"columns\""));
        }
        Ok(RowChange {
            table: TableName { schema: self.schema, name: self.table },
            action,
            key_columns: self.pk.into_iter().flatten().map(|column| column.name).collect(),
            old: row(self.identity)?,
            new: row(self.columns.unwrap_or_default())?,
            event_time_us,
        })
    }

    /// A lower bound on the size of the new row, known before it is copied.
    pub(super) fn row_bytes(&self) -> usize {
        let columns = self.columns.iter().flatten();
        columns.map(|column| column.name.len() + column.json().get().len()).sum()
    }
}

impl<'a> Column<'a> {
    fn json(&self) -> &'a RawValue {
        self.value.unwrap_or(RawValue::NULL)
    }
}

impl<'a> Format1Change<'a> {
    /// The same change in the shape of format 2, or `None` for a logical message.
    pub(super) fn into_message(self) -> Result<Option<Message<'a>>, Refusal> {
        if self.kind == "message" {
            return Ok(None);
        }
        let key_column = |name| Column { name, value: None };
        Ok(Some(Message {
            action: Some(self.kind),
            schema: self.schema,
            table: self.table,
            columns: self.columnnames.map(|names| zip(names, self.columnvalues)).transpose()?,
            identity: zip(self.oldkeys.keynames, self.oldkeys.keyvalues)?,
            pk: self.pk.map(|pk| pk.pknames.into_iter().map(key_column).collect()),
            ..Message::default()
        }))
    }
}

/// Converts `2026-11-30 19:00:20.941638+05:30` to microseconds since 1970.
pub(super) fn timestamp_us(text: &str) -> Option<i64> {
    let parse = |format| DateTime::parse_from_str(text, format).ok();
    Some(parse("%F %T%.f%#z").or_else(|| parse("%FT%T%.f%#z"))?.timestamp_micros())
}

pub(super) fn malformed(detail: impl Into<String>) -> Refusal {
    Refusal::new(Code::Malformed, detail)
}

/// The length of a leading `{"change":[,{"kind":"message",..}]}`. wal2json 2.5 writes this invalid JSON for
/// some non-transactional messages in format 1.
fn stray_comma_message(line: &[u8]) -> Option<usize> {
    let inner = line.strip_prefix(br#"{"change":[,"#)?;
    let mut changes = serde_json::Deserializer::from_slice(inner).into_iter::<Format1Change<'_>>();
    changes.next()?.ok().filter(|change| change.kind == "message")?;
    Some(line.len() - inner[changes.byte_offset()..].strip_prefix(b"]}")?.len())
}

fn zip(names: Vec<String>, values: Vec<&RawValue>) -> Result<Vec<Column<'_>>, Refusal> {
    if names.len() != values.len() {
        return Err(malformed(format!("{} column names but {} values", names.len(), values.len())));
    }
    Ok(names
        .into_iter()
        .zip(values)
        .map(|(name, value)| Column { name, value: Some(value) })
        .collect())
}

fn row(columns: Vec<Column<'_>>) -> Result<Row, Refusal> {
    let mut row = BTreeMap::new();
    for column in columns {
        let value = normalize(column.json())
            .map_err(|error| malformed(format!("column {:?}: {error}", column.name)))?;
        row.insert(column.name, value);
    }
    Ok(Row::new(&row))
}

/// Gives each string one spelling, so that equal keys have equal bytes.
fn normalize(value: &RawValue) -> serde_json::Result<Cow<'_, RawValue>> {
    let json = value.get();
    if json.starts_with('"') && (json.contains("\\u") || json.contains("\\/")) {
        return to_raw_value(&serde_json::from_str::<String>(json)?).map(Cow::Owned);
    }
    Ok(Cow::Borrowed(value))
}
