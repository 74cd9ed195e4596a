//! Joins an object that wal2json has spread over lines, with `pretty-print` or `write-in-chunks`.
//!
//! Whitespace is removed, so such a capture gives the same records and fingerprints as a plain one.

use common::{Code, Refusal};

use crate::lines::LINE_BYTES_MAX;

const CHANGES: &[u8] = br#""change":["#;

/// An object whose end has not been read yet.
pub(super) struct Multiline {
    pub(super) text: Vec<u8>,
    /// The location of its first line.
    pub(super) origin: String,
    depth: usize,
    is_in_string: bool,
}

impl Multiline {
    /// `None` unless `line` begins an object that a later line can continue.
    pub(super) fn begin(line: &[u8], origin: String) -> Option<Self> {
        let mut object = Self { text: Vec::new(), origin, depth: 0, is_in_string: false };
        let is_open = line.trim_ascii_start().starts_with(b"{") && object.push(line) == Ok(None);
        (is_open && !object.is_in_string).then_some(object)
    }

    /// Whether a line begins a top-level object. Changes are indented, or start with their `kind`.
    pub(super) fn is_start(line: &[u8]) -> bool {
        line.starts_with(b"{") && !line.starts_with(br#"{"kind""#)
    }

    /// Adds a line. Returns the position in it after the object's end, if it has that.
    pub(super) fn push(&mut self, line: &[u8]) -> Result<Option<usize>, Refusal> {
        if self.text.len() + line.len() > LINE_BYTES_MAX {
            let detail =
                format!("the transaction is longer than the limit of {LINE_BYTES_MAX} bytes");
            return Err(Refusal::new(Code::LimitExceeded, detail));
        }
        // A string cannot span lines. The parser will say so.
        self.text.extend(self.is_in_string.then_some(b'\n'));
        let mut is_escaped = false;
        for (at, byte) in line.iter().enumerate() {
            if self.is_in_string || !byte.is_ascii_whitespace() {
                self.text.push(*byte);
            }
            match byte {
                _ if std::mem::take(&mut is_escaped) => {}
                b'\\' => is_escaped = true,
                b'"' => self.is_in_string = !self.is_in_string,
                b'{' if !self.is_in_string => self.depth += 1,
                b'}' if !self.is_in_string && self.depth <= 1 => return Ok(Some(at + 1)),
                b'}' if !self.is_in_string => self.depth -= 1,
                _ => {}
            }
        }
        Ok(None)
    }

    /// The transaction without its changes, if the text reaches those.
    pub(super) fn head(&self) -> Option<Vec<u8>> {
        let at = self.text.windows(CHANGES.len()).position(|window| window == CHANGES)?;
        Some([&self.text[..at], CHANGES, b"]}"].concat())
    }
}
