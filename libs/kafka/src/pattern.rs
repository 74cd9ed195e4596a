//! Regular expressions from clients. Matching takes linear time, as with Kafka's RE2/J.

use regex_lite::{Regex, RegexBuilder};

use crate::error::{Kafka, Result, fail};

const COMPILED_BYTES_MAX: usize = 256 << 10;

/// The result matches whole names only.
pub(crate) fn compile(pattern: &str) -> Result<Regex> {
    let build = |pattern: &str| RegexBuilder::new(pattern).size_limit(COMPILED_BYTES_MAX).build();
    // Alone first, because the group would balance a stray parenthesis.
    build(pattern)
        .and_then(|_| build(&format!("^(?:{pattern})$")))
        .or_else(|error| fail(Kafka::InvalidRegularExpression, format!("{error}: {pattern:?}")))
}
