//! Tells an open connection when a handshake with its certificate would fail: it has expired or is revoked,
//! or its CA was removed. This needs no policy.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use common::transport::tls::{self, ServerTls, TlsError};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use tokio::sync::watch;
use tokio::time::timeout;
use x509_cert::Certificate;
use x509_cert::der::Decode;

use super::identity::common_name;
use crate::validity::not_after;

/// The wall clock may jump, so no wait for an expiry is longer.
const RECHECK_INTERVAL: Duration = Duration::from_mins(10);
/// A refused certificate is logged once in this time, and so are at most `REFUSALS_MAX` different ones.
const REFUSAL_INTERVAL: Duration = Duration::from_hours(1);
const REFUSALS_MAX: usize = 256;
/// The limit of a common name in RFC 5280.
const NAME_CHARACTERS_MAX: usize = 64;

/// The verifier in force. Cheap to clone. The default revokes nothing.
#[derive(Clone, Default)]
pub(crate) struct Revocation(watch::Sender<Verifier>);

#[derive(Clone, Default)]
pub(crate) struct Verifier {
    peers: Option<Arc<dyn ClientCertVerifier>>,
    /// A standalone node's certificate. No CA vouches for it, and its own clients outlast a renewal.
    exempt: Option<CertificateDer<'static>>,
}

impl Revocation {
    pub(crate) fn new(verifier: Verifier) -> Self {
        tls::internal::observe_refusals(log_refusal);
        Self(watch::Sender::new(verifier))
    }

    /// Has all open connections verified again.
    pub(crate) fn replace(&self, verifier: Verifier) {
        self.0.send_replace(verifier);
    }

    /// Waits until `chain` does not verify any more, and logs and returns the reason.
    pub(crate) async fn wait(&self, remote: SocketAddr, chain: &[CertificateDer<'_>]) -> String {
        let mut current = self.0.subscribe();
        let is_exempt = chain.is_empty() || current.borrow().exempt.as_ref() == chain.first();
        loop {
            let verifier = current.borrow_and_update().peers.clone().filter(|_| !is_exempt);
            let Some(verifier) = verifier else { return std::future::pending().await };
            let now = UnixTime::now();
            if let Err(error) = verifier.verify_client_cert(&chain[0], &chain[1..], now) {
                tracing::warn!(code = "certificate_invalid", %remote, "closing the connection: {error}");
                return error.to_string();
            }
            // A certificate is valid through its last second. One that has expired is not on the path.
            let left = chain.chunks(1).filter_map(|certificate| {
                let last = not_after(certificate).ok()?.unix_duration().as_secs();
                Some(Duration::from_secs(last.checked_sub(now.as_secs())? + 1))
            });
            let _either = timeout(left.fold(RECHECK_INTERVAL, Ord::min), current.changed()).await;
        }
    }
}

impl Verifier {
    pub(crate) fn load(files: &ServerTls) -> Result<Self, TlsError> {
        let own = &files.identity.certificate;
        let is_standalone = files.node_ca.as_ref().is_none_or(|ca| ca == own);
        let exempt = tls::certificates(own)?.into_iter().next().filter(|_| is_standalone);
        Ok(Self { peers: files.peer_verifier()?, exempt })
    }
}

fn log_refusal(certificate: &CertificateDer<'_>, error: &rustls::Error) {
    static LOGGED: Mutex<BTreeMap<u32, Instant>> = Mutex::new(BTreeMap::new());
    let mut logged = LOGGED.lock().unwrap_or_else(PoisonError::into_inner);
    logged.retain(|_, at| at.elapsed() < REFUSAL_INTERVAL);
    let key = crc32c::crc32c(certificate);
    if logged.len() < REFUSALS_MAX && !logged.contains_key(&key) {
        logged.insert(key, Instant::now());
        let name = Certificate::from_der(certificate).ok().as_ref().and_then(common_name);
        let name = String::from_iter(name.unwrap_or_default().chars().take(NAME_CHARACTERS_MAX));
        tracing::warn!(
            code = "certificate_refused",
            "refusing a certificate for {name:?}: {error}"
        );
    }
}
