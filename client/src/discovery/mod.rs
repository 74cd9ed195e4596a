//! Finds a cluster's addresses and CA, given explicitly or by the directory of a client, or of a local
//! node or cluster.

pub mod layout;
pub mod toml_file;

use core::time::Duration;
use std::path::{Path, PathBuf};

use common::transport::tls::{ClientTls, DEVELOPMENT_NAME, Development, Identity, TlsError};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use self::layout::{ADDRESS_FILE, CLIENT_FILE, DEFINITION_FILE, development_tls};
use crate::async_client::{Client, ConnectError, ConnectOptions};

/// How often the files of a starting node are checked.
const START_POLL: Duration = Duration::from_millis(20);

/// Where a cluster is. Explicit addresses and an explicit CA override those of the directory.
#[derive(Clone, Debug, Default)]
pub struct Location {
    /// Bootstrap nodes, as `host:port`.
    pub addresses: Vec<String>,
    /// The directory of a local node or cluster, or one with a `millrace-client.toml`.
    pub directory: Option<PathBuf>,
    /// The CA that signed the nodes' certificates (PEM).
    pub ca: Option<PathBuf>,
    /// The client's certificate and key.
    pub identity: Option<Identity>,
    /// The name expected in the nodes' certificates, if it is not the host name.
    pub server_name: Option<String>,
}

/// Why a [`Location`] gave no connection.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LocationError {
    /// There is neither an address nor a directory.
    #[error("no cluster given")]
    NoAddress,
    /// There is neither a CA nor a directory.
    #[error("no CA certificate given")]
    NoCa,
    /// The directory has no address file, for this reason.
    #[error("no node serves on {dir}: {1}", dir = .0.display())]
    NotServing(PathBuf, String),
    /// The directory has no development certificate.
    #[error("no certificate in {}", .0.display())]
    NoCertificate(PathBuf),
    /// The local cluster's configuration is unreadable.
    #[error("{0}")]
    Definition(String),
    /// The development certificate is unreadable.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// Connecting failed.
    #[error(transparent)]
    Connect(#[from] ConnectError),
}

impl Location {
    /// Connects, and waits up to `timeout` for a node that is starting. `adjust` may change the options.
    pub async fn connect(
        &self,
        timeout: Duration,
        adjust: impl Fn(&mut ConnectOptions),
    ) -> Result<Client, LocationError> {
        let began = Instant::now();
        let left = || timeout.saturating_sub(began.elapsed());
        loop {
            while self.lacks_files() && !left().is_zero() {
                sleep(START_POLL).await;
            }
            let addresses = self.addresses()?;
            let mut options = self.options(left())?;
            adjust(&mut options);
            // A killed node leaves a stale address file, and may restart on another port.
            let moved = async {
                while self.addresses().is_ok_and(|current| current == addresses) {
                    sleep(START_POLL).await;
                }
            };
            tokio::select! {
                biased;
                client = Client::connect(addresses.clone(), options) => return Ok(client?),
                () = moved => {}
            }
        }
    }

    /// The default options, with this location's certificates.
    pub fn options(&self, connect_timeout: Duration) -> Result<ConnectOptions, LocationError> {
        let mut tls = self.trust()?;
        tls.identity = self.identity.clone().or(tls.identity);
        tls.server_name = self.server_name.clone().or(tls.server_name);
        Ok(ConnectOptions { tls, connect_timeout, ..ConnectOptions::new(PathBuf::new()) })
    }

    fn addresses(&self) -> Result<Vec<String>, LocationError> {
        if !self.addresses.is_empty() {
            return Ok(self.addresses.clone());
        }
        let directory = self.directory.as_ref().ok_or(LocationError::NoAddress)?;
        if let Some(client) = client_file(directory)? {
            return Ok(client.connect);
        }
        if let Some(definition) = local_definition(directory)? {
            return Ok(definition.nodes.into_iter().map(|node| node.address).collect());
        }
        let file = directory.join(ADDRESS_FILE);
        let cause = match std::fs::read_to_string(&file) {
            Ok(address) if !address.is_empty() => return Ok(vec![address.trim().to_owned()]),
            Ok(_) => "the file is empty".to_owned(),
            Err(error) => error.to_string(),
        };
        Err(LocationError::NotServing(directory.clone(), format!("{}: {cause}", file.display())))
    }

    fn trust(&self) -> Result<ClientTls, LocationError> {
        if let Some(directory) = &self.directory
            && let Some(client) = client_file(directory)?
        {
            let identity = Identity {
                certificate: directory.join(client.tls_cert),
                key: directory.join(client.tls_key),
            };
            return Ok(ClientTls {
                ca: self.ca.clone().unwrap_or_else(|| directory.join(client.tls_ca)),
                identity: Some(identity),
                server_name: client.tls_name,
                is_pinned: false,
            });
        }
        let (ca, is_development) = match (&self.ca, &self.directory) {
            (Some(ca), _) => (ca.clone(), is_development(ca)),
            (None, Some(directory)) if local_definition(directory)?.is_some() => {
                (development_tls(directory).join("ca.pem"), true)
            }
            // Opening a missing certificate would create it.
            (None, Some(directory)) if development_tls(directory).exists() => {
                return Ok(Development::open(&development_tls(directory), &[])?.client());
            }
            (None, Some(directory)) => return Err(LocationError::NoCertificate(directory.clone())),
            (None, None) => return Err(LocationError::NoCa),
        };
        let server_name = is_development.then(|| DEVELOPMENT_NAME.to_owned());
        Ok(ClientTls { ca, identity: None, server_name, is_pinned: false })
    }

    /// Whether a file is missing that a starting node would create.
    fn lacks_files(&self) -> bool {
        match (self.addresses(), &self.ca, &self.directory) {
            (Err(error), ..) => matches!(error, LocationError::NotServing(..)),
            (Ok(_), Some(ca), _) => !ca.exists(),
            (Ok(_), None, Some(directory)) => {
                !development_tls(directory).exists() && !directory.join(CLIENT_FILE).exists()
            }
            (Ok(_), None, None) => false,
        }
    }
}

/// Whether a CA file belongs to a development certificate, whose names are not host names.
#[must_use]
pub fn is_development(ca: &Path) -> bool {
    ca.file_name().is_some_and(|name| name == "ca.pem")
        && ca.parent().is_some_and(|parent| {
            parent.join("server.key").exists() || parent.join("node-1.key").exists()
        })
}

/// The part of a cluster's configuration that clients need. The nodes validate the rest.
#[derive(Deserialize)]
struct LocalCluster {
    nodes: Vec<LocalNode>,
}

#[derive(Deserialize)]
struct LocalNode {
    address: String,
}

/// The keys are named after the connection options. Paths are relative to the file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ClientFile {
    connect: Vec<String>,
    tls_ca: PathBuf,
    tls_cert: PathBuf,
    tls_key: PathBuf,
    tls_name: Option<String>,
}

fn client_file(directory: &Path) -> Result<Option<ClientFile>, LocationError> {
    read_if_present(&directory.join(CLIENT_FILE), "bad_config", "bad_config")
}

fn local_definition(directory: &Path) -> Result<Option<LocalCluster>, LocationError> {
    read_if_present(&directory.join(DEFINITION_FILE), "cluster_file", "cluster_syntax")
}

fn read_if_present<T: DeserializeOwned>(
    file: &Path,
    read_code: &'static str,
    syntax_code: &'static str,
) -> Result<Option<T>, LocationError> {
    if !file.exists() {
        return Ok(None);
    }
    let wrong =
        |code, cause| LocationError::Definition(format!("{code}: {}: {cause}", file.display()));
    let text = toml_file::read(file).map_err(|error| wrong(read_code, error.to_string()))?;
    toml_file::parse(&text).map(Some).map_err(|error| wrong(syntax_code, error))
}
