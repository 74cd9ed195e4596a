//! `millrace cluster` and `millrace node`: many nodes seen as one, and a few of them on one machine.

mod accept_restore;
mod configure;
mod init;
pub(crate) mod local;
mod members;
mod recover;
mod resume_retention;
pub(crate) mod reused_offsets;
mod risks;
mod survey;

use anyhow::Result;
use clap::{Args, Subcommand};
use cli_support::units::{node_id, parse_seconds};
use common::membership::MemberChange;

use super::connect::ConnectArgs;
use super::exit::Exit;
use super::output::Output;

/// What `cluster` does.
#[derive(Subcommand, Debug)]
pub(crate) enum ClusterVerb {
    /// Writes the certificates, policy and configuration of a new cluster, with a directory for each node.
    Init(init::InitArgs),
    /// Runs a cluster on this host until SIGINT or SIGTERM.
    StartLocal(local::StartLocalArgs),
    /// Shows the epoch, the role assignments and the cause of the last recovery.
    Describe(ReachArgs),
    /// Changes log servers, replication, table servers or the number of proxies and resolvers while serving.
    Configure(configure::ConfigureArgs),
    /// Makes a stopped standalone node, with its data, a node of a new cluster.
    Adopt(recover::AdoptArgs),
    /// Rebuilds the register from the logs of stopped nodes, or accepts a loss and salvages the rest.
    Recover(recover::RecoverArgs),
    /// Turns copies of a cluster's data directories into a new cluster, with its own register.
    Fork(recover::ForkArgs),
    /// Records in the register that the nodes have moved to the addresses in the cluster file.
    Move(recover::MoveArgs),
    /// Refuses or allows pulls and trims at native offsets that a restore or salvage has assigned again.
    ReusedOffsets(reused_offsets::ReusedOffsetsArgs),
    /// Lets the consumers of tables resume at their restored positions.
    AcceptRestore(accept_restore::AcceptRestoreArgs),
    /// Resumes the retention that a salvage or a restore with a loss has paused.
    ResumeRetention(resume_retention::ResumeRetentionArgs),
}

/// What `node` does.
#[derive(Subcommand, Debug)]
pub(crate) enum NodeVerb {
    /// Lists each node's address, state, roles and connections.
    List(ReachArgs),
    /// Moves a node's roles and replicas to other nodes, for maintenance.
    Drain(MemberArgs),
    /// Makes a drained node eligible for roles again.
    Restore(MemberArgs),
    /// Removes a node permanently; a standby node takes over its replicas.
    Remove(MemberArgs),
}

/// Which cluster.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  millrace cluster describe --dir ./local\n  \
    millrace node list --connect db1:7070,db2:7070 --tls-ca ca.pem -o json")]
pub(crate) struct ReachArgs {
    #[command(flatten)]
    connect: ConnectArgs,
}

/// Which node, and where its cluster is.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    millrace node drain 2 --dir ./local\n  \
    millrace node remove 2 --dir ./local --wait 600\n\n\
    When drain or remove succeeds with --wait, the node's streams are fully replicated\n\
    elsewhere and its directory can be deleted.")]
pub(crate) struct MemberArgs {
    /// Node id, such as `2` or `n2`.
    #[arg(value_name = "NODE", value_parser = node_id)]
    pub(super) node: u64,
    /// Seconds, or a time such as 10m, to wait for the replicas to move; 0 returns once the
    /// change is recorded.
    #[arg(long, value_name = "TIME", value_parser = parse_seconds, default_value_t = 0)]
    pub(super) wait: u64,
    #[command(flatten)]
    pub(super) connect: ConnectArgs,
}

/// Runs a verb of `cluster`.
///
/// # Errors
/// The verb's own.
pub(crate) fn cluster(verb: &ClusterVerb, output: Output) -> Result<Exit> {
    match verb {
        ClusterVerb::Init(args) => init::run(args, output),
        ClusterVerb::StartLocal(args) => local::run(args, output),
        ClusterVerb::Configure(args) => configure::run(args, output),
        ClusterVerb::Adopt(args) => recover::adopt(args, output),
        ClusterVerb::Recover(args) => recover::recover(args, output),
        ClusterVerb::Fork(args) => recover::fork(args, output),
        ClusterVerb::Move(args) => recover::relocate(args, output),
        ClusterVerb::ReusedOffsets(args) => reused_offsets::run(args, output),
        ClusterVerb::AcceptRestore(args) => accept_restore::run(args, output),
        ClusterVerb::ResumeRetention(args) => resume_retention::run(args, output),
        ClusterVerb::Describe(args) => survey::describe(&args.connect, output),
    }
}

/// Runs a verb of `node`.
///
/// # Errors
/// The verb's own.
pub(crate) fn node(verb: &NodeVerb, output: Output) -> Result<Exit> {
    match verb {
        NodeVerb::List(args) => survey::list(&args.connect, output),
        NodeVerb::Drain(args) => members::change(args, MemberChange::Drain, output),
        NodeVerb::Restore(args) => members::change(args, MemberChange::Restore, output),
        NodeVerb::Remove(args) => members::change(args, MemberChange::Remove, output),
    }
}
