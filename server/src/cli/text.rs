//! Values of a JSON report, as text for people.

use std::time::Duration;

use cli_support::{escape, units};
use serde_json::Value;

/// A string without quotes, a number or boolean, or `unknown`.
pub(super) fn plain(value: &Value) -> String {
    match value {
        Value::String(text) => escaped(text),
        Value::Null => "unknown".to_owned(),
        other => other.to_string(),
    }
}

/// A name such as `waiting_for_nodes`, with spaces.
pub(super) fn words(value: &Value) -> String {
    plain(value).replace('_', " ")
}

pub(super) fn duration_ms(ms: u64) -> String {
    units::duration(Duration::from_millis(ms))
}

/// The phase of a leader, how long it has lasted, and what caused the last recovery.
pub(super) fn phase(phase: &str, since_ms: u64, cause: &str, waiting_for: &str) -> String {
    let mut text = format!("{} for {}", spaced(phase), duration_ms(since_ms));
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

/// Like [`words`], for a string.
pub(super) fn spaced(name: &str) -> String {
    escaped(name).replace('_', " ")
}
