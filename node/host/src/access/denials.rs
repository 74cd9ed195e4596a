//! Denied requests: their text for the client, and their rate-limited lines in the log.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use common::Code;

use super::{Caller, Principal};

/// Within this time, a repeated denial is logged once.
const WINDOW: Duration = Duration::from_secs(10);
/// Lines of one window.
const LINES_MAX: usize = 200;
/// So that one principal cannot hide the denials of the others.
const LINES_OF_PRINCIPAL_MAX: usize = 20;
/// Longer names are cut.
const NAME_BYTES_MAX: usize = 256;

/// What was not allowed.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Denied {
    /// A verb.
    operation: &'static str,
    /// With the client's text quoted and escaped.
    resource: String,
}

#[derive(Default)]
pub(super) struct Denials {
    window_start: Option<Instant>,
    logged: BTreeMap<Principal, BTreeSet<(&'static str, Denied)>>,
    line_count: usize,
    /// Since the last line.
    suppressed: u64,
    total: u64,
}

impl Denied {
    /// An operation on a resource with a name, such as a stream.
    pub(crate) fn named(operation: &'static str, kind: &str, name: &str) -> Self {
        Self { operation, resource: format!("{kind} {}", quote(name)) }
    }

    /// `resource` holds no text from a client.
    pub(crate) fn of(operation: &'static str, resource: impl Into<String>) -> Self {
        Self { operation, resource: resource.into() }
    }

    /// A client that predates the error code shows only this text.
    pub(super) fn explain(&self, principal: &Principal) -> String {
        format!(
            "principal {} may not {} {}",
            quote(principal.name()),
            self.operation,
            self.resource
        )
    }
}

impl Denials {
    pub(super) fn record(&mut self, now: Instant, caller: &Caller, denied: &Denied) {
        let Some(suppressed) = self.admit(now, caller, denied) else { return };
        tracing::warn!(
            code = Code::PermissionDenied.name(),
            principal = cut(caller.principal.name()),
            operation = denied.operation,
            resource = denied.resource,
            protocol = caller.protocol.name(),
            remote = %caller.remote,
            suppressed,
            "a request was denied"
        );
    }

    pub(super) const fn total(&self) -> u64 {
        self.total
    }

    /// If the denial gets a line: how many got none since the last one.
    fn admit(&mut self, now: Instant, caller: &Caller, denied: &Denied) -> Option<u64> {
        self.total += 1;
        if self.window_start.is_none_or(|start| now >= start + WINDOW) {
            (self.window_start, self.line_count) = (Some(now), 0);
            self.logged.clear();
        }
        let is_new = self.line_count < LINES_MAX && {
            let logged = self.logged.entry(caller.principal.clone()).or_default();
            logged.len() < LINES_OF_PRINCIPAL_MAX
                && logged.insert((caller.protocol.name(), denied.clone()))
        };
        if !is_new {
            self.suppressed += 1;
            return None;
        }
        self.line_count += 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}

fn cut(name: &str) -> &str {
    &name[..name.floor_char_boundary(NAME_BYTES_MAX)]
}

fn quote(name: &str) -> String {
    format!("{:?}", cut(name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::Protocol;

    fn caller(name: &str) -> Caller {
        let (principal, remote) = (Principal::Named(name.to_owned()), ([127, 0, 0, 1], 1).into());
        Caller { principal, protocol: Protocol::Native, remote }
    }

    #[test]
    fn lines_are_limited_by_repetition_principal_and_window() {
        let (mut denials, now) = (Denials::default(), Instant::now());
        let read = |number: usize| Denied::named("read", "stream", &number.to_string());
        let noisy = (0..100).filter_map(|n| denials.admit(now, &caller("noisy"), &read(n / 2)));
        assert_eq!(noisy.count(), LINES_OF_PRINCIPAL_MAX);
        assert_eq!(denials.admit(now, &caller("quiet"), &read(0)), Some(61));
        let many = (0..500).filter_map(|n| denials.admit(now, &caller(&n.to_string()), &read(0)));
        assert_eq!(many.count(), LINES_MAX - LINES_OF_PRINCIPAL_MAX - 1);
        assert!(denials.admit(now + WINDOW, &caller("noisy"), &read(0)).is_some());
        assert_eq!(denials.total(), 602);
    }

    #[test]
    fn names_are_escaped_and_cut() {
        let denied = Denied::named("use", "group", "a\n\u{1b}[2J\"");
        let text = denied.explain(&Principal::Named("é".repeat(1000)));
        assert!(text.ends_with(r#"may not use group "a\n\u{1b}[2J\"""#), "{text}");
        assert!(text.len() < 2 * NAME_BYTES_MAX, "{text}");
    }
}
