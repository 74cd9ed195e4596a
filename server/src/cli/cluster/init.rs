//! `millrace cluster init`: writes the certificates and configuration of a secured cluster.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Args;
use cli_support::layout::{CLIENT_FILE, DEFINITION_FILE};
use cli_support::{Secret, toml_file};
use common::transport;
use serde_json::json;

use crate::cli::deployment::{
    self, Authority, CLIENT_CA_FILE, CLIENT_CERTIFICATE_FILE, CONFIG_FILE, Existing, Files,
    LifetimeArgs, NODE_CA_FILE, NodeArgs, NodePlan, NodeSpec, POLICY_FILE, REGISTER_FILES, issued,
    setting,
};
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::Output;
use crate::definition::Definition;
use crate::register::{CLUSTER_NAME, RegisterUrl};

const REPLICATION: usize = 3;
const ADMIN: &str = "admin";
const POLICY: &str = "\
# Who may do what. A principal is the name of a client certificate, or a SASL user.
# After a change, copy this file to every node.

[principals.admin]
cluster_admin = true
";

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    millrace cluster init --dir ./blue --name blue --register postgres://millrace@db/log \\\n      \
    --data-dir /var/lib/millrace log1:7070=rack-a log2:7070=rack-b log3:7070=rack-c\n  \
    millrace cluster init --dir ./one --register file://$PWD/one/node-1/data/register 127.0.0.1:7070\n\n\
    Copy each DIR/node-ID to its host and run `millrace serve --config millrace.toml` there.\n\
    Other commands reach the cluster as its admin with --dir DIR. DIR holds the CA keys: keep it safe.")]
pub(crate) struct InitArgs {
    /// Each node's `HOST:PORT`, or `HOST:PORT=LABEL` with its failure domain. Ids count from 1. A node
    /// serves clients on that port with UDP and TCP, and HTTPS on the port plus 1000.
    #[arg(value_name = "NODE", required = true)]
    nodes: Vec<NodeSpec>,
    /// Directory to write; it must be missing or empty.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Register URL: postgres://..., etcd://..., or file:///PATH for nodes on one host.
    #[arg(long, value_name = "URL")]
    register: Secret,
    /// Cluster name; must be unique among clusters that share a PostgreSQL or etcd.
    #[arg(long, value_name = "NAME", default_value = CLUSTER_NAME)]
    name: String,
    /// Replicas per stream (default: 3, if there are enough nodes). From 3 on, commits need a majority of
    /// them (`min_replicas`).
    #[arg(long, value_name = "COUNT")]
    replication: Option<u32>,
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    lifetime: LifetimeArgs,
    /// File with the register password; copied to the nodes.
    #[arg(long, value_name = "FILE")]
    register_password_file: Option<PathBuf>,
    /// CA that signed the register server's certificate (PEM); copied to the nodes.
    #[arg(long, value_name = "FILE")]
    register_tls_ca: Option<PathBuf>,
    /// Client certificate for the register (PEM); copied to the nodes.
    #[arg(long, value_name = "FILE", requires_all = ["register_tls_ca", "register_tls_key"])]
    register_tls_cert: Option<PathBuf>,
    /// Private key for --register-tls-cert (PEM); copied to the nodes.
    #[arg(long, value_name = "FILE", requires = "register_tls_cert")]
    register_tls_key: Option<PathBuf>,
}

pub(super) fn run(args: &InitArgs, output: Output) -> Result<Exit> {
    let text = args.definition_text();
    let definition =
        Definition::parse(&text, &args.dir).map_err(|error| Failure::usage(error.to_string()))?;
    args.check(&definition)?;

    let mut files = args.register_files()?;
    files.add_secret(DEFINITION_FILE, text);
    files.add(POLICY_FILE, POLICY);
    let node_ca = Authority::create("Millrace node CA", NODE_CA_FILE, &mut files)?;
    let client_ca = Authority::create("Millrace client CA", CLIENT_CA_FILE, &mut files)?;
    let (days, admin) = (args.lifetime.days, deployment::client_directory(ADMIN));
    let trusted = files.contents(NODE_CA_FILE).context("the CA was just created")?;
    let addresses = deployment::addresses(&definition, &[]);
    let admin_files = deployment::client_files(ADMIN, &addresses, trusted, &client_ca, days)?;
    files.add_directory(&admin, admin_files);
    files.add(CLIENT_FILE, deployment::client_file(&addresses, &admin));
    let plans: Vec<NodePlan> = definition.nodes.iter().map(NodePlan::defined).collect();
    for plan in &plans {
        let node_files =
            plan.files(&definition, &files, &args.node, &Existing::default(), &node_ca, days)?;
        files.add_directory(&plan.directory(), node_files);
    }
    files.create(&args.dir, "choose another --dir")?;
    let certificates = plans.iter().map(|plan| plan.directory().join(NodePlan::CERTIFICATE_FILE));
    for file in certificates.chain([admin.join(CLIENT_CERTIFICATE_FILE)]) {
        issued::record(&args.dir, &args.dir.join(file))?;
    }
    report(args, &plans, &admin, output)?;
    Ok(Exit::Done)
}

impl InitArgs {
    fn definition_text(&self) -> String {
        let ids: Vec<u32> = (1..).take(self.nodes.len()).collect();
        let replication = self.replication.unwrap_or(ids.len().min(REPLICATION) as u32);
        let mut lines = vec![
            setting("cluster", self.name.as_str()),
            setting("register", self.register.reveal()),
            setting("leaders", ids.clone()),
            setting("log_servers", ids.clone()),
            setting("replication", replication),
        ];
        if replication >= 3 {
            lines.push(setting("min_replicas", replication / 2 + 1));
        }
        lines.push(setting("ca", NODE_CA_FILE));
        for (id, node) in ids.into_iter().zip(&self.nodes) {
            lines.extend([
                "\n[[nodes]]\n".to_owned(),
                setting("id", id),
                setting("address", node.address.as_str()),
                setting("label", node.label.as_str()),
                setting("tls_name", deployment::tls_name(&format!("node-{id}"))),
            ]);
        }
        lines.concat()
    }

    /// Refuses what would only go wrong on the nodes' hosts.
    fn check(&self, definition: &Definition) -> Result<(), Failure> {
        let hosts: BTreeSet<&str> = self.nodes.iter().map(|node| machine(&node.address)).collect();
        let is_file = matches!(definition.register, RegisterUrl::SharedFile(_));
        let has_credentials =
            self.register_password_file.is_some() || self.register_tls_ca.is_some();
        let what = if is_file && hosts.len() > 1 {
            format!(
                "cluster_register: a file register serves one host, but the nodes are on {}; use \
                postgres:// or etcd://",
                hosts.len()
            )
        } else if is_file && has_credentials {
            "register_url: a file register takes no password or TLS options".to_owned()
        } else if let Some(directory) = &self.node.data_dir
            && Path::new(directory).is_absolute()
            && hosts.len() < self.nodes.len()
        {
            format!("cluster_conflict: nodes on one host cannot share --data-dir ({directory:?})")
        } else {
            return Ok(());
        };
        Err(Failure::usage(what))
    }

    fn register_files(&self) -> Result<Files, Failure> {
        let given = [
            &self.register_password_file,
            &self.register_tls_ca,
            &self.register_tls_cert,
            &self.register_tls_key,
        ];
        let mut files = Files::default();
        for ((option, path), source) in REGISTER_FILES.into_iter().zip(given) {
            let Some(source) = source else { continue };
            let code = if option.contains("tls") { "register_tls" } else { "register_password" };
            let text = toml_file::read(source).map_err(|error| {
                Failure::usage(format!("{code}: {}: {error}", source.display()))
            })?;
            files.add_secret(path, text);
        }
        Ok(files)
    }
}

/// The host of an address, with one name for all loopback addresses.
fn machine(address: &str) -> &str {
    let host = transport::host(address);
    if host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback()) { "localhost" } else { host }
}

fn report(args: &InitArgs, plans: &[NodePlan], admin: &Path, output: Output) -> Result<()> {
    let shown = |path: &Path| args.dir.join(path).display().to_string();
    let config = |plan: &NodePlan| shown(&plan.directory().join(CONFIG_FILE));
    let node = |plan: &NodePlan| {
        let (id, dir) = (plan.id.map(|id| id.0), shown(&plan.directory()));
        json!({"id": id, "address": plan.address, "dir": dir, "config": config(plan)})
    };
    let directory = args.dir.display().to_string();
    let nodes: Vec<_> = plans.iter().map(node).collect();
    let json =
        json!({"cluster": args.name, "dir": directory, "admin": shown(admin), "nodes": nodes});
    output.print(&json, || {
        let start = |plan| format!("millrace serve --config {}", config(plan));
        let starts = plans.iter().map(|plan| format!("  {}  {}\n", plan.address, start(plan)));
        format!(
            "wrote cluster {:?} to {directory}; it holds the CA keys, so keep it safe\n\
            copy each node's directory to its host, and start it there:\n{}\
            then try: millrace status --dir {directory}",
            args.name,
            starts.collect::<String>()
        )
    })
}
