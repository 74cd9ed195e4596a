//! Splits a query into statements, and tells unsupported syntax from wrong syntax.

use sqlparser::ast::Expr;
use sqlparser::dialect::PostgreSqlDialect;
use sqlparser::keywords::Keyword;
use sqlparser::parser::{Parser as Tokens, ParserError};
use sqlparser::tokenizer::{Token, TokenWithSpan, Tokenizer};

use super::{Statement, name_of};
use crate::error::{Error, Result, check_limit, fail, unsupported};
use crate::limits::{EXPRESSION_TOKENS_MAX, NESTING_MAX, STATEMENT_BYTES_MAX};

/// PostgreSQL's statements that `sqlparser` may not know, whole or in part.
const OTHER_COMMANDS: &str = "alter analyze call checkpoint close cluster comment copy create \
    declare discard do drop execute explain fetch grant import listen load lock merge move notify \
    prepare reassign refresh reindex revoke security set table vacuum with";
const OTHER_CLAUSES: &str = "deferrable for like using without";
const RESERVED: &str = "all and as check constraint create cross default distinct except fetch \
    for foreign from full group having inner intersect into join left like limit natural not null \
    offset on only or order primary returning right select table tablesample union unique user \
    using where window with";

pub(super) struct Parser<'a> {
    pub(super) tokens: Tokens<'static>,
    sql: &'a str,
    token_count: usize,
}

pub(crate) fn parse(sql: &str) -> Result<Vec<Statement>> {
    if is_table_list(sql) {
        return Ok(vec![Statement::ListTables]);
    }
    let mut parser = Parser::new(sql)?;
    let mut statements = Vec::new();
    while *parser.peek() != Token::EOF {
        if !parser.tokens.consume_token(&Token::SemiColon) {
            statements.push(parser.statement()?);
            if !parser.is_at_end() {
                return parser.refuse();
            }
        }
    }
    Ok(statements)
}

impl<'a> Parser<'a> {
    pub(super) fn new(sql: &'a str) -> Result<Self> {
        check_limit("bytes in a query", sql.len(), STATEMENT_BYTES_MAX)?;
        let tokens = corrected(tokenize(sql)?)?;
        check_depth(&tokens)?;
        let token_count = tokens.len();
        let parser = Tokens::new(&PostgreSqlDialect {}).with_recursion_limit(5 * NESTING_MAX);
        Ok(Self { tokens: parser.with_tokens_with_locations(tokens), sql, token_count })
    }

    fn statement(&mut self) -> Result<Statement> {
        if let Some(dml) = self.dml()? {
            Ok(Statement::Dml(dml))
        } else if self.take("copy") {
            self.copy().map(Statement::Copy)
        } else if let Some(ddl) = self.ddl()? {
            Ok(Statement::Ddl(ddl))
        } else if let Some(control) = self.control()? {
            Ok(control)
        } else if self.is_at_one_of(OTHER_COMMANDS) {
            unsupported(self.next_words())
        } else {
            self.refuse()
        }
    }

    /// Consumes these keywords if all of them come next.
    pub(super) fn take(&mut self, words: &str) -> bool {
        let is_next = words.split(' ').enumerate().all(|(ahead, word)| self.is_word(ahead, word));
        if is_next {
            words.split(' ').for_each(|_| self.tokens.advance_token());
        }
        is_next
    }

    pub(super) fn take_any(&mut self, choices: &[&str]) -> bool {
        choices.iter().any(|words| self.take(words))
    }

    pub(super) fn expect(&mut self, words: &str) -> Result<()> {
        if self.take(words) { Ok(()) } else { self.refuse() }
    }

    pub(super) fn expect_token(&mut self, token: &Token) -> Result<()> {
        if self.tokens.consume_token(token) { Ok(()) } else { self.refuse() }
    }

    pub(super) fn name(&mut self) -> Result<String> {
        if self.is_at_name() {
            Ok(name_of(&self.tokens.parse_identifier()?))
        } else {
            self.refuse()
        }
    }

    pub(super) fn table(&mut self) -> Result<String> {
        let first = self.name()?;
        match self.tokens.consume_token(&Token::Period) {
            true if first == "public" => self.name(),
            true => unsupported(format!("the schema {first}")),
            false => Ok(first),
        }
    }

    /// A word, string or number, as the value of an option.
    pub(super) fn option_value(&mut self) -> Result<String> {
        let value = match self.peek() {
            Token::Word(word) if word.quote_style.is_none() => word.value.to_ascii_lowercase(),
            Token::Word(word) => word.value.clone(),
            Token::SingleQuotedString(text)
            | Token::EscapedStringLiteral(text)
            | Token::Number(text, _) => text.clone(),
            _ => return self.refuse(),
        };
        self.tokens.advance_token();
        Ok(value)
    }

    /// The expression after these keywords, if they come next.
    pub(super) fn clause(&mut self, words: &str) -> Result<Option<Expr>> {
        Ok(self.take(words).then(|| self.tokens.parse_expr()).transpose()?)
    }

    pub(super) fn list<T>(
        &mut self,
        mut item: impl FnMut(&mut Self) -> Result<T>,
    ) -> Result<Vec<T>> {
        let mut items = vec![item(self)?];
        while self.tokens.consume_token(&Token::Comma) {
            items.push(item(self)?);
        }
        Ok(items)
    }

    pub(super) fn parenthesized<T>(
        &mut self,
        item: impl FnMut(&mut Self) -> Result<T>,
    ) -> Result<Vec<T>> {
        self.expect_token(&Token::LParen)?;
        let items = self.list(item)?;
        self.expect_token(&Token::RParen).map(|()| items)
    }

    pub(super) fn optional_names(&mut self) -> Result<Vec<String>> {
        if *self.peek() == Token::LParen { self.parenthesized(Self::name) } else { Ok(Vec::new()) }
    }

    pub(super) fn peek(&self) -> &Token {
        &self.tokens.peek_token_ref().token
    }

    pub(super) fn is_at_end(&self) -> bool {
        matches!(self.peek(), Token::EOF | Token::SemiColon)
    }

    pub(super) fn is_at_name(&self) -> bool {
        matches!(self.peek(), Token::Word(word) if !word.value.is_empty())
            && !self.is_at_one_of(RESERVED)
    }

    pub(super) fn is_at_one_of(&self, words: &str) -> bool {
        words.split(' ').any(|word| self.is_word(0, word))
    }

    /// The error for the next token.
    pub(super) fn refuse<T>(&self) -> Result<T> {
        if self.is_at_one_of(OTHER_CLAUSES) {
            return unsupported(format!("\"{}\" here", self.next_words()));
        }
        // The whole grammar has chains that `check_depth` does not bound.
        if self.token_count <= EXPRESSION_TOKENS_MAX
            && Tokens::parse_sql(&PostgreSqlDialect {}, self.sql).is_err()
            || self.is_at_end()
        {
            fail!("42601", "syntax error at or near \"{}\"", self.peek());
        }
        unsupported(format!("\"{}\" here", self.next_words()))
    }

    pub(super) fn next_words(&self) -> String {
        match self.tokens.peek_tokens() {
            [Token::CopyData { .. }, _] => "a statement after COPY".into(),
            [first, Token::Word(second)] => format!("{first} {second}"),
            [first, _] => first.to_string(),
        }
    }

    pub(super) fn is_word(&self, ahead: usize, wanted: &str) -> bool {
        let Token::Word(word) = &self.tokens.peek_nth_token_ref(ahead).token else { return false };
        word.quote_style.is_none() && word.value.eq_ignore_ascii_case(wanted)
    }
}

impl From<ParserError> for Error {
    fn from(error: ParserError) -> Self {
        match error {
            ParserError::RecursionLimitExceeded => too_complex(),
            ParserError::TokenizerError(why) | ParserError::ParserError(why) => {
                Self::new("42601", format!("syntax error: {why}"))
            }
        }
    }
}

/// Where `sqlparser` would read a query differently from PostgreSQL.
fn corrected(tokens: Vec<TokenWithSpan>) -> Result<Vec<TokenWithSpan>> {
    let mut all: Vec<TokenWithSpan> = Vec::with_capacity(tokens.len());
    for next in tokens {
        let respelled = match &next.token {
            // It takes the rest of the query for COPY's input.
            Token::CopyData { data, .. } if data.trim().is_empty() => continue,
            Token::Word(word)
                if word.quote_style.is_none()
                    && matches!(
                        all.last(),
                        Some(TokenWithSpan { token: Token::Number(..), .. })
                    ) =>
            {
                fail!("42601", "trailing junk after numeric literal at or near \"{word}\"")
            }
            Token::Word(word)
                if matches!(word.keyword, Keyword::SYMMETRIC | Keyword::ASYMMETRIC) =>
            {
                return unsupported(format!("BETWEEN {word}"));
            }
            Token::CustomBinaryOperator(text) if text.contains("/*") || text.contains("--") => {
                return unsupported("a comment that follows an operator without a space");
            }
            Token::DoubleEq => fail!("42883", "operator does not exist: =="),
            Token::Word(word)
                if word.quote_style.is_none() && word.value.eq_ignore_ascii_case("isnull") =>
            {
                "IS NULL".to_owned()
            }
            // In `a>-1` the sign is no part of the operator.
            Token::CustomBinaryOperator(text)
                if text.bytes().all(|of| b"+-*/<>=".contains(&of))
                    && text.ends_with(['+', '-']) =>
            {
                text.replace('+', " + ").replace('-', " - ")
            }
            _ => {
                all.push(next);
                continue;
            }
        };
        all.extend(tokenize(&respelled)?);
    }
    Ok(all)
}

fn tokenize(sql: &str) -> Result<Vec<TokenWithSpan>, ParserError> {
    Ok(Tokenizer::new(&PostgreSqlDialect {}, sql).tokenize_with_location()?)
}

/// Bounds the depth of the syntax tree before it is built, because even dropping it recurses.
fn check_depth(tokens: &[TokenWithSpan]) -> Result<()> {
    let mut outer = Vec::new();
    // In the innermost list: the tokens of the current item, and of the longest one before it.
    let mut current = 0;
    let mut longest = 0;
    let mut query_count = 0;
    for TokenWithSpan { token, .. } in tokens {
        match token {
            Token::Whitespace(_) => {}
            Token::LParen | Token::LBracket | Token::LBrace => {
                outer.push([&mut current, &mut longest].map(core::mem::take))
            }
            Token::RParen | Token::RBracket | Token::RBrace => {
                let [before, outer_longest] = outer.pop().unwrap_or_default();
                current = before + current.max(longest) + 1;
                longest = outer_longest;
            }
            Token::Comma | Token::SemiColon => longest = longest.max(core::mem::take(&mut current)),
            // These chain across commas.
            Token::Word(word)
                if matches!(
                    word.keyword,
                    Keyword::UNION | Keyword::INTERSECT | Keyword::EXCEPT | Keyword::MINUS
                ) =>
            {
                query_count += 1
            }
            _ => current += 1,
        }
        if outer.len() > NESTING_MAX || current + query_count > EXPRESSION_TOKENS_MAX {
            return Err(too_complex());
        }
    }
    Ok(())
}

fn too_complex() -> Error {
    Error::new(
        "54001",
        format!("an expression may have {NESTING_MAX} levels and {EXPRESSION_TOKENS_MAX} tokens"),
    )
}

/// Recognizes psql's `\dt` without a pattern or `+`.
fn is_table_list(sql: &str) -> bool {
    sql.starts_with("SELECT n.nspname as \"Schema\",")
        && sql.contains("as \"Owner\"\nFROM pg_catalog.pg_class c")
        && sql.contains("WHERE c.relkind IN ('r','p','')")
        && !sql.contains("OPERATOR(")
}
