//! A table's columns and key, and their schema in the cluster.

use millrace_client::Schema;
use millrace_client::gateway::StoredKey;
use millrace_client::gateway::row_id::{self, NAME as ROW_ID};
use sqlparser::ast;

use super::{Key, json};
use crate::error::{Error, Result, fail, unsupported};
use crate::limits::{COLUMNS_MAX, PADDED_CHARS_MAX};
use crate::syntax::parse_declaration;
use crate::value::{Kind, Row, Type, Value};

#[derive(Clone)]
pub(crate) struct Definition {
    pub(crate) name: String,
    pub(crate) columns: Vec<Column>,
    /// Indexes of columns.
    pub(crate) key: Vec<usize>,
    pub(crate) schema: Schema,
    pub(super) member_prefixes: Vec<Vec<u8>>,
}

#[derive(Clone)]
pub(crate) struct Column {
    pub(crate) name: String,
    pub(crate) of: Type,
    pub(crate) not_null: bool,
    pub(crate) default: Option<ast::Expr>,
}

impl Column {
    pub(crate) const fn new(name: String, of: Type) -> Self {
        Self { name, of, not_null: false, default: None }
    }

    /// With the text of its default.
    pub(crate) fn to_schema(&self, default: Option<String>) -> Result<millrace_client::Column> {
        if self.name == ROW_ID {
            fail!("42701", "column name \"{ROW_ID}\" conflicts with a system column name");
        }
        let mut stored = millrace_client::Column::new(&self.name, self.of.to_schema());
        stored.not_null = self.not_null;
        stored.sql = match default {
            Some(default) => Some(format!("{} DEFAULT {default}", self.of)),
            None => (Type::from_schema(&stored.data_type)? != self.of).then(|| self.of.to_string()),
        };
        Ok(stored)
    }

    fn from_schema(stored: &millrace_client::Column) -> Result<Self> {
        let mut column = Self::new(stored.name.clone(), Type::from_schema(&stored.data_type)?);
        column.not_null = stored.not_null;
        if let Some(name) = &stored.source_type {
            column.of = Type::from_source(name);
        }
        column.of.collation = stored.source_collation;
        if let Some((declared, default)) =
            stored.sql.as_deref().map(parse_declaration).transpose()?
        {
            column.default = default;
            // `millrace stream schema` may have widened it since.
            if declared.to_schema() == stored.data_type {
                column.of = declared;
            } else if declared.kind == Kind::Char
                && column.of.limit.is_some_and(|of| u64::from(of) <= PADDED_CHARS_MAX)
            {
                column.of.kind = Kind::Char;
            }
        }
        Ok(column)
    }
}

impl Definition {
    /// Checks a new or changed table.
    pub(crate) fn declare(
        name: &str,
        mut columns: Vec<millrace_client::Column>,
        mut key: Vec<String>,
    ) -> Result<Self> {
        if columns.len() > COLUMNS_MAX {
            fail!("54011", "tables can have at most {COLUMNS_MAX} columns");
        }
        check_distinct(&Vec::from_iter(columns.iter().map(|of| &of.name)))?;
        check_distinct(&key)?;
        if key.is_empty() {
            columns.insert(0, row_id::column());
            key.push(ROW_ID.into());
        }
        let table = Self::new(name, Schema::new(columns, key))?;
        let kinds = table.key.iter().map(|at| table.columns[*at].of.kind);
        match kinds.clone().find(|of| matches!(of, Kind::Real | Kind::Double | Kind::Json)) {
            Some(kind) => unsupported(format!("a primary key of the type {kind}")),
            None => Ok(table),
        }
    }

    pub(super) fn new(name: &str, schema: Schema) -> Result<Self> {
        let columns = schema.columns.iter().map(Column::from_schema).collect::<Result<Vec<_>>>()?;
        let member_prefixes = json::member_prefixes(&columns);
        let mut table =
            Self { name: name.into(), columns, key: Vec::new(), schema, member_prefixes };
        table.key =
            table.schema.key.iter().map(|name| table.position(name)).collect::<Result<_>>()?;
        Ok(table)
    }

    pub(crate) fn has_row_id(&self) -> bool {
        row_id::is_key_of(&self.schema)
    }

    pub(crate) fn check_writable(&self) -> Result<()> {
        match &self.schema.source {
            Some(source) => {
                fail!("42809", "only the source \"{source}\" changes \"{}\"", self.name)
            }
            None => Ok(()),
        }
    }

    /// The indexes of the columns that a statement writes: these, or all if it names none.
    pub(crate) fn targets(&self, names: &[String]) -> Result<Vec<usize>> {
        if names.is_empty() {
            return Ok((self.has_row_id().into()..self.columns.len()).collect());
        }
        let indexes = names.iter().map(|name| self.position(name)).collect::<Result<Vec<_>>>()?;
        if self.has_row_id() && indexes.contains(&0) {
            return unsupported(format!("writing {ROW_ID}"));
        }
        check_distinct(names).map(|()| indexes)
    }

    pub(crate) fn key_of(&self, row: &[Value]) -> Key {
        self.key.iter().map(|at| row[*at].clone()).collect()
    }

    /// Each row's key as the cluster stores it. It is empty if a value is NULL.
    pub(crate) fn stored_keys(&self, rows: &[Row]) -> Result<Vec<StoredKey>> {
        let mut buffers = Default::default();
        let stored = rows.iter().map(|row| match self.key.iter().any(|at| row[*at].is_null()) {
            true => Ok(StoredKey::default()),
            false => json::store_key(self, self.key.iter().map(|at| &row[*at]), &mut buffers),
        });
        stored.collect()
    }

    pub(crate) fn stored_key(&self, row: &[Value]) -> Result<StoredKey> {
        self.stored_prefix(self.key.iter().map(|at| &row[*at]))
    }

    /// Of a key's values, or of its first ones.
    pub(super) fn stored_prefix<'a>(
        &self,
        values: impl IntoIterator<Item = &'a Value>,
    ) -> Result<StoredKey> {
        json::store_key(self, values, &mut Default::default())
    }

    pub(crate) fn check_not_null(&self, row: &[Value]) -> Result<()> {
        match self
            .columns
            .iter()
            .zip(row)
            .skip(self.has_row_id().into())
            .find(|(column, value)| column.not_null && value.is_null())
        {
            Some((Column { name, .. }, _)) => fail!(
                "23502",
                "null value in column \"{name}\" of \"{}\" violates not-null constraint",
                self.name
            ),
            None => Ok(()),
        }
    }

    pub(crate) fn duplicate(&self, row: &[Value]) -> Error {
        let key = json::encode_key(self, &self.key_of(row));
        let key = String::from_utf8_lossy(&key);
        Error::new(
            "23505",
            format!("duplicate key value violates unique constraint \"{}_pkey\": {key}", self.name),
        )
    }

    fn position(&self, name: &str) -> Result<usize> {
        let found = self.columns.iter().position(|of| of.name == name);
        found.ok_or_else(|| {
            Error::new(
                "42703",
                format!("column \"{name}\" of relation \"{}\" does not exist", self.name),
            )
        })
    }
}

fn check_distinct(names: &[impl AsRef<str>]) -> Result<()> {
    let mut seen = std::collections::BTreeSet::new();
    match names.iter().map(AsRef::as_ref).find(|name| !seen.insert(*name)) {
        Some(name) => fail!("42701", "column \"{name}\" specified more than once"),
        None => Ok(()),
    }
}
