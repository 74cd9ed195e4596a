//! `millrace cluster recover`, `fork`, `move` and `adopt`, which work on stopped nodes.

use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Args;
use cli_support::units::node_id;
use common::{Knobs, NodeId};
use millrace_recover::Options;
use serde_json::json;

use crate::cli::exit::{Exit, Failure};
use crate::cli::output::Output;
use crate::cli::register::RegisterArgs;
use crate::definition::{Definition, DefinitionError};

/// Which cluster, and what may be changed.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  millrace cluster recover --dir ./data --dry-run\n  \
    millrace cluster recover --cluster cluster.toml --dir n1 --dir n2 --dir n3.json\n\n\
    Stop all nodes first.")]
pub(crate) struct RecoverArgs {
    /// A node's data directory, or a file with the output of `--dry-run -o json` for one. Repeat it for
    /// every node. NODE=DIR names the node of a directory that has lost its identity file.
    #[arg(long = "dir", value_name = "DIR", required = true)]
    dirs: Vec<PathBuf>,
    /// The cluster's configuration, as for `serve`. Omit it for a single node.
    #[arg(long, value_name = "FILE")]
    cluster: Option<PathBuf>,
    /// Reports what would be done or refused, and changes nothing.
    #[arg(long)]
    dry_run: bool,
    /// Continues even if acknowledged records are lost. Replaced logs are kept as log.damaged-N.
    #[arg(long)]
    accept_loss: bool,
    /// States that the directories are earlier copies, such as disk snapshots. Salvages them even if they
    /// are intact, so that readers are treated as after `millrace restore`.
    #[arg(long)]
    rolled_back: bool,
    /// Continues Kafka offsets without a gap. A consumer that has read a lost record may then skip new ones.
    #[arg(long, requires = "accept_loss")]
    reuse_kafka_offsets: bool,
    /// States that node NEW has replaced log server OLD, if the register no longer says so. Oldest first.
    #[arg(long = "replaced", value_name = "OLD=NEW", value_parser = replacement, requires = "cluster")]
    replacements: Vec<(NodeId, NodeId)>,
    /// States that a `cluster configure` had not finished, so logs may hold additional streams.
    #[arg(long, requires = "cluster")]
    unfinished_change: bool,
    #[command(flatten)]
    register: RegisterArgs,
}

/// Which copies, and which cluster they become.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  \
    millrace cluster fork --cluster staging.toml --dir n1 --dir n2 --dir n3\n\n\
    The register in the cluster file must be empty. Before you start a node, repeat the\n\
    command on each host whose directory was given as a summary.")]
pub(crate) struct ForkArgs {
    /// A copied data directory, or a file with the output of `cluster recover --dry-run -o json` for one.
    /// Repeat it for every node.
    #[arg(long = "dir", value_name = "DIR", required = true)]
    dirs: Vec<PathBuf>,
    /// The new cluster's configuration. It must list all log servers, with their ids.
    #[arg(long, value_name = "FILE")]
    cluster: PathBuf,
    /// Reports what would be done or refused, and changes nothing.
    #[arg(long)]
    dry_run: bool,
    /// Continues even if the copies lack acknowledged records, as when they are from different moments.
    #[arg(long)]
    accept_loss: bool,
    #[command(flatten)]
    register: RegisterArgs,
}

/// Which cluster has moved.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  millrace cluster move --cluster cluster.toml\n\n\
    Stop the nodes that move first. It is needed only if all leader candidates move.")]
pub(crate) struct MoveArgs {
    /// The cluster's configuration, with the new addresses.
    #[arg(long, value_name = "FILE")]
    cluster: PathBuf,
    /// Does not check that the old addresses refuse connections.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    register: RegisterArgs,
}

/// Which data, and which node it becomes.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  \
    millrace cluster adopt --dir ./data --cluster cluster.toml --node 1\n\n\
    Stop the node first. Then start every node of the cluster file: the others copy\n\
    their streams while this one serves.")]
pub(crate) struct AdoptArgs {
    /// The standalone node's data directory.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// The new cluster's configuration, as for `serve`.
    #[arg(long, value_name = "FILE")]
    cluster: PathBuf,
    /// The node's id in the --cluster file.
    #[arg(long, value_name = "ID", value_parser = node_id)]
    node: u64,
    #[command(flatten)]
    register: RegisterArgs,
}

pub(super) fn recover(args: &RecoverArgs, output: Output) -> Result<Exit> {
    let mut options = Options::default();
    let definition = args.cluster.as_deref().map(|path| read(path, &mut options)).transpose()?;
    let register = match &definition {
        Some(definition) => args.register.options_of(definition)?,
        None => args.register.options()?,
    };
    options.dirs.clone_from(&args.dirs);
    options.dry_run = args.dry_run;
    options.accept_loss = args.accept_loss;
    options.rolled_back = args.rolled_back;
    options.reuse_kafka_offsets = args.reuse_kafka_offsets;
    options.replacements.clone_from(&args.replacements);
    options.unfinished_change = args.unfinished_change;
    let report = millrace_recover::recover(&options, definition.as_ref(), &register)?;
    output.print(&serde_json::to_value(&report)?, || report.text())?;
    Ok(Exit::Done)
}

pub(super) fn fork(args: &ForkArgs, output: Output) -> Result<Exit> {
    let mut options = Options::default();
    let definition = read(&args.cluster, &mut options)?;
    options.dirs.clone_from(&args.dirs);
    options.dry_run = args.dry_run;
    options.accept_loss = args.accept_loss;
    let register = args.register.options_of(&definition)?;
    let report = millrace_recover::fork(&options, &definition, &register)?;
    output.print(&serde_json::to_value(&report)?, || report.text())?;
    Ok(Exit::Done)
}

pub(super) fn relocate(args: &MoveArgs, output: Output) -> Result<Exit> {
    let definition = Definition::read(&args.cluster).map_err(usage)?;
    let register = args.register.options_of(&definition)?;
    let moved = millrace_recover::relocate(&definition, &register, args.force)?;
    let moved = Vec::from_iter(moved.iter().map(ToString::to_string));
    output.print(&json!({"cluster": definition.cluster, "moved": moved}), || {
        match moved.is_empty() {
            true => "no node has moved".to_owned(),
            false => format!("moved {}; start them with this cluster file", moved.join(", ")),
        }
    })?;
    Ok(Exit::Done)
}

pub(super) fn adopt(args: &AdoptArgs, output: Output) -> Result<Exit> {
    let definition = Definition::read(&args.cluster).map_err(usage)?;
    let node = definition.this_node(args.node).map_err(usage)?.id;
    let register = args.register.options_of(&definition)?;
    let version = millrace_recover::adopt(&args.dir, node, &definition, &register)?.0;
    let cluster = &definition.cluster;
    let json = json!({"node": node.to_string(), "cluster": cluster, "version": version});
    output.print(&json, || {
        format!("{node} of cluster {cluster:?} has the data through v{version}; start all nodes")
    })?;
    Ok(Exit::Done)
}

/// Reads a cluster file, and puts its `min_replicas` into `options`.
fn read(path: &Path, options: &mut Options) -> Result<Definition, Failure> {
    let mut knobs = Knobs::default();
    let definition = Definition::read_with_knobs(path, &mut knobs).map_err(usage)?;
    options.min_replicas = knobs.given_min_replicas();
    Ok(definition)
}

fn usage(error: DefinitionError) -> Failure {
    Failure::usage(error.to_string())
}

fn replacement(text: &str) -> Result<(NodeId, NodeId), String> {
    let (old, new) = text.split_once('=').ok_or("expected OLD=NEW, such as 2=5")?;
    Ok((NodeId(node_id(old)?), NodeId(node_id(new)?)))
}
