//! Records that a cluster has moved to the addresses in its file.

use std::net::{TcpStream, ToSocketAddrs};
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use cli_support::connect::block_on;
use cli_support::exit::Failure;
use common::NodeId;
use common::register::{RegisterOp, RegisterOutcome, RegisterState};
use millrace_host::definition::Definition;
use millrace_host::register::{Register, RegisterOptions};

use crate::record::set_addresses;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the nodes that have moved. Unless `is_forced`, their old addresses must refuse connections.
///
/// # Errors
/// A [`Failure`] if the register has no cluster, or the cluster seems to run at its old addresses.
pub fn relocate(
    definition: &Definition,
    options: &RegisterOptions,
    is_forced: bool,
) -> Result<Vec<NodeId>> {
    block_on(async {
        let mut register = Register::open(options, Path::new(""))?;
        let (expect, bytes) = match register.apply(RegisterOp::Read).await {
            RegisterOutcome::Value(revision, bytes) => (revision, bytes),
            other => return Err(unavailable(other).into()),
        };
        let old = RegisterState::decode(&bytes)
            .and_then(|old| old.placement().map(|_| old).ok_or("it has no cluster".to_owned()))
            .map_err(|what| Failure::refused(format!("move_register: {what}")))?;
        let mut new = old.clone();
        set_addresses(&mut new, definition);
        let moved = old_addresses(&old, definition);
        if !is_forced {
            check_stopped(&old, &moved)?;
        }
        // A compare-and-set, because nodes that have not moved may be running.
        match register.apply(RegisterOp::Cas { expect, value: new.encode() }).await {
            RegisterOutcome::Written(_) => Ok(moved.into_iter().map(|(node, _)| node).collect()),
            other => Err(unavailable(other).into()),
        }
    })
}

/// The addresses that the register gives up.
fn old_addresses<'a>(
    register: &'a RegisterState,
    definition: &Definition,
) -> Vec<(NodeId, &'a str)> {
    let in_file = register.record().into_iter().flat_map(|record| &record.nodes);
    let in_file = in_file.filter_map(|known| Some((known.node, known.address.as_deref()?)));
    let joined = register.membership.joined.nodes().iter();
    let listed = joined.filter(|joined| definition.node(joined.node).is_some());
    let all = in_file.chain(listed.map(|joined| (joined.node, joined.card.address.as_str())));
    all.filter(|(node, old)| definition.node(*node).is_none_or(|new| new.address != *old)).collect()
}

fn check_stopped(register: &RegisterState, moved: &[(NodeId, &str)]) -> Result<(), Failure> {
    let mut members = moved.iter().filter(|(node, _)| !register.membership.removed.contains(node));
    members.find(|(_, address)| accepts_connections(address)).map_or(Ok(()), |(node, address)| {
        Err(Failure::refused(format!(
            "move_running: {address}, the old address of {node}, accepts connections. For a copy, \
             run `millrace cluster fork`; if another program has that address now, add --force"
        )))
    })
}

fn accepts_connections(address: &str) -> bool {
    let mut resolved = address.to_socket_addrs().into_iter().flatten();
    resolved.any(|address| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).is_ok())
}

fn unavailable(outcome: RegisterOutcome) -> Failure {
    let what = match outcome {
        RegisterOutcome::Unavailable(what) | RegisterOutcome::Indeterminate(what) => what,
        _ => "another process is writing the register".to_owned(),
    };
    Failure::unavailable(format!("register_unavailable: {what}; repeat the command"))
}
