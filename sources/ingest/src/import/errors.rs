//! The refusals of a file.

use common::{Code, Refusal};

pub(super) fn malformed(detail: impl Into<String>) -> Refusal {
    Refusal::new(Code::Malformed, detail)
}

pub(super) fn ambiguous(detail: impl Into<String>) -> Refusal {
    Refusal::new(Code::AmbiguousInput, detail)
}

/// A value for a message: quoted, escaped and short.
pub(super) fn quoted(text: &str) -> String {
    const CHARS_MAX: usize = 60;
    match text.char_indices().nth(CHARS_MAX) {
        Some((end, _)) => format!("{:?}...", &text[..end]),
        None => format!("{text:?}"),
    }
}

pub(super) fn unsupported(what: &str) -> Refusal {
    Refusal::new(Code::Unsupported, format!("the file is {what}"))
}

pub(super) fn unreadable(error: std::io::Error) -> Refusal {
    malformed(format!("cannot read the file: {error}"))
}
