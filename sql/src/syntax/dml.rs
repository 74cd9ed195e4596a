//! The grammar of SELECT, INSERT, UPDATE, DELETE and COPY.

use std::collections::BTreeMap;

use sqlparser::ast::SelectItem;
use sqlparser::tokenizer::Token;

use super::parser::Parser;
use super::{Action, Assignment, Copy, CopyFormat, Dml, OnConflict, OrDefault, TableName};
use crate::error::{Result, fail, unsupported};
use crate::settings::boolean;

impl Parser<'_> {
    pub(super) fn dml(&mut self) -> Result<Option<Dml>> {
        let (table, action) = if self.take("select") {
            return self.select().map(Some);
        } else if self.take("insert into") {
            (self.aliased_table()?, self.insert()?)
        } else if self.take("update") {
            (self.aliased_table()?, Action::Update(self.assignments()?))
        } else if self.take("delete from") {
            (self.aliased_table()?, Action::Delete)
        } else {
            return Ok(None);
        };
        let filter = match action {
            Action::Insert { on_conflict: OnConflict::Fail | OnConflict::Skip, .. } => None,
            _ => self.clause("where")?,
        };
        let output = if self.take("returning") { self.output()? } else { Vec::new() };
        Ok(Some(Dml { table: Some(table), action, filter, output }))
    }

    pub(super) fn copy(&mut self) -> Result<Copy> {
        let table = self.table()?;
        let columns = self.optional_names()?;
        if !self.take("from stdin") {
            return unsupported("COPY other than FROM STDIN");
        }
        let mut options = self.copy_options()?;
        let format = options.remove("format").unwrap_or("text".into());
        let mut character = |name, default| match options.remove(name).as_deref().map(str::as_bytes)
        {
            None => Ok(default),
            Some(&[byte]) if !b"\r\n".contains(&byte) => Ok(byte),
            _ => unsupported(format!("a COPY {name} other than one byte")),
        };
        let (format, delimiter, null) = match &*format {
            "text" => (CopyFormat::Text, character("delimiter", b'\t')?, "\\N"),
            "csv" => {
                let quote = character("quote", b'"')?;
                (
                    CopyFormat::Csv { quote, escape: character("escape", quote)? },
                    character("delimiter", b',')?,
                    "",
                )
            }
            "binary" => (CopyFormat::Binary, 0, ""),
            _ => fail!("22023", "COPY format \"{format}\" not recognized"),
        };
        let mut copy =
            Copy { table, columns, format, delimiter, null: null.into(), has_header: false };
        for (name, value) in options {
            match &*name {
                "null" if format != CopyFormat::Binary => copy.null = value,
                "header" if format != CopyFormat::Binary && value != "match" => {
                    copy.has_header = boolean(&value)?
                }
                "encoding" if value.replace('-', "").eq_ignore_ascii_case("utf8") => {}
                // It only spares PostgreSQL a later VACUUM.
                "freeze" => {}
                _ => return unsupported(format!("the COPY option {name} {value} here")),
            }
        }
        let is_ambiguous = match format {
            CopyFormat::Csv { quote, .. } => {
                quote == delimiter || copy.null.contains(char::from(quote))
            }
            _ => matches!(delimiter, b'\\' | b'.' | b'a'..=b'z' | b'0'..=b'9'),
        };
        if is_ambiguous || copy.null.contains(['\r', '\n', delimiter.into()]) {
            fail!("22023", "COPY's delimiter, quote and null are ambiguous");
        }
        Ok(copy)
    }

    fn copy_options(&mut self) -> Result<BTreeMap<String, String>> {
        self.take("with");
        let mut options = Vec::new();
        if *self.peek() == Token::LParen {
            options = self.parenthesized(|parser| {
                let name = parser.option_value()?;
                match parser.peek() {
                    Token::Comma | Token::RParen => Ok((name, "on".into())),
                    Token::LParen | Token::Mul => unsupported(format!("the COPY option {name}")),
                    _ => Ok((name, parser.option_value()?)),
                }
            })?;
        }
        // The older syntax, without parentheses.
        while matches!(self.peek(), Token::Word(_)) {
            let name = self.option_value()?;
            self.take("as");
            options.push(match &*name {
                "csv" | "binary" => ("format".into(), name),
                "header" | "freeze" => (name, "on".into()),
                "where" | "force" => return unsupported(format!("COPY with {name}")),
                _ => (name, self.option_value()?),
            });
        }
        let by_name = BTreeMap::from_iter(options.iter().cloned());
        if by_name.len() < options.len() {
            fail!("42601", "conflicting or redundant options");
        }
        Ok(by_name)
    }

    fn select(&mut self) -> Result<Dml> {
        if self.is_at_one_of("distinct all from") {
            return self.refuse();
        }
        let output = self.output()?;
        let table = self.take("from").then(|| self.aliased_table()).transpose()?;
        if *self.peek() == Token::Comma {
            return unsupported("a join");
        }
        let filter = self.clause("where")?;
        let mut order = Vec::new();
        if self.take("order by") {
            order = self.list(|parser| Ok(parser.tokens.parse_order_by_expr()?))?;
        }
        let offset = self.clause("offset")?;
        let limit = if self.take("limit all") { None } else { self.clause("limit")? };
        let offset = if offset.is_some() { offset } else { self.clause("offset")? };
        let is_for_update = self.take("for update");
        Ok(Dml {
            table,
            action: Action::Select { order, limit, offset, is_for_update },
            filter,
            output,
        })
    }

    fn insert(&mut self) -> Result<Action> {
        let columns = self.optional_names()?;
        let mut rows = vec![Vec::new()];
        if !self.take("default values") {
            self.expect("values")?;
            rows = self.list(|parser| parser.parenthesized(Self::or_default))?;
        }
        let mut key = Vec::new();
        let mut on_conflict = OnConflict::Fail;
        if self.take("on conflict") {
            key = self.optional_names()?;
            on_conflict = OnConflict::Skip;
            if !self.take("do nothing") {
                self.expect("do update")?;
                if key.is_empty() {
                    fail!("42601", "ON CONFLICT DO UPDATE needs the columns of the key");
                }
                on_conflict = OnConflict::Update(self.assignments()?);
            }
        }
        Ok(Action::Insert { columns, rows, key, on_conflict })
    }

    fn assignments(&mut self) -> Result<Vec<Assignment>> {
        self.expect("set")?;
        self.list(|parser| {
            let column = parser.name()?;
            parser.expect_token(&Token::Eq)?;
            Ok((column, parser.or_default()?))
        })
    }

    fn or_default(&mut self) -> Result<OrDefault> {
        Ok(if self.take("default") { None } else { Some(self.tokens.parse_expr()?) })
    }

    fn output(&mut self) -> Result<Vec<SelectItem>> {
        self.list(|parser| Ok(parser.tokens.parse_select_item()?))
    }

    fn aliased_table(&mut self) -> Result<TableName> {
        let name = self.table()?;
        let has_alias =
            self.take("as") || (!self.is_at_one_of("set values overriding") && self.is_at_name());
        Ok(TableName { alias: if has_alias { self.name()? } else { name.clone() }, name })
    }
}
