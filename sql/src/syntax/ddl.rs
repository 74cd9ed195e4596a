//! The grammar of CREATE, ALTER, DROP and TRUNCATE.

use millrace_client::gateway::{ColumnList, ColumnTokens, Declaration};
use sqlparser::ast::Expr;
use sqlparser::dialect::{Dialect, PostgreSqlDialect, Precedence};
use sqlparser::tokenizer::Token;

use super::Ddl;
use super::parser::Parser;
use crate::error::{Error, Result, fail, unsupported};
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
        let mut list = ColumnList::default();
        self.parenthesized(|parser| list.parse_item(parser))?;
        let ColumnList { columns, keys } = list;
        let columns = columns.into_iter().map(column).collect();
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
        let mut list = ColumnList::default();
        let is_column = self.take("column");
        let if_not_exists = self.take("if not exists");
        match is_column || if_not_exists {
            true => list.parse_column(self)?,
            false => list.parse_item(self)?,
        }
        match list.columns.pop().map(column) {
            None => Ok(Ddl::AddKey { table, key: list.keys.concat() }),
            Some(column)
                if column.not_null || column.default.is_some() || !list.keys.is_empty() =>
            {
                unsupported("ADD COLUMN with a default or a constraint")
            }
            Some(column) => Ok(Ddl::AddColumn { table, if_not_exists, column }),
        }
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

impl ColumnTokens for Parser<'_> {
    type Default = Expr;
    type Error = Error;
    type Type = Type;

    fn is_word(&self, ahead: usize, word: &str) -> bool {
        match word {
            "(" => self.tokens.peek_nth_token_ref(ahead).token == Token::LParen,
            _ => Parser::is_word(self, ahead, word),
        }
    }

    fn take_words(&mut self, words: &str) -> bool {
        self.take(words)
    }

    fn take_symbol(&mut self, symbol: char) -> bool {
        self.tokens.consume_token(&match symbol {
            '(' => Token::LParen,
            ')' => Token::RParen,
            _ => Token::Comma,
        })
    }

    fn name(&mut self) -> Result<String> {
        Parser::name(self)
    }

    fn column_type(&mut self) -> Result<Type> {
        Type::from_sql(&self.tokens.parse_data_type()?)
    }

    /// A whole expression would include a NOT NULL after it.
    fn default(&mut self) -> Result<Expr> {
        Ok(self.tokens.parse_subexpr(PostgreSqlDialect {}.prec_value(Precedence::Is))?)
    }

    fn unexpected<T>(&self, _: &str) -> Result<T> {
        self.refuse()
    }
}

fn column(Declaration { name, of, not_null, default }: Declaration<Parser<'_>>) -> Column {
    Column { name, of, not_null, default }
}

#[cfg(test)]
mod tests {
    use millrace_client::Schema;

    use super::*;
    use crate::syntax::{Statement, parse};

    #[test]
    fn a_column_list_means_the_same_in_sql_and_on_the_command_line() {
        for list in [
            "a int2, b INT4, c int8 NULL, d float4, e float8, f float, g double precision, h dec(5)",
            "a character varying (5) not null, b char, c character(3), d numeric(10, 2), e bytea, f bool",
            "a timestamp(3) with time zone, b time without time zone, c timestamp(9), d timestamptz",
            "a int constraint pk primary key not null, \"B c\" text, d json, e uuid, f date",
            "constraint pk primary key(b, a), a int, b text",
        ] {
            let Some(Statement::Ddl(Ddl::Create { columns, key, .. })) =
                parse(&format!("CREATE TABLE t ({list})")).unwrap().pop()
            else {
                panic!("{list}");
            };
            let columns = columns.iter().map(|of| of.to_schema(None).unwrap()).collect();
            assert_eq!(list.parse(), Ok(Schema::new(columns, key)));
        }
    }
}
