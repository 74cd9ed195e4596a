//! The address of a MySQL server, and how to connect to it.

use anyhow::Result;
use common::Refusal;
use db_connect::url::{ServerUrl, UrlError};
use db_connect::{Secret, libpq};
use tokio_postgres::config::SslMode;
use tokio_rustls::rustls::ClientConfig;

use crate::live::errors::{invalid_url, strip_scheme};

const PORT: u16 = 3306;

const URL_OPTIONS: [&str; 5] = ["sslmode", "ssl-mode", "sslrootcert", "sslcert", "sslkey"];

/// A MySQL or MariaDB database to capture.
pub struct MysqlSource {
    pub(super) url: ServerUrl,
    pub(super) attempts: &'static [SslMode],
    pub(super) tls: Option<ClientConfig>,
    /// Capture tables even if foreign keys change their rows without writing to the binlog.
    pub ignores_cascades: bool,
}

impl MysqlSource {
    /// Parses `mysql://USER@HOST:PORT/DATABASE`, which takes libpq's TLS options.
    ///
    /// # Errors
    /// When the URL, or a file that it names, is unusable.
    pub fn new(url: &str, password: Option<&Secret>) -> Result<Self, Refusal> {
        let rest = strip_scheme(url, ["mysql://", "mariadb://"])?;
        let mut url = ServerUrl::parse(rest, PORT, |name| URL_OPTIONS.contains(&name))
            .map_err(invalid_url)?;
        let parts = [
            ("user", url.user.is_none()),
            ("host", url.hosts.is_empty()),
            ("database", url.path.is_empty()),
        ];
        if let Some((name, _)) = parts.into_iter().find(|(_, is_missing)| *is_missing) {
            return Err(invalid_url(UrlError::Value { name, rule: "is required" }));
        }
        if let Some(mode) = url.options.remove("ssl-mode") {
            url.options
                .entry("sslmode".to_owned())
                .or_insert(libpq_mode(&mode.to_lowercase()).to_owned());
        }
        url.password = password.cloned().or(url.password);
        let (attempts, tls) = libpq::tls_of(&url).map_err(invalid_url)?;
        Ok(Self { url, attempts, tls, ignores_cascades: false })
    }
}

/// Translates a value of MySQL's `ssl-mode`.
fn libpq_mode(mode: &str) -> &str {
    match mode {
        "disabled" => "disable",
        "preferred" => "prefer",
        "required" => "require",
        "verify_ca" => "verify-ca",
        "verify_identity" => "verify-full",
        other => other,
    }
}
