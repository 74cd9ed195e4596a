//! A CA whose key is kept, and the certificates that it signs.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use common::transport::tls;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    RevokedCertParams, SerialNumber,
};
use rustls::sign::CertifiedKey;
use time::{Duration, OffsetDateTime};

use super::{Files, key_file};
use crate::cli::exit::Failure;
use crate::host::{not_after, seed};

const CA_LIFETIME: Duration = Duration::days(3653);
/// A host whose clock is behind by less than this accepts a new certificate.
const BACKDATE: Duration = Duration::days(1);
const SERIAL_BYTES: usize = 16;

/// Whom a certificate identifies.
pub(in crate::cli) enum Subject<'a> {
    /// Peers verify `tls_name`, and clients verify `host` or one of `extra_names`.
    Node { tls_name: &'a str, host: &'a str, extra_names: &'a [String] },
    /// A principal of the policy.
    Client(&'a str),
}

pub(in crate::cli) struct Authority {
    issuer: Issuer<'static, KeyPair>,
    not_after: OffsetDateTime,
}

impl Authority {
    /// Creates a CA, and adds its certificate at `path` and its key to `files`.
    pub(in crate::cli) fn create(name: &str, path: &str, files: &mut Files) -> Result<Self> {
        // A revocation list names its CA, which must differ from the one that replaces it.
        let name = format!("{name} {:08x}", seed() as u32);
        let (mut params, key) = (params(&name, Vec::new(), CA_LIFETIME)?, KeyPair::generate()?);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        files.add(path, params.self_signed(&key)?.pem());
        files.add_secret(key_file(path), key.serialize_pem());
        Ok(Self { not_after: params.not_after, issuer: Issuer::new(params, key) })
    }

    /// Opens the first certificate in `path`, with the key next to it.
    pub(in crate::cli) fn open(path: &Path) -> Result<Self> {
        let open = || {
            let (chain, key) = (tls::certificates(path)?, tls::key(&key_file(path))?);
            let pair = KeyPair::try_from(&key)?;
            let provider = rustls::crypto::ring::default_provider();
            let matched = CertifiedKey::from_der(chain, key, &provider);
            let matched = matched.with_context(|| format!("{} and its key", path.display()))?;
            let issuer = Issuer::from_ca_cert_der(&matched.cert[0], pair)?;
            anyhow::Ok(Self {
                issuer,
                not_after: not_after(&matched.cert[..1])?.to_system_time().into(),
            })
        };
        open().map_err(|error| Failure::usage(format!("certificate_ca: {error:#}")).into())
    }

    /// Returns the certificate as PEM.
    pub(in crate::cli) fn sign(
        &self,
        subject: &Subject<'_>,
        key: &KeyPair,
        days: u16,
    ) -> Result<String> {
        use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
        let (name, mut names, usages) = match *subject {
            Subject::Node { tls_name, host, extra_names } => {
                let names = [&[tls_name.to_owned(), host.to_owned()], extra_names].concat();
                (tls_name, names, vec![ServerAuth, ClientAuth])
            }
            Subject::Client(name) => (name, Vec::new(), vec![ClientAuth]),
        };
        names.dedup();
        let mut params = params(name, names, Duration::days(days.into()))?;
        let days_left = (self.not_after - OffsetDateTime::now_utc()).whole_days();
        ensure!(
            params.not_after <= self.not_after,
            Failure::usage(format!(
                "certificate_ca: --days ({days}) exceeds the {days_left} days that the CA has left"
            ))
        );
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = usages;
        Ok(params.signed_by(key, &self.issuer)?.pem())
    }

    /// Returns a revocation list as PEM. Entries are never removed, so their count is its number.
    pub(super) fn sign_list(&self, revoked_certs: Vec<RevokedCertParams>) -> Result<String> {
        let list = CertificateRevocationListParams {
            this_update: OffsetDateTime::now_utc(),
            next_update: self.not_after,
            crl_number: (revoked_certs.len() as u64).into(),
            issuing_distribution_point: None,
            revoked_certs,
            key_identifier_method: KeyIdMethod::Sha256,
        };
        Ok(list.signed_by(&self.issuer)?.pem()?)
    }
}

fn params(common_name: &str, names: Vec<String>, lifetime: Duration) -> Result<CertificateParams> {
    let (mut params, now) = (CertificateParams::new(names)?, OffsetDateTime::now_utc());
    params.distinguished_name.push(DnType::CommonName, common_name);
    (params.not_before, params.not_after) = (now - BACKDATE, now + lifetime);
    // The default derives from the key, which a renewal keeps.
    let mut serial = [0; SERIAL_BYTES];
    let random = rustls::crypto::ring::default_provider().secure_random;
    random.fill(&mut serial).map_err(rustls::Error::from)?;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    Ok(params)
}
