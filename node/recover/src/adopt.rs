//! Makes a stopped standalone node the first log server of a new cluster.
//!
//! The cluster's register is built from the log, as for a lost register, and asks for the placement in the
//! cluster file. It is written last: until then the nodes do not start, and the command can be repeated.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context, Result};
use cli_support::exit::Failure;
use common::configuration::{Configuration, PlacementChange};
use common::membership::SlotId;
use common::placement::Placement;
use common::register::RegisterState;
use common::{Epoch, NodeId, Version};
use millrace_host::definition::Definition;
use millrace_host::host::adopt_log;
use millrace_host::host::internal::write_register_copy;
use millrace_host::register::RegisterOptions;

use crate::input::Inputs;
use crate::layout::Layout;
use crate::register::{read_register, write_register};
use crate::verdict::Verdict;
use crate::{fork, record};

/// Makes the node in `directory` the cluster's `node`. Returns the last version of its log.
///
/// # Errors
/// A [`Failure`] if the register is in use, or the directory is not that of an intact standalone node.
pub fn adopt(
    directory: &Path,
    node: NodeId,
    definition: &Definition,
    register: &RegisterOptions,
) -> Result<Version> {
    if !directory.join("log").is_dir() {
        let what = format!("adopt_input: {} is not a data directory", directory.display());
        return Err(Failure::usage(what).into());
    }
    // Holds the directory's lock.
    let inputs = Inputs::read(&[directory.to_owned()])?;
    let old = read_register(register, Path::new(""))?;
    let Some(old) = old.filter(|old| old.generations.is_empty()) else {
        let name = &definition.cluster;
        let what = format!(
            "adopt_register: the register of cluster {name:?} is in use; if this command has \
             succeeded before, start the nodes, and otherwise choose another register or name"
        );
        return Err(Failure::refused(what).into());
    };
    let mut state = first_register(&inputs, &old, definition, node)?;
    adopt_log(directory, node)?;
    // A new id, because copies of the standalone node may go on.
    if let Some(copy) = inputs.logs[0].register_copy() {
        state = record::completed(state, Some(&copy), None);
        fork::make_new(&mut state, definition);
        record::set_addresses(&mut state, definition);
        write_register_copy(directory, &state)?;
    }
    retire_local_register(directory)?;
    write_register(register, Path::new(""), &state)?;
    Ok(Version(inputs.logs[0].last))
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
