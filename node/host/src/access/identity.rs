//! Who is at the other end of a connection.
//!
//! | certificate | principal |
//! |---|---|
//! | the node's own | a node |
//! | signed by the client CA | its subject's common name, and never a node |
//! | a server's, signed by the nodes' CA, for the `tls_name` of a member | a node |
//! | the same for another host name or address | a joining node |
//! | any other, or none | anonymous |

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use common::transport::tls::{ServerTls, certificates, roots};
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use x509_cert::Certificate;
use x509_cert::der::Decode;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{ExtendedKeyUsage, SubjectAltName};
use x509_cert::spki::ObjectIdentifier;

const COMMON_NAME: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.4.3");
const SERVER_AUTH: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.3.1");
/// Earlier certificates of this node that are remembered.
const OWN_CERTIFICATES_MAX: usize = 64;

/// Whose grants apply.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Principal {
    /// A node of the cluster, or one of its own clients.
    Node,
    /// It could be a node, but is no member. It may only ask to join.
    Joining,
    /// A common name or a SASL user. Empty if a certificate has no single common name.
    Named(String),
    Anonymous,
}

impl Principal {
    /// Stored with its idempotency ids, so it must not change. Zero stands for any principal.
    pub(crate) fn id_owner(&self) -> u64 {
        match self {
            Self::Anonymous => 1,
            Self::Node | Self::Joining => 2,
            Self::Named(name) => {
                let hash = ring::digest::digest(&ring::digest::SHA256, name.as_bytes());
                u64::from_le_bytes(*hash.as_ref().first_chunk().expect("32 bytes")).max(3)
            }
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Protocol {
    Native,
    Kafka,
    Http,
    Api,
}

/// A connection's principal, and where it comes from.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    pub(crate) principal: Principal,
    pub(crate) protocol: Protocol,
    pub(crate) remote: SocketAddr,
}

/// The certificates by which principals are told apart.
pub(super) struct Trust {
    files: ServerTls,
    /// The first and the latest ones: the node's own clients may keep theirs after a renewal.
    own: Vec<CertificateDer<'static>>,
    clients: Option<Arc<dyn ClientCertVerifier>>,
    nodes: Option<Arc<dyn ClientCertVerifier>>,
}

impl Trust {
    pub(super) fn open(files: &ServerTls) -> Result<Self, String> {
        let chain = certificates(&files.identity.certificate).map_err(|error| error.to_string())?;
        let clients = files.client_ca.as_deref().map(verifier).transpose()?;
        let nodes = files.node_ca.as_deref().map(verifier).transpose()?;
        if let (Some(client_ca), Some(node_ca)) = (&files.client_ca, &files.node_ca)
            && (is_signed(clients.as_deref(), &chain) || share_a_root(client_ca, node_ca))
        {
            return Err(format!(
                "--tls-client-ca ({}) also signs nodes, so a client could pass for one; use a separate CA \
                 for clients",
                client_ca.display()
            ));
        }
        let own = chain.into_iter().take(1).collect();
        Ok(Self { files: files.clone(), own, clients, nodes })
    }

    /// Reads the same files again.
    pub(super) fn reopen(&self) -> Result<Self, String> {
        let mut renewed = Self::open(&self.files)?;
        renewed.own.retain(|certificate| !self.own.contains(certificate));
        renewed.own.splice(..0, self.own.iter().cloned());
        if renewed.own.len() > OWN_CERTIFICATES_MAX {
            renewed.own.remove(1);
        }
        Ok(renewed)
    }

    pub(super) fn identify(&self, chain: &[CertificateDer<'_>], members: &[String]) -> Principal {
        let Some(leaf) = chain.first() else { return Principal::Anonymous };
        if self.own.iter().any(|own| own[..] == leaf[..]) {
            return Principal::Node;
        }
        let parsed = Certificate::from_der(leaf).ok();
        if is_signed(self.clients.as_deref(), chain) {
            Principal::Named(parsed.as_ref().and_then(common_name).unwrap_or_default())
        } else if !members.is_empty()
            && is_signed(self.nodes.as_deref(), chain)
            && parsed.is_none_or(|parsed| may_serve(&parsed) && names_a_host(&parsed))
        {
            if names_one_of(leaf, members) { Principal::Node } else { Principal::Joining }
        } else {
            Principal::Anonymous
        }
    }

    pub(super) const fn has_client_ca(&self) -> bool {
        self.clients.is_some()
    }
}

impl Principal {
    /// The name in the policy and in logs.
    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Node => "node",
            Self::Joining => "joining node",
            Self::Named(name) => name,
            Self::Anonymous => "anonymous",
        }
    }
}

impl Protocol {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Native => "native",
            Self::Kafka => "kafka",
            Self::Http => "http",
            Self::Api => "api",
        }
    }
}

fn verifier(ca: &Path) -> Result<Arc<dyn ClientCertVerifier>, String> {
    let roots = roots(ca).map_err(|error| error.to_string())?;
    let provider = rustls::crypto::ring::default_provider();
    let built = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.into()).build();
    built.map_err(|error| format!("{}: {error}", ca.display()))
}

fn is_signed(by: Option<&dyn ClientCertVerifier>, chain: &[CertificateDer<'_>]) -> bool {
    by.zip(chain.split_first()).is_some_and(|(ca, (leaf, rest))| {
        ca.verify_client_cert(leaf, rest, UnixTime::now()).is_ok()
    })
}

fn share_a_root(one: &Path, other: &Path) -> bool {
    let (Ok(one), Ok(other)) = (roots(one), roots(other)) else { return false };
    one.roots.iter().any(|root| other.roots.contains(root))
}

pub(super) fn common_name(certificate: &Certificate) -> Option<String> {
    let attributes = certificate.tbs_certificate.subject.0.iter().flat_map(|part| part.0.iter());
    let mut names = attributes.filter(|attribute| attribute.oid == COMMON_NAME);
    let name = names.next().filter(|_| names.next().is_none())?;
    String::from_utf8(name.value.value().to_vec()).ok()
}

/// A certificate without an extended key usage is good for every purpose.
fn may_serve(certificate: &Certificate) -> bool {
    let usage = certificate.tbs_certificate.get::<ExtendedKeyUsage>();
    usage.is_ok_and(|usage| usage.is_none_or(|(_, usage)| usage.0.contains(&SERVER_AUTH)))
}

fn names_a_host(certificate: &Certificate) -> bool {
    let names = certificate.tbs_certificate.get::<SubjectAltName>().ok().flatten();
    let mut names = names.into_iter().flat_map(|(_, names)| names.0);
    names.any(|name| matches!(name, GeneralName::DnsName(_) | GeneralName::IpAddress(_)))
}

fn names_one_of(leaf: &CertificateDer<'_>, names: &[String]) -> bool {
    let Ok(leaf) = ParsedCertificate::try_from(leaf) else { return false };
    let mut names = names.iter().flat_map(|name| ServerName::try_from(name.as_str()));
    names.any(|name| verify_server_name(&leaf, &name).is_ok())
}
