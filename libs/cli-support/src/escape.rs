//! Keeps stored bytes and other users' text from acting as terminal controls.

use std::borrow::Cow;

/// Shows any bytes on one line, reversibly: every `\xNN` in the result stands for one byte.
#[must_use]
pub fn bytes(raw: &[u8]) -> String {
    let mut shown = String::with_capacity(raw.len());
    for chunk in raw.utf8_chunks() {
        shown += &replace(&chunk.valid().replace(r"\x", r"\x5cx"), is_control, hex_char);
        shown += &hex(chunk.invalid());
    }
    shown
}

/// Escapes control characters other than line feeds.
#[must_use]
pub fn lines(text: &str) -> Cow<'_, str> {
    replace(text, |c| c != '\n' && is_control(c), hex_char)
}

/// Escapes the control characters that JSON permits in strings. The parsed value is unchanged.
pub(crate) fn json(compact: &str) -> Cow<'_, str> {
    replace(compact, is_control, |c| format!("\\u{:04x}", u32::from(c)))
}

/// C0, DEL, C1, the Unicode line separators, and bidirectional overrides.
fn is_control(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn replace(text: &str, matches: impl Fn(char) -> bool, escape: fn(char) -> String) -> Cow<'_, str> {
    if !text.contains(&matches) {
        return text.into();
    }
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if matches(c) {
            escaped += &escape(c);
        } else {
            escaped.push(c);
        }
    }
    escaped.into()
}

fn hex_char(c: char) -> String {
    hex(c.encode_utf8(&mut [0; 4]).as_bytes())
}

fn hex(raw: &[u8]) -> String {
    raw.iter().map(|byte| format!("\\x{byte:02x}")).collect()
}
