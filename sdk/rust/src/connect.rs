//! Connects to a real cluster, on tokio.

use core::time::Duration;
use std::path::PathBuf;

use client::discovery::{Location, LocationError};
use client::{Client, ConnectError};
use common::Code;
use common::transport::tls::Identity;
use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::{Clock, Database, Error, Limits, Result};

/// Where a cluster is, and how to connect to it.
///
/// ```
/// use std::time::Duration;
/// use millrace_client::Config;
///
/// let mut config = Config::new(["log-1:7400", "log-2:7400"], "ca.pem").identity("app.pem", "app.key");
/// config.limits.timeout = Duration::from_secs(5);
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct Config {
    /// The limits of the connection.
    pub limits: Limits,
    /// How long [`Database::connect`] waits for a node. Default: 10 s.
    pub connect_timeout: Duration,
    location: Location,
}

impl Config {
    /// Some of a cluster's nodes (`host:port`), and the CA that signed their certificates (a PEM file).
    pub fn new(addresses: impl IntoIterator<Item: Into<String>>, ca: impl Into<PathBuf>) -> Self {
        let addresses = addresses.into_iter().map(Into::into).collect();
        Self::at(Location { addresses, ca: Some(ca.into()), ..Location::default() })
    }

    /// The node or local cluster that runs on this directory.
    pub fn local(directory: impl Into<PathBuf>) -> Self {
        Self::at(Location { directory: Some(directory.into()), ..Location::default() })
    }

    /// A client certificate and its key (PEM files), for mutual TLS.
    pub fn identity(mut self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.location.identity =
            Some(Identity { certificate: certificate.into(), key: key.into() });
        self
    }

    /// The name expected in the nodes' certificates, if it is not the host name.
    pub fn server_name(mut self, name: impl Into<String>) -> Self {
        self.location.server_name = Some(name.into());
        self
    }

    fn at(location: Location) -> Self {
        Self { limits: Limits::default(), connect_timeout: Duration::from_secs(10), location }
    }
}

impl Database {
    /// Connects. The connection is a task of the current tokio runtime, and ends with the last clone.
    pub async fn connect(config: Config) -> Result<Self> {
        let client =
            config.location.connect(config.connect_timeout, |_| {}).await.map_err(|error| {
                let code = match error {
                    LocationError::NotServing(..)
                    | LocationError::Connect(ConnectError::Unreachable(_)) => Code::TimedOut,
                    _ => Code::BadConfig,
                };
                Error::new(code, error.to_string())
            })?;
        Self::on_client(client, config.limits).await
    }

    /// A database on a connection of the low-level client.
    #[doc(hidden)]
    pub async fn on_client(client: Client, limits: Limits) -> Result<Self> {
        let session = client.handle().clone();
        let clock =
            TokioClock { runtime: Handle::current(), started: Instant::now(), _client: client };
        Self::on_session(session, clock, limits).await
    }
}

struct TokioClock {
    runtime: Handle,
    started: Instant,
    /// Keeps the connection open for as long as the database lives.
    _client: Client,
}

impl Clock for TokioClock {
    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let _entered = self.runtime.enter();
        Box::pin(tokio::time::sleep(duration))
    }
}
