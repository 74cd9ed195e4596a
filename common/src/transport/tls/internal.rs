//! For Millrace's own crates. Any release may change it.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::{PoisonError, RwLock};

use rustls::Error;
use rustls::pki_types::CertificateDer;

use crate::transport::{CloseReason, ConnectError, ConnectFailure};

type Observer = fn(&CertificateDer<'_>, &Error);

/// A failed handshake does not return the certificate, and each listener builds its own verifier.
static OBSERVER: RwLock<Observer> = RwLock::new(|_, _| {});

/// Has `observer` called for each certificate that a listener of this process refuses.
pub fn observe_refusals(observer: Observer) {
    *OBSERVER.write().unwrap_or_else(PoisonError::into_inner) = observer;
}

pub(super) fn report_refusal(certificate: &CertificateDer<'_>, error: &Error) {
    OBSERVER.read().unwrap_or_else(PoisonError::into_inner)(certificate, error);
}

/// The peer's reason, if it has refused this side's certificate.
#[must_use]
pub fn refusal_by_peer(error: &ConnectError) -> Option<&str> {
    error.attempts.iter().rev().find_map(|(_, failure)| match failure {
        ConnectFailure::Closed(CloseReason::Tls(why)) => {
            let split = why.split_once("refused by the peer: ");
            Some(split.or_else(|| why.split_once("received fatal alert: "))?.1)
        }
        _ => None,
    })
}

/// Changes when one of the files is written or replaced, also through a symbolic link.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FileVersions(Vec<Option<(u64, u64, i64, i64)>>);

impl FileVersions {
    /// A pipe counts as missing, because it cannot be read again.
    pub fn of<'a>(paths: impl IntoIterator<Item = &'a PathBuf>) -> Self {
        let version = |path: &PathBuf| {
            let file = path.metadata().ok().filter(std::fs::Metadata::is_file)?;
            Some((file.ino(), file.len(), file.ctime(), file.ctime_nsec()))
        };
        Self(paths.into_iter().map(version).collect())
    }
}
