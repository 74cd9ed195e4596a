//! Verifiers for CA files. As with OpenSSL, such a file holds certificates and revocation lists (CRLs).
//!
//! A CA needs no list, and a list past its `nextUpdate` still applies: neither should cause an outage.

use std::path::Path;
use std::sync::Arc;

use rustls::RootCertStore;
use rustls::client::{VerifierBuilderError, WebPkiServerVerifier};
use rustls::pki_types::CertificateRevocationListDer;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;

use super::crypto::provider;
use super::files::{TlsError, revocation_lists, roots};

/// Whether a client must present a certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ClientAuth {
    Required,
    Optional,
}

pub(super) fn of_clients(
    cas: &[&Path],
    client_auth: ClientAuth,
) -> Result<Arc<dyn ClientCertVerifier>, TlsError> {
    let (roots, lists) = read(cas)?;
    let builder = WebPkiClientVerifier::builder_with_provider(roots.into(), provider());
    let builder = match client_auth {
        ClientAuth::Required => builder,
        ClientAuth::Optional => builder.allow_unauthenticated(),
    };
    builder.with_crls(lists).allow_unknown_revocation_status().build().map_err(|error| {
        // The error does not say which file is at fault.
        cas.iter().find_map(|ca| of_servers(ca).err()).unwrap_or_else(|| unusable(cas[0], &error))
    })
}

pub(super) fn of_servers(ca: &Path) -> Result<Arc<WebPkiServerVerifier>, TlsError> {
    let (roots, lists) = read(&[ca])?;
    let builder = WebPkiServerVerifier::builder_with_provider(roots.into(), provider());
    let built = builder.with_crls(lists).allow_unknown_revocation_status().build();
    built.map_err(|error| unusable(ca, &error))
}

fn read(
    cas: &[&Path],
) -> Result<(RootCertStore, Vec<CertificateRevocationListDer<'static>>), TlsError> {
    let (mut trusted, mut lists) = (RootCertStore::empty(), Vec::new());
    for ca in cas {
        trusted.roots.extend(roots(ca)?.roots);
        // rustls takes an issuer's first list, and people append the newest.
        lists.extend(revocation_lists(ca)?.into_iter().rev());
        // It finds the list by the issuer's name, and would refuse every certificate of a namesake.
        if !lists.is_empty() && has_namesakes(&trusted) {
            let why = "two CAs have the same subject, so revocation lists cannot be used";
            return Err(TlsError::Unusable { path: ca.to_path_buf(), why: why.to_owned() });
        }
    }
    Ok((trusted, lists))
}

fn has_namesakes(RootCertStore { roots }: &RootCertStore) -> bool {
    roots.iter().any(|one| roots.iter().any(|other| one.subject == other.subject && one != other))
}

fn unusable(ca: &Path, error: &VerifierBuilderError) -> TlsError {
    let hint = match error {
        VerifierBuilderError::InvalidCrl(_) => {
            "; it must be a full list of version 2, with a CRL number"
        }
        _ => "",
    };
    TlsError::Unusable { path: ca.to_owned(), why: format!("{error}{hint}") }
}
