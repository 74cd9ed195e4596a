//! The grammar of CREATE, ALTER, DROP and TRUNCATE.

use sqlparser::ast::Expr;
use sqlparser::dialect::{Dialect, PostgreSqlDialect, Precedence};
use sqlparser::tokenizer::Token;

use super::Ddl;
use super::parser::Parser;
use crate::error::{Result, fail, unsupported};
use crate::table::Column;
use crate::value::Type;

/// A column's type and default, as its schema keeps them.
pub(crate) fn parse_declaration(text: &str) -> Result<(Type, Option<Expr>)> {
    let mut parser = Parser::new(text)?;
    let parsed = (Type::from_sql(&parser.tokens.parse_data_type()?)?, parser.clause("default")?);
    if parser.is_at_end() { Ok(parsed) } else { unsupported(format!("the declaration {text}")) }
}

impl Parser<'_> {
    pub(super) fn ddl(&mut self) -> Result<Option<Ddl>> {
        Ok(Some(if self.take("create table") {
            self.create()?
        } else if self.take("alter table") {
            self.alter()?
        } else if self.take("drop table") {
            Ddl::Drop { if_exists: self.take("if exists"), tables: self.tables()? }
        } else if self.take_any(&["truncate table", "truncate"]) {
            Ddl::Truncate(self.tables()?)
        } else {
            return Ok(None);
        }))
    }

    fn create(&mut self) -> Result<Ddl> {
        let if_not_exists = self.take("if not exists");
        let table = self.table()?;
        let mut keys = Vec::new();
        let mut columns = Vec::new();
        self.parenthesized(|parser| {
            if parser.primary_key()? {
                keys.push(parser.parenthesized(Self::name)?);
            } else {
                columns.push(parser.column(&mut keys)?);
            }
            Ok(())
        })?;
        if keys.len() > 1 {
            fail!("42P16", "multiple primary keys for table \"{table}\" are not allowed");
        }
        // pgbench sets it. It changes no result.
        if self.take("with") {
            self.parenthesized(|parser| {
                parser.expect("fillfactor")?;
                parser.expect_token(&Token::Eq)?;
                parser.option_value()
            })?;
        }
        Ok(Ddl::Create { table, if_not_exists, columns, key: keys.concat() })
    }

    fn alter(&mut self) -> Result<Ddl> {
        self.take("only");
        let table = self.table()?;
        if !self.take("add") {
            return unsupported(format!("ALTER TABLE {}", self.next_words()));
        }
        if self.primary_key()? {
            return Ok(Ddl::AddKey { table, key: self.parenthesized(Self::name)? });
        }
        self.take("column");
        let if_not_exists = self.take("if not exists");
        let mut keys = Vec::new();
        let column = self.column(&mut keys)?;
        if column.not_null || column.default.is_some() || !keys.is_empty() {
            return unsupported("ADD COLUMN with a default or a constraint");
        }
        Ok(Ddl::AddColumn { table, if_not_exists, column })
    }

    fn column(&mut self, keys: &mut Vec<Vec<String>>) -> Result<Column> {
        let mut column =
            Column::new(self.name()?, Type::from_sql(&self.tokens.parse_data_type()?)?);
        loop {
            if self.primary_key()? {
                keys.push(vec![column.name.clone()]);
            } else if self.take("not null") {
                column.not_null = true;
            } else if column.default.is_none() && self.take("default") {
                // A whole expression would include a NOT NULL after it.
                column.default = Some(
                    self.tokens.parse_subexpr(PostgreSqlDialect {}.prec_value(Precedence::Is))?,
                );
            } else if !self.take("null") {
                return Ok(column);
            }
        }
    }

    fn primary_key(&mut self) -> Result<bool> {
        if self.take("constraint") {
            self.name()?;
            return self.expect("primary key").map(|()| true);
        }
        Ok(self.take("primary key"))
    }

    /// Nothing can depend on a table, and it has no sequence, so the options make no difference.
    fn tables(&mut self) -> Result<Vec<String>> {
        let mut tables = self.list(Self::table)?;
        tables.sort();
        tables.dedup();
        self.take_any(&["restart identity", "continue identity"]);
        self.take_any(&["cascade", "restrict"]);
        Ok(tables)
    }
}
