//! Reloads a running node's files on SIGHUP. Only connections whose credentials have ended are closed.
//!
//! ```text
//!  SIGHUP --> a thread reads and checks the files --Loaded--> the node's loop swaps the results in
//! ```
//!
//! The TLS files change together or not at all. Every other part is independent, so that a bad certificate
//! does not hold up the removal of a user.

use std::sync::Arc;

use anyhow::{Context, Result, anyhow, ensure};
use common::transport::tls::{
    self, ClientTls, LoadedClientTls, LoadedServerTls, ServerTls, SharedClientTls, Voucher,
};
use kafka_listener::Users;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot, watch};

use super::config::Config;
use super::expiry::{self, Expiry};
use super::service::ListenerTls;
use crate::access::{Access, Verifier};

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
}

#[derive(Clone)]
struct TlsFiles {
    accepting: ServerTls,
    dialing: ClientTls,
    /// The name under which peers know this node.
    tls_name: Option<String>,
    access: Option<Access>,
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
        let dialing = SharedClientTls::open(dialing)?;
        let (sender, results) = mpsc::channel(1);
        tokio::spawn(load_on_hangups(options.reload.clone(), files, sender));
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

async fn load_on_hangups(options: ReloadOptions, files: TlsFiles, results: mpsc::Sender<Loaded>) {
    let Some(Hangups(mut hangups)) = options.hangups.clone() else { return };
    while hangups.changed().await.is_ok() {
        let (options, files, (sender, loaded)) =
            (options.clone(), files.clone(), oneshot::channel());
        // Not `spawn_blocking`: a read that hangs would keep the runtime from shutting down.
        let started = std::thread::Builder::new().name("reload".to_owned()).spawn(move || {
            let _stopped = sender.send(Loaded {
                tls: files.load(),
                kafka_users: options.kafka_users.map(|load| load()),
                others: options.others.iter().map(|(part, load)| (*part, load())).collect(),
            });
        });
        let loaded = loaded.await.unwrap_or_else(|_| {
            let error = started.err().map_or(anyhow!("the reload thread panicked"), Into::into);
            Loaded { tls: Err(error), kafka_users: None, others: Vec::new() }
        });
        if results.send(loaded).await.is_err() {
            return;
        }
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
