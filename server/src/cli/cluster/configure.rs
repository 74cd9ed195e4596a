//! `millrace cluster configure`: changes log servers, replication and the other roles while serving.

use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Args;
use cli_support::units::parse_seconds;
use common::NodeId;
use common::configuration::Reconfiguration;
use common::internal::Feature;
use serde_json::json;
use status::{Change, Leadership, Plan};

use super::members::LOOK_EVERY;
use super::node_id;
use super::survey::{Survey, change_text};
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
    /// The nodes that serve and compact tables. Without a value, each table's log servers do.
    #[arg(long, value_name = "NODE", value_parser = node_id, value_delimiter = ',', num_args = 0..)]
    table_servers: Option<Vec<u64>>,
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
            // A node of an earlier release would never get the request.
            if wanted.table_servers.is_some() {
                client.handle().require(Feature::TableServers).await?;
            }
            client.configure(wanted).await?;
            client.close().await;
        }
        let seen = wait_for_report(args, output).await?;
        let plan = seen.plan().cloned().unwrap_or_default();
        let Leadership { change, warnings, .. } = seen.leadership().cloned().unwrap_or_default();
        let replication = change.as_ref().map_or(plan.replication, |change| change.replication);
        let mut warnings = Vec::from_iter(warnings.iter().map(String::as_str));
        if replication == 1 && args.replication.is_some() {
            warnings.push("with replication 1, the loss of one disk loses data");
        }
        if replication != 1 && plan.min_replicas >= Some(replication) {
            warnings
                .push("min_replicas equals the replication, so one absent log server stops writes");
        }
        warnings.iter().for_each(|warning| complain(&format!("millrace: warning: {warning}")));
        let json = json!({
            "log_servers": Vec::from_iter(plan.slots()),
            "replication": plan.replication,
            "min_replicas": plan.min_replicas,
            "proxies": plan.proxies,
            "resolvers": plan.resolvers,
            "table_servers": plan.table_servers,
            "change": seen.json()["change"],
            "warnings": warnings,
        });
        output.print(&json, || text(&plan, change.as_ref()))?;
        Ok(Exit::Done)
    })
}

impl ConfigureArgs {
    fn wanted(&self) -> Reconfiguration {
        let mut wanted = Reconfiguration::default();
        wanted.add = self.add_log_server.iter().copied().map(NodeId).collect();
        wanted.remove = self.remove_log_server.iter().copied().map(NodeId).collect();
        (wanted.replication, wanted.spread) = (self.replication, self.spread);
        wanted.min_replicas = self.min_replicas;
        (wanted.proxy_count, wanted.resolver_count) = (self.proxies, self.resolvers);
        wanted.table_servers =
            self.table_servers.as_ref().map(|of| of.iter().copied().map(NodeId).collect());
        (wanted.allows_single_replica, wanted.cancels) = (self.allow_single_replica, self.cancel);
        wanted
    }
}

/// The cluster as a serving leader describes it; with `--wait`, once no change is in progress.
async fn wait_for_report(args: &ConfigureArgs, output: Output) -> Result<Survey> {
    let patience = if args.wait > 0 { Duration::from_secs(args.wait) } else { REPORT_PATIENCE };
    let (began, mut state) = (Instant::now(), "no leader is serving".to_owned());
    loop {
        match Survey::take(&args.connect).await {
            // A leader that was overtaken may not know it yet.
            Ok(seen)
                if seen.leadership().is_some_and(|leader| {
                    leader.phase == "serving" && Some(leader.epoch) == seen.epoch()
                }) =>
            {
                let change = seen.leadership().and_then(|leader| leader.change.as_ref());
                let Some(change) = change.filter(|_| args.wait > 0) else { return Ok(seen) };
                let now = format!("changing {}", change_text(change));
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

fn text(plan: &Plan, change: Option<&Change>) -> String {
    let mut lines = vec![
        format!("log servers  {}", Vec::from_iter(plan.slots().cloned()).join(", ")),
        format!("replication  {}", plan.replication),
        format!("proxies      {}", plan.proxies.join(", ")),
        format!("resolvers    {}", plan.resolvers.join(", ")),
    ];
    if let Some(minimum) = plan.min_replicas {
        lines.insert(2, format!("min replicas {minimum}"));
    }
    if !plan.table_servers.is_empty() {
        lines.push(format!("tables       {}", plan.table_servers.join(", ")));
    }
    lines.extend(change.map(|change| format!("changing     {}", change_text(change))));
    lines.join("\n")
}
