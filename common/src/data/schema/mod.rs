//! The columns and key of a stream's rows, which are JSON objects.
//!
//! A schema only describes the rows, unless its stream was created with it as *typed*. Proxies refuse the
//! records that do not fit a typed stream, and a typed table stores its [keys](key) in the order of their
//! values.

pub(crate) mod column_list;
mod definition;
pub mod key;
mod number;
mod plain_row;
mod row;
#[doc(hidden)]
pub mod row_id;
mod temporal;
#[cfg(test)]
mod tests;
pub(crate) mod type_name;
mod types;
pub(crate) mod value;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use self::type_name::TypeName;
pub use self::types::DataType;
use crate::{Code, Refusal};

/// The limit of a schema's stored form.
pub const SCHEMA_BYTES_MAX: usize = 512 << 10;

/// Separates the type from the default in [`Column::sql`].
const SQL_DEFAULT: &str = " DEFAULT ";

/// The columns and key of a stream's rows. It parses from, and prints as, a list such as
/// `id bigint primary key, total decimal(10,2) not null`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Schema {
    /// Counts the stream's schemas from 1. The cluster sets it.
    pub revision: u64,
    /// In the table's order.
    pub columns: Vec<Column>,
    /// The names of the key's columns; empty without a key.
    pub key: Vec<String>,
    /// Whether the cluster enforces it. That is fixed when the stream is created.
    pub is_typed: bool,
    /// The ingest source that writes the rows.
    pub source: Option<String>,
    /// `debezium` if the values are envelopes around the rows.
    pub envelope: Option<String>,
}

/// A column of a [`Schema`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Column {
    /// Its member's name in a row.
    pub name: String,
    /// The type of its values.
    #[serde(rename = "type")]
    pub data_type: DataType,
    /// A missing member counts as NULL.
    pub not_null: bool,
    /// A SQL frontend's type and default, if they say more: `char(8) DEFAULT 'new'`. The cluster only stores
    /// it, and keeps it when a later schema has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sql: Option<String>,
    /// The type of a captured `text` column in its database, unless that is plain text: `character(5)`,
    /// `interval`, or `enum(...)`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_type: Option<String>,
    /// How its database compares a captured `text` column, unless by its bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[doc(hidden)]
    pub source_collation: Option<Collation>,
}

/// A collation whose order is not that of the bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[doc(hidden)]
pub enum Collation {
    /// Only the same bytes are equal.
    Deterministic,
    /// It ignores case, accents or trailing spaces.
    Nondeterministic,
}

impl Column {
    /// A column that may be NULL.
    #[must_use]
    pub fn new(name: impl Into<String>, data_type: DataType) -> Self {
        Self {
            name: name.into(),
            data_type,
            not_null: false,
            sql: None,
            source_type: None,
            source_collation: None,
        }
    }

    /// Whether SQL pads its text with spaces.
    #[doc(hidden)]
    #[must_use]
    pub fn is_padded(&self) -> bool {
        let declared = self.sql.as_deref().and_then(|sql| sql.split(SQL_DEFAULT).next());
        declared
            .and_then(TypeName::parse)
            .is_some_and(|name| name.spelling == type_name::Spelling::Char)
    }

    /// Whether SQL gives it a value in an INSERT that has none.
    #[doc(hidden)]
    #[must_use]
    pub fn has_default(&self) -> bool {
        self.sql.as_ref().is_some_and(|sql| sql.contains(SQL_DEFAULT))
    }
}

impl Schema {
    /// Makes the key's columns NOT NULL.
    #[must_use]
    pub fn new(mut columns: Vec<Column>, key: Vec<String>) -> Self {
        for column in &mut columns {
            column.not_null |= key.contains(&column.name);
        }
        Self { columns, key, ..Self::default() }
    }

    /// The column of this name.
    #[must_use]
    pub fn column(&self, name: &str) -> Option<&Column> {
        self.columns.iter().find(|column| column.name == name)
    }

    /// The schema as releases up to 0.4.0 read it.
    #[doc(hidden)]
    #[must_use]
    pub fn without_source_types(mut self) -> Self {
        for column in &mut self.columns {
            column.source_type = None;
            column.source_collation = None;
        }
        self
    }

    /// At least the size of its stored form, unless names need escapes.
    pub(crate) fn bytes(&self) -> usize {
        let names = self.columns.iter().map(|column| &column.name).chain(&self.key);
        let names =
            names.chain(self.columns.iter().flat_map(|of| of.sql.iter().chain(&of.source_type)));
        names.chain(&self.source).chain(&self.envelope).map(|name| name.len() + 64).sum()
    }

    #[doc(hidden)]
    pub fn validate(&self) -> Result<(), Refusal> {
        let bytes = self.bytes();
        if bytes > SCHEMA_BYTES_MAX {
            let detail = format!("the schema has {bytes} bytes; the limit is {SCHEMA_BYTES_MAX}");
            return Err(Refusal::new(Code::LimitExceeded, detail));
        }
        let (mut names, mut key) = (BTreeSet::new(), BTreeSet::from_iter(&self.key));
        if key.len() < self.key.len() {
            return Err(malformed("the key repeats a column"));
        }
        let is_declared = self.source.is_none();
        for Column { name, data_type, not_null, .. } in &self.columns {
            let is_key = key.remove(name);
            let problem = match data_type {
                _ if name.is_empty() || !names.insert(name) => "needs a name of its own",
                _ if is_key && !not_null => "is in the key, so it must be not null",
                DataType::Unknown(_) => "has an unknown type",
                DataType::Array(_) if is_declared => "cannot be an array; use json",
                DataType::Real | DataType::Double | DataType::Json if is_key && is_declared => {
                    "cannot be in the key, because equal values have several spellings"
                }
                _ => continue,
            };
            return Err(malformed(format!("column {name:?} ({data_type}) {problem}")));
        }
        match key.first() {
            Some(name) => Err(malformed(format!("the key's column {name:?} does not exist"))),
            None if self.columns.is_empty() && is_declared => Err(malformed("there is no column")),
            None => Ok(()),
        }
    }

    /// Checks that every row of `earlier` fits this schema, under the same key.
    #[doc(hidden)]
    pub fn check_extends(&self, earlier: &Self) -> Result<(), Refusal> {
        if self.key != earlier.key {
            return Err(mismatch(format!(
                "the key {:?} cannot become {:?}",
                earlier.key, self.key
            )));
        }
        let mut columns = self.columns.iter();
        for old in &earlier.columns {
            let problem = match columns.next().filter(|new| new.name == old.name) {
                None => "be removed, renamed or moved".to_owned(),
                Some(new) if !new.data_type.includes(&old.data_type) => {
                    format!("change from {} to {}", old.data_type, new.data_type)
                }
                Some(new) if new.not_null && !old.not_null => "become not null".to_owned(),
                Some(_) => continue,
            };
            return Err(mismatch(format!("column {:?} cannot {problem}", old.name)));
        }
        match columns.find(|added| added.not_null) {
            Some(added) => {
                Err(mismatch(format!("the new column {:?} must allow null", added.name)))
            }
            None => Ok(()),
        }
    }
}

/// The conflict key with which a source writes its typed streams. A policy grants it only to the source's
/// admins, and ingesters that do not know stored keys never send it.
#[doc(hidden)]
#[must_use]
pub fn source_key(source: &str) -> Vec<u8> {
    format!("ingest/{source}/rows").into_bytes()
}

fn malformed(detail: impl Into<String>) -> Refusal {
    Refusal::new(Code::Malformed, format!("invalid schema: {}", detail.into()))
}

pub(crate) fn mismatch(detail: impl Into<String>) -> Refusal {
    Refusal::new(Code::SchemaMismatch, detail.into())
}

/// A value for an error message.
fn excerpt(text: &str) -> String {
    const CHARS_MAX: usize = 60;
    let shown = text.chars().take(CHARS_MAX).map(|c| if c.is_control() { '?' } else { c });
    shown.chain(text.chars().nth(CHARS_MAX).map(|_| '…')).collect()
}
