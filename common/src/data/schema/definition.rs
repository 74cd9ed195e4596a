//! A schema as text: a [column list](super::column_list) without defaults, whose names keep their case.

use core::convert::Infallible;
use core::fmt;
use core::str::FromStr;

use super::column_list::{ColumnList, ColumnTokens};
use super::{Column, Schema, TypeName, excerpt, malformed};
use crate::Refusal;

const PRIMARY_KEY: &str = "primary key";
/// The keywords that end a type.
const CONSTRAINTS: [&str; 5] = ["constraint", "default", "not", "null", "primary"];

/// The rest of a list.
#[derive(Clone, Copy)]
struct Text<'a>(&'a str);

impl FromStr for Schema {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        let (mut list, mut text) = (ColumnList::default(), Text(text));
        while !text.peek().is_empty() {
            if !text.take_symbol(',') {
                list.parse_item(&mut text)?;
                if !["", ","].contains(&text.peek()) {
                    return text.unexpected("a comma");
                }
            }
        }
        if list.keys.len() > 1 {
            return Err(malformed(
                "there are two keys; for one of two columns, write primary key (a, b)",
            ));
        }
        let columns = list.columns.into_iter().map(|column| Column {
            not_null: column.not_null,
            sql: TypeName::parse(&column.of).and_then(|name| name.sql()),
            ..Column::new(column.name, column.of.into())
        });
        let schema = Self::new(columns.collect(), list.keys.concat());
        schema.validate().map(|()| schema)
    }
}

impl<'a> Text<'a> {
    /// Consumes a comma, a parenthesis or a word. It is empty at the end.
    fn next(&mut self) -> &'a str {
        self.split_off(|c, _| "(),".contains(c), 1)
    }

    fn peek(mut self) -> &'a str {
        self.next()
    }

    /// Consumes at least `chars_min` characters, until a space or a character that `is_end` at its depth of
    /// parentheses. Neither counts inside quotes.
    fn split_off(&mut self, is_end: fn(char, usize) -> bool, chars_min: usize) -> &'a str {
        let (rest, mut is_quoted, mut depth) = (self.0.trim_start(), false, 0_usize);
        let end = rest.find(|c: char| {
            is_quoted ^= c == '"';
            let ends = !is_quoted && (is_end(c, depth) || (depth == 0 && c.is_whitespace()));
            if !is_quoted {
                depth = (depth + usize::from(c == '(')).saturating_sub(usize::from(c == ')'));
            }
            ends
        });
        let taken;
        (taken, self.0) = rest.split_at(end.map_or(rest.len(), |end| end.max(chars_min)));
        taken
    }
}

impl ColumnTokens for Text<'_> {
    type Default = Infallible;
    type Error = Refusal;
    type Type = String;

    fn is_word(&self, ahead: usize, word: &str) -> bool {
        let mut rest = *self;
        (0..=ahead).map(|_| rest.next()).last().is_some_and(|of| of.eq_ignore_ascii_case(word))
    }

    fn take_words(&mut self, words: &str) -> bool {
        let mut rest = *self;
        let is_next = words.split(' ').all(|word| rest.next().eq_ignore_ascii_case(word));
        if is_next {
            *self = rest;
        }
        is_next
    }

    fn take_symbol(&mut self, symbol: char) -> bool {
        self.take_words(symbol.encode_utf8(&mut [0; 4]))
    }

    /// It may have any character but a space, such as `-` or the parentheses of `sum(n)`.
    fn name(&mut self) -> Result<String, Refusal> {
        match self.split_off(|c, depth| depth == 0 && "),".contains(c), 0) {
            "" => self.unexpected("a name"),
            name => Ok(unquote(name)),
        }
    }

    fn column_type(&mut self) -> Result<String, Refusal> {
        let (start, mut depth) = (self.0, 0_usize);
        loop {
            match self.peek() {
                "" => break,
                "," if depth == 0 => break,
                word if CONSTRAINTS.iter().any(|of| of.eq_ignore_ascii_case(word)) => break,
                "(" => depth += 1,
                ")" => depth = depth.saturating_sub(1),
                _ => {}
            }
            self.next();
        }
        match start[..start.len() - self.0.len()].trim() {
            "" => self.unexpected("NAME TYPE"),
            name => Ok(name.to_ascii_lowercase()),
        }
    }

    fn default(&mut self) -> Result<Infallible, Refusal> {
        Err(malformed("only SQL applies a default; create such a table there"))
    }

    fn unexpected<T>(&self, expected: &str) -> Result<T, Refusal> {
        Err(malformed(match self.0.trim() {
            "" => format!("expected {expected} at the end"),
            rest => format!("expected {expected} at {:?}", excerpt(rest)),
        }))
    }
}

impl fmt::Display for Schema {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut items = Vec::from_iter(self.columns.iter().map(|of| {
            format!(
                "{} {}{}",
                quote(&of.name),
                of.data_type,
                if of.not_null { " not null" } else { "" }
            )
        }));
        if !self.key.is_empty() {
            let names = Vec::from_iter(self.key.iter().map(|name| quote(name)));
            items.push(format!("{PRIMARY_KEY} ({})", names.join(", ")));
        }
        f.write_str(&items.join(", "))
    }
}

fn unquote(name: &str) -> String {
    let inner = name.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    inner.unwrap_or(name).replace("\"\"", "\"")
}

fn quote(name: &str) -> String {
    let is_plain = name.chars().all(|c| c.is_alphanumeric() || c == '_');
    if is_plain { name.to_owned() } else { format!("\"{}\"", name.replace('"', "\"\"")) }
}
