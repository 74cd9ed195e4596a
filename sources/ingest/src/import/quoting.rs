//! The ways in which delimited files protect special characters, and the signs that a file uses another one
//! than CSV's.

use std::mem::take;
use std::str::FromStr;

use common::Refusal;

use super::errors::ambiguous;

/// What quotes and backslashes mean in a delimited file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Quoting {
    /// RFC 4180: quotes enclose a value, and a quote in it is doubled.
    Csv,
    /// Both are ordinary characters, as in the output of `psql -A` and `sqlite3 -tabs`.
    None,
    /// A backslash escapes and `\N` is null, as in PostgreSQL's `COPY` and MySQL's `INTO OUTFILE`.
    Backslash,
    /// Quotes enclose and a backslash escapes, as with MySQL's `ENCLOSED BY`.
    CsvBackslash,
}

/// Collected while a file is read as CSV. Lines are those of the first occurrence.
#[derive(Default)]
pub(super) struct Evidence {
    delimiter: u8,
    header_line: u64,
    opening_quote_line: Option<u64>,
    quoted_line_end_line: Option<u64>,
    escape_line: Option<u64>,
    /// Only a CSV writer doubles quotes.
    has_doubled_quote: bool,
    has_empty_quotes: bool,
    /// A CSV writer puts no quote into an unquoted value.
    has_bare_quote: bool,
    /// A writer of escapes puts no backslash before other characters.
    has_bare_backslash: bool,
    is_after_backslash: bool,
    /// Delimiters in this line, whether quoted or not.
    delimiter_count: usize,
    /// Its cells without the blank ones at the end, counted likewise.
    width: usize,
    header_width: Option<usize>,
    /// Without quoting, some line would be refused for its number of cells.
    needs_quotes: bool,
}

impl FromStr for Quoting {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "csv" => Ok(Self::Csv),
            "none" => Ok(Self::None),
            "backslash" => Ok(Self::Backslash),
            "csv-backslash" => Ok(Self::CsvBackslash),
            _ => Err("expected csv, none, backslash or csv-backslash"),
        }
    }
}

impl Quoting {
    pub(super) const fn has_quotes(self) -> bool {
        matches!(self, Self::Csv | Self::CsvBackslash)
    }

    pub(super) const fn has_escapes(self) -> bool {
        matches!(self, Self::Backslash | Self::CsvBackslash)
    }
}

/// The byte that a backslash and `byte` stand for.
pub(super) const fn unescape(byte: u8, delimiter: u8) -> Option<u8> {
    Some(match byte {
        b'0' => 0,
        b'b' => 8,
        b't' => b'\t',
        b'n' => b'\n',
        b'v' => 11,
        b'f' => 12,
        b'r' => b'\r',
        b'Z' => 26,
        b'N' | b'\\' | b'"' | b'\t' | b'\n' | b'\r' => byte,
        _ if byte == delimiter => byte,
        _ => return None,
    })
}

impl Evidence {
    pub(super) fn new(delimiter: u8, header_line: u64) -> Self {
        Self { delimiter, header_line, ..Self::default() }
    }

    /// Refuses a file that another [`Quoting`] reads as well as CSV's, with another result.
    pub(super) fn check(&self) -> Result<(), Refusal> {
        let is_csv = self.has_doubled_quote && !self.has_bare_quote;
        if let Some(line) = self.escape_line.filter(|_| !is_csv && !self.has_bare_backslash) {
            return Err(ambiguous(format!(
                "the backslash in line {line} may be text or an escape; give --quoting csv or none if it is \
                 text, and backslash or csv-backslash otherwise"
            )));
        }
        let is_header_quoted = self.opening_quote_line == Some(self.header_line);
        let may_be_text =
            self.has_bare_quote || (self.is_often_unquoted() && !is_csv && !self.has_empty_quotes);
        let doubted = self.opening_quote_line.filter(|_| may_be_text).or(self.quoted_line_end_line);
        match doubted.filter(|_| !is_header_quoted && !self.needs_quotes) {
            Some(line) => Err(ambiguous(format!(
                "the quote in line {line} may enclose a value or be part of it; give --quoting csv or none"
            ))),
            None => Ok(()),
        }
    }

    pub(super) fn note_byte(&mut self, byte: u8, line: u64) {
        if !take(&mut self.is_after_backslash) {
            self.is_after_backslash = byte == b'\\';
        } else if unescape(byte, self.delimiter).is_none() {
            self.has_bare_backslash = true;
        } else if self.is_often_unquoted() || !byte.is_ascii_alphanumeric() || byte == b'N' {
            // Among commas, `\n` is ordinary text: the writers of that escape use tabs.
            self.escape_line.get_or_insert(line);
        }
        if matches!(byte, b'\n' | b'\r') {
            let fitting = take(&mut self.width)..=take(&mut self.delimiter_count) + 1;
            let header_width = self.header_width.get_or_insert(*fitting.start());
            self.needs_quotes |= *fitting.start() > 0 && !fitting.contains(header_width);
        } else if byte == self.delimiter {
            self.delimiter_count += 1;
        } else if !byte.is_ascii_whitespace() {
            self.width = self.delimiter_count + 1;
        }
    }

    pub(super) fn note_opening_quote(&mut self, line: u64) {
        self.opening_quote_line.get_or_insert(line);
    }

    pub(super) fn note_quoted_line_end(&mut self, line: u64) {
        self.quoted_line_end_line.get_or_insert(line);
    }

    /// `\""` may also be an escaped quote and a closing one.
    pub(super) const fn note_doubled_quote(&mut self, follows_backslash: bool) {
        self.has_doubled_quote |= !follows_backslash;
    }

    pub(super) const fn note_empty_quotes(&mut self) {
        self.has_empty_quotes = true;
    }

    pub(super) const fn note_bare_quote(&mut self) {
        self.has_bare_quote = true;
    }

    /// Databases export with these delimiters, and without quotes.
    const fn is_often_unquoted(&self) -> bool {
        matches!(self.delimiter, b'\t' | b'|')
    }
}
