//! `millrace status`: a node's report, as JSON or as a summary.

use anyhow::Result;
use clap::Args;
use serde_json::Value;

use super::connect::{ConnectArgs, block_on};
use super::exit::Exit;
use super::output::Output;
use super::text::{duration, phase, plain, words};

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
        let report: Value = serde_json::from_str(&client.status().await?)?;
        output.print(&report, || status_text(&report))?;
        Ok(Exit::Done)
    })
}

fn status_text(report: &Value) -> String {
    let mut lines = health_lines(&report["health"]);
    let (recovery, log) = (&report["recovery"], &report["log"]);
    let roles = Vec::from_iter(report["roles"].as_array().into_iter().flatten().map(words));
    lines.extend([
        format!(
            "node      {}, up {}, start number {}",
            plain(&report["node"]),
            duration(&report["up_ms"]),
            plain(&report["incarnation"])
        ),
        format!("epoch     {}, serving: {}", plain(&report["epoch"]), plain(&report["serving"])),
        match &recovery["phase"] {
            Value::Null => "recovery  this node is no leader candidate".to_owned(),
            name => format!(
                "recovery  {}",
                phase(name, &recovery["since_ms"], &recovery["cause"], &recovery["waiting_for"])
            ),
        },
        format!(
            "roles     {}; leader: {}",
            if roles.is_empty() { "none".to_owned() } else { roles.join(", ") },
            plain(&report["plan"]["leader"])
        ),
    ]);
    lines.extend(cluster_lines(&report["cluster"]));
    lines.push(register_line(&report["register"]));
    lines.extend(log_lines(log));
    let overdue = report["retention"]["overdue"].as_array().into_iter().flatten();
    lines.extend(overdue.map(|cursor| {
        let (name, stream) = (plain(&cursor["cursor"]), plain(&cursor["stream"]));
        format!("overdue   cursor {name} of s{stream} holds its stream's data")
    }));
    lines.extend(report["disk"]["engine"].as_str().map(disk_line));
    let count = |key: &str| plain(&report["counters"][key]);
    lines.push(format!(
        "requests  {} commits, {} conflicts, {} refusals, {} pull responses",
        count("commits"),
        count("conflicts"),
        count("refusals"),
        count("pulls_delivered")
    ));
    let waits = log["waiting_for"].as_array().into_iter().flatten();
    lines.extend(waits.map(|what| format!("waits for {}", plain(what))));
    lines.join("\n")
}

fn log_lines(log: &Value) -> Vec<String> {
    if log.is_null() {
        return Vec::new();
    }
    let field = |key: &str| words(&log[key]);
    let mut lines = vec![
        format!(
            "log       {}, {}; durable through v{}, committed through v{}",
            field("standing"),
            field("state"),
            field("durable"),
            field("known_committed")
        ),
        format!(
            "segments  {} with {} blocks, and {} preallocated",
            field("segments"),
            field("blocks"),
            field("spares")
        ),
    ];
    if let Some(damaged @ 1..) = log["damage"]["damaged"].as_u64() {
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
fn health_lines(health: &Value) -> Vec<String> {
    let Some(verdict) = health["verdict"].as_str() else {
        return vec!["verdict   unknown: this node's release reports none".to_owned()];
    };
    let tolerates = &health["tolerates"];
    let mut lines = vec![
        format!("verdict   {}: {}", verdict.to_uppercase(), plain(&health["summary"])),
        format!(
            "may fail  log servers: {}, leader candidates: {}, register: {}",
            tolerates["log_servers"],
            tolerates["leader_candidates"],
            if tolerates["register"] == 0 { "no" } else { "yes" }
        ),
    ];
    for problem in health["problems"].as_array().into_iter().flatten() {
        lines.push(format!("{:<9} {}", plain(&problem["level"]), plain(&problem["what"])));
        lines.push(format!("          {}", plain(&problem["action"])));
    }
    lines.push(String::new());
    lines
}

fn cluster_lines(cluster: &Value) -> Vec<String> {
    let Some(name) = cluster["name"].as_str() else { return Vec::new() };
    let mut lines =
        vec![format!("cluster   {name}, configuration checksum {}", plain(&cluster["definition"]))];
    for link in cluster["nodes"].as_array().into_iter().flatten() {
        let text = |key: &str| link[key].as_str().unwrap_or_default().to_owned();
        let mut line = format!(
            "link      {} {}, {} for {}, {} breaks",
            text("node"),
            text("address"),
            text("state"),
            duration(&link["since_ms"]),
            link["breaks"]
        );
        let error = &link["last_error"];
        if let (Some(code), Some(what)) = (error["code"].as_str(), error["what"].as_str()) {
            line += &format!(": {code}: {what}");
        }
        lines.push(line);
    }
    lines
}

fn register_line(register: &Value) -> String {
    let state = match &register["since_ms"] {
        Value::Null => "not used by this node so far".to_owned(),
        since_ms => format!("{} for {}", words(&register["state"]), duration(since_ms)),
    };
    let mut line = format!("register  {}, {state}", plain(&register["at"]));
    let error = &register["last_error"];
    if register["state"] == "unreachable" {
        line += &format!(": {}: {}", plain(&error["code"]), plain(&error["what"]));
    }
    line
}
