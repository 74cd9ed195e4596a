//! Values of a JSON report, as text for people.

use std::time::Duration;

use cli_support::{escape, units};
use serde_json::Value;

/// A string without quotes, a number or boolean, or `unknown`.
pub(super) fn plain(value: &Value) -> String {
    match value {
        Value::String(text) => escape::bytes(text.as_bytes()),
        Value::Null => "unknown".to_owned(),
        other => other.to_string(),
    }
}

/// A name such as `waiting_for_nodes`, with spaces.
pub(super) fn words(value: &Value) -> String {
    plain(value).replace('_', " ")
}

pub(super) fn duration(ms: &Value) -> String {
    ms.as_u64().map_or_else(|| "an unknown time".to_owned(), duration_ms)
}

pub(super) fn duration_ms(ms: u64) -> String {
    units::duration(Duration::from_millis(ms))
}

/// The phase of a leader, how long it has lasted, and what caused the last recovery.
pub(super) fn phase(phase: &Value, since_ms: &Value, cause: &Value, waiting_for: &Value) -> String {
    let mut text = format!("{} for {}", words(phase), duration(since_ms));
    if cause.as_str().is_some_and(|cause| !cause.is_empty()) {
        text += &format!("; cause: {}", words(cause));
    }
    if waiting_for.as_str().is_some_and(|what| !what.is_empty()) {
        text += &format!("; waiting for {}", plain(waiting_for));
    }
    text
}
