//! Splits delimited text into rows of cells. The `csv` crate accepts any quoting, so with it a stray quote
//! would silently merge rows, and it does not know the escapes of database exports.

use std::io::BufRead;

use anyhow::{Context, Result};

use super::dialect::Dialect;
use super::errors::{malformed, unreadable};
use super::quoting::{Evidence, Quoting, unescape};
use super::rows::{Cell, ROW_BYTES_MAX, not_utf8};

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

pub(super) struct Splitter<R> {
    reader: R,
    machine: Machine,
}

/// One row. Its buffers are reused for the next.
#[derive(Default)]
pub(super) struct Fields {
    text: Vec<u8>,
    /// Where each cell ends in `text`, and whether it is `\N`.
    ends: Vec<(usize, bool)>,
    /// The cells that are `""`.
    pub(super) quoted_empty: Vec<usize>,
    /// The row's last line.
    pub(super) line: u64,
    pub(super) has_line_end: bool,
    /// It began with a byte order mark, as the first row of a concatenated file does.
    pub(super) has_mark: bool,
}

struct Machine {
    dialect: Dialect,
    quoting: Quoting,
    strips_marks: bool,
    /// MySQL does not escape a carriage return, so after a header without one it is text.
    keeps_returns: bool,
    state: State,
    line: u64,
    /// The first line of the current row.
    row_line: u64,
    /// Where the current cell has `\N`.
    null_at: Option<usize>,
    evidence: Evidence,
}

#[derive(Clone, Copy, PartialEq)]
enum State {
    FieldStart,
    AfterDelimiter,
    AfterReturn,
    Unquoted,
    Quoted,
    /// After a closing quote, or the first of a doubled one.
    AfterQuote,
    Escaped {
        is_quoted: bool,
    },
}

impl<R: BufRead> Splitter<R> {
    pub(super) fn new(reader: R, dialect: Dialect, quoting: Quoting, strips_marks: bool) -> Self {
        let machine = Machine {
            dialect,
            quoting,
            strips_marks,
            keeps_returns: false,
            state: State::FieldStart,
            line: dialect.header_line,
            row_line: dialect.header_line,
            null_at: None,
            evidence: Evidence::new(dialect.delimiter, dialect.header_line),
        };
        Self { reader, machine }
    }

    /// Reads the next row. Returns `false` at the end of the input.
    pub(super) fn next(&mut self, row: &mut Fields) -> Result<bool> {
        row.text.clear();
        row.ends.clear();
        row.quoted_empty.clear();
        (row.has_line_end, row.has_mark) = (false, false);
        self.machine.row_line = self.machine.line;
        self.fill(row).with_context(|| format!("line {}", self.machine.row_line))
    }

    pub(super) const fn evidence(&self) -> &Evidence {
        &self.machine.evidence
    }

    fn fill(&mut self, row: &mut Fields) -> Result<bool> {
        while !row.has_line_end {
            let chunk = self.reader.fill_buf().map_err(unreadable)?;
            if chunk.is_empty() {
                return self.machine.end_input(row);
            }
            let mut used = 0;
            while used < chunk.len() && !row.has_line_end {
                self.machine.step(chunk[used], row)?;
                used += 1;
            }
            self.reader.consume(used);
            if row.text.len() + row.ends.len() > ROW_BYTES_MAX {
                let what =
                    format!("a quote is not closed, or the row exceeds {ROW_BYTES_MAX} bytes");
                return Err(malformed(what).into());
            }
        }
        Ok(true)
    }
}

impl Machine {
    fn step(&mut self, byte: u8, row: &mut Fields) -> Result<()> {
        self.evidence.note_byte(byte, self.line);
        let inside = |is_quoted| if is_quoted { State::Quoted } else { State::Unquoted };
        let (state, kept) = match (self.state, byte) {
            (State::Escaped { is_quoted }, _) => {
                self.line += u64::from(byte == b'\n');
                if byte == b'N' {
                    self.null_at = Some(row.text.len());
                }
                let byte = unescape(byte, self.dialect.delimiter);
                (inside(is_quoted), Some(byte.ok_or_else(|| misquoted("an escape is unknown"))?))
            }
            (State::AfterReturn, b'\n') => (State::FieldStart, None),
            (state, b'\\') if self.quoting.has_escapes() && state != State::AfterQuote => {
                (State::Escaped { is_quoted: state == State::Quoted }, None)
            }
            (State::Quoted, b'"') => (State::AfterQuote, None),
            (State::Quoted, _) => {
                if byte == b'\n' {
                    self.evidence.note_quoted_line_end(self.row_line);
                    self.line += 1;
                }
                (State::Quoted, Some(byte))
            }
            (state, b'\r') if self.keeps_returns && state != State::AfterQuote => {
                (State::Unquoted, Some(byte))
            }
            (_, b'\r' | b'\n') => {
                let is_header = self.row_line == self.dialect.header_line;
                self.keeps_returns |= is_header && byte == b'\n' && self.quoting.has_escapes();
                self.end_row(row)?;
                (self.line, row.has_line_end) = (self.line + 1, true);
                (if byte == b'\r' { State::AfterReturn } else { State::FieldStart }, None)
            }
            _ if byte == self.dialect.delimiter => {
                self.end_cell(row)?;
                (State::AfterDelimiter, None)
            }
            (State::Unquoted, _) => {
                self.push_unquoted(byte, row);
                return Ok(());
            }
            (State::AfterDelimiter, b' ') if self.dialect.is_padded => (State::FieldStart, None),
            (State::AfterQuote, b'"') => {
                self.evidence.note_doubled_quote(row.text.last() == Some(&b'\\'));
                (State::Quoted, Some(byte))
            }
            (State::AfterQuote, _) => {
                return Err(misquoted("text follows a closing quote, which a value would double"));
            }
            (_, b'"') if self.quoting.has_quotes() => {
                self.evidence.note_opening_quote(self.line);
                (State::Quoted, None)
            }
            _ => (State::Unquoted, Some(byte)),
        };
        self.state = state;
        row.text.extend(kept);
        Ok(())
    }

    fn push_unquoted(&mut self, byte: u8, row: &mut Fields) {
        if byte == b'"' {
            self.evidence.note_bare_quote();
        }
        row.text.push(byte);
        if self.strips_marks && row.ends.is_empty() && row.text == BYTE_ORDER_MARK {
            row.text.clear();
            (self.state, row.has_mark) = (State::FieldStart, true);
        }
    }

    fn end_cell(&mut self, row: &mut Fields) -> Result<()> {
        let start = row.ends.last().map_or(0, |(end, _)| *end);
        if self.state == State::AfterQuote && start == row.text.len() {
            self.evidence.note_empty_quotes();
            row.quoted_empty.push(row.ends.len());
        }
        let is_null = self.null_at.take().is_some();
        if is_null && row.text.len() != start + 1 {
            return Err(misquoted("\\N is part of a value"));
        }
        row.ends.push((row.text.len(), is_null));
        Ok(())
    }

    fn end_row(&mut self, row: &mut Fields) -> Result<()> {
        row.line = self.line;
        self.end_cell(row)
    }

    fn end_input(&mut self, row: &mut Fields) -> Result<bool> {
        match self.state {
            State::Quoted => Err(misquoted("a quote is never closed")),
            State::Escaped { .. } => Err(misquoted("the file ends in a backslash")),
            State::FieldStart | State::AfterReturn if row.ends.is_empty() => Ok(false),
            _ => {
                self.end_row(row)?;
                self.state = State::FieldStart;
                Ok(true)
            }
        }
    }
}

impl Fields {
    pub(super) fn cells(&self) -> Result<Vec<Cell<'_>>> {
        let mut start = 0;
        let cells = self.ends.iter().map(|(end, is_null)| {
            let text = str::from_utf8(&self.text[std::mem::replace(&mut start, *end)..*end]);
            Ok(if *is_null {
                Cell::Json("null")
            } else {
                Cell::Text(text.map_err(|_| not_utf8())?)
            })
        });
        cells.collect()
    }
}

fn misquoted(what: &str) -> anyhow::Error {
    malformed(format!("{what}; fix the row, or give --quoting")).into()
}
