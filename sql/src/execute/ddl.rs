//! CREATE, ALTER, DROP and TRUNCATE, which take effect with their transaction.

use core::ops::ControlFlow;

use sqlparser::ast;

use super::Context;
use crate::error::{Result, fail, unsupported};
use crate::expr::{Binder, Environment, Expr};
use crate::syntax::Ddl;
use crate::table::{Column, Definition, Selection, Workspace};
use crate::value::{Value, Zone};

/// Returns the command's tag.
pub(super) async fn run(
    cx: Context<'_>,
    tables: &mut Workspace,
    ddl: &Ddl,
) -> Result<&'static str> {
    match ddl {
        Ddl::Create { table, if_not_exists, columns, key } => {
            if table.starts_with("__")
                || !table.bytes().all(|of| of.is_ascii_alphanumeric() || b"._-".contains(&of))
            {
                return unsupported(
                    "a table name that starts with __ or has characters beyond A-Za-z0-9._-",
                );
            }
            if tables.find(cx.names(), table).await?.is_none() {
                let columns =
                    columns.iter().map(|of| of.to_schema(default_text(of, cx.environment)?));
                tables.create(Definition::declare(
                    table,
                    columns.collect::<Result<_>>()?,
                    key.clone(),
                )?);
            } else if !if_not_exists {
                fail!("42P07", "relation \"{table}\" already exists");
            }
            Ok("CREATE TABLE")
        }
        Ddl::Drop { tables: names, if_exists } => {
            for name in names {
                if !if_exists || tables.find(cx.names(), name).await?.is_some() {
                    tables.open_to_write(cx.names(), name).await?;
                    tables.remove(name);
                }
            }
            Ok("DROP TABLE")
        }
        Ddl::Truncate(names) => {
            for name in names {
                tables.open_to_write(cx.names(), name).await?.truncate();
            }
            Ok("TRUNCATE TABLE")
        }
        Ddl::AddColumn { table, if_not_exists, column } => {
            let relation = tables.open_to_write(cx.names(), table).await?;
            let mut schema = relation.definition.schema.clone();
            if !if_not_exists || schema.column(&column.name).is_none() {
                schema.columns.push(column.to_schema(None)?);
                relation.definition =
                    Definition::declare(table, schema.columns, schema.key)?.into();
            }
            Ok("ALTER TABLE")
        }
        Ddl::AddKey { table, key } => add_key(cx, tables, table, key).await.map(|()| "ALTER TABLE"),
    }
}

/// Truncates the table, and writes its rows again under their new keys.
async fn add_key(
    cx: Context<'_>,
    tables: &mut Workspace,
    name: &str,
    key: &[String],
) -> Result<()> {
    let new = tables.open_to_write(cx.names(), name).await?;
    let old = new.clone();
    if !old.definition.has_row_id() {
        fail!("42P16", "multiple primary keys for table \"{name}\" are not allowed");
    }
    let columns = old.definition.schema.columns[1..].into();
    new.definition = Definition::declare(name, columns, key.into())?.into();
    new.truncate();
    let scan = old.scan(cx.tx, Selection::all(), false, usize::MAX, |row| {
        let row = &row[1..];
        new.definition.check_not_null(row)?;
        let key = new.definition.stored_key(row)?;
        if new.has_written(&key) {
            return Err(new.definition.duplicate(row));
        }
        new.write(key, Some(row)).map(ControlFlow::Continue)
    });
    scan.await
}

/// A constant is stored as its value, which a later session's time zone cannot change.
fn default_text(column: &Column, environment: &Environment) -> Result<Option<String>> {
    let Some(sql) = &column.default else { return Ok(None) };
    let mut binder = Binder::new(environment, &[], Some(&[]));
    let mut default = binder.assignment(column, None)?;
    default.fold(environment)?;
    match (sql, default) {
        (ast::Expr::Function(call), _) if ["", "()"].contains(&&*call.args.to_string()) => {
            Ok(Some(call.to_string()))
        }
        (_, Expr::Constant(value)) if !binder.has_read_clock => Ok(match value {
            Value::Null => None,
            _ => Some(format!("'{}'", value.to_text(Zone::UTC).replace('\'', "''"))),
        }),
        _ => unsupported(format!("DEFAULT {sql}")),
    }
}
