//! The statements that the frontend takes.
//!
//! `sqlparser` reads tokens, expressions and types. The clauses around them are listed here, so none can be
//! accepted and then ignored.

mod control;
mod ddl;
mod dml;
mod parser;

use sqlparser::ast::{Expr, Ident, OrderByExpr, SelectItem};

pub(crate) use self::ddl::parse_declaration;
pub(crate) use self::parser::parse;
use crate::table::Column;

/// PostgreSQL truncates longer names.
const NAME_BYTES_MAX: usize = 63;

pub(crate) enum Statement {
    Dml(Dml),
    Copy(Copy),
    Ddl(Ddl),
    Begin(Set),
    Commit,
    Rollback,
    Savepoint(String),
    Release(String),
    RollbackTo(String),
    Set(Set),
    Show(String),
    /// psql's `\dt`.
    ListTables,
    /// Without tables, all that the consumer reads.
    Flush {
        consumer: String,
        tables: Vec<String>,
    },
    /// Without a name, all prepared statements.
    Deallocate(Option<String>),
    CloseAll,
    DiscardAll,
    /// A statement with nothing to do here: its tag, and the tables that must exist.
    Nothing(&'static str, Vec<String>),
}

pub(crate) struct Dml {
    /// Only a SELECT may have none.
    pub(crate) table: Option<TableName>,
    pub(crate) action: Action,
    /// For an INSERT, that of ON CONFLICT DO UPDATE.
    pub(crate) filter: Option<Expr>,
    /// The select list, or RETURNING.
    pub(crate) output: Vec<SelectItem>,
}

pub(crate) struct TableName {
    pub(crate) name: String,
    pub(crate) alias: String,
}

pub(crate) enum Action {
    Select {
        order: Vec<OrderByExpr>,
        limit: Option<Expr>,
        offset: Option<Expr>,
        is_for_update: bool,
    },
    Insert {
        columns: Vec<String>,
        rows: Vec<Vec<OrDefault>>,
        key: Vec<String>,
        on_conflict: OnConflict<Assignment>,
    },
    Update(Vec<Assignment>),
    Delete,
}

pub(crate) type OrDefault = Option<Expr>;
pub(crate) type Assignment = (String, OrDefault);

pub(crate) enum OnConflict<A> {
    Fail,
    Skip,
    Update(Vec<A>),
}

pub(crate) struct Copy {
    pub(crate) table: String,
    pub(crate) columns: Vec<String>,
    pub(crate) format: CopyFormat,
    pub(crate) delimiter: u8,
    pub(crate) null: String,
    pub(crate) has_header: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CopyFormat {
    Text,
    Csv { quote: u8, escape: u8 },
    Binary,
}

pub(crate) enum Ddl {
    Create { table: String, if_not_exists: bool, columns: Vec<Column>, key: Vec<String> },
    Drop { tables: Vec<String>, if_exists: bool },
    Truncate(Vec<String>),
    AddColumn { table: String, if_not_exists: bool, column: Column },
    AddKey { table: String, key: Vec<String> },
}

pub(crate) struct Set {
    pub(crate) tag: &'static str,
    pub(crate) is_local: bool,
    /// By name. Without a value, the setting is reset.
    pub(crate) values: Vec<(String, Option<String>)>,
}

impl Statement {
    pub(crate) fn is_insert_without_result(&self) -> bool {
        matches!(self, Self::Dml(Dml { action: Action::Insert { .. }, output, .. }) if output.is_empty())
    }
}

pub(crate) fn name_of(identifier: &Ident) -> String {
    let name = &identifier.value[..identifier.value.floor_char_boundary(NAME_BYTES_MAX)];
    if identifier.quote_style.is_some() { name.into() } else { name.to_ascii_lowercase() }
}
