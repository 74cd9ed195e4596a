//! Certificates without a subject alternative name, as the recipes in PostgreSQL's manual make them: X.509
//! version 1, or self-signed. libpq and MySQL accept them and match the common name. rustls does neither. It
//! also refuses a server's certificate that is marked as a CA, as `openssl req -x509` does by default.

use rustls::CertificateError as Invalid;
use rustls::pki_types::{
    CertificateDer, ServerName, SignatureVerificationAlgorithm, TrustAnchor, UnixTime,
};
use x509_cert::Certificate;
use x509_cert::der::asn1::AnyRef;
use x509_cert::der::oid::AssociatedOid;
use x509_cert::der::oid::db::{rfc4519, rfc5280};
use x509_cert::der::{Decode, Encode, Reader, SliceReader, Tag};
use x509_cert::ext::pkix::{
    BasicConstraints, ExtendedKeyUsage, KeyUsage, NameConstraints, SubjectAltName,
};
use x509_cert::spki::SubjectPublicKeyInfoOwned as PublicKey;

const INTERMEDIATES_MAX: u8 = 4;

type Algorithms<'a> = &'a [&'static dyn SignatureVerificationAlgorithm];

/// A certificate that names its subject only by the common name, or is marked as a CA.
pub(super) struct CommonNameCertificate<'a>(Parsed<'a>);

struct Parsed<'a> {
    certificate: Certificate,
    /// The bytes under the issuer's signature.
    signed: &'a [u8],
}

impl<'a> CommonNameCertificate<'a> {
    pub(super) fn parse(der: &'a CertificateDer<'_>) -> Option<Self> {
        let certificate = Self(Parsed::new(der)?);
        (!certificate.has_alternative_names() || certificate.0.may_issue(0)).then_some(certificate)
    }

    pub(super) fn has_alternative_names(&self) -> bool {
        self.0.extension(SubjectAltName::OID).is_some()
    }

    pub(super) fn is_version_1(&self) -> bool {
        self.0.certificate.tbs_certificate.version == x509_cert::Version::V1
    }

    pub(super) fn has_signed(
        &self,
        message: &[u8],
        signature: &[u8],
        algorithms: Algorithms<'_>,
    ) -> bool {
        is_signed_by(self.0.public_key(), message, signature, algorithms.iter().copied())
    }

    pub(super) fn verify_chain(
        &self,
        intermediates: &[CertificateDer<'_>],
        roots: &[TrustAnchor<'_>],
        now: UnixTime,
        algorithms: Algorithms<'_>,
    ) -> Result<(), Invalid> {
        let issuers = Vec::from_iter(intermediates.iter().filter_map(|der| Parsed::new(der)));
        let mut current = &self.0;
        for below_count in 0..=INTERMEDIATES_MAX {
            current.check_use(now)?;
            if roots.iter().any(|root| current.is_issued_by_root(root, algorithms)) {
                return Ok(());
            }
            let is_issuer = |issuer: &&Parsed<'_>| {
                let tbs = &issuer.certificate.tbs_certificate;
                tbs.subject == current.certificate.tbs_certificate.issuer
                    && issuer.may_issue(below_count)
                    && current.is_signed_by(issuer.public_key(), algorithms)
            };
            current = issuers.iter().find(is_issuer).ok_or(Invalid::UnknownIssuer)?;
        }
        Err(Invalid::UnknownIssuer)
    }

    /// A leading `*.` stands for one label of a DNS name.
    pub(super) fn verify_name(&self, server: &ServerName<'_>) -> Result<(), Invalid> {
        let mut attributes =
            self.0.certificate.tbs_certificate.subject.0.iter().flat_map(|part| part.0.iter());
        let name = attributes.find(|attribute| attribute.oid == rfc4519::CN);
        let (name, host) =
            (name.map(|name| name.value.value()).unwrap_or_default(), server.to_str());
        let domain = host.split_once('.').filter(|_| matches!(server, ServerName::DnsName(_)));
        let is_match = match (name.strip_prefix(b"*."), domain) {
            (Some(suffix), Some((_, domain))) => suffix.eq_ignore_ascii_case(domain.as_bytes()),
            _ => name.eq_ignore_ascii_case(host.as_bytes()),
        };
        is_match.then_some(()).ok_or(Invalid::NotValidForName)
    }
}

impl<'a> Parsed<'a> {
    fn new(der: &'a CertificateDer<'_>) -> Option<Self> {
        let fields = AnyRef::from_der(der).ok()?.value();
        let signed = SliceReader::new(fields).ok()?.tlv_bytes().ok()?;
        Some(Self { certificate: Certificate::from_der(der).ok()?, signed })
    }

    const fn public_key(&self) -> &PublicKey {
        &self.certificate.tbs_certificate.subject_public_key_info
    }

    fn extension(&self, oid: x509_cert::der::oid::ObjectIdentifier) -> Option<&[u8]> {
        let mut all = self.certificate.tbs_certificate.extensions.iter().flatten();
        all.find(|extension| extension.extn_id == oid).map(|found| found.extn_value.as_bytes())
    }

    fn check_use(&self, now: UnixTime) -> Result<(), Invalid> {
        let tbs = &self.certificate.tbs_certificate;
        let understood = [BasicConstraints::OID, KeyUsage::OID, ExtendedKeyUsage::OID];
        let is_for_servers = |der| {
            ExtendedKeyUsage::from_der(der)
                .is_ok_and(|uses| uses.0.contains(&rfc5280::ID_KP_SERVER_AUTH))
        };
        if now.as_secs() < tbs.validity.not_before.to_unix_duration().as_secs() {
            Err(Invalid::NotValidYet)
        } else if now.as_secs() > tbs.validity.not_after.to_unix_duration().as_secs() {
            Err(Invalid::Expired)
        } else if tbs
            .extensions
            .iter()
            .flatten()
            .any(|it| it.critical && !understood.contains(&it.extn_id))
        {
            Err(Invalid::UnhandledCriticalExtension)
        } else if self.extension(ExtendedKeyUsage::OID).is_none_or(is_for_servers) {
            Ok(())
        } else {
            Err(Invalid::InvalidPurpose)
        }
    }

    /// Name constraints are not evaluated here, so an issuer that has them is not accepted.
    fn may_issue(&self, intermediates_below: u8) -> bool {
        let is_authority = |der| {
            BasicConstraints::from_der(der).is_ok_and(|limits| {
                limits.ca && limits.path_len_constraint.is_none_or(|max| intermediates_below <= max)
            })
        };
        let signs = |der| KeyUsage::from_der(der).is_ok_and(|usage| usage.key_cert_sign());
        self.extension(BasicConstraints::OID).is_some_and(is_authority)
            && self.extension(KeyUsage::OID).is_none_or(signs)
            && self.extension(NameConstraints::OID).is_none()
    }

    fn is_issued_by_root(&self, root: &TrustAnchor<'_>, algorithms: Algorithms<'_>) -> bool {
        let key = AnyRef::new(Tag::Sequence, &root.subject_public_key_info);
        let key = key.and_then(|key| PublicKey::from_der(&key.to_der()?));
        root.name_constraints.is_none()
            && contents(&self.certificate.tbs_certificate.issuer)
                .is_some_and(|name| name == *root.subject)
            && key.is_ok_and(|key| self.is_signed_by(&key, algorithms))
    }

    fn is_signed_by(&self, key: &PublicKey, algorithms: Algorithms<'_>) -> bool {
        let Certificate { signature_algorithm, signature, .. } = &self.certificate;
        let id = contents(signature_algorithm).unwrap_or_default();
        let named = algorithms.iter().copied().filter(|it| *it.signature_alg_id() == *id);
        is_signed_by(key, self.signed, signature.raw_bytes(), named)
    }
}

fn is_signed_by(
    key: &PublicKey,
    message: &[u8],
    signature: &[u8],
    algorithms: impl Iterator<Item = &'static dyn SignatureVerificationAlgorithm>,
) -> bool {
    let (id, bytes) =
        (contents(&key.algorithm).unwrap_or_default(), key.subject_public_key.raw_bytes());
    let mut fitting = algorithms.filter(|algorithm| *algorithm.public_key_alg_id() == *id);
    fitting.any(|algorithm| algorithm.verify_signature(bytes, message, signature).is_ok())
}

/// A DER sequence without its tag and length, which is how rustls keeps names and algorithms.
fn contents(sequence: &impl Encode) -> Option<Vec<u8>> {
    Some(AnyRef::from_der(&sequence.to_der().ok()?).ok()?.value().to_vec())
}
