//! `millrace status`: a node's report, as JSON or as a summary.

use anyhow::Result;
use clap::Args;
use serde_json::Value;
use status::{Cluster, Health, Log, Register, Status};

use super::connect::{ConnectArgs, block_on};
use super::exit::Exit;
use super::output::Output;
use super::text::{duration_ms, escaped, or_unknown, phase, spaced};

/// Shows the cluster's health, and the state of one node.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  millrace status --dir ./data -o json")]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    connect: ConnectArgs,
}

/// Runs `status`.
///
/// # Errors
/// When no node answers.
pub(crate) fn run(args: &StatusArgs, output: Output) -> Result<Exit> {
    block_on(async {
        let client = args.connect.open_named().await?;
        let json = client.status().await?;
        // JSON is passed on with the keys of the node's release.
        let text =
            if output.is_json() { String::new() } else { status_text(&Status::parse(&json)?) };
        output.print(&json.parse::<Value>()?, || text)?;
        Ok(Exit::Done)
    })
}

fn status_text(status: &Status) -> String {
    let Status { counters, log, .. } = status;
    let mut lines = health_lines(status.health.as_ref());
    let roles = Vec::from_iter(status.roles.iter().map(|role| spaced(role)));
    let epoch = or_unknown(status.epoch);
    lines.extend([
        format!(
            "node      {}, up {}, start number {}",
            escaped(&status.node),
            duration_ms(status.up_ms),
            status.incarnation
        ),
        format!("epoch     {epoch}, serving: {}", status.serving),
        match &status.recovery {
            None => "recovery  this node is no leader candidate".to_owned(),
            Some(state) => format!("recovery  {}", phase(state)),
        },
        format!(
            "roles     {}; leader: {}",
            if roles.is_empty() { "none".to_owned() } else { roles.join(", ") },
            or_unknown(status.plan.as_ref().map(|plan| &plan.leader))
        ),
    ]);
    lines.extend(status.cluster.iter().flat_map(cluster_lines));
    lines.extend(status.identity.iter().filter_map(|identity| {
        let id = escaped(identity.cluster_id.as_ref()?);
        Some(format!("identity  {id}, feature level {}", identity.feature_level?))
    }));
    lines.push(register_line(status.register.as_ref()));
    lines.extend(log_lines(log));
    for overdue in status.retention.iter().flat_map(|retention| &retention.overdue) {
        let name = escaped(&overdue.cursor);
        lines.push(format!(
            "overdue   cursor {name} of s{} holds its stream's data",
            overdue.stream
        ));
    }
    lines.push(disk_line(&status.disk.engine));
    lines.push(format!(
        "requests  {} commits, {} conflicts, {} refusals, {} pull responses",
        counters.commits, counters.conflicts, counters.refusals, counters.pulls_delivered
    ));
    lines.extend(log.waiting_for.iter().map(|what| format!("waits for {}", escaped(what))));
    lines.join("\n")
}

fn log_lines(log: &Log) -> Vec<String> {
    let Log { durable, known_committed, segments, blocks, spares, .. } = log;
    let mut lines = vec![
        format!(
            "log       {}, {}; durable through v{durable}, committed through v{known_committed}",
            spaced(&log.standing),
            spaced(&log.state)
        ),
        format!("segments  {segments} with {blocks} blocks, and {spares} preallocated"),
    ];
    if let damaged @ 1.. = log.damage.damaged {
        lines.push(format!("damage    {damaged} blocks can't be read: see log.damage of -o json"));
    }
    lines
}

/// The report has the driver's own names, followed by the reason for its choice.
fn disk_line(engine: &str) -> String {
    let settings =
        engine.split(':').next().unwrap_or_default().split(", ").map(|name| match name {
            "Ring" => "io_uring",
            "Plain" => "pwrite",
            "InlineFdatasync" => "fdatasync",
            "Dsync" => "RWF_DSYNC",
            other => other,
        });
    format!("disk      {}", Vec::from_iter(settings).join(", "))
}

/// The verdict, the failures that the cluster tolerates, and each problem with its remedy.
fn health_lines(health: Option<&Health>) -> Vec<String> {
    let Some(Health { verdict, summary, tolerates, problems, .. }) = health else {
        return vec!["verdict   unknown: this node's release reports none".to_owned()];
    };
    let mut lines = vec![
        format!("verdict   {}: {}", verdict.name().to_uppercase(), escaped(summary)),
        format!(
            "may fail  log servers: {}, leader candidates: {}, register: {}",
            tolerates.log_servers,
            tolerates.leader_candidates,
            if tolerates.register == 0 { "no" } else { "yes" }
        ),
    ];
    for problem in problems {
        let level = format!("{:?}", problem.level).to_lowercase();
        lines.push(format!("{level:<9} {}", escaped(&problem.what)));
        lines.push(format!("          {}", escaped(&problem.action)));
    }
    lines.push(String::new());
    lines
}

fn cluster_lines(cluster: &Cluster) -> Vec<String> {
    let checksum = or_unknown(cluster.definition.as_ref());
    let mut lines = vec![format!("cluster   {}, configuration checksum {checksum}", cluster.name)];
    for link in &cluster.nodes {
        let mut line = format!(
            "link      {} {}, {} for {}, {} breaks",
            link.node,
            link.address,
            link.state,
            duration_ms(link.since_ms),
            link.breaks
        );
        if let Some(error) = &link.last_error {
            line += &format!(": {}: {}", error.code, error.what);
        }
        lines.push(line);
    }
    lines
}

fn register_line(register: Option<&Register>) -> String {
    let at = or_unknown(register.map(|register| &register.at));
    let Some(Register { state, since_ms: Some(since_ms), last_error, .. }) = register else {
        return format!("register  {at}, not used by this node so far");
    };
    let mut line = format!("register  {at}, {} for {}", spaced(state), duration_ms(*since_ms));
    if let Some(error) = last_error.as_ref().filter(|_| state == "unreachable") {
        line += &format!(": {}: {}", escaped(&error.code), escaped(&error.what));
    }
    line
}
