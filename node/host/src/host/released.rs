//! The released host and its options, as adapters of [`Shell`] and [`Config`].

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Result;
use common::internal::FeatureLevel;
use common::transport::tls::ServerTls;
use common::{Halt, Knobs};
use futures_util::future::LocalBoxFuture;
use logserver::driver::Options as DriverOptions;

use super::internal::{Config, HttpOptions, Shell};
use super::{
    ApiOptions, ArchiveOptions, GatewayOptions, NetworkOptions, Place, Rejoin, ReloadOptions,
};
use crate::access::Access;
use crate::register::RegisterOptions;

/// How to run a node.
#[derive(Clone, Debug)]
pub struct HostOptions {
    /// Where everything is kept.
    pub directory: PathBuf,
    /// Where clients connect; port 0 picks one.
    pub listen: SocketAddr,
    /// Limits and intervals.
    pub knobs: Knobs,
    /// The log disk.
    pub disk: DriverOptions,
    /// How long the loop looks for work before it sleeps, if it did not have to wait for much longer the last
    /// time: to be woken takes a good part of a flush. Zero: it sleeps at once.
    pub idle_poll: Duration,
    /// A real certificate; a development one is made when there is none.
    pub tls: Option<ServerTls>,
    /// Names and addresses that a development certificate also holds.
    pub names: Vec<String>,
    /// Where the cluster's register is; a node that has joined never asks it.
    pub register: Option<RegisterOptions>,
    /// Where health and metrics are served, if anywhere.
    pub http: Option<SocketAddr>,
    /// Between two passes over all cursors and policies; zero for none at all.
    pub retention_pass: Duration,
    /// The cluster that it is a node of; alone without one. Its certificate is in `tls` or in the definition.
    pub place: Option<Place>,
}

/// The further options of [`Host::open_with`].
#[derive(Clone, Default)]
#[doc(hidden)]
pub struct ServeOptions {
    /// Serves HTTP over TLS, with the node's certificate.
    pub http_tls: bool,
    /// Shows records to everyone who reaches the HTTP listener.
    pub http_records: bool,
    pub reload: ReloadOptions,
    /// Without it, every client may do everything.
    pub access: Option<Access>,
    pub network: NetworkOptions,
    pub archive: Option<ArchiveOptions>,
}

/// A node with its hardware, open but not running yet.
pub struct Host {
    /// The mutex keeps the type `Sync`.
    shell: Mutex<Shell>,
}

impl Host {
    /// Opens the directory, the disk, the register and the socket. Needs a running tokio runtime.
    ///
    /// # Errors
    /// What can't be opened, and why.
    pub fn open(options: &HostOptions) -> Result<Self> {
        Self::open_with(options, &ServeOptions::default())
    }

    #[doc(hidden)]
    pub fn open_with(options: &HostOptions, serve: &ServeOptions) -> Result<Self> {
        Ok(Self { shell: Shell::open(&config(options, serve))?.into() })
    }

    /// Returns the advertised address.
    pub fn bind_gateway(&mut self, gateway: GatewayOptions, host: &HostOptions) -> Result<String> {
        self.shell().bind_gateway(gateway, &config(host, &ServeOptions::default()))
    }

    /// Returns the bound address.
    #[doc(hidden)]
    pub fn start_api(&mut self, options: ApiOptions) -> Result<SocketAddr> {
        self.shell().start_api(options)
    }

    /// Where clients connect: as the cluster's definition has it, or the socket's address.
    ///
    /// # Errors
    /// When the system does not say.
    pub fn address(&self) -> std::io::Result<String> {
        self.shell().address()
    }

    /// Where HTTP is served.
    #[must_use]
    pub fn http_address(&self) -> Option<SocketAddr> {
        self.shell().listeners().http
    }

    #[doc(hidden)]
    pub fn has_http_tls(&self) -> bool {
        self.shell().listeners().has_http_tls
    }

    /// What the log disk runs on, for people.
    #[must_use]
    pub fn disk_info(&self) -> String {
        self.shell().disk_info()
    }

    /// Runs until the node halts. `stop` asks for an end in good order; the halt's reason is then `stopped`.
    /// `serving` is called once, when the first epoch serves.
    pub async fn run(mut self, stop: impl Future<Output = ()>, serving: impl FnOnce(&str)) -> Halt {
        self.shell_mut().run_loop(stop, serving).await
    }

    /// Like [`Host::run`], but the directory stays locked afterwards.
    #[doc(hidden)]
    pub fn run_until_halt<'a>(
        &'a mut self,
        stop: LocalBoxFuture<'a, ()>,
        serving: Box<dyn FnOnce(&str) + 'a>,
    ) -> LocalBoxFuture<'a, Halt> {
        self.shell_mut().run(stop, serving)
    }

    /// Asks the peers, and raises the stored incarnation unless this process is a duplicate. The node must
    /// have halted; it still holds the directory's lock.
    pub async fn prepare_rejoin(&self, options: &HostOptions) -> Result<Rejoin> {
        let refused = self.shell().refused_node();
        refused.prepare_rejoin(&config(options, &ServeOptions::default())).await
    }

    fn shell(&self) -> MutexGuard<'_, Shell> {
        self.shell.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn shell_mut(&mut self) -> &mut Shell {
        self.shell.get_mut().unwrap_or_else(PoisonError::into_inner)
    }
}

fn config(options: &HostOptions, serve: &ServeOptions) -> Config {
    let http = |listen| HttpOptions {
        listen,
        uses_tls: serve.http_tls,
        shows_records: serve.http_records,
    };
    Config {
        directory: options.directory.clone(),
        listen: options.listen,
        knobs: options.knobs.clone(),
        disk: options.disk.clone(),
        idle_poll: options.idle_poll,
        tls: options.tls.clone(),
        names: options.names.clone(),
        register: options.register.clone(),
        retention_pass: options.retention_pass,
        place: options.place.clone(),
        reload: serve.reload.clone(),
        access: serve.access.clone(),
        network: serve.network,
        archive: serve.archive.clone(),
        http: options.http.map(http),
        watched_files: Vec::new(),
        kafka: None,
        kafka_takes_either: false,
        register_password_file: None,
        feature_level_max: FeatureLevel::CURRENT,
        api: None,
    }
}

/// Released programs may rely on these traits.
const _: fn(Host, &HostOptions) = |host, options| {
    fn is_send(_: impl Send) {}
    is_send(&host);
    is_send(host.prepare_rejoin(options));
    is_send(host.run(async {}, |_| {}));
};
