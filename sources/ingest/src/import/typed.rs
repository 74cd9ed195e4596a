//! Spells a file's cells as the columns of a typed stream or table take them, and checks each row as a
//! proxy will.

#[cfg(test)]
mod tests;

use std::io::Write;
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::{Result, anyhow, bail};
use common::schema::{Column, DataType, Schema, row_id};
use common::table::PREFIX_BYTES;
use common::{Code, Knobs, Refusal};
use ring::rand::SystemRandom;
use serde_json::value::RawValue;

use super::errors::{ambiguous, quoted};
use super::rows::{Cell, Row, check_size, listed, position_of};
use super::time::{self, TimeFormat, TimeZone, Timestamp};

const ROW_ID_START: &[u8] = br#"{"_rowid":""#;
const UUID_CHARS: usize = 36;

#[derive(Debug)]
pub(super) struct TypedTarget {
    schema: Arc<Schema>,
    key_bytes_max: u64,
    /// If the table needs row ids. Each row adds its line to this.
    first_row_id: Option<u128>,
}

/// Builds rows that have the same columns.
pub(super) struct TypedRows<'a> {
    target: &'a TypedTarget,
    members: Vec<Member<'a>>,
    /// For a table's instants that have no offset.
    zone: Option<TimeZone>,
    /// Unless the file has row ids.
    first_row_id: Option<u128>,
    key: Vec<u8>,
    value: Vec<u8>,
}

/// A column that the file has.
struct Member<'a> {
    column: &'a Column,
    cell_index: usize,
    /// Its `"name":`.
    label: String,
}

impl TypedTarget {
    pub(super) fn new(schema: Arc<Schema>, knobs: &Knobs) -> Result<Self> {
        let first_row_id = row_id::is_key_of(&schema).then(first_row_id).transpose()?;
        let key_bytes_max = knobs.key_bytes_max.saturating_sub(PREFIX_BYTES as u64);
        Ok(Self { schema, key_bytes_max, first_row_id })
    }

    pub(super) fn is_table(&self) -> bool {
        !self.schema.key.is_empty()
    }

    pub(super) const fn has_row_id(&self) -> bool {
        self.first_row_id.is_some()
    }

    /// The part of a stored row that every run spells alike.
    pub(super) fn without_row_id<'v>(&self, value: &'v [u8]) -> &'v [u8] {
        let rest = value.strip_prefix(ROW_ID_START).filter(|_| self.has_row_id());
        rest.and_then(|rest| rest.get(UUID_CHARS..)).unwrap_or(value)
    }
}

impl<'a> TypedRows<'a> {
    pub(super) fn new(
        target: &'a TypedTarget,
        names: &[&str],
        zone: Option<TimeZone>,
    ) -> Result<Self> {
        let all = &target.schema.columns;
        let known = Vec::from_iter(all.iter().map(|of| of.name.as_str()));
        let mut given = vec![None; all.len()];
        for (cell_index, name) in names.iter().enumerate() {
            let Some(at) = position_of(&known, name) else {
                let (name, known) = (quoted(name), listed(&known));
                bail!(mismatch(format!(
                    "the target has no column {name}; its columns are {known}"
                )));
            };
            if let Some(other) = given[at].replace(cell_index) {
                let [one, other, column] = [names[other], name, known[at]].map(quoted);
                bail!(ambiguous(format!("{one} and {other} both mean the column {column}")));
            }
        }
        // NULL would take the place of the default without an error.
        let mut missing = all.iter().zip(&given).filter(|(_, cell)| cell.is_none());
        if let Some((Column { name, .. }, _)) = missing.find(|(column, _)| column.has_default()) {
            let name = quoted(name);
            bail!(mismatch(format!(
                "column {name} is missing, and only SQL computes its default; add it, or use COPY"
            )));
        }
        let first_row_id = target.first_row_id.filter(|_| given[0].is_none());
        let mut members =
            Vec::from_iter(all.iter().zip(given).filter_map(|(column, cell_index)| {
                let label = format!("{}:", serde_json::Value::from(&*column.name));
                Some(Member { column, cell_index: cell_index?, label })
            }));
        if !target.is_table() {
            members.sort_by_key(|member| member.cell_index);
        }
        let zone = zone.filter(|_| target.is_table());
        Ok(Self { target, members, zone, first_row_id, key: Vec::new(), value: Vec::new() })
    }

    /// Turns the row of these cells into the target's. `time` is the cell that has the event time, if that
    /// is to be rewritten.
    pub(super) fn convert<'r>(
        &'r mut self,
        row: Row<'r>,
        cells: &[Cell<'_>],
        time: Option<(usize, Timestamp)>,
    ) -> Result<Row<'r>> {
        let is_table = self.target.is_table();
        let out = &mut self.value;
        out.clear();
        match self.first_row_id {
            Some(first) => write_row_id(first + u128::from(row.line), out)?,
            None => out.push(b'{'),
        }
        let members_at = out.len();
        for Member { column, cell_index, label } in &self.members {
            if out.len() > 1 {
                out.push(b',');
            }
            out.extend_from_slice(label.as_bytes());
            let cell = cells[*cell_index];
            let instant = match (&column.data_type, time, self.zone) {
                (DataType::Timestamptz | DataType::Text(_), Some((at, time)), _)
                    if at == *cell_index =>
                {
                    Some(time)
                }
                (DataType::Timestamptz, _, Some(zone)) => local_time(cell.trimmed(), zone)?,
                _ => None,
            };
            match (cell, instant) {
                (Cell::Text(_), Some(instant)) => write!(out, "\"{:?}\"", instant.utc)?,
                (Cell::Text(text), None) => write_text(column, text, is_table, out)?,
                (Cell::Json(json), _) if column.data_type == DataType::Json && json != "null" => {
                    serde_json::to_writer(&mut *out, json)?;
                }
                (Cell::Json(json), _) => out.extend_from_slice(json.as_bytes()),
            }
        }
        out.push(b'}');
        check_size(out.len())?;
        self.key = self.target.schema.check_row(out).map_err(|error| note_escapes(error, cells))?;
        let (bytes, max) = (self.key.len(), self.target.key_bytes_max);
        if bytes as u64 > max {
            let detail = format!("the key has {bytes} bytes; key_bytes_max allows {max}");
            bail!(Refusal::new(Code::KeyTooLong, detail));
        }
        if !is_table {
            return Ok(Row { value: out, ..row });
        }
        // So a run with another zone does not continue this one.
        Ok(Row { stored_key: &self.key, value: out, normalized: &out[members_at..], ..row })
    }
}

/// Text that does not fit its column stays a string, so that the check can show it. A stream also keeps the
/// strings that do fit: its readers get every cell as an untyped stream's readers do.
fn write_text(column: &Column, text: &str, is_table: bool, out: &mut Vec<u8>) -> Result<()> {
    let trimmed = text.trim();
    let (bare, string) = match column.data_type {
        // SQL stores a char without its padding, and would not find a key that has it.
        DataType::Text(_) if column.is_padded() => (None, text.trim_end_matches(' ')),
        DataType::Text(_) => (None, text),
        DataType::Bytes => (None, trimmed),
        _ if trimmed.is_empty() => (Some("null"), text),
        DataType::Json => (None, text),
        DataType::Boolean if is_table || !matches!(text, "t" | "f") => (boolean(trimmed), text),
        ref number if is_table && number.is_number() && is_json_number(trimmed) => {
            (Some(trimmed), text)
        }
        _ => (None, trimmed),
    };
    match bare {
        Some(json) => out.extend_from_slice(json.as_bytes()),
        None => serde_json::to_writer(out, string)?,
    }
    Ok(())
}

/// A time that starts with its year and has no zone of its own.
fn local_time(text: &str, zone: TimeZone) -> Result<Option<Timestamp>, Refusal> {
    let format = &TimeFormat::Auto;
    if text.find('-') != Some("2024".len()) || !time::is_calendar_time(text, format) {
        return Ok(None);
    }
    Ok(Some(time::parse(text, format, Some(zone))?).filter(|time| !time.has_zone))
}

/// PostgreSQL's words, and MySQL's digits.
fn boolean(text: &str) -> Option<&'static str> {
    let is_among = |words: [&str; 6]| words.iter().any(|word| word.eq_ignore_ascii_case(text));
    if is_among(["true", "t", "yes", "y", "on", "1"]) {
        return Some("true");
    }
    is_among(["false", "f", "no", "n", "off", "0"]).then_some("false")
}

fn is_json_number(text: &str) -> bool {
    text.starts_with(|c: char| c == '-' || c.is_ascii_digit())
        && serde_json::from_str::<&RawValue>(text).is_ok()
}

fn first_row_id() -> Result<u128> {
    let random =
        ring::rand::generate(&SystemRandom::new()).map_err(|_| anyhow!("no randomness"))?;
    Ok(row_id::first(SystemTime::UNIX_EPOCH.elapsed()?.as_micros() as u64, random.expose()))
}

fn write_row_id(id: u128, out: &mut Vec<u8>) -> std::io::Result<()> {
    let hex = format!("{id:032x}");
    out.extend_from_slice(ROW_ID_START);
    write!(out, "{}-{}-{}-{}-{}\"", &hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..])
}

fn note_escapes(error: Refusal, cells: &[Cell<'_>]) -> Refusal {
    match cells.iter().any(|cell| matches!(cell, Cell::Text(r"\N"))) {
        true => mismatch(format!(r"{}; if \N is NULL, give --quoting backslash", error.detail)),
        false => error,
    }
}

fn mismatch(detail: String) -> Refusal {
    Refusal::new(Code::SchemaMismatch, detail)
}
