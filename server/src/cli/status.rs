//! `millrace status`: a node's report, as JSON or as a summary.

use anyhow::Result;
use clap::Args;
use cli_support::escape;
use serde_json::Value;

use super::connect::{ConnectArgs, block_on};
use super::exit::Exit;
use super::output::Output;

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
    lines.extend([
        format!(
            "node      {} (life {}), up {} ms",
            report["node"], report["incarnation"], report["up_ms"]
        ),
        format!("epoch     {}, serving: {}", report["epoch"], report["serving"]),
    ]);
    let recovery = &report["recovery"];
    lines.push(match recovery["phase"].as_str() {
        None => "recovery  not by this node: it is none of the leaders".to_owned(),
        Some(phase) => format!(
            "recovery  {phase} for {} ms, since {}{}",
            recovery["since_ms"],
            recovery["cause"],
            match recovery["waiting_for"].as_str() {
                None | Some("") => String::new(),
                Some(what) => format!(", waiting for {what}"),
            }
        ),
    });
    let roles = report["roles"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let roles = roles.collect::<Vec<_>>().join(", ");
    lines.push(format!("roles     {}; led by {}", roles, report["plan"]["leader"]));
    lines.extend(cluster_lines(&report["cluster"]));
    lines.push(register_line(&report["register"]));
    let log = &report["log"];
    lines.push(format!(
        "log       {}, {}; durable {}, known committed {}, {} segments, {} spares, {} blocks",
        log["standing"],
        log["state"],
        log["durable"],
        log["known_committed"],
        log["segments"],
        log["spares"],
        log["blocks"]
    ));
    let damaged = log["damage"]["damaged"].as_u64().unwrap_or(0);
    if damaged > 0 {
        lines.push(format!("damage    {damaged} blocks can't be read: see log.damage of -o json"));
    }
    let overdue = report["retention"]["overdue"].as_array().into_iter().flatten();
    lines.extend(overdue.map(|cursor| {
        format!(
            "overdue   cursor {} of s{} holds its stream's data",
            cursor["cursor"], cursor["stream"]
        )
    }));
    lines.push(format!("disk      {}", report["disk"]["engine"]));
    lines.push(format!("counters  {}", report["counters"]));
    let waits = log["waiting_for"].as_array().into_iter().flatten();
    lines.extend(waits.map(|what| format!("waits     {what}")));
    lines.join("\n")
}

/// The verdict, the failures that the cluster tolerates, and each problem with its remedy.
fn health_lines(health: &Value) -> Vec<String> {
    let text = |value: &Value| escape::bytes(value.as_str().unwrap_or_default().as_bytes());
    let Some(verdict) = health["verdict"].as_str() else {
        return vec!["verdict   unknown: this node's release reports none".to_owned()];
    };
    let tolerates = &health["tolerates"];
    let mut lines = vec![
        format!("verdict   {}: {}", verdict.to_uppercase(), text(&health["summary"])),
        format!(
            "may fail  log servers: {}, leader candidates: {}, register: {}",
            tolerates["log_servers"],
            tolerates["leader_candidates"],
            if tolerates["register"] == 0 { "no" } else { "yes" }
        ),
    ];
    for problem in health["problems"].as_array().into_iter().flatten() {
        lines.push(format!("{:<9} {}", text(&problem["level"]), text(&problem["what"])));
        lines.push(format!("          {}", text(&problem["action"])));
    }
    lines.push(String::new());
    lines
}

fn cluster_lines(cluster: &Value) -> Vec<String> {
    let Some(name) = cluster["name"].as_str() else { return Vec::new() };
    let mut lines = vec![format!("cluster   {name}, definition {}", cluster["definition"])];
    for link in cluster["nodes"].as_array().into_iter().flatten() {
        let text = |key: &str| link[key].as_str().unwrap_or_default().to_owned();
        let mut line = format!(
            "link      {} {}, {} for {} ms, {} breaks",
            text("node"),
            text("address"),
            text("state"),
            link["since_ms"],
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
    let mut line = format!(
        "register  {}, {} for {} ms",
        register["at"], register["state"], register["since_ms"]
    );
    let error = &register["last_error"];
    if register["state"] == "unreachable" {
        line += &format!(": {}: {}", error["code"], error["what"]);
    }
    line
}
