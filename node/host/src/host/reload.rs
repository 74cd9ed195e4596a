//! Reloads a running node's files when they change, and on SIGHUP. Only connections whose credentials have
//! ended are closed.
//!
//! ```text
//!  a thread reads and checks the files --Loaded--> the node's loop swaps the results in
//! ```
//!
//! The TLS files change together or not at all. Every other part is independent, so that a bad certificate
//! does not hold up the removal of a user.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use common::transport::tls::internal::FileVersions;
use common::transport::tls::{
    self, ClientTls, LoadedClientTls, LoadedServerTls, ServerTls, SharedClientTls, Voucher,
};
use kafka_listener::Users;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot, watch};

use super::config::Config;
use super::expiry::{self, Expiry};
use super::service::ListenerTls;
use super::settings::{self, Settings};
use crate::access::{Access, Verifier};

/// Changed files are read once they have stayed the same for this long, so that a copy can finish.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Refused TLS files are tried again after so many polls: a certificate may not have been valid yet.
const RETRY_POLLS: u32 = 30;

/// Reads a file again. It runs on its own thread and may block.
pub type Loader<T> = Arc<dyn Fn() -> Result<T> + Send + Sync>;

/// When a node reloads, and what besides its TLS files.
#[derive(Clone, Default)]
pub struct ReloadOptions {
    /// Without it the node never reloads.
    pub hangups: Option<Hangups>,
    /// Reads the SASL users again.
    pub kafka_users: Option<Loader<Users>>,
    /// Named parts that apply their own result, and keep their state on an error.
    pub others: Vec<(&'static str, Loader<()>)>,
}

/// The SIGHUPs of this process. One that arrives before the node runs is kept for it.
#[derive(Clone)]
pub struct Hangups(watch::Receiver<()>);

impl Hangups {
    /// From now on SIGHUP does not end the process.
    pub fn catch() -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
        let mut hangups = runtime.block_on(async { signal(SignalKind::hangup()) })?;
        let (sender, receiver) = watch::channel(());
        std::thread::Builder::new().name("signals".to_owned()).spawn(move || {
            while runtime.block_on(hangups.recv()).is_some() {
                sender.send_replace(());
            }
        })?;
        Ok(Self(receiver))
    }
}

/// The loop's side of reloading.
pub(super) struct Reloader {
    results: mpsc::Receiver<Loaded>,
    dialing: SharedClientTls,
    count: u64,
    /// Of the last reload.
    errors: Vec<String>,
}

/// What one reload has read.
pub(super) struct Loaded {
    pub(super) tls: Result<LoadedTls>,
    pub(super) kafka_users: Option<Result<Users>>,
    pub(super) others: Vec<(&'static str, Result<()>)>,
}

pub(super) struct LoadedTls {
    pub(super) accepting: LoadedServerTls,
    pub(super) dialing: LoadedClientTls,
    pub(super) voucher: Option<Voucher>,
    pub(super) listeners: ListenerTls,
    pub(super) verifier: Verifier,
    pub(super) expiries: Vec<Expiry>,
    pub(super) checksums: Settings,
}

#[derive(Clone)]
struct TlsFiles {
    accepting: ServerTls,
    dialing: ClientTls,
    /// The name under which peers know this node.
    tls_name: Option<String>,
    access: Option<Access>,
}

struct FileWatch {
    paths: Arc<[PathBuf]>,
    /// Just before the last reload.
    loaded: Option<FileVersions>,
}

impl Reloader {
    /// Call it before any endpoint is bound with `dialing`. Needs a running tokio runtime.
    pub(super) fn start(
        options: &Config,
        accepting: &ServerTls,
        dialing: &ClientTls,
    ) -> Result<Self> {
        let known = options.place.as_ref().and_then(|place| place.known(place.node));
        let files = TlsFiles {
            accepting: accepting.clone(),
            dialing: dialing.clone(),
            tls_name: known.map(|node| node.tls_name.clone()),
            access: options.access.clone(),
        };
        let ServerTls { identity, client_ca, node_ca } = accepting.clone();
        let paths =
            [identity.certificate, identity.key].into_iter().chain(client_ca).chain(node_ca);
        let others = options.watched_files.iter();
        let paths: Arc<[PathBuf]> =
            paths.chain(others.clone().map(|(path, _)| path.clone())).collect();
        let is_current =
            |_: &_| others.clone().all(|(path, read)| FileVersions::of([path]) == *read);
        let watch = FileWatch { loaded: Some(FileVersions::of(&*paths)).filter(is_current), paths };
        let dialing = SharedClientTls::open(dialing)?;
        let (sender, results) = mpsc::channel(1);
        tokio::spawn(load_on_changes(options.reload.clone(), files, watch, sender));
        Ok(Self { results, dialing, count: 0, errors: Vec::new() })
    }

    pub(super) async fn next(&mut self) -> Option<Loaded> {
        self.results.recv().await
    }

    pub(super) fn replace_dialing(&self, tls: LoadedClientTls) {
        self.dialing.replace(tls);
    }

    /// Logs the outcome of each part of a reload, and keeps the errors for the status.
    pub(super) fn record(&mut self, outcomes: Vec<(&str, Result<()>)>) {
        self.count += 1;
        self.errors.clear();
        for (part, outcome) in outcomes {
            match outcome {
                Ok(()) => tracing::info!(target: "millrace::events", part, "reloaded"),
                Err(error) => {
                    let error = format!("{part}: {error:#}");
                    tracing::warn!(code = "reload_failed", error, "keeping the previous settings");
                    self.errors.push(error);
                }
            }
        }
    }

    /// The `reload` object of the status.
    pub(super) fn report(&self) -> status::Reload {
        status::Reload { count: self.count, errors: self.errors.clone() }
    }
}

async fn load_on_changes(
    options: ReloadOptions,
    files: TlsFiles,
    mut watch: FileWatch,
    results: mpsc::Sender<Loaded>,
) {
    let Some(Hangups(mut hangups)) = options.hangups.clone() else { return };
    let mut is_refused = false;
    loop {
        tokio::select! {
            Ok(()) = hangups.changed() => {}
            () = watch.changed() => {}
            () = tokio::time::sleep(RETRY_POLLS * POLL_INTERVAL), if is_refused => {}
        }
        watch.loaded = watch.versions().await;
        let (options, files) = (options.clone(), files.clone());
        let loaded = on_thread(move || Loaded {
            tls: files.load(),
            kafka_users: options.kafka_users.map(|load| load()),
            others: options.others.iter().map(|(part, load)| (*part, load())).collect(),
        });
        let failed = |error| Loaded { tls: Err(error), kafka_users: None, others: Vec::new() };
        let loaded = loaded.await.unwrap_or_else(failed);
        is_refused = loaded.tls.is_err();
        if results.send(loaded).await.is_err() {
            return;
        }
    }
}

/// Not `spawn_blocking`: a read that hangs would keep the runtime from shutting down.
async fn on_thread<T: Send + 'static>(read: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    let (sender, result) = oneshot::channel();
    std::thread::Builder::new()
        .name("reload".to_owned())
        .spawn(move || drop(sender.send(read())))?;
    result.await.context("the reload thread panicked")
}

impl FileWatch {
    async fn changed(&self) {
        let mut last = None;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let now = self.versions().await;
            if now != self.loaded && now == last {
                return;
            }
            last = now;
        }
    }

    async fn versions(&self) -> Option<FileVersions> {
        let paths = self.paths.clone();
        on_thread(move || FileVersions::of(&*paths)).await.ok()
    }
}

impl TlsFiles {
    fn load(&self) -> Result<LoadedTls> {
        let path = &self.accepting.identity.certificate;
        let chain = tls::certificates(path)?;
        let loaded = LoadedTls {
            accepting: LoadedServerTls::load(&self.accepting)?,
            dialing: LoadedClientTls::load(&self.dialing)?,
            voucher: self.accepting.node_ca.as_deref().map(Voucher::open).transpose()?,
            listeners: ListenerTls {
                optional_client_auth: Arc::new(
                    self.accepting.tcp_config_with_optional_client_auth()?,
                ),
                strict: Arc::new(self.accepting.tcp_config()?),
            },
            verifier: Verifier::load(&self.accepting)?,
            expiries: expiry::of_node(&self.accepting),
            checksums: settings::of_authorities(&self.accepting)?,
        };
        let at_file = || path.display().to_string();
        // Each part above has read the file itself, and they must agree on the node's own certificate.
        ensure!(tls::certificates(path)? == chain, "{} changed while it was read", at_file());
        crate::validity::check_valid_now(&chain[0]).with_context(at_file)?;
        if let (Some(voucher), Some(name)) = (&loaded.voucher, &self.tls_name) {
            let vouched = voucher.vouch(&chain, name);
            vouched.map_err(|why| anyhow!("peers would refuse it: {why}")).with_context(at_file)?;
        }
        // Last, because it takes effect at once: principals must come from the CAs that the listeners use.
        self.access.as_ref().map(Access::reload_trust).transpose()?;
        Ok(loaded)
    }
}
