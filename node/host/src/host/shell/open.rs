//! Opens everything that a node needs before it runs.

use std::borrow::BorrowMut;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result};
use common::register::RegisterState;
use common::{Peer, Prng};
use node::Node;
use node::internal::{Identity, identify, resume_catalog, suspect_segments, use_block_jobs};
use sequencer::leader::Topology;

use super::Shell;
use super::large::{BLOCK_JOB_BYTES_MIN, Jobs};
use crate::host::ages::AgesFile;
use crate::host::catalog_file::CatalogFile;
use crate::host::client_queue::ClientQueue;
use crate::host::config::Config;
use crate::host::credentials::{Credentials, certificates};
use crate::host::damage_file::DamageFile;
use crate::host::decoder::Decoder;
use crate::host::disk::Disk;
use crate::host::guard::Guard;
use crate::host::idle::IdlePoll;
use crate::host::machine::Machine;
use crate::host::mesh::Mesh;
use crate::host::monitor::Monitor;
use crate::host::network::Network;
use crate::host::peers::Peers;
use crate::host::register::RegisterThread;
use crate::host::reload::Reloader;
use crate::host::services::Services;
use crate::host::{ApiOptions, GatewayOptions, Place, directory, seed, settings};
use crate::identity::register_copy::{enforce_feature_level, read_register_copy};
use crate::identity::{self, Claim, check_format, id_in_log};
use crate::own_client::OwnClient;

impl Shell {
    /// Needs a running tokio runtime.
    pub fn open(config: &Config) -> Result<Self> {
        let directory = &config.directory;
        let place = config.place.as_ref();
        // A newer format is refused before anything is changed.
        check_format(directory)?;
        let copy = read_register_copy(directory)?;
        let damage_file = DamageFile::open(directory)?;
        let ages = AgesFile::open(directory)?;
        config.knobs.check().map_err(anyhow::Error::msg)?;
        directory::prepare(directory).with_context(|| directory.display().to_string())?;
        // The lock on the log directory is the lock on the whole node, so it comes first.
        let disk = Disk::open(&directory.join("log"), &config.disk)?;
        let mut rng = Prng::new(seed());
        let fresh = Claim::Fresh(rng.next());
        let claim = place.map_or(fresh, |place| Claim::Defined(place.node, &place.cluster));
        let peer = identity::begin_life(directory, claim)?;
        copy.iter().try_for_each(|copy| enforce_feature_level(directory, copy))?;
        let register = config
            .register
            .as_ref()
            .map(|options| {
                RegisterThread::start(options, config.register_password_file.clone(), directory)
            })
            .transpose()?;

        let tls = certificates(config)?;
        let reloader = Reloader::start(config, &tls.accepting, &tls.own_client)?;
        let network = Network::bind(config, &tls)?;
        let decoder = Decoder::start(&config.knobs, network.endpoint(), peer.node);
        let credentials = Credentials::new(config, tls.accepting, reloader)?;

        let bound = network.endpoint().local_addr().unwrap_or(config.listen);
        let nodes = place.map(Place::addresses).unwrap_or_default();
        let memory = config.knobs.memory;
        let guard = credentials.access().map(|access| Guard::new(access, memory));
        let peers =
            Peers::new(peer, nodes.len() > 1, guard, network.options().connections_max, memory);
        let client = OwnClient::new(tls.own_client, bound, nodes, &config.knobs);
        let monitor = Monitor::default();
        let services = Services::start(peer.node, config, ages, &credentials, &monitor, client)?;

        let mut node = new_node(peer, place, directory)?;
        let proxy_threads = config.network.proxy_thread_count();
        if proxy_threads > 0 {
            use_block_jobs(&mut node, BLOCK_JOB_BYTES_MIN);
        }
        if let Some(archive) = &config.archive {
            node = node.with_archive(archive.budget_bytes);
        }
        identify(&mut node, new_identity(config, copy));
        let damage = damage_file.stored();
        suspect_segments(&mut node, damage.segments.clone());
        services.archive.iter().for_each(|archive| archive.suspect(damage.archived.clone()));
        let (catalog_file, snapshot) = CatalogFile::open(directory, config.disk.reserve_free_bytes);
        snapshot.into_iter().for_each(|snapshot| resume_catalog(&mut node, snapshot));
        let mut shell = Self {
            mesh: place.map(|place| Mesh::new(peer, rng.next(), place.clone())).transpose()?,
            machine: Machine::new(node, config.knobs.clone(), rng),
            timers: Default::default(),
            peers,
            watches: Default::default(),
            network,
            client_queue: ClientQueue::new(),
            decoder,
            jobs: Jobs::new(&config.knobs, proxy_threads),
            register,
            services,
            catalog_file,
            damage_file,
            directory: directory.clone(),
            unstored_copy: None,
            disk,
            credentials,
            meters: Default::default(),
            monitor,
            idle: IdlePoll::new(config.idle_poll),
            actions: Vec::new(),
            has_sent: false,
            polled_at: Instant::now(),
            halt: None,
            next_tick: Instant::now(),
        };
        config.kafka.clone().map(|options| shell.bind_gateway(options, config)).transpose()?;
        config.api.map(|options| shell.start_api(options)).transpose()?;
        Ok(shell)
    }

    /// Like [`Self::open`], for other crates. One that owns a `Shell` compiles the destructors of all roles
    /// again; those of a trait object are compiled here.
    #[inline(never)]
    pub fn open_boxed(config: &Config) -> Result<Box<dyn BorrowMut<Self>>> {
        Ok(Box::new(Self::open(config)?))
    }

    pub(crate) fn bind_gateway(
        &mut self,
        options: GatewayOptions,
        config: &Config,
    ) -> Result<String> {
        self.services.bind_gateway(options, config, &self.credentials, &self.network)
    }

    pub(crate) fn start_api(&mut self, options: ApiOptions) -> Result<SocketAddr> {
        self.services.start_api(options, self.machine.knobs(), &self.credentials)
    }
}

fn new_identity(config: &Config, copy: Option<RegisterState>) -> Identity {
    // A joined node has its addresses from the cluster.
    let file =
        config.place.iter().filter(|place| place.lock.is_none()).flat_map(|place| &place.nodes);
    let file = file.map(|node| (node.id, node.address.clone())).collect();
    Identity::new(file, config.feature_level_max, settings::for_cluster(config), copy)
}

fn new_node(peer: Peer, place: Option<&Place>, directory: &Path) -> Result<Node> {
    Ok(match place {
        Some(place) => Node::new(peer, place.leads.clone())
            .with_cluster_log(id_in_log(directory, peer.node)?)
            .with_peers(place.nodes.iter().map(|known| known.id))
            .of_cluster(place.cluster.clone(), place.addresses()),
        None => Node::new(peer, Some(Topology::single(peer.node))),
    })
}
