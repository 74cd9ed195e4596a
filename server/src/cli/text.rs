//! Values of a report, as text for people.

use std::time::Duration;

use cli_support::{escape, units};
use status::Leadership;

pub(super) fn or_unknown(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "unknown".to_owned(), |value| escaped(&value.to_string()))
}

/// Such as "1 record" or "2 records".
pub(super) fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

pub(super) fn duration_ms(ms: u64) -> String {
    units::duration(Duration::from_millis(ms))
}

/// The phase of a leader, how long it has lasted, and what caused the last recovery.
pub(super) fn phase(Leadership { phase, since_ms, cause, waiting_for, .. }: &Leadership) -> String {
    let mut text = format!("{} for {}", spaced(phase), duration_ms(*since_ms));
    if !cause.is_empty() {
        text += &format!("; cause: {}", spaced(cause));
    }
    if !waiting_for.is_empty() {
        text += &format!("; waiting for {}", escaped(waiting_for));
    }
    text
}

pub(super) fn escaped(text: &str) -> String {
    escape::bytes(text.as_bytes())
}

/// A name such as `waiting_for_nodes`, with spaces.
pub(super) fn spaced(name: &str) -> String {
    escaped(name).replace('_', " ")
}
