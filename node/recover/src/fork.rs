//! Turns copies of a cluster's directories into a new cluster.
//!
//! The new register is built from the logs, as a lost one is, and gets a new id. The directories follow.
//! Until a node has started, the command can be repeated after a crash, or for directories on other hosts.

use std::path::Path;

use anyhow::Result;
use cli_support::exit::Failure;
use common::internal::{ClusterId, ClusterRecord};
use common::register::RegisterState;
use common::{NodeId, Prng};
use millrace_host::definition::Definition;
use millrace_host::host::internal::{remove_member, transfer_directory};
use millrace_host::host::seed;
use millrace_host::register::RegisterOptions;

use crate::input::{Inputs, Summary};
use crate::record::shares_address;
use crate::register::read_register;
use crate::report::{Action, Report};
use crate::verdict::is_current;
use crate::{Options, Purpose, rebuild, reported};

/// Makes the directories in `options` nodes of the new cluster in `definition`.
///
/// # Errors
/// A [`Failure`] if the register is in use, or as [`recover`](crate::recover).
pub fn fork(
    options: &Options,
    definition: &Definition,
    register: &RegisterOptions,
) -> Result<Report> {
    reported(options, |inputs, report| {
        let state = match read_register(register, Path::new(""))? {
            Some(old) if old.generations.is_empty() => {
                rebuild(options, Purpose::Fork, Some(definition), register, inputs, report)?
            }
            Some(old) if is_unstarted_fork(&old, definition, inputs) => {
                report.register = "current";
                Some(old)
            }
            _ => {
                return Err(Failure::refused(format!(
                    "fork_register: the register of cluster {:?} is in use; give the new cluster \
                     another register or name. A node that has missed the fork needs an empty \
                     directory",
                    definition.cluster
                ))
                .into());
            }
        };
        if report.action != Action::Salvage {
            report.action = Action::Fork;
        }
        let Some(state) = state.filter(|_| !options.dry_run) else { return Ok(()) };
        report.cluster_id = state.record().map(|record| record.id.to_string());
        report.needs_own_archive = inputs.has_archive();
        inputs.locals.values().try_for_each(|local| {
            remove_member(&local.directory)?;
            transfer_directory(&local.directory, &definition.cluster, &state)
        })
    })
}

/// The joined nodes' addresses are those of the original, so the new cluster has only the nodes of its file.
pub(crate) fn check_listed(log_servers: &[NodeId], definition: &Definition) -> Result<(), Failure> {
    let unlisted = log_servers.iter().find(|node| definition.node(**node).is_none());
    unlisted.map_or(Ok(()), |node| {
        Err(Failure::usage(format!(
            "fork_input: {node} is a log server, so the new cluster file must list it"
        )))
    })
}

/// Gives a rebuilt register a new id, and drops the original's joined nodes.
pub(crate) fn make_new(register: &mut RegisterState, definition: &Definition) {
    let id = ClusterId::draw(&mut Prng::new(seed()));
    let listed = Vec::from_iter(definition.nodes.iter().map(|node| node.id));
    register.stamp = fork_stamp(id);
    register.membership.joined = Default::default();
    register.membership.seats.keep_assignments_of(&listed);
    register.membership.seats.reconfigure(|configuration| {
        configuration.table_servers.retain(|node| listed.contains(node));
        let original = configuration.record.take().unwrap_or_else(|| ClusterRecord::new(id));
        configuration.record =
            Some(ClusterRecord { id, forked_from: Some(original.id), ..original });
    });
}

fn is_unstarted_fork(register: &RegisterState, definition: &Definition, inputs: &Inputs) -> bool {
    let Some(record) = register.record() else { return false };
    let mut ids = inputs.logs.iter().filter_map(Summary::cluster_id);
    register.leader == NodeId::ZERO
        && register.stamp == fork_stamp(record.id)
        && shares_address(record, definition)
        && is_current(register, &inputs.logs)
        && ids.all(|id| id == record.id || Some(id) == record.forked_from)
}

/// Tells this command's own write from that of a leader or of `cluster recover`.
const fn fork_stamp(id: ClusterId) -> u64 {
    id.0 as u64
}
