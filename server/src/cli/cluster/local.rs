//! `millrace cluster start-local`: certificates, a definition and N nodes, in one command.
//!
//! ```text
//!  DIR/cluster.toml    the definition
//!  DIR/tls/            ca.pem, node-1.pem, node-1.key, ...; two more than nodes, to join with
//!  DIR/register        shared by all nodes, unless --register says where
//!  DIR/node-1/         a data directory for each node; DIR/node-1.log has what it says
//! ```
//!
//! Each node is a child process in a process group of its own, so that Ctrl-C reaches only this one, which
//! then asks each child by its pid. A child also stops when this process is gone: its stdin ends.

use std::fs::{self, File};
use std::net::{TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use cli_support::cluster_node::{Running, start_with, stop};
use cli_support::layout::{DEFINITION_FILE, log_file, node_directory};
use common::transport::tls::make_development_cluster;
use serde_json::json;
use tokio::sync::mpsc;

use crate::cli::connect::block_on;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{Output, complain};
use crate::cli::serve::stop_signal;
use crate::definition::Definition;
use crate::host::development_tls;
use crate::register::{RegisterUrl, Secret};

/// Nodes on one machine.
const NODES_MAX: u64 = 16;
/// Certificates beyond those of the nodes: for nodes that `serve --join`. The CA's key is thrown away.
const JOINERS: u64 = 2;
/// How often the children are looked after.
const LOOK: Duration = Duration::from_millis(50);

/// Makes a cluster on this machine and runs its nodes.
#[derive(Args, Clone, Debug, Default)]
#[command(after_help = "Examples:\n  \
    millrace cluster start-local --nodes 3 --dir ./local\n  \
    millrace cluster start-local --register postgres://millrace@127.0.0.1/log\n\n\
    Prints the addresses once all nodes are serving. Reusing a directory restarts its cluster.")]
pub(crate) struct StartLocalArgs {
    /// Number of nodes.
    #[arg(long, value_name = "COUNT", default_value_t = 3,
        value_parser = clap::value_parser!(u64).range(1..=NODES_MAX))]
    nodes: u64,
    /// Directory for the nodes' data and logs (default: temporary, removed on exit).
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Replicas per stream (default: 2, if there are enough nodes).
    #[arg(long, value_name = "COUNT")]
    replication: Option<u64>,
    /// Number of log servers, placed on the last nodes (default: all nodes).
    #[arg(long, value_name = "COUNT")]
    log_servers: Option<u64>,
    /// Port of the first node; the others count up from it (default: free ports).
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
    /// Register URL, postgres://... or etcd://... (default: a shared file).
    #[arg(long, value_name = "URL")]
    register: Option<Secret>,
    /// Sets a knob on every node; see `millrace knobs`.
    #[arg(long = "knob", value_name = "NAME=VALUE")]
    knobs: Vec<String>,
    /// Serves the Kafka protocol, on the TCP port with the number of each node's UDP port. Native
    /// clients then use QUIC.
    #[arg(long)]
    kafka: bool,
    /// Serves each node's page and metrics over HTTP, on free ports or counting up from PORT.
    #[arg(long, value_name = "PORT", num_args = 0..=1, default_missing_value = "0")]
    http: Option<u16>,
    /// The HTTP address of each node.
    #[arg(skip)]
    http_addresses: Vec<String>,
    /// Serves the API, as gRPC and as JSON, on free ports or counting up from PORT.
    #[arg(long, value_name = "PORT", num_args = 0..=1, default_missing_value = "0")]
    api: Option<u16>,
    #[arg(skip)]
    api_addresses: Vec<String>,
}

impl StartLocalArgs {
    fn serve_arguments(&self, index: usize, address: &str) -> Vec<String> {
        let kafka = self.kafka.then(|| [format!("--kafka={address}"), "--no-tcp".to_owned()]);
        let http = self.http_addresses.get(index).map(|http| format!("--http={http}"));
        let api = self.api_addresses.get(index).map(|api| format!("--api={api}"));
        kafka.into_iter().flatten().chain(http).chain(api).collect()
    }

    fn with_addresses(&self, node_count: usize) -> Result<Self> {
        // All at once, so that they differ.
        let bound =
            [self.bind("http", self.http, node_count)?, self.bind("api", self.api, node_count)?];
        let [http, api] = bound.map(|all| {
            all.iter().map(|of| Ok(of.local_addr()?.to_string())).collect::<Result<_>>()
        });
        Ok(Self { http_addresses: http?, api_addresses: api?, ..self.clone() })
    }

    fn bind(
        &self,
        option: &str,
        first: Option<u16>,
        node_count: usize,
    ) -> Result<Vec<TcpListener>> {
        let Some(first) = first else { return Ok(Vec::new()) };
        if first > 0 && self.port.is_some_and(|port| usize::from(port.abs_diff(first)) < node_count)
        {
            return Err(
                Failure::usage(format!("the ports of --{option} overlap those of --port")).into()
            );
        }
        let bind = |index: usize| {
            let port = if first == 0 { Some(0) } else { first.checked_add(index as u16) };
            let port = port.ok_or_else(|| {
                Failure::usage(format!("--{option} is too high: the limit is 65535"))
            })?;
            TcpListener::bind(("127.0.0.1", port))
                .with_context(|| format!("{option}_address: cannot listen on 127.0.0.1:{port}"))
        };
        (0..node_count).map(bind).collect()
    }
}

/// Makes the cluster when it is not there, and runs it.
///
/// # Errors
/// When it can't be made, or a node does not come to serve.
pub(super) fn run(args: &StartLocalArgs, output: Output) -> Result<Exit> {
    let temporary = match &args.dir {
        Some(_) => None,
        None => Some(tempfile::tempdir()?),
    };
    let given = args.dir.as_deref().or(temporary.as_ref().map(tempfile::TempDir::path));
    let directory = given.context("no data directory")?;
    common::durable::create_dir_all(directory).with_context(|| directory.display().to_string())?;
    let directory = directory.canonicalize()?;
    let definition = make(args, &directory, "")?;
    let args = &args.with_addresses(definition.nodes.len())?;
    block_on(async {
        let (lines, mut serving) = mpsc::unbounded_channel();
        let mut running: Vec<Running> = Vec::new();
        let started = definition.nodes.iter().enumerate().try_for_each(|(index, node)| {
            let arguments = args.serve_arguments(index, &node.address);
            running.push(start_with(
                &args.knobs,
                &arguments,
                &directory,
                node.id.0,
                lines.clone(),
            )?);
            anyhow::Ok(())
        });
        drop(lines);
        let watched = match started {
            Ok(()) => {
                watch(args, &directory, &definition, &mut running, &mut serving, output).await
            }
            Err(error) => Err(error),
        };
        stop(&mut running).await?;
        watched
    })
}

/// Creates the cluster of `bench failover`; see [`bench::CreateCluster`].
pub(crate) fn create(spec: bench::ClusterSpec, directory: &Path) -> Result<Vec<String>> {
    let args = StartLocalArgs {
        nodes: spec.nodes,
        replication: Some(spec.replication),
        log_servers: Some(spec.log_servers),
        register: spec.register,
        ..StartLocalArgs::default()
    };
    // A proxy or resolver on the leader's node could not be killed by itself.
    let roles = format!("proxies = [1, {}]\nresolvers = [{{ node = 1 }}]\n", spec.nodes.min(2));
    Ok(make(&args, directory, &roles)?.nodes.into_iter().map(|node| node.address).collect())
}

/// Prints when all nodes serve; returns when asked to stop, or when none is left.
async fn watch(
    args: &StartLocalArgs,
    directory: &Path,
    definition: &Definition,
    running: &mut [Running],
    serving: &mut mpsc::UnboundedReceiver<u64>,
    output: Output,
) -> Result<Exit> {
    let mut stop = std::pin::pin!(stop_signal());
    let (mut waiting, mut is_told) = (running.len(), false);
    loop {
        tokio::select! {
            biased;
            () = &mut stop => return Ok(Exit::Done),
            Some(_) = serving.recv(), if !is_told => {
                waiting -= 1;
                if waiting == 0 {
                    is_told = true;
                    tell(args, directory, definition, running, output)?;
                }
            }
            () = tokio::time::sleep(LOOK) => {}
        }
        for (index, node) in running.iter_mut().enumerate().filter(|(_, node)| node.ended.is_none())
        {
            let Some(status) = node.child.try_wait()? else { continue };
            node.ended = Some(status);
            let log = log_file(directory, node.id);
            complain(&format!(
                "millrace: node {} exited: {status}; see {}",
                node.id,
                log.display()
            ));
            if !is_told {
                complain(fs::read_to_string(&log).unwrap_or_default().trim_end());
                return Ok(Exit::Failed);
            }
            let (again, at) = (directory.join(DEFINITION_FILE), node_directory(directory, node.id));
            output.say(&format!(
                "start it again with: millrace serve --cluster {} --node {} --dir {}",
                again.display(),
                node.id,
                [
                    vec![at.display().to_string()],
                    args.serve_arguments(index, &definition.nodes[index].address)
                ]
                .concat()
                .join(" ")
            ));
        }
        if running.iter().all(|node| node.ended.is_some()) {
            return Ok(Exit::Failed);
        }
    }
}

fn tell(
    args: &StartLocalArgs,
    directory: &Path,
    definition: &Definition,
    running: &[Running],
    output: Output,
) -> Result<()> {
    let nodes: Vec<_> = definition
        .nodes
        .iter()
        .zip(running)
        .enumerate()
        .map(|(index, (node, child))| {
            json!({
                "node": node.id.to_string(),
                "id": node.id.0,
                "address": node.address,
                "http": args.http_addresses.get(index),
                "api": args.api_addresses.get(index),
                "pid": child.child.id(),
                "dir": node_directory(directory, node.id.0),
            })
        })
        .collect();
    let addresses: Vec<&str> = definition.nodes.iter().map(|node| node.address.as_str()).collect();
    let connect = addresses.join(",");
    let json = json!({
        "cluster": definition.cluster,
        "dir": directory,
        "definition": directory.join(DEFINITION_FILE),
        "connect": connect,
        "kafka": args.kafka.then_some(&connect),
        "tls_ca": definition.ca,
        "nodes": nodes,
    });
    output.print(&json, || {
        let mut text = format!("cluster {:?} serves", definition.cluster);
        for (index, (node, child)) in definition.nodes.iter().zip(running).enumerate() {
            text += &format!("\n  {}  {}  pid {}", node.id, node.address, child.child.id());
            text.extend(args.http_addresses.get(index).map(|http| format!("  http://{http}/")));
        }
        if args.api.is_some() {
            text += &format!("\nAPI clients: {}", args.api_addresses.join(","));
        }
        if args.kafka {
            text += &format!("\nKafka clients: {connect}");
        }
        let at = directory.display();
        text + &format!("\ntry: millrace cluster describe --dir {at}\nCtrl-C stops it")
    })
}

/// The cluster in the directory, which is made when there is none.
///
/// # Errors
/// When it can't be made, or is another one.
fn make(args: &StartLocalArgs, directory: &Path, roles: &str) -> Result<Definition> {
    let file = directory.join(DEFINITION_FILE);
    let wrong = |what: String| Failure::usage(what);
    if !file.exists() {
        let stems: Vec<_> =
            (1..=args.nodes + JOINERS).map(|id| (stem(id), vec![stem(id)])).collect();
        make_development_cluster(&development_tls(directory), &stems)?;
        let text = definition_text(args, directory, roles)?;
        // Checked before it is there.
        Definition::parse(&text, directory).map_err(|error| wrong(error.to_string()))?;
        let beside = directory.join("cluster.toml.new");
        fs::write(&beside, text)?;
        File::open(&beside)?.sync_all()?;
        fs::rename(&beside, &file)?;
        common::durable::sync_parent(&file)?;
    }
    let definition = Definition::read(&file).map_err(|error| wrong(error.to_string()))?;
    for node in &definition.nodes {
        common::durable::create_dir_all(&node_directory(directory, node.id.0))?;
    }
    let there = definition.nodes.len() as u64;
    if there != args.nodes {
        let what = format!(
            "cluster_conflict: {} has {there} nodes, but --nodes is {}; use --nodes {there}",
            file.display(),
            args.nodes
        );
        return Err(wrong(what).into());
    }
    Ok(definition)
}

/// `roles` has further lines.
fn definition_text(args: &StartLocalArgs, directory: &Path, roles: &str) -> Result<String> {
    let count = args.nodes;
    let list = |ids: std::ops::RangeInclusive<u64>| format!("{:?}", Vec::from_iter(ids));
    let register = match &args.register {
        Some(url) => url.reveal().to_owned(),
        None => format!("file://{}", encode(&directory.join("register"))),
    };
    if register.parse() == Ok(RegisterUrl::File) {
        return Err(Failure::usage(
            "cluster_register: `file` supports only a single node; use file:///PATH, postgres:// \
            or etcd://",
        )
        .into());
    }
    let log_servers = args.log_servers.unwrap_or(count).clamp(1, count);
    let replication = args.replication.unwrap_or_else(|| log_servers.min(2));
    let ports = ports(args)?;
    let quoted = |text: &str| toml::Value::String(text.to_owned()).to_string();
    let mut text = format!(
        "# Made by `millrace cluster start-local`.\n\
         cluster = \"local\"\n\
         register = {}\n\
         leaders = {}\n\
         {roles}\
         log_servers = {}\n\
         replication = {replication}\n\
         ca = \"tls/ca.pem\"\n",
        quoted(&register),
        list(1..=count),
        list(count - log_servers + 1..=count),
    );
    for (id, port) in (1..=count).zip(ports) {
        text += &format!(
            "\n[[nodes]]\nid = {id}\naddress = \"127.0.0.1:{port}\"\ntls_name = \"{0}\"\n\
             certificate = \"tls/{0}.pem\"\nkey = \"tls/{0}.key\"\n",
            stem(id)
        );
    }
    Ok(text)
}

/// Ports that are free now.
fn ports(args: &StartLocalArgs) -> Result<Vec<u16>> {
    if let Some(first) = args.port {
        let last = u64::from(first) + args.nodes - 1;
        if u16::try_from(last).is_err() {
            return Err(Failure::usage(format!(
                "--port is too high: the last node would need port {last}; the limit is 65535"
            ))
            .into());
        }
        return Ok((0..args.nodes).map(|place| first + place as u16).collect());
    }
    // All at once, so that they differ.
    let sockets: Vec<UdpSocket> = (0..args.nodes)
        .map(|_| UdpSocket::bind(("127.0.0.1", 0)))
        .collect::<std::io::Result<_>>()?;
    let ports = sockets.iter().map(|socket| Ok(socket.local_addr()?.port()));
    ports.collect::<std::io::Result<_>>().map_err(Into::into)
}

fn stem(id: u64) -> String {
    format!("node-{id}")
}

/// A path as a URL has it.
fn encode(path: &Path) -> String {
    use std::os::unix::ffi::OsStrExt;
    let mut out = String::new();
    for byte in path.as_os_str().as_bytes() {
        if byte.is_ascii_alphanumeric() || b"/._-~+".contains(byte) {
            out.push(char::from(*byte));
        } else {
            out += &format!("%{byte:02x}");
        }
    }
    out
}
