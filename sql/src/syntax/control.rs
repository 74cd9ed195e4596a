//! The grammar of the statements that control transactions and sessions.

use sqlparser::tokenizer::Token;

use super::parser::Parser;
use super::{Set, Statement};
use crate::error::{Result, unsupported};
use crate::settings::{DEFAULT_READ_ONLY, READ_ONLY};

impl Parser<'_> {
    pub(super) fn control(&mut self) -> Result<Option<Statement>> {
        Ok(Some(if self.transaction_command(&["begin"])? {
            Statement::Begin(self.modes("BEGIN", READ_ONLY)?)
        } else if self.take("start transaction") {
            Statement::Begin(self.modes("START TRANSACTION", READ_ONLY)?)
        } else if self.transaction_command(&["commit", "end"])? {
            Statement::Commit
        } else if self.transaction_command(&["rollback", "abort"])? {
            if self.take_any(&["to savepoint", "to"]) {
                Statement::RollbackTo(self.name()?)
            } else {
                Statement::Rollback
            }
        } else if self.take("savepoint") {
            Statement::Savepoint(self.name()?)
        } else if self.take_any(&["release savepoint", "release"]) {
            Statement::Release(self.name()?)
        } else if self.take("set") {
            Statement::Set(self.set()?)
        } else if self.take("reset") {
            Statement::Set(Set {
                tag: "RESET",
                is_local: false,
                values: vec![(self.setting()?, None)],
            })
        } else if self.take("show") {
            Statement::Show(self.setting()?)
        } else if self.take("flush") {
            let consumer = self.name()?;
            let tables = if self.take("for") { self.list(Self::table)? } else { Vec::new() };
            Statement::Flush { consumer, tables }
        } else if self.take_any(&["deallocate prepare", "deallocate"]) {
            Statement::Deallocate(if self.take("all") { None } else { Some(self.name()?) })
        } else if self.take("close all") {
            Statement::CloseAll
        } else if self.take("discard all") {
            Statement::DiscardAll
        } else if self.take("unlisten") {
            self.expect_token(&Token::Mul)?;
            Statement::Nothing("UNLISTEN", Vec::new())
        } else if self.take_any(&["vacuum analyze", "vacuum"]) {
            if *self.peek() == Token::LParen {
                return unsupported("VACUUM with options");
            }
            Statement::Nothing(
                "VACUUM",
                if self.is_at_end() { Vec::new() } else { self.list(Self::table)? },
            )
        } else {
            return Ok(None);
        }))
    }

    fn transaction_command(&mut self, names: &[&str]) -> Result<bool> {
        if !self.take_any(names) {
            return Ok(false);
        }
        self.take_any(&["work", "transaction"]);
        if self.take("prepared") { unsupported("two-phase commit") } else { Ok(true) }
    }

    fn set(&mut self) -> Result<Set> {
        if self.take("transaction") {
            return self.modes("SET", READ_ONLY);
        }
        if self.take("session characteristics as transaction") {
            return self.modes("SET", DEFAULT_READ_ONLY);
        }
        let is_local = !self.take("session") && self.take("local");
        let name = self.setting()?;
        if !(self.take("to") || self.tokens.consume_token(&Token::Eq) || name == "timezone") {
            return unsupported(format!("SET {name}"));
        }
        let value = if self.take_any(&["default", "local"]) {
            None
        } else {
            Some(self.list(Self::option_value)?.join(", "))
        };
        Ok(Set { tag: "SET", is_local, values: vec![(name, value)] })
    }

    fn setting(&mut self) -> Result<String> {
        if self.take("time zone") {
            return Ok("timezone".into());
        }
        if self.take("transaction isolation level") {
            return Ok("transaction_isolation".into());
        }
        let name = self.option_value()?;
        Ok(if self.tokens.consume_token(&Token::Period) {
            format!("{name}.{}", self.name()?)
        } else {
            name
        })
    }

    /// SQL allows a stricter isolation than the one asked for.
    fn modes(&mut self, tag: &'static str, read_only: &str) -> Result<Set> {
        let mut values = Vec::new();
        while !self.is_at_end() {
            if self.take("read only") {
                values.push((read_only.into(), Some("on".into())));
            } else if self.take("read write") {
                values.push((read_only.into(), Some("off".into())));
            } else if !self.take("not deferrable") {
                self.expect("isolation level")?;
                if !self.take_any(&["repeatable read", "read committed", "read uncommitted"]) {
                    self.expect("serializable")?;
                }
            }
            let _optional = self.tokens.consume_token(&Token::Comma);
        }
        Ok(Set { tag, is_local: read_only == READ_ONLY, values })
    }
}
