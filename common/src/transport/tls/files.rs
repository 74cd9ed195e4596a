//! Reads certificates and keys from PEM files.

use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use rustls::RootCertStore;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};

pub(super) const PEM_BYTES_MAX: u64 = 16 << 20;

/// The certificates of a PEM file, in their order.
///
/// # Errors
/// When it can't be read or holds none.
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let at_file = |source| TlsError::Pem { path: path.to_owned(), source };
    let certificates = CertificateDer::pem_slice_iter(&read_pem(path).map_err(at_file)?)
        .collect::<Result<Vec<_>, _>>()
        .map_err(at_file)?;
    if certificates.is_empty() {
        return Err(TlsError::Empty { path: path.to_owned() });
    }
    Ok(certificates)
}

/// The certificate revocation lists of a PEM file, in their order.
///
/// # Errors
/// When it can't be read.
pub fn revocation_lists(
    path: &Path,
) -> Result<Vec<CertificateRevocationListDer<'static>>, TlsError> {
    read_pem(path)
        .and_then(|bytes| CertificateRevocationListDer::pem_slice_iter(&bytes).collect())
        .map_err(|source| TlsError::Pem { path: path.to_owned(), source })
}

/// The private key of a PEM file.
///
/// # Errors
/// When it can't be read or holds none.
pub fn key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    read_pem(path)
        .and_then(|bytes| PrivateKeyDer::from_pem_slice(&bytes))
        .map_err(|source| TlsError::Pem { path: path.to_owned(), source })
}

/// Drops byte order marks, also those of concatenated files: the parser would skip the section after one.
pub(super) fn read_pem(path: &Path) -> Result<Vec<u8>, pem::Error> {
    let mut bytes = Vec::new();
    fs::File::open(path)
        .and_then(|file| file.take(PEM_BYTES_MAX + 1).read_to_end(&mut bytes))
        .map_err(pem::Error::Io)?;
    if bytes.len() as u64 > PEM_BYTES_MAX {
        let why = format!("larger than the limit of {PEM_BYTES_MAX} bytes");
        return Err(pem::Error::Io(io::Error::other(why)));
    }
    Ok(String::from_utf8_lossy(&bytes).replace('\u{feff}', "").into_bytes())
}

/// The certificates of a PEM file as what to trust.
///
/// # Errors
/// When it can't be read or holds none that can be trusted.
pub fn roots(path: &Path) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(path)? {
        roots.add(certificate).map_err(|error| TlsError::Unusable {
            path: path.to_owned(),
            why: error.to_string(),
        })?;
    }
    Ok(roots)
}

/// Why a certificate, a key or a directory of them can't be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A PEM file is missing, unreadable or not PEM.
    #[error("{}: {source}", path.display())]
    Pem {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        source: pem::Error,
    },
    /// A file holds no certificate.
    #[error("{}: the file contains no certificate", path.display())]
    Empty {
        /// The file.
        path: PathBuf,
    },
    /// A certificate, or the pair of certificate and key, is of no use.
    #[error("{}: {why}", path.display())]
    Unusable {
        /// The certificate's file.
        path: PathBuf,
        /// In TLS's words.
        why: String,
    },
    /// The development directory can't be made or is not whole.
    #[error("development certificate in {}: {source}", path.display())]
    Directory {
        /// The directory.
        path: PathBuf,
        /// What the file system says.
        source: io::Error,
    },
    /// A name can't be in a certificate.
    #[error("development certificate: {0}")]
    Generate(#[from] rcgen::Error),
}
