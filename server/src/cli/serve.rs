//! `millrace serve`: one node, alone or of a cluster, until it is told to stop.

mod api;
mod archive;
pub(super) mod config;
pub(super) mod ignored;
mod network;

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum};
use cli_support::layout::ADDRESS_FILE;
use cli_support::{toml_file, units};
use common::Halt;
use common::internal::{FeatureLevel, MemoryBudget};
use common::transport::tls::internal::FileVersions;
use common::transport::tls::{Identity, ServerTls};
use futures_util::FutureExt;
use logserver::driver::{Barrier, EngineKind, Options as DriverOptions};
use millrace_host::access::{Access, warn_if_open};
use millrace_host::small_file;
use serde_json::json;

use self::network::NetworkArgs;
pub(super) use self::network::bindable;
use super::connect::block_on;
use super::exit::{Exit, Failure};
use super::join::JoinArgs;
use super::kafka::KafkaArgs;
use super::output::{Output, complain};
use super::register::{EXAMPLES, RegisterArgs};
use crate::definition::{Definition, DefinitionError};
use crate::host::internal::{Config, HttpOptions, Listeners, Shell};
use crate::host::{GatewayOptions, Hangups, Loader, Place, Rejoin, ReloadOptions, belong_to};

/// The address file of a node that has stopped.
const OLD_ADDRESS_FILE: &str = "address.old";
/// Where a node listens that nobody has told.
const LISTEN: &str = "127.0.0.1:7070";
/// Restarts with a higher incarnation in one process, at most. One is enough if all peers respond.
const REJOINS_MAX: u32 = 3;

/// How the log disk is driven.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum EngineChoice {
    /// io_uring.
    Ring,
    /// Blocking reads and writes.
    Plain,
}

/// How a write becomes durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum BarrierChoice {
    /// fdatasync after the writes.
    Fdatasync,
    /// Writes with RWF_DSYNC.
    Dsync,
}

/// Runs a node.
#[derive(Args, Clone, Debug)]
#[command(after_help = format!("Examples:\n  millrace serve --dir ./data --listen 127.0.0.1:7070\n\
    \x20 millrace serve --config /etc/millrace/millrace.toml\n\
    \x20 millrace serve --cluster cluster.toml --node 2 --dir ./node-2\n\
    \x20 millrace serve --join 10.0.0.1:7070 --dir ./node --listen 10.0.0.9:7070 --tls-ca ca.pem \
    --tls-cert node.pem --tls-key node.key\n\
    {EXAMPLES}\n\n\
    An option such as --quota-bytes can also be set by the variable MILLRACE_SERVE_QUOTA_BYTES, or by\n\
    quota_bytes in the --config file. A flag overrides the variable, which overrides the file.\n\n\
    Prints one line once it is serving, and shuts down gracefully on SIGTERM or SIGINT.\n\
    Reloads certificates, Kafka users and the policy when their files change, and on SIGHUP."))]
#[command(group(clap::ArgGroup::new("member").args(["node", "join"])))]
pub(crate) struct ServeArgs {
    /// Data directory; created if missing.
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: PathBuf,
    /// Cluster configuration file (TOML). With --join, it lets this node lead.
    #[arg(long, value_name = "FILE", requires = "member")]
    pub(crate) cluster: Option<PathBuf>,
    /// This node's id in the --cluster file.
    #[arg(long, value_name = "ID", requires = "cluster")]
    pub(crate) node: Option<u64>,
    /// Address for clients and nodes, on UDP and TCP; port 0 picks a free one (default: the address in
    /// --cluster, or 127.0.0.1:7070).
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) listen: Option<SocketAddr>,
    /// TOML file with any of these options and a `[knobs]` table; its paths are relative to it.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Sets a knob, overriding --config; see `millrace knobs`.
    #[arg(long = "knob", value_name = "NAME=VALUE", value_parser = parse_knob)]
    pub(crate) knobs: Vec<(String, u64)>,
    /// Keeps the cluster's feature level from rising above this one, so that a downgrade stays possible.
    /// Level 4 is that of release 0.4.
    #[arg(long, value_name = "LEVEL", value_parser = parse_feature_level)]
    hold_feature_level: Option<FeatureLevel>,
    /// Records every transaction's ranges and verdict, for `millrace audit`. Use it on all nodes or on
    /// none. The knobs audit_bytes_max and audit_age_ms set the retention.
    #[arg(long)]
    audit: bool,
    /// Maximum disk space for the log: bytes, or a size such as 500GB.
    #[arg(long, value_name = "SIZE", value_parser = units::parse_bytes)]
    pub(crate) quota_bytes: Option<u64>,
    /// Space to keep free on the file system, for metadata and other programs.
    #[arg(long, value_name = "SIZE", value_parser = units::parse_bytes, default_value = "64MiB")]
    reserve_free_bytes: u64,
    /// Memory budget, which sizes all caches and queues (default: the cgroup's limit, or the host's memory).
    #[arg(long, value_name = "SIZE", value_parser = parse_memory)]
    memory_bytes: Option<MemoryBudget>,
    /// Microseconds to busy-poll before sleeping while requests keep arriving; 0 disables. Helps only on a
    /// dedicated core that is slow to wake.
    #[arg(long, value_name = "MICROSECONDS", default_value_t = 0)]
    idle_poll_us: u64,
    /// Verifies every checksum before starting; otherwise corruption in sealed segments is found when they
    /// are read.
    #[arg(long)]
    verify: bool,
    /// Disk I/O engine (default: detected).
    #[arg(long, value_enum)]
    engine: Option<EngineChoice>,
    /// Sync method (default: chosen by measurement).
    #[arg(long, value_enum)]
    barrier: Option<BarrierChoice>,
    /// Serves a web page, /livez, /readyz, /status and /metrics here; port 0 picks a free one.
    #[arg(long, value_name = "ADDRESS")]
    http: Option<SocketAddr>,
    /// Serves --http over TLS, with the node's certificate. A client certificate is optional, and verified
    /// if there is one.
    #[arg(long, requires = "http")]
    http_tls: bool,
    /// Permissions and limits (TOML): everything that it does not grant is refused.
    #[arg(long, value_name = "FILE")]
    policy: Option<PathBuf>,
    /// Shows the contents of records to everyone who can reach --http (default: only on loopback, and not
    /// with --tls-client-ca). With --policy, the policy decides.
    #[arg(long, requires = "http")]
    http_records: bool,
    #[command(flatten)]
    network: NetworkArgs,
    #[command(flatten)]
    kafka: KafkaArgs,
    #[command(flatten)]
    api: api::ApiArgs,
    #[command(flatten)]
    archive: archive::ArchiveArgs,
    #[command(flatten)]
    register: RegisterArgs,
    #[command(flatten)]
    join: JoinArgs,
    /// Server certificate chain (PEM).
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// Private key for --tls-cert (PEM).
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Requires client certificates signed by this CA (PEM). The file may also hold revocation lists.
    #[arg(long, value_name = "FILE")]
    tls_client_ca: Option<PathBuf>,
    /// Seconds between retention passes; 0 disables trimming, table compaction and row expiry on this node.
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    retention_seconds: u64,
    /// Shuts down gracefully when stdin closes.
    #[arg(long, hide = true)]
    stop_with_stdin: bool,
    /// Extra host name or address for the development certificate.
    #[arg(long = "tls-dev-name", value_name = "NAME")]
    names: Vec<String>,
}

fn parse_knob(text: &str) -> Result<(String, u64), String> {
    let (name, value) = text.split_once('=').ok_or("NAME=VALUE")?;
    let value = value.replace('_', "").parse().map_err(|error| format!("{value}: {error}"))?;
    Ok((name.to_owned(), value))
}

fn parse_feature_level(text: &str) -> Result<FeatureLevel, String> {
    let levels = FeatureLevel::STORED_MIN..=FeatureLevel::CURRENT;
    let level = text.parse().ok().map(FeatureLevel).filter(|level| levels.contains(level));
    level.ok_or_else(|| format!("expected a number from {} to {}", levels.start(), levels.end()))
}

fn parse_memory(text: &str) -> Result<MemoryBudget, String> {
    let bytes = units::parse_bytes(text)?;
    if bytes < MemoryBudget::BYTES_MIN {
        return Err(format!("must be at least {} MiB", MemoryBudget::BYTES_MIN >> 20));
    }
    Ok(MemoryBudget::new(bytes))
}

impl ServeArgs {
    async fn node_config(
        &self,
        kafka: Option<GatewayOptions>,
        access: Option<Access>,
        reload: ReloadOptions,
        watched_files: Vec<(PathBuf, FileVersions)>,
        output: Output,
    ) -> Result<Config> {
        let mut knobs = self.memory_bytes.unwrap_or_else(cli_support::memory::available).knobs();
        knobs.audit_bytes_max = knobs.audit_bytes_max.min(self.quota_bytes.unwrap_or(u64::MAX) / 8);
        knobs.audit |= u64::from(self.audit);
        let wrong = |error: DefinitionError| Failure::usage(error.to_string());
        let read = |file| Definition::read_with_knobs(file, &mut knobs).map_err(wrong);
        let definition = self.cluster.as_deref().map(read).transpose()?;
        let mut place = match (&definition, self.node) {
            (Some(file), Some(node)) => {
                Some(Place::defined(file, file.this_node(node).map_err(wrong)?.id))
            }
            _ => None,
        };
        for (name, value) in &self.knobs {
            if !knobs.set(name, *value) {
                let what = format!("unknown knob {name:?}; see `millrace knobs`");
                return Err(Failure::usage(what).into());
            }
        }
        knobs.check().map_err(Failure::usage)?;
        let least_bytes = logserver::least_bytes(&knobs);
        if let Some(quota) = self.quota_bytes.filter(|quota| *quota < least_bytes) {
            let what = format!(
                "--quota-bytes ({quota}) must be at least {least_bytes} when segment_bytes is {}",
                knobs.segment_bytes
            );
            return Err(Failure::usage(what).into());
        }
        let tls = self.tls(place.as_ref())?;
        let joins = !self.join.join.is_empty();
        let register = match &definition {
            Some(definition) => Some(self.register.options_of(definition)?),
            None if joins => self.register.refuse_beside_join().map(|()| None)?,
            None => Some(self.register.options()?),
        };
        if let Some(tls) = tls.as_ref().filter(|_| joins) {
            let (directory, identity) = (self.dir.clone(), tls.identity.clone());
            let candidate = definition.as_ref().zip(register.as_ref());
            place =
                Some(self.join.place(directory, self.listen, identity, candidate, output).await?);
        }
        Ok(Config {
            directory: self.dir.clone(),
            listen: self.listen_at(place.as_ref())?,
            archive: self.archive.options(&knobs, self.quota_bytes)?,
            knobs,
            disk: DriverOptions {
                engine: self.engine.map(|engine| match engine {
                    EngineChoice::Ring => EngineKind::Ring,
                    EngineChoice::Plain => EngineKind::Plain,
                }),
                barrier: self.barrier.map(|barrier| match barrier {
                    BarrierChoice::Fdatasync => Barrier::InlineFdatasync,
                    BarrierChoice::Dsync => Barrier::Dsync,
                }),
                buffered: false,
                quota_bytes: self.quota_bytes,
                reserve_free_bytes: self.reserve_free_bytes,
            },
            idle_poll: Duration::from_micros(self.idle_poll_us),
            tls,
            names: self.names.clone(),
            network: self.network.options(),
            access,
            reload,
            watched_files,
            http: self.http.map(bindable).map(|listen| HttpOptions {
                listen,
                uses_tls: self.http_tls,
                shows_records: self.http_records,
            }),
            kafka,
            kafka_takes_either: self.kafka.takes_either(),
            api: self.api.options(),
            retention_pass: Duration::from_secs(self.retention_seconds),
            register,
            register_password_file: self.register.register_password_file.clone(),
            feature_level_max: self.hold_feature_level.unwrap_or(FeatureLevel::CURRENT),
            place,
        })
    }

    fn tls(&self, place: Option<&Place>) -> Result<Option<ServerTls>> {
        let given = self.tls_cert.clone().zip(self.tls_key.clone());
        let identity = given
            .map(|(certificate, key)| Identity { certificate, key })
            .or_else(|| place.and_then(|place| place.known(place.node)?.identity.clone()));
        let client_ca = self.tls_client_ca.clone();
        if identity.is_none() && client_ca.is_some() {
            let what = "--tls-client-ca needs the node's own certificate: use --tls-cert and --tls-key, \
                or set `certificate` in the --cluster file";
            return Err(Failure::usage(what).into());
        }
        Ok(identity.map(|identity| ServerTls { identity, client_ca, node_ca: None }))
    }

    fn reload_options(&self, hangups: Option<Hangups>, access: Option<Access>) -> ReloadOptions {
        let others = Vec::from_iter(
            self.config.as_deref().and_then(report_changes).map(|check| ("config", check)),
        );
        let mut reload = ReloadOptions { hangups, kafka_users: self.kafka.users_loader(), others };
        if let Some(access) = access {
            if let Some(load) = reload.kafka_users.take() {
                let access = access.clone();
                reload.kafka_users =
                    Some(Arc::new(move || access.reload_users().and_then(|()| load())));
            }
            reload.others.push(("policy", Arc::new(move || access.reload_policy())));
        }
        reload
    }

    fn listen_at(&self, place: Option<&Place>) -> Result<SocketAddr> {
        if let Some(listen) = self.listen {
            return Ok(bindable(listen));
        }
        let known = place.and_then(|place| place.known(place.node));
        let address = known.map_or(LISTEN, |node| node.address.as_str());
        let found = address.to_socket_addrs().map(|mut found| found.next());
        match found {
            Ok(Some(found)) => Ok(found),
            Ok(None) => Err(Failure::usage(format!(
                "listen_address: {address} does not resolve; use --listen"
            ))
            .into()),
            Err(error) => Err(Failure::usage(format!("listen_address: {address}: {error}")).into()),
        }
    }
}

/// Options apply only at the start, so a reload fails while the file holds other ones. A pipe is not checked.
fn report_changes(path: &Path) -> Option<Loader<()>> {
    let read = |path: &Path| -> Result<toml::Table> {
        toml_file::parse(&toml_file::read(path)?).map_err(anyhow::Error::msg)
    };
    let (path, at_start) = (path.to_owned(), path.is_file().then(|| read(path))?.ok()?);
    Some(Arc::new(move || {
        let is_same = read(&path).is_ok_and(|now| now == at_start);
        ensure!(is_same, "{} has changed; restart the node to apply it", path.display());
        Ok(())
    }))
}

/// Runs a node in this process until SIGTERM, SIGINT, or a reason to halt.
///
/// # Errors
/// When the node can't be opened.
pub(crate) fn run(args: &ServeArgs, output: Output, hangups: Option<Hangups>) -> Result<Exit> {
    let watched = args.policy.iter().cloned().chain(args.kafka.users_file().map(Path::to_owned));
    let watched = watched.map(|path| (path.clone(), FileVersions::of([&path]))).collect();
    let gateway = args.kafka.options()?;
    if gateway.is_none() && args.kafka.users_file().is_some() && args.policy.is_none() {
        return Err(Failure::usage("kafka_users: --kafka-users needs --kafka or --policy").into());
    }
    let access = Access::open(args.policy.as_deref(), args.kafka.users_file())?;
    let reload = args.reload_options(hangups, access.clone());
    let log = args.dir.join("log");
    if args.verify && log.is_dir() && !is_sound(&log)? {
        return Ok(Exit::Corrupt);
    }
    let config = block_on(args.node_config(gateway, access, reload, watched, output))?;
    if config.access.is_none() {
        warn_if_open(
            config.listen,
            config.kafka.as_ref().map(|gateway| gateway.listen),
            config.api.map(|api| api.listen),
            config.http.map(|http| http.listen),
        );
    }
    let config = Rc::new(config);
    let stop = stop_request(args.stop_with_stdin).boxed_local().shared();
    let mut rejoins = 0;
    let halt = loop {
        let (config, stop) = (config.clone(), stop.clone());
        // Each incarnation has its own runtime: dropping it releases the socket at once.
        let ended = run_as_task(async move {
            let mut boxed = Shell::open_boxed(&config)?;
            let shell: &mut Shell = (*boxed).borrow_mut();
            let halt = serve(shell, &config, stop.clone(), output).await?;
            let restarts = halt.reason == "identity_clash"
                && rejoins < REJOINS_MAX
                && stop.peek().is_none()
                && shell.refused_node().prepare_rejoin(&config).await? == Rejoin::Restart;
            anyhow::Ok((!restarts).then_some(halt))
        })?;
        match ended {
            Some(halt) => break halt,
            None => rejoins += 1,
        }
    };
    let exit = Exit::of_halt(halt.reason);
    if exit == Exit::Done {
        output.say("stopped");
    } else {
        complain(&format!("millrace: {}: {}", halt.reason, halt.detail));
    }
    Ok(exit)
}

/// Tokio polls the sockets each time before it resumes its main future, but not before a task.
fn run_as_task<T: 'static>(run: impl Future<Output = Result<T>> + 'static) -> Result<T> {
    block_on(async {
        let ended = tokio::task::spawn_local(run).await;
        ended.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
    })
}

/// Runs one incarnation until it halts.
async fn serve(
    shell: &mut Shell,
    config: &Config,
    stop: impl Future<Output = ()>,
    output: Output,
) -> Result<Halt> {
    output.say(&format!("log disk: {}", shell.disk_info()));
    if let Some(Place { cluster: name, node, .. }) = &config.place {
        let at = shell.address()?;
        output.say(&format!("{node} of cluster {name:?} at {at}: waiting for an epoch"));
    }
    let Listeners { http, has_http_tls, kafka, api } = shell.listeners();
    if let Some(http) = http {
        let scheme = if has_http_tls { "https" } else { "http" };
        output.say(&format!("{scheme}://{http}: / /livez /readyz /status /metrics"));
        tracing::info!(%http, "serving health and metrics");
    }
    let serving = |address: &str| {
        let (directory, place) = (&config.directory, config.place.as_ref());
        let bound = place.map_or(Ok(()), |place| belong_to(directory, &place.cluster));
        for error in
            [bound, publish_address(directory, address)].into_iter().filter_map(Result::err)
        {
            complain(&format!("millrace: {error:#}"));
        }
        announce(address.to_owned(), http, kafka, api, output);
    };
    let halt = shell.run(Box::pin(stop), Box::new(serving)).await;
    // Kept under another name, so that the next start needs no space for it.
    let _ = std::fs::rename(
        config.directory.join(ADDRESS_FILE),
        config.directory.join(OLD_ADDRESS_FILE),
    );
    Ok(halt)
}

fn publish_address(directory: &Path, address: &str) -> Result<()> {
    let (old, path) = (directory.join(OLD_ADDRESS_FILE), directory.join(ADDRESS_FILE));
    if small_file::overwrite(&old, address.as_bytes()).is_ok() && std::fs::rename(old, path).is_ok()
    {
        return Ok(());
    }
    small_file::replace(directory, ADDRESS_FILE, address.as_bytes())
}

/// Prints that the node serves. On a thread, because stdout may be as blocked as stderr.
fn announce(
    address: String,
    http: Option<SocketAddr>,
    kafka: Option<String>,
    api: Option<SocketAddr>,
    output: Output,
) {
    let mut json = json!({"serving": address, "pid": std::process::id()});
    if let Some(http) = http {
        json["http"] = json!(http.to_string());
    }
    if let Some(api) = api {
        output.say(&format!("API clients: {api}"));
        json["api"] = json!(api);
    }
    if let Some(kafka) = kafka {
        output.say(&format!("Kafka clients: {kafka}"));
        json["kafka"] = json!(kafka);
    }
    std::thread::spawn(move || {
        millrace_host::stderr::flush();
        if let Err(error) = output.print(&json, || format!("serving on {address}")) {
            complain(&format!("millrace: {error:#}"));
        }
    });
}

/// Checks the whole log; findings go to stderr by name.
fn is_sound(log: &Path) -> Result<bool> {
    let findings = logserver::format::inspect::verify(log)?;
    for finding in &findings {
        complain(&format!("millrace: {finding}"));
    }
    Ok(findings.is_empty())
}

async fn stop_request(with_stdin: bool) {
    let (ended, parent_gone) = tokio::sync::oneshot::channel::<()>();
    if !with_stdin {
        return stop_signal().await;
    }
    std::thread::spawn(move || {
        let _ended = ended;
        // Whatever ends it: nobody is there any more.
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
    });
    tokio::select! {
        biased;
        () = stop_signal() => {}
        _ = parent_gone => {}
    }
}

/// SIGTERM or SIGINT.
pub(crate) async fn stop_signal() {
    use tokio::signal::unix::{SignalKind, signal};
    let (Ok(mut term), Ok(mut interrupt)) =
        (signal(SignalKind::terminate()), signal(SignalKind::interrupt()))
    else {
        return std::future::pending().await;
    };
    tokio::select! {
        biased;
        _ = term.recv() => {}
        _ = interrupt.recv() => {}
    }
}
