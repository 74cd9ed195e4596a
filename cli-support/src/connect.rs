//! Reaching a cluster from the command line.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::Args;
use client::face::{Client, ConnectOptions};
use common::StreamId;
use common::quic::tls::{ClientTls, DEVELOPMENT_NAME, Development, Identity};
use serde::Deserialize;
use serde_json::Value;
use tokio::runtime::{Builder, LocalOptions};
use tokio::time::sleep;

use crate::exit::{Exit, Failure};
use crate::layout::{ADDRESS_FILE, DEFINITION_FILE, development_tls};
use crate::toml_file;

/// How often the files of a starting node are checked.
const START_POLL: Duration = Duration::from_millis(20);

/// Connection options.
#[derive(Args, Clone, Debug, Default)]
pub struct ConnectArgs {
    /// Bootstrap nodes, comma-separated `host:port`; overrides the addresses in --dir.
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', env = "MILLRACE_CONNECT")]
    pub connect: Vec<String>,
    /// Reads the addresses and CA from the directory of a local node or `cluster start-local`.
    #[arg(long, value_name = "DIR", env = "MILLRACE_DIR")]
    pub dir: Option<PathBuf>,
    /// CA that signed the nodes' certificates (PEM).
    #[arg(long, value_name = "FILE", env = "MILLRACE_TLS_CA")]
    pub tls_ca: Option<PathBuf>,
    /// Client certificate for mutual TLS (PEM).
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    pub tls_cert: Option<PathBuf>,
    /// Private key for --tls-cert (PEM).
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    pub tls_key: Option<PathBuf>,
    /// Name expected in the nodes' certificates (default: the host name).
    #[arg(long, value_name = "NAME")]
    pub tls_name: Option<String>,
    /// Seconds to wait for a node to start and respond.
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    pub connect_seconds: u64,
}

impl ConnectArgs {
    /// The node that runs on this directory.
    #[must_use]
    pub fn local(directory: &Path) -> Self {
        Self { dir: Some(directory.to_owned()), connect_seconds: 10, ..Self::default() }
    }

    fn addresses(&self) -> Result<Vec<String>> {
        if !self.connect.is_empty() {
            return Ok(self.connect.clone());
        }
        let Some(directory) = &self.dir else {
            let what = "no cluster given: use --connect HOST:PORT or --dir DIR";
            return Err(Failure::usage(what).into());
        };
        if let Some(definition) = local_definition(directory)? {
            return Ok(definition.nodes.into_iter().map(|node| node.address).collect());
        }
        let file = directory.join(ADDRESS_FILE);
        let cause = match std::fs::read_to_string(&file) {
            Ok(address) if !address.is_empty() => return Ok(vec![address.trim().to_owned()]),
            Ok(_) => "the file is empty".to_owned(),
            Err(error) => error.to_string(),
        };
        let what = format!(
            "no node serves on {} after --connect-seconds ({}): {}: {cause}",
            directory.display(),
            self.connect_seconds,
            file.display()
        );
        Err(Failure::unavailable(what).into())
    }

    fn tls(&self) -> Result<ClientTls> {
        let development = |directory: &PathBuf| {
            let directory = development_tls(directory);
            // Looking must not make one.
            directory.exists().then(|| Development::open(&directory, &[])).transpose()
        };
        let mut tls = match (&self.tls_ca, &self.dir) {
            (Some(ca), _) => ClientTls {
                ca: ca.clone(),
                identity: None,
                server_name: is_development(ca).then(|| DEVELOPMENT_NAME.to_owned()),
                is_pinned: false,
            },
            (None, Some(directory)) if local_definition(directory)?.is_some() => {
                development_of_cluster(directory)
            }
            (None, Some(directory)) => development(directory)?
                .with_context(|| format!("no certificate in {}", directory.display()))?
                .client(),
            (None, None) => {
                return Err(Failure::usage(
                    "no CA certificate given: use --tls-ca FILE or --dir DIR",
                )
                .into());
            }
        };
        if let (Some(certificate), Some(key)) = (&self.tls_cert, &self.tls_key) {
            tls.identity = Some(Identity { certificate: certificate.clone(), key: key.clone() });
        }
        if self.tls_name.is_some() {
            tls.server_name.clone_from(&self.tls_name);
        }
        Ok(tls)
    }

    /// Connects.
    ///
    /// # Errors
    /// When it is not said where, or nobody answers.
    pub async fn open(&self) -> Result<Client> {
        self.open_when_started(true).await
    }

    /// Connects to the nodes that were named and to no others.
    ///
    /// # Errors
    /// When it is not said where, or nobody answers.
    pub async fn open_named(&self) -> Result<Client> {
        self.open_when_started(false).await
    }

    async fn open_when_started(&self, discover: bool) -> Result<Client> {
        let began = Instant::now();
        let left = || Duration::from_secs(self.connect_seconds).saturating_sub(began.elapsed());
        loop {
            while self.lacks_files() && !left().is_zero() {
                sleep(START_POLL).await;
            }
            let addresses = self.addresses()?;
            let mut options = self.options(left())?;
            options.discover = discover;
            // A killed node leaves its address behind, and may restart on another port.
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

    /// Whether a file is missing that a starting node would create.
    fn lacks_files(&self) -> bool {
        let is_pending = |error: anyhow::Error| {
            error.downcast_ref::<Failure>().is_some_and(|failure| failure.exit == Exit::Unavailable)
        };
        match (self.addresses(), &self.tls_ca, &self.dir) {
            (Err(error), ..) => is_pending(error),
            (Ok(_), Some(ca), _) => !ca.exists(),
            (Ok(_), None, Some(directory)) => !development_tls(directory).exists(),
            (Ok(_), None, None) => false,
        }
    }

    /// Connects to the node at this address and to no other.
    ///
    /// # Errors
    /// When it does not answer in time.
    pub async fn open_only(&self, address: &str, patience: Duration) -> Result<Client> {
        let mut options = self.options(patience)?;
        options.discover = false;
        Ok(Client::connect([address], options).await?)
    }

    /// How the node at `address` stands, whatever the others say.
    pub async fn status_of(&self, address: &str, patience: Duration) -> Result<Value> {
        let client = self.open_only(address, patience).await?;
        let status = serde_json::from_str(&client.status().await?)?;
        client.close().await;
        Ok(status)
    }

    fn options(&self, patience: Duration) -> Result<ConnectOptions> {
        let mut options = ConnectOptions::new(PathBuf::new());
        options.tls = self.tls()?;
        options.connect_timeout = patience;
        Ok(options)
    }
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

fn local_definition(directory: &Path) -> Result<Option<LocalCluster>> {
    let file = directory.join(DEFINITION_FILE);
    if !file.exists() {
        return Ok(None);
    }
    let path = file.display();
    let text = toml_file::read(&file)
        .map_err(|error| Failure::usage(format!("cluster_file: {path}: {error}")))?;
    let cluster = toml_file::parse(&text)
        .map_err(|error| Failure::usage(format!("cluster_syntax: {path}: {error}")))?;
    Ok(Some(cluster))
}

/// Whom the clients of a local cluster trust.
fn development_of_cluster(directory: &Path) -> ClientTls {
    let ca = development_tls(directory).join("ca.pem");
    let server_name = Some(DEVELOPMENT_NAME.to_owned());
    ClientTls { ca, identity: None, server_name, is_pinned: false }
}

/// Whether a CA file lies in a directory of a development certificate, whose names are not real ones.
pub fn is_development(ca: &Path) -> bool {
    ca.file_name().is_some_and(|name| name == "ca.pem")
        && ca.parent().is_some_and(|parent| {
            parent.join("server.key").exists() || parent.join("node-1.key").exists()
        })
}

/// The stream of a name, or of an id written `s17`.
///
/// # Errors
/// [`common::Code::UnknownStream`] when there is none.
pub async fn find_stream(client: &Client, name: &str) -> Result<StreamId> {
    if let Some(id) = name.strip_prefix('s').and_then(|id| id.parse().ok()) {
        return Ok(StreamId(id));
    }
    match client.find_stream(name).await? {
        Some(stream) => Ok(stream),
        None => {
            let detail = format!("no stream is named {name:?}");
            Err(client::Error::new(common::Code::UnknownStream, detail).into())
        }
    }
}

/// Runs a verb that talks to a cluster. It may spawn tasks that stay on this thread.
///
/// # Errors
/// The verb's own.
pub fn block_on<T>(run: impl Future<Output = Result<T>>) -> Result<T> {
    let mut runtime = Builder::new_current_thread();
    runtime.enable_all().build_local(LocalOptions::default())?.block_on(run)
}
