//! `millrace cluster adopt`: makes a stopped standalone node the first log server of a new cluster.
//!
//! The cluster's register is built from the log, as for a lost register, and asks for the placement in the
//! cluster file. It is written last: until then the nodes do not start, and the command can be repeated.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Args;
use common::configuration::{Configuration, PlacementChange};
use common::membership::SlotId;
use common::placement::Placement;
use common::register::RegisterState;
use common::{Epoch, NodeId};
use serde_json::json;

use super::input::Inputs;
use super::layout::Layout;
use super::verdict::Verdict;
use super::{read_register, write_register};
use crate::cli::cluster::node_id;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::Output;
use crate::cli::register::RegisterArgs;
use crate::definition::{Definition, DefinitionError};
use crate::host::adopt_log;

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

/// Runs the command.
pub(in crate::cli::cluster) fn run(args: &AdoptArgs, output: Output) -> Result<Exit> {
    let usage = |error: DefinitionError| Failure::usage(error.to_string());
    let definition = Definition::read(&args.cluster).map_err(usage)?;
    let node = definition.this_node(args.node).map_err(usage)?.id;
    let options = args.register.options_of(&definition)?;
    if !args.dir.join("log").is_dir() {
        let what = format!("adopt_input: {} is not a data directory", args.dir.display());
        return Err(Failure::usage(what).into());
    }
    // Holds the directory's lock.
    let inputs = Inputs::read(std::slice::from_ref(&args.dir))?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let old = read_register(&runtime, &options, Path::new(""))?;
    let Some(old) = old.filter(|old| old.generations.is_empty()) else {
        let name = &definition.cluster;
        let what = format!(
            "adopt_register: the register of cluster {name:?} is in use; if this command has \
             succeeded before, start the nodes, and otherwise choose another register or name"
        );
        return Err(Failure::refused(what).into());
    };
    let state = first_register(&inputs, &old, &definition, node)?;
    adopt_log(&args.dir, node)?;
    retire_local_register(&args.dir)?;
    write_register(&runtime, &options, Path::new(""), &state)?;

    let (cluster, version) = (&definition.cluster, inputs.logs[0].last);
    let json = json!({"node": node.to_string(), "cluster": cluster, "version": version});
    output.print(&json, || {
        format!("{node} of cluster {cluster:?} has the data through v{version}; start all nodes")
    })?;
    Ok(Exit::Done)
}

fn first_register(
    inputs: &Inputs,
    old: &RegisterState,
    definition: &Definition,
    node: NodeId,
) -> Result<RegisterState, Failure> {
    let log = &inputs.logs[0];
    if log.cluster.is_some() || log.member.is_some() {
        return Err(Failure::refused(format!(
            "identity_clash: the directory belongs to {} of a cluster",
            log.id()
        )));
    }
    let alone = |node| Layout { log_servers: vec![node], replication: 1, ..Layout::default() };
    let verdict = Verdict::of(&alone(log.id()), old, false, &inputs.logs);
    let Some(end) = verdict.end.filter(|_| verdict.risk.is_none()) else {
        return Err(Failure::corrupt(format!(
            "corrupt_log: {}; see `millrace cluster recover`",
            verdict.incomplete.join("; ")
        )));
    };
    if verdict.generation == Epoch::ZERO {
        return Err(Failure::refused("adopt_input: the node has never served, and has no data"));
    }
    let mut state = verdict.register(&alone(node), verdict.generation, end);
    let placement = |nodes: &[NodeId], replication| {
        Placement::new(nodes.iter().map(|node| (SlotId(node.0), None::<()>)), replication)
    };
    let current = placement(&[node], 1);
    let target = placement(&definition.topology.log_servers, definition.topology.replication);
    if target != current {
        let prepared = Vec::new();
        let change =
            PlacementChange { target, is_spread: false, prepared, allows_single_replica: false };
        let mut configuration = Configuration::default();
        configuration.begin_change(&current, change, state.epoch);
        state.membership.seats.configure(configuration);
    }
    Ok(state)
}

/// With its own register the directory could still be started alone, and fork the history.
fn retire_local_register(directory: &Path) -> Result<()> {
    let path = directory.join("register");
    match fs::rename(&path, directory.join("register.standalone")) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        renamed => renamed.and_then(|()| common::durable::sync_parent(&path)),
    }
    .with_context(|| path.display().to_string())
}
