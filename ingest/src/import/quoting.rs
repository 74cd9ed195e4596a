//! Checks CSV quoting ahead of the `csv` crate, which accepts anything: with it alone, a stray quote would
//! silently merge rows. Also ends every row with one `\n`, so that the crate's line numbers are exact.

use std::io::{self, Read};

use super::dialect::Dialect;
use super::rows::ROW_BYTES_MAX;

pub(super) struct StrictQuotes<R> {
    reader: R,
    dialect: Dialect,
    state: State,
    line: u64,
    /// The first line of the current row.
    row_line: u64,
    row_bytes: usize,
    /// The line that the input ended in, once its end has been read.
    pub(super) end_line: Option<u64>,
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
}

impl<R: Read> StrictQuotes<R> {
    pub(super) const fn new(reader: R, dialect: Dialect) -> Self {
        let line = dialect.header_line;
        Self {
            reader,
            dialect,
            state: State::FieldStart,
            line,
            row_line: line,
            row_bytes: 0,
            end_line: None,
        }
    }

    /// Returns the byte to pass on, if any.
    fn step(&mut self, byte: u8) -> io::Result<Option<u8>> {
        let (state, output) = match (self.state, byte) {
            (State::Quoted, b'"') => (State::AfterQuote, Some(byte)),
            (State::Quoted, _) => {
                self.line += u64::from(byte == b'\n');
                (State::Quoted, Some(byte))
            }
            (State::AfterReturn, b'\n') => (State::FieldStart, None),
            (_, b'\r' | b'\n') => {
                self.line += 1;
                (self.row_line, self.row_bytes) = (self.line, 0);
                (if byte == b'\r' { State::AfterReturn } else { State::FieldStart }, Some(b'\n'))
            }
            _ if byte == self.dialect.delimiter => (State::AfterDelimiter, Some(byte)),
            (State::Unquoted, _) => (State::Unquoted, Some(byte)),
            (State::AfterDelimiter, b' ') if self.dialect.is_padded => (State::FieldStart, None),
            (_, b'"') => (State::Quoted, Some(byte)),
            (State::AfterQuote, _) => {
                return Err(
                    self.error("text follows a closing quote; a quote in a value must be doubled")
                );
            }
            _ => (State::Unquoted, Some(byte)),
        };
        self.state = state;
        self.row_bytes += 1;
        Ok(output)
    }

    fn error(&self, what: &str) -> io::Error {
        io::Error::other(format!("line {}: {what}", self.row_line))
    }
}

impl<R: Read> Read for StrictQuotes<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = self.reader.read(buffer);
            let mut read =
                read.map_err(|error| self.error(&format!("cannot read the file: {error}")))?;
            if read == 0 && self.state == State::Quoted {
                return Err(self.error("a quote is never closed"));
            }
            if self.row_bytes > ROW_BYTES_MAX {
                let what =
                    format!("a quote is not closed, or the row exceeds {ROW_BYTES_MAX} bytes");
                return Err(self.error(&what));
            }
            if read == 0
                && self.end_line.is_none()
                && let Some(first) = buffer.first_mut()
            {
                (self.end_line, *first, read) = (Some(self.line), b'\n', 1);
            }
            let mut kept = 0;
            for at in 0..read {
                if let Some(byte) = self.step(buffer[at])? {
                    buffer[kept] = byte;
                    kept += 1;
                }
            }
            if kept > 0 || read == 0 {
                return Ok(kept);
            }
        }
    }
}
