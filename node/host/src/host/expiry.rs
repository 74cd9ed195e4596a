//! When the certificates in use expire: for the status, and for a warning ahead of time.

use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use common::transport::tls::{self, ServerTls};
use x509_cert::der::DateTime;

use crate::register::RegisterTls;
use crate::validity::not_after;

const DAY_SECONDS: i64 = 86_400;
const WARN_AHEAD_SECONDS: i64 = 30 * DAY_SECONDS;
const WARN_INTERVAL: Duration = Duration::from_hours(1);

/// The earliest expiry among the certificates of one file.
pub(super) struct Expiry {
    name: &'static str,
    path: PathBuf,
    not_after: DateTime,
}

/// The expiries of a running node.
pub(super) struct Expiries {
    node: Vec<Expiry>,
    /// These files are read only at the start.
    register: Vec<Expiry>,
    warned_at: Option<Instant>,
}

impl Expiries {
    pub(super) fn read(node: &ServerTls, register: Option<&RegisterTls>) -> Self {
        let identity = register.and_then(|tls| tls.identity.as_ref());
        let register = read_all([
            ("register_client", identity.map(|identity| &identity.certificate)),
            ("register_ca", register.map(|tls| &tls.ca)),
        ]);
        Self { node: of_node(node), register, warned_at: None }
    }

    pub(super) fn replace(&mut self, node: Vec<Expiry>) {
        (self.node, self.warned_at) = (node, None);
    }

    /// The `certificates` array of the status.
    pub(super) fn report(&self) -> Vec<status::Certificate> {
        let now = SystemTime::now();
        let entry = |expiry: &Expiry| status::Certificate {
            name: expiry.name.to_owned(),
            not_after: expiry.not_after.to_string(),
            expires_in_seconds: expiry.seconds_left(now),
        };
        self.node.iter().chain(&self.register).map(entry).collect()
    }

    /// Logs the certificates that expire soon, once per interval.
    pub(super) fn warn(&mut self, now: Instant) {
        let wall = SystemTime::now();
        for expiry in self.due(now, wall) {
            let (name, path, not_after) = (expiry.name, &expiry.path, expiry.not_after);
            let days = expiry.seconds_left(wall) / DAY_SECONDS;
            if expiry.seconds_left(wall) < 0 {
                tracing::error!(
                    code = "certificate_expired",
                    name,
                    ?path,
                    "expired at {not_after}"
                );
            } else {
                let code = "certificate_expiring";
                tracing::warn!(code, name, ?path, "expires at {not_after}; days left: {days}");
            }
        }
    }

    fn due(&mut self, now: Instant, wall: SystemTime) -> Vec<&Expiry> {
        if self.warned_at.is_some_and(|at| now < at + WARN_INTERVAL) {
            return Vec::new();
        }
        self.warned_at = Some(now);
        let all = self.node.iter().chain(&self.register);
        all.filter(|expiry| expiry.seconds_left(wall) < WARN_AHEAD_SECONDS).collect()
    }
}

impl Expiry {
    /// Negative once it has expired.
    fn seconds_left(&self, now: SystemTime) -> i64 {
        let now = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        self.not_after.unix_duration().as_secs().cast_signed() - now.as_secs().cast_signed()
    }
}

/// Reads the expiries of a node's certificate chain and CAs.
pub(super) fn of_node(tls: &ServerTls) -> Vec<Expiry> {
    read_all([
        ("node", Some(&tls.identity.certificate)),
        // A single node with a policy is its own CA.
        ("node_ca", tls.node_ca.as_ref().filter(|ca| **ca != tls.identity.certificate)),
        ("client_ca", tls.client_ca.as_ref()),
    ])
}

/// A certificate that TLS accepts and this stricter parser does not must not stop the node.
fn read_all<const N: usize>(files: [(&'static str, Option<&PathBuf>); N]) -> Vec<Expiry> {
    let read = |(name, path): (&'static str, Option<&PathBuf>)| {
        let path = path?.clone();
        let certificates = tls::certificates(&path).map_err(Into::into);
        let not_after = certificates.and_then(|all| not_after(&all)).inspect_err(|error| {
            tracing::warn!(code = "certificate_expiry_unknown", name, ?path, "{error:#}");
        });
        Some(Expiry { name, not_after: not_after.ok()?, path })
    };
    files.into_iter().filter_map(read).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warning_begins_thirty_days_ahead_and_repeats_every_hour() {
        let not_after = DateTime::new(2040, 3, 1, 0, 0, 0).unwrap();
        let node = vec![Expiry { name: "node", path: PathBuf::new(), not_after }];
        let mut expiries = Expiries { node, register: Vec::new(), warned_at: None };
        let (start, wall) =
            (Instant::now(), not_after.to_system_time() - Duration::from_hours(721));
        let warned = [0, 119, 120, 178, 179, 180, 240].map(|minutes| {
            let passed = Duration::from_mins(minutes);
            expiries.due(start + passed, wall + passed).len()
        });
        assert_eq!(warned, [0, 1, 0, 0, 1, 0, 1]);
    }
}
