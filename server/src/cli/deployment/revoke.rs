//! Adds a certificate to the revocation list in its CA's file.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use cli_support::toml_file;
use common::transport::tls;
use millrace_host::small_file;
use rcgen::{RevokedCertParams, SerialNumber};
use rustls::pki_types::CertificateRevocationListDer;
use rustls::pki_types::pem::PemObject;
use time::OffsetDateTime;
use x509_cert::Certificate;
use x509_cert::crl::CertificateList;
use x509_cert::der::Decode;
use x509_cert::ext::pkix::{AuthorityKeyIdentifier, SubjectKeyIdentifier};
use x509_cert::name::Name;

use super::{Authority, CLIENT_CA_FILE, NODE_CA_FILE};

const LIST_BEGIN: &str = "-----BEGIN X509 CRL-----";
const LIST_END: &str = "-----END X509 CRL-----";

/// Returns the CA file that has changed, and how many certificates its list has now.
pub(in crate::cli) fn revoke(directory: &Path, certificate: &Path) -> Result<(PathBuf, usize)> {
    let first = |path: &Path| {
        anyhow::Ok(Certificate::from_der(&tls::certificates(path)?[0])?.tbs_certificate)
    };
    let (revoked, mut issuer) = (first(certificate)?, None);
    let key_id = revoked.get::<AuthorityKeyIdentifier>()?.and_then(|(_, id)| id.key_identifier);
    for path in [CLIENT_CA_FILE, NODE_CA_FILE].map(|file| directory.join(file)) {
        if first(&path)?.get::<SubjectKeyIdentifier>()?.is_some_and(|(_, id)| Some(id.0) == key_id)
        {
            issuer = Some(path);
        }
    }
    let path = issuer.with_context(|| {
        format!("no CA in {} has issued {}", directory.display(), certificate.display())
    })?;
    let (rest, mut entries) = take_entries(&toml_file::read(&path)?, &revoked.issuer)?;
    entries.push(entry(revoked.serial_number.as_bytes(), OffsetDateTime::now_utc()));
    entries.sort_by_key(|entry| entry.serial_number.to_bytes());
    entries.dedup_by_key(|entry| entry.serial_number.to_bytes());
    let count = entries.len();
    let text = format!("{}\n{}", rest.trim_end(), Authority::open(&path)?.sign_list(entries)?);
    let name = path.file_name().and_then(|name| name.to_str());
    let (folder, name) = path.parent().zip(name).expect("both CA files are in a folder");
    small_file::replace(folder, name, text.as_bytes())?;
    Ok((path, count))
}

/// A CA file without the lists of `issuer`, and their entries.
fn take_entries(text: &str, issuer: &Name) -> Result<(String, Vec<RevokedCertParams>)> {
    let (mut rest, mut entries) = (String::new(), Vec::new());
    for mut part in text.split_inclusive(LIST_END) {
        if let Some(begin) = part.find(LIST_BEGIN) {
            let der = CertificateRevocationListDer::from_pem_slice(&part.as_bytes()[begin..])?;
            let list = CertificateList::from_der(&der)?.tbs_cert_list;
            if list.issuer == *issuer {
                entries.extend(list.revoked_certificates.iter().flatten().map(|old| {
                    entry(old.serial_number.as_bytes(), old.revocation_date.to_system_time().into())
                }));
                part = &part[..begin];
            }
        }
        rest += part;
    }
    Ok((rest, entries))
}

fn entry(serial: &[u8], revocation_time: OffsetDateTime) -> RevokedCertParams {
    let serial_number = SerialNumber::from_slice(serial);
    RevokedCertParams { serial_number, revocation_time, reason_code: None, invalidity_date: None }
}
