//! The certificates that a connection trusts and presents. TLS 1.3 only, with AES-128-GCM preferred.
//!
//! ```text
//!  real CA        ServerTls { certificate, key, client_ca }   ClientTls { ca, identity, server_name }
//!                                        |                                      |
//!                      mutual TLS when client_ca is given          verifies the server always
//!                      node_ca: see `nodes`
//!
//!  development    <directory>/ca.pem       what clients trust; its key is thrown away at once
//!                 <directory>/server.pem   for `millrace`, localhost, loopback and the names given
//!                 <directory>/server.key   readable by its owner only
//! ```
//!
//! A development directory is created atomically, so several processes may start on it at the same time and
//! use the same certificate.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair, KeyUsagePurpose,
};
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring;
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::ClientCertVerifier;
use rustls::{ClientConfig, ServerConfig};

use super::PROTOCOL_PROBE;
use crate::durable;

mod crypto;
mod files;
#[doc(hidden)]
pub mod internal;
mod nodes;
mod pinned;
mod reload;
mod trust;

use self::crypto::provider;
pub use self::files::{TlsError, certificates, key, revocation_lists, roots};
use self::trust::ClientAuth;
use pinned::{OrItself, Pinned};

pub use nodes::{Voucher, make_development_cluster};
pub(super) use reload::CurrentClientTls;
pub use reload::{LoadedClientTls, LoadedServerTls, SharedClientTls};

/// A name that every development certificate has, whatever the address of the server.
pub const DEVELOPMENT_NAME: &str = "millrace";

const CA_FILE: &str = "ca.pem";
const CERTIFICATE_FILE: &str = "server.pem";
const KEY_FILE: &str = "server.key";

/// A certificate chain and its key, as PEM files.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Identity {
    /// The chain, the own certificate first.
    pub certificate: PathBuf,
    /// The private key.
    pub key: PathBuf,
}

/// What the accepting side needs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ServerTls {
    /// What it shows.
    pub identity: Identity,
    /// Mutual TLS: only clients with a certificate of this CA connect.
    pub client_ca: Option<PathBuf>,
    /// The CA of the cluster's nodes, which show their certificates when they dial.
    pub node_ca: Option<PathBuf>,
}

/// What the dialing side needs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClientTls {
    /// The CA that servers must have their certificate from.
    pub ca: PathBuf,
    /// What it shows to servers that ask for it.
    pub identity: Option<Identity>,
    /// The name that the server's certificate must have; the host of the dialed address if `None`.
    pub server_name: Option<String>,
    /// `ca` begins with the server's own certificate: no other one is taken, and its names don't count.
    pub is_pinned: bool,
}

/// The files of a development certificate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Development {
    directory: PathBuf,
}

impl Development {
    /// Opens the directory; makes it first when it is missing or empty. `names` are the host names
    /// and addresses, without ports, under which the server is reached, besides the usual ones; they
    /// count only when the certificate is made.
    ///
    /// # Errors
    /// When the directory can't be made, or has some of the files and not all.
    pub fn open(directory: &Path, names: &[String]) -> Result<Self, TlsError> {
        let at_directory = |source| TlsError::Directory { path: directory.to_owned(), source };
        if is_missing_or_empty(directory).map_err(at_directory)? {
            make(directory, names)?;
        }
        let development = Self { directory: directory.to_owned() };
        for file in [CA_FILE, CERTIFICATE_FILE, KEY_FILE] {
            let path = directory.join(file);
            fs::metadata(&path).map_err(|source| TlsError::Directory { path, source })?;
        }
        Ok(development)
    }

    /// What a server shows.
    #[must_use]
    pub fn server(&self) -> ServerTls {
        let identity = Identity {
            certificate: self.directory.join(CERTIFICATE_FILE),
            key: self.directory.join(KEY_FILE),
        };
        ServerTls { identity, client_ca: None, node_ca: None }
    }

    /// What clients and other nodes trust.
    #[must_use]
    pub fn client(&self) -> ClientTls {
        ClientTls {
            ca: self.directory.join(CA_FILE),
            identity: None,
            server_name: Some(DEVELOPMENT_NAME.to_owned()),
            is_pinned: false,
        }
    }
}

fn is_missing_or_empty(directory: &Path) -> io::Result<bool> {
    match fs::read_dir(directory) {
        Ok(mut entries) => Ok(entries.next().is_none()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(error) => Err(error),
    }
}

fn make(directory: &Path, names: &[String]) -> Result<(), TlsError> {
    let ca = DevelopmentCa::new()?;
    let (certificate, key) = ca.sign(names)?;
    let made = write_directory_at_once(directory, |beside| {
        write(&beside.join(CA_FILE), &ca.pem(), 0o644)?;
        write(&beside.join(CERTIFICATE_FILE), &certificate, 0o644)?;
        write(&beside.join(KEY_FILE), &key, 0o600)
    });
    match made {
        // Another process was faster: its files are as good, once its rename is durable.
        Err(_) if directory.join(KEY_FILE).exists() => durable::sync_parent(directory)
            .map_err(|source| TlsError::Directory { path: directory.to_owned(), source }),
        other => other,
    }
}

/// Writes all files into a directory beside the wanted one and moves it there in one step.
#[expect(clippy::disallowed_methods, reason = "the id only keeps two starting processes apart")]
fn write_directory_at_once(
    directory: &Path,
    write_files: impl FnOnce(&Path) -> io::Result<()>,
) -> Result<(), TlsError> {
    let at_directory = |source| TlsError::Directory { path: directory.to_owned(), source };
    let mut beside = directory.as_os_str().to_owned();
    beside.push(format!(".new-{}", std::process::id()));
    let beside = PathBuf::from(beside);
    let written = (|| {
        beside.parent().map_or(Ok(()), durable::create_dir_all)?;
        fs::DirBuilder::new().recursive(true).mode(0o755).create(&beside)?;
        write_files(&beside)?;
        fs::File::open(&beside)?.sync_all()?;
        fs::rename(&beside, directory)?;
        durable::sync_parent(directory)
    })();
    if written.is_err() {
        // The first error counts; what stays behind is named after this process.
        let _ = fs::remove_dir_all(&beside);
    }
    written.map_err(at_directory)
}

fn write(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}

/// A CA that lives as long as this value.
struct DevelopmentCa {
    issuer: CertifiedIssuer<'static, KeyPair>,
}

impl DevelopmentCa {
    fn new() -> Result<Self, rcgen::Error> {
        let mut ca = CertificateParams::new(Vec::new())?;
        ca.distinguished_name.push(DnType::CommonName, "Millrace development CA");
        ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        ca.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        Ok(Self { issuer: CertifiedIssuer::self_signed(ca, KeyPair::generate()?)? })
    }

    fn pem(&self) -> String {
        self.issuer.pem()
    }

    /// PEM of a certificate for the usual names and these, and of its key.
    fn sign(&self, names: &[String]) -> Result<(String, String), rcgen::Error> {
        let usual = [DEVELOPMENT_NAME, "localhost", "127.0.0.1", "::1"].map(str::to_owned);
        let extra = names.iter().filter(|name| !usual.contains(name)).cloned();
        let all_names: Vec<String> = usual.iter().cloned().chain(extra).collect();
        let mut server = CertificateParams::new(all_names)?;
        server.distinguished_name.push(DnType::CommonName, "Millrace development server");
        server.use_authority_key_identifier_extension = true;
        server.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        server.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let key = KeyPair::generate()?;
        let certificate = server.signed_by(&key, &self.issuer)?;
        Ok((certificate.pem(), key.serialize_pem()))
    }
}

pub(super) fn with_server_alpn(tls: LoadedServerTls, protocols: &[String]) -> ServerConfig {
    let mut config = tls.0;
    config.alpn_protocols = alpn(protocols);
    config
}

pub(super) fn server_config(config: Arc<ServerConfig>) -> QuicServerConfig {
    QuicServerConfig::try_from(config).expect("`provider` has QUIC's initial cipher suite")
}

impl ServerTls {
    /// The same certificate and client CAs for TLS 1.2 and 1.3 over TCP.
    ///
    /// # Errors
    /// If a file cannot be read or used.
    pub fn tcp_config(&self) -> Result<ServerConfig, TlsError> {
        let provider = Arc::new(ring::default_provider());
        self.config(provider, rustls::DEFAULT_VERSIONS, self.client_auth())
    }

    /// Like [`tcp_config`](Self::tcp_config), but also accepts clients without a certificate. A certificate
    /// that is presented must verify.
    ///
    /// # Errors
    /// If a file cannot be read or used.
    pub fn tcp_config_with_optional_client_auth(&self) -> Result<ServerConfig, TlsError> {
        let provider = Arc::new(ring::default_provider());
        self.config(provider, rustls::DEFAULT_VERSIONS, ClientAuth::Optional)
    }

    /// What verifies the certificates of peers; `None` if they are not asked for one.
    ///
    /// # Errors
    /// If a file cannot be read or used.
    pub fn peer_verifier(&self) -> Result<Option<Arc<dyn ClientCertVerifier>>, TlsError> {
        client_verifier(self, self.client_auth())
    }

    const fn client_auth(&self) -> ClientAuth {
        if self.client_ca.is_some() { ClientAuth::Required } else { ClientAuth::Optional }
    }

    fn config(
        &self,
        provider: Arc<CryptoProvider>,
        versions: &[&'static rustls::SupportedProtocolVersion],
        client_auth: ClientAuth,
    ) -> Result<ServerConfig, TlsError> {
        let builder = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(versions)
            .map_err(|error| self.unusable(&error))?;
        let builder = match client_verifier(self, client_auth)? {
            None => builder.with_no_client_auth(),
            Some(verifier) => builder.with_client_cert_verifier(verifier),
        };
        let mut config = builder
            .with_single_cert(certificates(&self.identity.certificate)?, key(&self.identity.key)?)
            .map_err(|error| self.unusable(&error))?;
        // A resumed session would skip the verification of a certificate that has expired since.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    fn unusable(&self, why: &impl ToString) -> TlsError {
        TlsError::Unusable { path: self.identity.certificate.clone(), why: why.to_string() }
    }
}

/// Whose certificates are taken. Who needs none may come without, where only nodes have them.
fn client_verifier(
    tls: &ServerTls,
    client_auth: ClientAuth,
) -> Result<Option<Arc<dyn ClientCertVerifier>>, TlsError> {
    let cas =
        Vec::from_iter([&tls.client_ca, &tls.node_ca].into_iter().flatten().map(PathBuf::as_path));
    if cas.is_empty() {
        return Ok(None);
    }
    let verifier = trust::of_clients(&cas, client_auth)?;
    Ok(Some(Arc::new(OrItself::new(&tls.identity.certificate, verifier)?)))
}

pub(super) fn with_client_alpn(tls: LoadedClientTls, protocols: &[String]) -> ClientConfig {
    let mut config = tls.0;
    config.alpn_protocols = alpn(protocols);
    config
}

pub(super) fn client_config(tls: LoadedClientTls, protocols: &[String]) -> QuicClientConfig {
    let config = with_client_alpn(tls, protocols);
    QuicClientConfig::try_from(config).expect("`provider` has QUIC's initial cipher suite")
}

impl ClientTls {
    fn config(&self) -> Result<ClientConfig, TlsError> {
        let path = self.identity.as_ref().map_or(&self.ca, |identity| &identity.certificate);
        let unusable = |why: String| TlsError::Unusable { path: path.clone(), why };
        let builder = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(|error| unusable(error.to_string()))?;
        let builder = if self.is_pinned {
            builder.dangerous().with_custom_certificate_verifier(Arc::new(Pinned::new(&self.ca)?))
        } else {
            builder.with_webpki_verifier(trust::of_servers(&self.ca)?)
        };
        match &self.identity {
            None => Ok(builder.with_no_client_auth()),
            Some(identity) => builder
                .with_client_auth_cert(certificates(path)?, key(&identity.key)?)
                .map_err(|error| unusable(error.to_string())),
        }
    }
}

fn alpn(protocols: &[String]) -> Vec<Vec<u8>> {
    let names = protocols.iter().map(String::as_str).chain([PROTOCOL_PROBE]);
    names.map(|name| name.as_bytes().to_vec()).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_second_start_keeps_the_certificate_and_only_the_owner_reads_the_key() {
        let temp = tempfile::tempdir().unwrap();
        let directory = temp.path().join("tls");
        let first = Development::open(&directory, &["10.1.2.3".to_owned()]).unwrap();
        let before = fs::read(directory.join(CERTIFICATE_FILE)).unwrap();
        let second = Development::open(&directory, &[]).unwrap();
        assert_eq!(first, second);
        assert_eq!(before, fs::read(directory.join(CERTIFICATE_FILE)).unwrap());
        let mode = fs::metadata(directory.join(KEY_FILE)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        assert_eq!(fs::read_dir(temp.path()).unwrap().count(), 1, "nothing is left beside it");
        LoadedServerTls::load(&first.server()).unwrap();
        LoadedClientTls::load(&first.client()).unwrap();
    }

    #[test]
    fn a_loser_of_the_race_uses_the_winners_files() {
        let temp = tempfile::tempdir().unwrap();
        let directory = temp.path().join("tls");
        make(&directory, &[]).unwrap();
        let winner = fs::read(directory.join(CA_FILE)).unwrap();
        make(&directory, &[]).unwrap();
        assert_eq!(winner, fs::read(directory.join(CA_FILE)).unwrap());
    }

    #[test]
    fn a_directory_that_lacks_a_file_is_not_overwritten() {
        let temp = tempfile::tempdir().unwrap();
        let directory = temp.path().join("tls");
        Development::open(&directory, &[]).unwrap();
        fs::remove_file(directory.join(KEY_FILE)).unwrap();
        let error = Development::open(&directory, &[]).unwrap_err();
        assert!(error.to_string().contains(KEY_FILE), "{error}");
    }

    #[test]
    fn errors_name_the_file() {
        let temp = tempfile::tempdir().unwrap();
        let directory = temp.path().join("tls");
        let development = Development::open(&directory, &[]).unwrap();
        let empty = temp.path().join("empty.pem");
        fs::write(&empty, "").unwrap();

        let tls = ClientTls { ca: empty, ..development.client() };
        let error = LoadedClientTls::load(&tls).err().unwrap();
        assert!(error.to_string().contains("empty.pem"), "{error}");

        let mut tls = development.server();
        tls.identity.key = temp.path().join("no.key");
        let error = LoadedServerTls::load(&tls).err().unwrap();
        assert!(
            matches!(&error, TlsError::Pem { path, .. } if path.ends_with("no.key")),
            "{error}"
        );
    }
}
