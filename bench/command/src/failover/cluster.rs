//! The cluster under the bench: five child processes of its own, killed and started by pid.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cli_support::cluster_node::{self, Running};
use cli_support::connect::ConnectArgs;
use cli_support::{Secret, layout};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::sync::mpsc;

use super::FailoverArgs;

/// Every log preallocates at least this many segments.
const SPARES_MIN: u64 = 3;
/// Nodes, log servers, copies.
const SHAPE: (u64, u64, u64) = (5, 3, 2);
/// How long one node is given to tell how it stands.
const NODE_PATIENCE: Duration = Duration::from_secs(1);
/// How long the cluster is given to be whole.
const WHOLE_PATIENCE: Duration = Duration::from_secs(60);
/// How often it is looked at until it is.
const LOOK: Duration = Duration::from_millis(100);

/// Writes a cluster's configuration and certificates into a directory and returns the nodes' addresses.
/// The server crate supplies it, because it owns the configuration format.
pub type CreateCluster = fn(ClusterSpec, &Path) -> Result<Vec<String>>;

/// The local cluster that a benchmark needs.
#[derive(Debug)]
pub struct ClusterSpec {
    /// Number of nodes.
    pub nodes: u64,
    /// How many of them are log servers.
    pub log_servers: u64,
    /// Replicas per stream.
    pub replication: u64,
    /// The register's URL; a shared file if absent.
    pub register: Option<Secret>,
}

/// Who plays which role in the newest epoch.
pub(super) struct Roles {
    pub(super) epoch: u64,
    pub(super) leader: u64,
    pub(super) proxies: Vec<u64>,
    pub(super) resolvers: Vec<u64>,
    pub(super) log_servers: Vec<u64>,
}

/// Nodes that run. Whatever ends this process ends them, too: their stdin ends.
pub(super) struct Cluster {
    knobs: Vec<String>,
    directory: PathBuf,
    addresses: Vec<String>,
    running: Vec<Running>,
    lines: mpsc::UnboundedSender<u64>,
    _serving: mpsc::UnboundedReceiver<u64>,
}

impl Cluster {
    /// Makes the cluster and starts all nodes.
    pub(super) fn start(
        args: &FailoverArgs,
        create: CreateCluster,
        directory: &Path,
    ) -> Result<Self> {
        let (nodes, log_servers, replication) = SHAPE;
        let spec = ClusterSpec { nodes, log_servers, replication, register: args.register.clone() };
        let addresses = create(spec, directory)?;
        let knobs = args.knobs.clone();
        let (lines, serving) = mpsc::unbounded_channel();
        let directory = directory.to_owned();
        let running = Vec::new();
        let mut cluster = Self { knobs, directory, addresses, running, lines, _serving: serving };
        for id in 1..=SHAPE.0 {
            cluster.start_node(id)?;
        }
        Ok(cluster)
    }

    pub(super) fn connect(&self) -> ConnectArgs {
        ConnectArgs::local(&self.directory)
    }

    /// Starts a node, or starts it again.
    pub(super) fn start_node(&mut self, id: u64) -> Result<()> {
        self.running.retain(|node| node.id != id || node.ended.is_none());
        ensure!(self.running.iter().all(|node| node.id != id), "node {id} is already running");
        self.running.push(cluster_node::start(
            &self.knobs,
            &self.directory,
            id,
            self.lines.clone(),
        )?);
        Ok(())
    }

    /// Sends a node this signal.
    pub(super) fn signal(&self, id: u64, signal: Signal) -> Result<()> {
        let node = self.running.iter().find(|node| node.id == id && node.ended.is_none());
        let node = node.with_context(|| format!("node {id} is not running"))?;
        // It is ours until it is waited for, so its pid is nobody else's.
        Ok(kill_process(Pid::from_child(&node.child), signal)?)
    }

    /// Whether a node's process has ended.
    pub(super) fn has_ended(&mut self, id: u64) -> Result<bool> {
        let node = self.running.iter_mut().find(|node| node.id == id).context("unknown node")?;
        if node.ended.is_none() {
            node.ended = node.child.try_wait()?;
        }
        Ok(node.ended.is_some())
    }

    /// Ends all nodes in good order.
    pub(super) async fn stop(&mut self) -> Result<()> {
        cluster_node::stop(&mut self.running).await
    }

    /// Waits until every node serves the same epoch and no log server is missing from it.
    pub(super) async fn whole(&mut self) -> Result<Roles> {
        let connect = self.connect();
        let deadline = Instant::now() + WHOLE_PATIENCE;
        loop {
            let mut statuses = Vec::new();
            for address in &self.addresses {
                let asked = connect.status_of(address, NODE_PATIENCE);
                let asked = tokio::time::timeout(NODE_PATIENCE, asked).await;
                statuses.extend(asked.ok().and_then(Result::ok));
            }
            if let Some(roles) = whole(&statuses) {
                return Ok(roles);
            }
            for id in 1..=SHAPE.0 {
                let log = layout::log_file(&self.directory, id);
                ensure!(
                    !self.has_ended(id)?,
                    "node {id} exited unexpectedly; see {}",
                    log.display()
                );
            }
            ensure!(
                Instant::now() < deadline,
                "the cluster did not become healthy within {WHOLE_PATIENCE:?}: {statuses:#?}"
            );
            tokio::time::sleep(LOOK).await;
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in self.running.iter_mut().filter(|node| node.ended.is_none()) {
            // Whatever went wrong: nothing of ours goes on running.
            let _ = node.child.kill();
            let _ = node.child.wait();
        }
    }
}

/// The roles, if all of these are all nodes, which agree and lack nobody.
fn whole(statuses: &[Value]) -> Option<Roles> {
    let epoch = statuses.first()?["epoch"].as_u64()?;
    let agrees = |status: &Value| {
        status["epoch"] == epoch && status["serving"] == true && has_spares(status)
    };
    if statuses.len() as u64 != SHAPE.0 || !statuses.iter().all(agrees) {
        return None;
    }
    let plan = &statuses[0]["plan"];
    let id = |name: &Value| name.as_str()?.strip_prefix('n')?.parse().ok();
    let ids = |role: &str| plan[role].as_array()?.iter().map(id).collect::<Option<Vec<u64>>>();
    let log_servers = ids("log_servers")?;
    (log_servers.len() as u64 == SHAPE.1).then_some(Roles {
        epoch,
        leader: id(&plan["leader"])?,
        proxies: ids("proxies")?,
        resolvers: ids("resolvers")?,
        log_servers,
    })
}

/// While five new nodes fill their first files with zeros, each flush on their shared disk takes over 20 ms.
fn has_spares(status: &Value) -> bool {
    status["log"]["spares"].as_u64().is_none_or(|count| count >= SPARES_MIN)
}
