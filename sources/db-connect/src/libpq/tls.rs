//! libpq's `sslmode` and related parameters, on rustls.
//!
//! ```text
//! mode          attempts             certificate chain      host name
//! disable       plaintext
//! allow         plaintext, TLS       if there is a CA
//! prefer        TLS, plaintext       if there is a CA
//! require       TLS                  if there is a CA
//! verify-ca     TLS                  verified
//! verify-full   TLS                  verified               verified
//! ```

use std::path::PathBuf;
use std::sync::Arc;

use common::transport::tls::{self, Identity, TlsError};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    SupportedProtocolVersion,
};
use tokio_postgres::config::SslMode;

use super::common_name::CommonNameCertificate;
use super::parameters::Parameters;
use crate::url::UrlError;
use crate::{SettingsError, TlsFiles};

/// Where Linux distributions keep the CA bundle.
const SYSTEM_ROOTS: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// The attempts of a connection without TLS.
pub(super) const PLAINTEXT: &[SslMode] = &[SslMode::Disable];

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Mode {
    Disable,
    Allow,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

/// The attempts to make on a TCP host, in order, and their TLS client.
pub(super) fn configure(
    parameters: &Parameters,
    flags: Option<&TlsFiles>,
) -> Result<(&'static [SslMode], Option<ClientConfig>), SettingsError> {
    let mode = mode(parameters, flags.is_some())?;
    let attempts: &[SslMode] = match mode {
        Mode::Disable => return Ok((PLAINTEXT, None)),
        Mode::Allow => &[SslMode::Disable, SslMode::Require],
        Mode::Prefer => &[SslMode::Prefer, SslMode::Disable],
        Mode::Require | Mode::VerifyCa | Mode::VerifyFull => &[SslMode::Require],
    };
    let is_implicit = ["sslmode", "sslrootcert", "sslcert", "sslkey"]
        .iter()
        .all(|option| parameters.text(option).is_none());
    match client_config(parameters, flags, mode, &versions(parameters)?) {
        Ok(config) => Ok((attempts, Some(config))),
        // TLS was not requested, so a stray file in the home directory must not stop the node.
        Err(error) if mode == Mode::Prefer && is_implicit => {
            tracing::warn!("{error}; connecting without TLS");
            Ok((PLAINTEXT, None))
        }
        Err(error) => Err(error),
    }
}

fn mode(parameters: &Parameters, has_ca_flag: bool) -> Result<Mode, UrlError> {
    let refuse = |rule| Err(parameters.error("sslmode", rule));
    let trusts_system = parameters.text("sslrootcert") == Some("system");
    let requires = parameters.text("requiressl") == Some("1");
    let mode = match parameters.text("sslmode") {
        Some("disable") => Mode::Disable,
        Some("allow") => Mode::Allow,
        Some("prefer") => Mode::Prefer,
        Some("require") => Mode::Require,
        Some("verify-ca") => Mode::VerifyCa,
        Some("verify-full") => Mode::VerifyFull,
        Some(_) => {
            return refuse("must be disable, allow, prefer, require, verify-ca or verify-full");
        }
        None if trusts_system => Mode::VerifyFull,
        None if requires => Mode::Require,
        None => Mode::Prefer,
    };
    if has_ca_flag && mode == Mode::Disable && parameters.is_in_url("sslmode") {
        refuse("contradicts --register-tls-ca")
    } else if has_ca_flag {
        Ok(Mode::VerifyFull)
    } else if trusts_system && mode != Mode::VerifyFull {
        refuse("must be verify-full with sslrootcert=system")
    } else if requires && parameters.is_in_url("requiressl") {
        Ok(mode.max(Mode::Require))
    } else {
        Ok(mode)
    }
}

fn versions(parameters: &Parameters) -> Result<Vec<&'static SupportedProtocolVersion>, UrlError> {
    let minor = |option, default| {
        let text = parameters.text(option).unwrap_or(default);
        let names = ["TLSv1", "TLSv1.1", "TLSv1.2", "TLSv1.3"];
        let minor = names.iter().position(|name| name.eq_ignore_ascii_case(text));
        minor.ok_or_else(|| parameters.error(option, "must be TLSv1, TLSv1.1, TLSv1.2 or TLSv1.3"))
    };
    let min = minor("ssl_min_protocol_version", "TLSv1.2")?;
    match (min, minor("ssl_max_protocol_version", "TLSv1.3")?) {
        (3, 3) => Ok(vec![&TLS13]),
        (..=2, 3) => Ok(vec![&TLS13, &TLS12]),
        (..=2, 2) => Ok(vec![&TLS12]),
        _ => {
            let rule = "must be at least TLSv1.2 and at least ssl_min_protocol_version";
            Err(parameters.error("ssl_max_protocol_version", rule))
        }
    }
}

fn client_config(
    parameters: &Parameters,
    flags: Option<&TlsFiles>,
    mode: Mode,
    versions: &[&'static SupportedProtocolVersion],
) -> Result<ClientConfig, SettingsError> {
    let provider = rustls::crypto::ring::default_provider();
    let algorithms = provider.signature_verification_algorithms;
    let builder = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(versions)
        .expect("ring supports TLS 1.2 and 1.3");
    let builder = match ca_file(parameters, flags)?.as_deref().map(tls::roots).transpose()? {
        None if mode >= Mode::VerifyCa => {
            let rule =
                "needs a CA: sslrootcert, PGSSLROOTCERT or, for a register, --register-tls-ca";
            return Err(parameters.error("sslmode", rule).into());
        }
        roots => {
            let verifier =
                Arc::new(Verifier { roots, checks_name: mode == Mode::VerifyFull, algorithms });
            builder.dangerous().with_custom_certificate_verifier(verifier)
        }
    };
    let mut config = match identity(parameters, flags)? {
        None => builder.with_no_client_auth(),
        Some(identity) => builder
            .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(certified(identity)?))),
    };
    config.enable_sni = parameters.text("sslsni") != Some("0");
    Ok(config)
}

fn certified(Identity { certificate, key }: Identity) -> Result<CertifiedKey, TlsError> {
    let (chain, key) = (tls::certificates(&certificate)?, tls::key(&key)?);
    let provider = rustls::crypto::ring::default_provider();
    // rustls cannot compare the key with such a certificate. The server does.
    let certified = match chain.first().and_then(version_1) {
        Some(_) => provider
            .key_provider
            .load_private_key(key)
            .map(|key| CertifiedKey::new(chain.clone(), key)),
        None => CertifiedKey::from_der(chain.clone(), key, &provider),
    };
    certified.map_err(|error| TlsError::Unusable { path: certificate, why: error.to_string() })
}

fn version_1<'a>(der: &'a CertificateDer<'_>) -> Option<CommonNameCertificate<'a>> {
    CommonNameCertificate::parse(der).filter(CommonNameCertificate::is_version_1)
}

fn ca_file(parameters: &Parameters, flags: Option<&TlsFiles>) -> Result<Option<PathBuf>, TlsError> {
    if let Some(flags) = flags {
        return Ok(Some(flags.ca.clone()));
    }
    if parameters.text("sslrootcert") == Some("system") {
        let usual = || SYSTEM_ROOTS.into_iter().map(PathBuf::from).find(|path| path.exists());
        return Ok(parameters.system_roots.clone().or_else(usual));
    }
    let ca = parameters.file("sslrootcert", ".postgresql/root.crt");
    match parameters.file("sslcrl", ".postgresql/root.crl") {
        Some(path) if ca.is_some() => {
            let why = "certificate revocation lists are not supported".to_owned();
            Err(TlsError::Unusable { path, why })
        }
        _ => Ok(ca),
    }
}

fn identity(
    parameters: &Parameters,
    flags: Option<&TlsFiles>,
) -> Result<Option<Identity>, UrlError> {
    if let Some(flags) = flags
        && (flags.identity.is_some() || parameters.text("sslcert").is_none())
    {
        return Ok(flags.identity.clone());
    }
    let certificate = parameters.file("sslcert", ".postgresql/postgresql.crt");
    let certificate = certificate.filter(|_| parameters.text("sslcertmode") != Some("disable"));
    match (certificate, parameters.file("sslkey", ".postgresql/postgresql.key")) {
        (Some(certificate), Some(key)) => Ok(Some(Identity { certificate, key })),
        (Some(_), None) => Err(parameters.error("sslcert", "needs sslkey or PGSSLKEY")),
        (None, _) => Ok(None),
    }
}

/// Checks the chain if there are roots. Always checks the handshake signature, which channel binding depends
/// on.
#[derive(Debug)]
struct Verifier {
    roots: Option<RootCertStore>,
    checks_name: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    /// `None` unless the certificate has version 1, which rustls does not parse.
    fn verify_version_1(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Option<Result<HandshakeSignatureValid, Error>> {
        let certificate = version_1(certificate)?;
        let mut schemes =
            self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        let is_valid = schemes
            .any(|(_, algorithms)| certificate.has_signed(message, signed.signature(), algorithms));
        Some(
            is_valid
                .then(HandshakeSignatureValid::assertion)
                .ok_or(CertificateError::BadSignature.into()),
        )
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(roots) = &self.roots else { return Ok(ServerCertVerified::assertion()) };
        let all = self.algorithms.all;
        let standard = ParsedCertificate::try_from(end_entity).and_then(|leaf| {
            verify_server_cert_signed_by_trust_anchor(&leaf, roots, intermediates, now, all)?;
            if self.checks_name { verify_server_name(&leaf, server_name) } else { Ok(()) }
        });
        if let Err(error) = standard {
            let leaf = CommonNameCertificate::parse(end_entity).ok_or(error)?;
            leaf.verify_chain(intermediates, &roots.roots, now, all)?;
            if self.checks_name && leaf.has_alternative_names() {
                verify_server_name(&ParsedCertificate::try_from(end_entity)?, server_name)?;
            } else if self.checks_name {
                leaf.verify_name(server_name)?;
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_version_1(message, certificate, signed).unwrap_or_else(|| {
            verify_tls12_signature(message, certificate, signed, &self.algorithms)
        })
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        use SignatureScheme::{RSA_PKCS1_SHA256, RSA_PKCS1_SHA384, RSA_PKCS1_SHA512};
        // TLS 1.3 forbids these, and rustls says so.
        let is_allowed =
            ![RSA_PKCS1_SHA256, RSA_PKCS1_SHA384, RSA_PKCS1_SHA512].contains(&signed.scheme);
        let verified = self.verify_version_1(message, certificate, signed).filter(|_| is_allowed);
        verified.unwrap_or_else(|| {
            verify_tls13_signature(message, certificate, signed, &self.algorithms)
        })
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
