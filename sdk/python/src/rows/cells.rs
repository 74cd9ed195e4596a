//! Splits the JSON of rows and keys into their columns' values.

use std::borrow::Cow;
use std::fmt;

use millrace_client::gateway::Literal;
use millrace_client::{Code, Column, Error};
use serde::Deserializer;
use serde::de::{DeserializeSeed, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use crate::convert::{Failure, Result};

/// Row by row.
pub(super) struct Cells<'a> {
    cells: Vec<Cell<'a>>,
    column_count: usize,
}

#[derive(Clone, Copy)]
pub(super) enum Cell<'a> {
    Null,
    Json(&'a str),
    /// Of a table without types.
    Raw(&'a [u8]),
}

/// Fills the cells of a row from an object, or those of a key from an array.
struct Row<'a, 'b> {
    columns: &'b [Column],
    cells: &'b mut [Cell<'a>],
}

/// Finds a column by its name. Most rows have their columns in order, so it first tries `expected`.
struct Name<'b> {
    columns: &'b [Column],
    expected: usize,
}

impl<'a> Cells<'a> {
    pub(super) fn parse(columns: &[Column], rows: impl Iterator<Item = &'a [u8]>) -> Result<Self> {
        let mut cells = Vec::new();
        for json in rows {
            let start = cells.len();
            cells.resize(start + columns.len(), Cell::Null);
            let row = Row { columns, cells: &mut cells[start..] };
            serde_json::Deserializer::from_slice(json).deserialize_any(row).map_err(|error| {
                Error::new(Code::Corrupt, format!("a row of a typed table is not JSON: {error}"))
            })?;
        }
        Ok(Self { cells, column_count: columns.len() })
    }

    pub(super) fn untyped(column_count: usize, rows: impl Iterator<Item = [&'a [u8]; 2]>) -> Self {
        let cells = rows.flat_map(|row| row.into_iter().take(column_count)).map(Cell::Raw);
        Self { cells: cells.collect(), column_count }
    }

    /// Gives the columns with these indexes the values of `other`.
    pub(super) fn replace(&mut self, indexes: &[usize], other: &Self) {
        for (row, values) in self.cells.chunks_mut(self.column_count).zip(other.rows()) {
            indexes.iter().zip(values).for_each(|(index, value)| row[*index] = *value);
        }
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = &[Cell<'a>]> {
        self.cells.chunks(self.column_count)
    }
}

impl<'a> Cell<'a> {
    /// `None` unless it is JSON other than null.
    pub(super) fn literal(self, column: &Column) -> Result<Option<Literal<'a>>> {
        let Self::Json(json) = self else { return Ok(None) };
        Literal::new(json).map(Some).ok_or_else(|| unfit(column, json, "UTF-8"))
    }

    fn of(value: Option<&'a RawValue>) -> Self {
        value.map_or(Self::Null, |value| Self::Json(value.get()))
    }
}

pub(super) fn unfit(column: &Column, value: &str, target: &str) -> Failure {
    let detail =
        format!("column {:?} has the value {value:.100?}, which {target} cannot hold", column.name);
    Error::new(Code::SchemaMismatch, detail).into()
}

/// The digits are checked.
pub(super) fn from_hex(digits: &str) -> Cow<'static, [u8]> {
    let digit = |byte: u8| char::from(byte).to_digit(16).unwrap_or_default() as u8;
    digits.as_bytes().chunks_exact(2).map(|pair| digit(pair[0]) << 4 | digit(pair[1])).collect()
}

impl<'a> Visitor<'a> for Row<'a, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a row or a key")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut members: A) -> std::result::Result<(), A::Error> {
        let mut expected = 0;
        while let Some(found) = members.next_key_seed(Name { columns: self.columns, expected })? {
            let value = members.next_value()?;
            if let Some(index) = found {
                self.cells[index] = Cell::of(value);
                expected = index + 1;
            }
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'a>>(self, mut values: A) -> std::result::Result<(), A::Error> {
        for cell in self.cells {
            *cell = Cell::of(values.next_element()?.flatten());
        }
        Ok(())
    }
}

impl<'a> DeserializeSeed<'a> for Name<'_> {
    type Value = Option<usize>;

    fn deserialize<D: Deserializer<'a>>(
        self,
        name: D,
    ) -> std::result::Result<Self::Value, D::Error> {
        name.deserialize_str(self)
    }
}

impl Visitor<'_> for Name<'_> {
    type Value = Option<usize>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a column's name")
    }

    fn visit_str<E>(self, name: &str) -> std::result::Result<Self::Value, E> {
        let mut indexes = (self.expected..self.columns.len()).chain(0..self.expected);
        Ok(indexes.find(|index| self.columns[*index].name == name))
    }
}
