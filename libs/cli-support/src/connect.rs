//! Reaching a cluster from the command line.

use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use client::async_client::Client;
pub use client::discovery::is_development;
use client::discovery::{Location, LocationError};
use common::transport::tls::Identity;
use serde_json::Value;
use tokio::runtime::{Builder, LocalOptions};

use crate::exit::Failure;
pub use crate::stream_argument::find_stream;

/// Connection options.
#[derive(Args, Clone, Debug, Default)]
pub struct ConnectArgs {
    /// Bootstrap nodes, comma-separated `host:port`; overrides the addresses in --dir. The prefix `tcp://` or
    /// `quic://` selects one transport.
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', env = "MILLRACE_CONNECT")]
    pub connect: Vec<String>,
    /// Reads the addresses and certificates from the directory of a local node, of `cluster start-local`, of
    /// `cluster init`, or of a client from `certificate client`.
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
        let timeout = Duration::from_secs(self.connect_seconds);
        let connected =
            self.location().connect(timeout, |options| options.discover = discover).await;
        connected.map_err(|error| self.explain(error))
    }

    /// Connects to the node at this address and to no other.
    ///
    /// # Errors
    /// When it does not answer in time.
    pub async fn open_only(&self, address: &str, patience: Duration) -> Result<Client> {
        let mut options = self.location().options(patience).map_err(|error| self.explain(error))?;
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

    fn location(&self) -> Location {
        let identity = self.tls_cert.clone().zip(self.tls_key.clone());
        Location {
            addresses: self.connect.clone(),
            directory: self.dir.clone(),
            ca: self.tls_ca.clone(),
            identity: identity.map(|(certificate, key)| Identity { certificate, key }),
            server_name: self.tls_name.clone(),
        }
    }

    /// Adds the exit code and the option to change.
    fn explain(&self, error: LocationError) -> anyhow::Error {
        let failure = match error {
            LocationError::NoAddress => {
                Failure::usage(format!("{error}: use --connect HOST:PORT or --dir DIR"))
            }
            LocationError::NoCa => {
                Failure::usage(format!("{error}: use --tls-ca FILE or --dir DIR"))
            }
            LocationError::Definition(what) => Failure::usage(what),
            LocationError::NotServing(directory, cause) => Failure::unavailable(format!(
                "no node serves on {} after --connect-seconds ({}): {cause}",
                directory.display(),
                self.connect_seconds
            )),
            LocationError::Connect(error) => return error.into(),
            error => return error.into(),
        };
        failure.into()
    }
}

/// Runs a verb that talks to a cluster. It may spawn tasks that stay on this thread.
///
/// # Errors
/// The verb's own.
pub fn block_on<T>(run: impl Future<Output = Result<T>>) -> Result<T> {
    let run = Box::pin(run);
    let mut result = None;
    block_on_boxed(Box::pin(async { result = Some(run.await) }))?;
    result.expect("the future has ended")
}

/// Not generic, so the runtime is compiled once for all commands.
fn block_on_boxed(run: Pin<Box<dyn Future<Output = ()> + '_>>) -> Result<()> {
    Builder::new_current_thread().enable_all().build_local(LocalOptions::default())?.block_on(run);
    Ok(())
}
