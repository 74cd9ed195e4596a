//! Reads numbered lines of bounded length.

use std::fmt;
use std::io::{BufRead, Read};

use common::{Code, Refusal};

/// Room for the old and the new version of the largest row that fits a commit.
pub(crate) const LINE_BYTES_MAX: usize = 128 << 20;
/// The step by which the buffer grows, and its size between long lines.
const CHUNK_BYTES: usize = 1 << 20;
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// A reader at a line. It displays as that line's location.
pub(crate) struct Lines<R> {
    reader: R,
    file: Option<String>,
    number: u64,
    line: Vec<u8>,
}

impl<R: BufRead> Lines<R> {
    pub(crate) const fn new(reader: R, file: Option<String>) -> Self {
        Self { reader, file, number: 0, line: Vec::new() }
    }

    /// Moves to the next line. Returns `false` at the end of the input.
    pub(crate) fn advance(&mut self) -> Result<bool, Refusal> {
        self.line.clear();
        self.line.shrink_to(CHUNK_BYTES);
        self.number += 1;
        while !self.line.ends_with(b"\n") && self.read_chunk()? > 0 {}
        let cause = match self.line[..] {
            [] => {
                self.number -= 1;
                return Ok(false);
            }
            [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => "the input is UTF-16; convert it to UTF-8",
            [0x1f, 0x8b, ..] => "the input is compressed with gzip; pipe it through zcat",
            _ => return Ok(true),
        };
        Err(Refusal::new(Code::Unsupported, cause))
    }

    /// The current line without a byte order mark, which concatenated files can have on any line.
    pub(crate) fn current(&self) -> &[u8] {
        self.line.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&self.line).trim_ascii_end()
    }

    fn read_chunk(&mut self) -> Result<usize, Refusal> {
        let length = self.line.len();
        if length >= LINE_BYTES_MAX {
            let detail = format!("the line is longer than the limit of {LINE_BYTES_MAX} bytes");
            return Err(Refusal::new(Code::LimitExceeded, detail));
        }
        if self.line.try_reserve_exact(CHUNK_BYTES).is_err() {
            self.line = Vec::new();
            let detail = format!("the line is longer than the {length} bytes that fit in memory");
            return Err(Refusal::new(Code::LimitExceeded, detail));
        }
        let read = self.reader.by_ref().take(CHUNK_BYTES as u64).read_until(b'\n', &mut self.line);
        read.map_err(|error| {
            Refusal::new(Code::Malformed, format!("cannot read the input: {error}"))
        })
    }
}

impl<R> fmt::Display for Lines<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.file {
            Some(file) => write!(f, "{file}, line {}", self.number),
            None => write!(f, "line {}", self.number),
        }
    }
}
