//! URLs, passwords and TLS settings for connections to databases, shared by registers and sources.
#![forbid(unsafe_code)]

pub mod libpq;
pub mod url;

use std::path::PathBuf;

pub use cli_support::Secret;
use common::transport::tls::{Identity, TlsError};
use thiserror::Error;

use self::url::UrlError;

/// PEM files.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TlsFiles {
    /// The certificates of the CA that has signed the server's.
    pub ca: PathBuf,
    /// The client certificate and key.
    pub identity: Option<Identity>,
}

/// Why connection settings are unusable.
#[derive(Debug, Error)]
pub enum SettingsError {
    /// An option or an environment variable.
    #[error(transparent)]
    Url(#[from] UrlError),
    /// A certificate or a key.
    #[error(transparent)]
    Tls(#[from] TlsError),
}
