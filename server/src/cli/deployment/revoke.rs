//! Adds certificates to the revocation list in their CA's file.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use cli_support::toml_file;
use rcgen::{RevokedCertParams, SerialNumber};
use rustls::pki_types::CertificateRevocationListDer;
use rustls::pki_types::pem::PemObject;
use time::OffsetDateTime;
use x509_cert::TbsCertificate;
use x509_cert::crl::CertificateList;
use x509_cert::der::Decode;
use x509_cert::ext::pkix::{AuthorityKeyIdentifier, SubjectKeyIdentifier};
use x509_cert::name::Name;

use super::{
    Authority, CLIENT_CA_FILE, CLIENT_CERTIFICATE_FILE, NODE_CA_FILE, client_directory, issued,
    replace,
};

const LIST_BEGIN: &str = "-----BEGIN X509 CRL-----";
const LIST_END: &str = "-----END X509 CRL-----";

pub(in crate::cli) struct Revoked {
    /// The file that has changed.
    pub(in crate::cli) ca: PathBuf,
    /// How many certificates its list has now.
    pub(in crate::cli) count: usize,
    /// What may still be valid.
    pub(in crate::cli) warning: Option<String>,
}

/// Revokes a certificate, and the earlier ones for its key.
pub(in crate::cli) fn revoke_file(directory: &Path, file: &Path) -> Result<Revoked> {
    let given = issued::parse(file)?;
    let mut issuer = None;
    for ca in [CLIENT_CA_FILE, NODE_CA_FILE].map(|file| directory.join(file)) {
        if has_issued(&issued::parse(&ca)?, &given) {
            issuer = Some(ca);
        }
    }
    let ca = issuer.with_context(|| {
        format!("no CA in {} has issued {}", directory.display(), file.display())
    })?;
    let known = issued::list(directory, &given.subject.to_string())?;
    let earlier = &known[..known.iter().position(|copy| *copy == given).unwrap_or(0)];
    let has_key =
        |copy: &&TbsCertificate| copy.subject_public_key_info == given.subject_public_key_info;
    revoke(ca, earlier.iter().filter(has_key).chain([&given]).collect(), &known)
}

/// Revokes all certificates of a client.
pub(in crate::cli) fn revoke_principal(directory: &Path, name: &str) -> Result<Revoked> {
    let known = issued::list(directory, &format!("CN={name}"))?;
    let current = directory.join(client_directory(name)).join(CLIENT_CERTIFICATE_FILE);
    let current = current.exists().then(|| issued::parse(&current)).transpose()?;
    revoke(directory.join(CLIENT_CA_FILE), known.iter().chain(&current).collect(), &known)
        .with_context(|| format!("cannot revoke the principal {name:?}"))
}

/// `known` are the recorded certificates of the same subject.
fn revoke(
    ca: PathBuf,
    mut chosen: Vec<&TbsCertificate>,
    known: &[TbsCertificate],
) -> Result<Revoked> {
    let authority = issued::parse(&ca)?;
    chosen.retain(|certificate| has_issued(&authority, certificate));
    let first = chosen
        .first()
        .with_context(|| format!("{} has issued no such certificate", ca.display()))?;
    let (rest, mut entries) = take_entries(&toml_file::read(&ca)?, &first.issuer)?;
    entries.extend(
        chosen.iter().map(|new| entry(new.serial_number.as_bytes(), OffsetDateTime::now_utc())),
    );
    entries.sort_by_key(|entry| entry.serial_number.to_bytes());
    entries.dedup_by_key(|entry| entry.serial_number.to_bytes());
    let is_listed = |copy: &TbsCertificate| {
        entries.iter().any(|entry| entry.serial_number.as_ref() == copy.serial_number.as_bytes())
    };
    let subject = &first.subject;
    let warning = match known.iter().filter(|copy| !is_listed(copy)).count() {
        _ if known.is_empty() => {
            Some(format!("earlier certificates of {subject} were not recorded; any stay valid"))
        }
        0 => None,
        count => Some(format!("other certificates of {subject} are not revoked: {count}")),
    };
    let count = entries.len();
    replace(&ca, &format!("{}\n{}", rest.trim_end(), Authority::open(&ca)?.sign_list(entries)?))?;
    Ok(Revoked { ca, count, warning })
}

fn has_issued(ca: &TbsCertificate, certificate: &TbsCertificate) -> bool {
    match (ca.get::<SubjectKeyIdentifier>(), certificate.get::<AuthorityKeyIdentifier>()) {
        (Ok(Some((_, own))), Ok(Some((_, named)))) => Some(own.0) == named.key_identifier,
        _ => false,
    }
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
