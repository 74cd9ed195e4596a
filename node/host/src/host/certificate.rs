//! Checks a single node's development certificate before the node serves with it.
//!
//! A damaged one is not replaced automatically: a new CA would lock out every client that trusts the old.

use std::path::Path;

use anyhow::{Context, Result};
use common::transport::tls::{self, Development, ServerTls, TlsError};
use common::{Code, Refusal};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::UnixTime;
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, Error};

/// A Unix time below this (in 1976) comes from a clock that started at zero.
const UNSET_CLOCK_SECONDS: u64 = 200_000_000;

/// Opens the development certificate, or creates it if there is none.
pub(super) fn open(directory: &Path, names: &[String]) -> Result<ServerTls> {
    let checked = match Development::open(directory, names) {
        Ok(development) => verify(&development).map(|()| development.server()),
        // One of the files is missing.
        Err(TlsError::Directory { path, source }) if path != directory => {
            Err(source).with_context(|| path.display().to_string())
        }
        Err(error) => return Err(error.into()),
    };
    let refuse = |error| {
        let path = directory.display();
        let detail = format!("{error:#}; restore {path}, or remove it to get a new certificate");
        Refusal::new(Code::Corrupt, detail)
    };
    checked.map_err(refuse).context("corrupt_tls")
}

/// The key must match the certificate, and the CA must have signed it.
fn verify(development: &Development) -> Result<()> {
    let identity = development.server().identity;
    let provider = rustls::crypto::ring::default_provider();
    let chain = tls::certificates(&identity.certificate)?;
    let pair = CertifiedKey::from_der(chain, tls::key(&identity.key)?, &provider)?;
    let verified = verify_server_cert_signed_by_trust_anchor(
        &ParsedCertificate::try_from(pair.end_entity_cert()?)?,
        &tls::roots(&development.client().ca)?,
        &pair.cert[1..],
        UnixTime::now(),
        provider.signature_verification_algorithms.all,
    );
    match verified {
        // A clock that was never set is no damage to the files.
        Err(Error::InvalidCertificate(CertificateError::NotValidYetContext { time, .. }))
            if time.as_secs() < UNSET_CLOCK_SECONDS =>
        {
            Ok(())
        }
        other => Ok(other?),
    }
}
