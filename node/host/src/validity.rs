//! Reads the validity periods of certificates.

use std::time::SystemTime;

use anyhow::{Result, ensure};
use rustls::pki_types::CertificateDer;
use x509_cert::Certificate;
use x509_cert::der::{DateTime, Decode};
use x509_cert::time::Validity;

/// Refuses a certificate that has expired or is not valid yet.
pub(crate) fn check_valid_now(certificate: &[u8]) -> Result<()> {
    let Validity { not_before, not_after } = validity(certificate)?;
    ensure!(
        (not_before.to_system_time()..=not_after.to_system_time()).contains(&SystemTime::now()),
        "the certificate is valid only from {not_before} to {not_after}"
    );
    Ok(())
}

/// The earliest expiry among these certificates.
pub fn not_after(certificates: &[CertificateDer<'_>]) -> Result<DateTime> {
    let mut earliest = DateTime::INFINITY;
    for certificate in certificates {
        earliest = earliest.min(validity(certificate)?.not_after.to_date_time());
    }
    Ok(earliest)
}

fn validity(certificate: &[u8]) -> Result<Validity> {
    let parsed = Certificate::from_der(certificate).map_err(anyhow::Error::msg)?;
    Ok(parsed.tbs_certificate.validity)
}
