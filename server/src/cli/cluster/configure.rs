//! `millrace cluster configure`: changes log servers, replication and the number of roles while serving.

use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Args;
use cli_support::units::parse_seconds;
use common::NodeId;
use common::configuration::Reconfiguration;
use serde_json::{Value, json};

use super::members::LOOK_EVERY;
use super::node_id;
use super::survey::{description_of, names};
use crate::cli::connect::{ConnectArgs, block_on};
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{Output, complain};

/// How long the command waits for a leader's report of what it has recorded.
const REPORT_PATIENCE: Duration = Duration::from_secs(30);

/// What to change.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    millrace cluster configure --add-log-server 4,5 --dir ./local --wait 600\n  \
    millrace cluster configure --proxies 3 --resolvers 2 --dir ./local\n\n\
    A request modifies the change in progress, if there is one. Without options, the\n\
    command shows the configuration, or with --wait waits for the change in progress.")]
pub(crate) struct ConfigureArgs {
    /// Makes these standby nodes log servers.
    #[arg(long, value_name = "NODE", value_parser = node_id, value_delimiter = ',')]
    add_log_server: Vec<u64>,
    /// Moves all streams off these log servers, which become standbys.
    #[arg(long, value_name = "NODE", value_parser = node_id, value_delimiter = ',')]
    remove_log_server: Vec<u64>,
    /// Replicas of each stream.
    #[arg(long, value_name = "COUNT")]
    replication: Option<u8>,
    /// Replicas without which no commit is acknowledged. It can be lowered while too few are reachable.
    #[arg(long, value_name = "COUNT")]
    min_replicas: Option<u8>,
    /// Whether to keep a stream's replicas on nodes with different labels. If log servers then share a
    /// label, clients of 0.1.0 are refused.
    #[arg(long, value_name = "BOOL")]
    spread: Option<bool>,
    /// Number of proxies.
    #[arg(long, value_name = "COUNT")]
    proxies: Option<u8>,
    /// Number of resolvers.
    #[arg(long, value_name = "COUNT")]
    resolvers: Option<u8>,
    /// Needed only with a leader of 0.2.0, which rebuilds logs for a change.
    #[arg(long)]
    allow_single_replica: bool,
    /// Abandons the change of placement in progress.
    #[arg(long)]
    cancel: bool,
    /// Seconds, or a time such as 10m, to wait for the data to move; 0 returns once the
    /// request is recorded.
    #[arg(long, value_name = "TIME", value_parser = parse_seconds, default_value_t = 0)]
    wait: u64,
    #[command(flatten)]
    connect: ConnectArgs,
}

/// Runs the command.
pub(super) fn run(args: &ConfigureArgs, output: Output) -> Result<Exit> {
    block_on(async {
        let wanted = args.wanted();
        if wanted != Reconfiguration::default() {
            let client = args.connect.open().await?;
            client.configure(wanted).await?;
            client.close().await;
        }
        let seen = wait_for_report(args, output).await?;
        let (plan, change) = (&seen["plan"], &seen["change"]);
        let target = if change.is_null() { plan } else { change };
        let mut warnings: Vec<&str> = names(&seen["warnings"]);
        if target["replication"] == 1 && args.replication.is_some() {
            warnings.push("with replication 1, the loss of one disk loses data");
        }
        let is_exact = target["replication"] != 1
            && plan["min_replicas"].as_u64() >= target["replication"].as_u64();
        if is_exact {
            warnings
                .push("min_replicas equals the replication, so one absent log server stops writes");
        }
        warnings.iter().for_each(|warning| complain(&format!("millrace: warning: {warning}")));
        let log_servers = [names(&plan["log_servers"]), names(&plan["absent"])].concat();
        let json = json!({
            "log_servers": log_servers,
            "replication": plan["replication"],
            "min_replicas": plan["min_replicas"],
            "proxies": plan["proxies"],
            "resolvers": plan["resolvers"],
            "change": change,
            "warnings": warnings,
        });
        output.print(&json, || text(&json))?;
        Ok(Exit::Done)
    })
}

/// One line about a change in progress.
pub(super) fn change_text(change: &Value) -> String {
    format!(
        "to {} with replication {}: {}",
        names(&change["log_servers"]).join(", "),
        change["replication"],
        change["progress"].as_str().unwrap_or_default()
    )
}

impl ConfigureArgs {
    fn wanted(&self) -> Reconfiguration {
        let mut wanted = Reconfiguration::default();
        wanted.add = self.add_log_server.iter().copied().map(NodeId).collect();
        wanted.remove = self.remove_log_server.iter().copied().map(NodeId).collect();
        (wanted.replication, wanted.spread) = (self.replication, self.spread);
        wanted.min_replicas = self.min_replicas;
        (wanted.proxy_count, wanted.resolver_count) = (self.proxies, self.resolvers);
        (wanted.allows_single_replica, wanted.cancels) = (self.allow_single_replica, self.cancel);
        wanted
    }
}

/// The cluster as a serving leader describes it; with `--wait`, once no change is in progress.
async fn wait_for_report(args: &ConfigureArgs, output: Output) -> Result<Value> {
    let patience = if args.wait > 0 { Duration::from_secs(args.wait) } else { REPORT_PATIENCE };
    let (began, mut state) = (Instant::now(), "no leader is serving".to_owned());
    loop {
        match description_of(&args.connect).await {
            // A leader that was overtaken may not know it yet.
            Ok(seen) if seen["phase"] == "serving" && seen["leader_epoch"] == seen["epoch"] => {
                if args.wait == 0 || seen["change"].is_null() {
                    return Ok(seen);
                }
                let now = format!("changing {}", change_text(&seen["change"]));
                if now != state {
                    output.say(&now);
                }
                state = now;
            }
            Ok(_) => {}
            Err(error) => state = format!("{error:#}"),
        }
        if began.elapsed() >= patience {
            let what = format!("timed_out: not finished after {} s: {state}", patience.as_secs());
            return Err(Failure::unavailable(what).into());
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

fn text(json: &Value) -> String {
    let list = |key: &str| names(&json[key]).join(", ");
    let mut lines = vec![
        format!("log servers  {}", list("log_servers")),
        format!("replication  {}", json["replication"]),
        format!("proxies      {}", list("proxies")),
        format!("resolvers    {}", list("resolvers")),
    ];
    if !json["min_replicas"].is_null() {
        lines.insert(2, format!("min replicas {}", json["min_replicas"]));
    }
    if !json["change"].is_null() {
        lines.push(format!("changing     {}", change_text(&json["change"])));
    }
    lines.join("\n")
}
