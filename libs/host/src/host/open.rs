//! Opens everything that a node needs before it runs.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context, Result};
use common::transport::tls::{ClientTls, DEVELOPMENT_NAME, Development, ServerTls};
use common::transport::{self, QuicEndpoint};
use common::{Peer, Prng};
use node::{Node, Readiness};
use sequencer::leader::Topology;
use table_store::DiskStore;
use tokio::sync::mpsc;

use super::ages::AgesFile;
use super::archive::ArchiveThreads;
use super::audit::AuditRetention;
use super::disk::Disk;
use super::enforcer::EnforcerOptions;
use super::expiry::Expiries;
use super::guard::Guard;
use super::idle::IdlePoll;
use super::mesh::Mesh;
use super::monitor::Monitor;
use super::network::NetworkOptions;
use super::peers::Peers;
use super::proxy_threads::{JOB_BYTES_MIN, ProxyThreads};
use super::register::RegisterThread;
use super::reload::Reloader;
use super::report::Meters;
use super::table_reads::TableReads;
use super::timers::Timers;
use super::watch::Watches;
use super::{
    Host, HostOptions, NODE_DIAL_DEADLINE, ServeOptions, certificate, development_tls, directory,
    seed,
};
use crate::access::{Access, Revocation, Verifier};
use crate::http::{StatusRequest, listener::Listener};
use crate::identity::{self, Claim, check_format, id_in_log};
use crate::member::place::Place;
use crate::own_client::OwnClient;

/// The node's TLS settings.
struct Certificates {
    accepting: ServerTls,
    /// For other nodes; `None` outside a cluster.
    dialing: Option<ClientTls>,
    /// For the clients that the node itself runs.
    own_client: ClientTls,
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
        let (directory, place, access) =
            (&options.directory, options.place.as_ref(), serve.access.as_ref());
        // A newer format is refused before anything is changed.
        check_format(directory)?;
        let ages = AgesFile::open(directory)?;
        options.knobs.check().map_err(anyhow::Error::msg)?;
        directory::prepare(directory).with_context(|| directory.display().to_string())?;
        // The lock on the log directory is the lock on the whole node, so it comes first.
        let disk = Disk::open(&directory.join("log"), &options.disk)?;
        let mut rng = Prng::new(seed());
        let fresh = Claim::Fresh(rng.next());
        let claim = place.map_or(fresh, |place| Claim::Defined(place.node, &place.cluster));
        let peer = identity::begin_life(directory, claim)?;
        let register = options
            .register
            .as_ref()
            .map(|options| RegisterThread::start(options, directory))
            .transpose()?;

        let network @ NetworkOptions { connections_max, .. } = serve.network.within_open_files();
        let Certificates { accepting: tls, dialing, own_client: own_tls } =
            certificates(options, access)?;
        let reloader = Reloader::start(serve, &tls, &own_tls, place)?;
        let mut limits = transport::Options { connections_max, ..Default::default() };
        if place.is_some() {
            limits.attempt_deadline = NODE_DIAL_DEADLINE;
        }
        let bind = || QuicEndpoint::server(options.listen, &tls, dialing.as_ref(), limits.clone());
        let (endpoint, events) = network.bind(options.listen, bind)?;
        let network_threads = network.start_threads(&endpoint).context("network threads")?;

        let bound = endpoint.local_addr().unwrap_or(options.listen);
        let nodes = place.map(Place::addresses).unwrap_or_default();
        let own_client = OwnClient::new(own_tls, bound, nodes, &options.knobs);
        let guard = access.map(|access| Guard::start(access, own_client.another())).transpose()?;
        let has_peers = place.is_some_and(|place| place.nodes.len() > 1);
        let enforcer_options = (!options.retention_pass.is_zero()).then(|| EnforcerOptions {
            node: peer.node,
            cluster: own_client.another(),
            pass: options.retention_pass,
            pull_streams_max: options.knobs.pull_streams_max,
            compaction_lag_max: serve.archive.as_ref().map(|archive| archive.purge_interval),
            ages,
            audit: AuditRetention::new(peer.node, &options.knobs),
        });
        let register_tls = options.register.as_ref().and_then(|register| register.tls.as_ref());
        let monitor = Monitor::new(options, serve, &own_client);
        let revocation = Revocation::new(Verifier::load(&tls)?);
        let (http, requests) = start_http(options, serve, &tls, &revocation, &monitor)?;
        let proxy_threads = ProxyThreads::start(network.proxy_thread_count(), &options.knobs)?;
        let (mut node, mut archive) =
            (new_node(peer, place, directory, proxy_threads.count())?, None);
        if let Some(given) = &serve.archive {
            node = node.with_archive(given.budget_bytes);
            archive = Some(ArchiveThreads::start(peer.node, given, options, own_client.another())?);
        }
        Ok(Self {
            node,
            archive,
            proxy_threads,
            mesh: place.map(|place| Mesh::new(peer, rng.next(), place.clone())).transpose()?,
            watches: Watches::default(),
            address: place.and_then(|place| Some(place.known(place.node)?.address.clone())),
            knobs: options.knobs.clone(),
            rng,
            started: Instant::now(),
            timers: Timers::default(),
            peers: Peers::new(peer, has_peers, guard, connections_max),
            endpoint,
            events,
            network,
            network_threads,
            disk,
            completions: Vec::new(),
            register,
            outputs: Vec::new(),
            has_sent: false,
            read_at: None,
            meters: Meters::default(),
            monitor,
            http,
            requests,
            gateway: None,
            api: None,
            table_reads: TableReads::start(
                peer.node,
                DiskStore::new(directory, options.disk.reserve_free_bytes),
                own_client.another(),
            )?,
            bound_gateway: None,
            expiries: Expiries::read(&tls, register_tls),
            tls,
            reloader,
            revocation,
            own_client,
            enforcer: None,
            enforcer_options,
            halt: None,
            idle: IdlePoll::new(options.idle_poll),
            readiness: Readiness::default(),
            next_tick: Instant::now(),
        })
    }
}

fn certificates(options: &HostOptions, access: Option<&Access>) -> Result<Certificates> {
    let (mut accepting, dialing, mut own_client) = match (&options.place, &options.tls) {
        (Some(place), given) => {
            let (accepting, dialing) = place.tls(given.as_ref())?;
            (accepting, Some(dialing.clone()), dialing)
        }
        (None, Some(given)) => {
            let pinned = ClientTls {
                ca: given.identity.certificate.clone(),
                identity: Some(given.identity.clone()),
                server_name: Some(DEVELOPMENT_NAME.to_owned()),
                is_pinned: true,
            };
            (given.clone(), None, pinned)
        }
        (None, None) => {
            let directory = development_tls(&options.directory);
            let accepting = certificate::open(&directory, &options.names)?;
            (accepting, None, Development::open(&directory, &options.names)?.client())
        }
    };
    if let Some(access) = access {
        accepting = access.trust(&accepting)?;
        // The node's certificate exempts its own clients from the policy.
        own_client.identity = Some(accepting.identity.clone());
    }
    Ok(Certificates { accepting, dialing, own_client })
}

/// Without `--http`, the receiver never yields a request.
fn start_http(
    options: &HostOptions,
    serve: &ServeOptions,
    tls: &ServerTls,
    revocation: &Revocation,
    monitor: &Monitor,
) -> Result<(Option<Listener>, mpsc::Receiver<StatusRequest>)> {
    let tls = serve
        .http_tls
        .then(|| tls.tcp_config_with_optional_client_auth())
        .transpose()?
        .map(Arc::new);
    let Some(listen) = options.http else { return Ok((None, mpsc::channel(1).1)) };
    let (http, requests) = crate::http::start(
        listen,
        tls,
        revocation.clone(),
        serve.access.as_ref(),
        monitor.routes(),
    )?;
    Ok((Some(http), requests))
}

fn new_node(
    peer: Peer,
    place: Option<&Place>,
    directory: &Path,
    proxy_threads: usize,
) -> Result<Node> {
    let node = match place {
        Some(place) => Node::new(peer, place.leads.clone())
            .with_cluster_log(id_in_log(directory, peer.node)?)
            .with_peers(place.nodes.iter().map(|known| known.id))
            .of_cluster(place.cluster.clone(), place.addresses()),
        None => {
            let proxies = vec![peer.node; proxy_threads.max(1)];
            Node::new(peer, Some(Topology { proxies, ..Topology::single(peer.node) }))
        }
    };
    Ok(if proxy_threads > 0 { node.with_proxy_jobs(JOB_BYTES_MIN) } else { node })
}
