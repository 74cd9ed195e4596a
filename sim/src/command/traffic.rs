//! `traffic`: messages and bytes per commit and per read version, for several cluster sizes.

use std::process::ExitCode;

use clap::{Args, value_parser};
use sim::traffic::{
    FSYNC_US, Load, Measurement, NETWORK_US, RECORD_BYTES, REPLICATION, Setup, Volume, measure,
};

use super::{FAILED, Output, say};

/// The limit of a cluster file.
const NODES_MAX: u64 = 64;

#[derive(Args, Debug)]
pub(super) struct TrafficArgs {
    /// Cluster sizes; every node is a log server
    #[arg(long, value_delimiter = ',', default_value = "3,9,27")]
    #[arg(value_parser = value_parser!(u64).range(u64::from(REPLICATION)..=NODES_MAX))]
    log_servers: Vec<u64>,
    /// Numbers of callers; each is a client with one call in flight
    #[arg(long, value_delimiter = ',', default_value = "1,256")]
    #[arg(value_parser = value_parser!(u64).range(1..=2048))]
    callers: Vec<u64>,
    /// Proxies, on the first nodes
    #[arg(long, default_value_t = 2, value_parser = value_parser!(u64).range(1..=NODES_MAX))]
    proxies: u64,
    /// Streams; each commit appends to a random one
    #[arg(long, default_value_t = 256, value_parser = value_parser!(u64).range(1..=4096))]
    streams: u64,
    /// Virtual time for which each load is counted
    #[arg(long, default_value_t = 200, value_parser = value_parser!(u64).range(10..=1000))]
    duration_ms: u64,
    /// Also print a row for each message type
    #[arg(long)]
    by_type: bool,
    /// How to print the result
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    output: Output,
}

pub(super) fn count_traffic(args: &TrafficArgs) -> Result<ExitCode, String> {
    let &TrafficArgs { proxies, streams, duration_ms, .. } = args;
    if let Some(count) = args.log_servers.iter().find(|count| **count < proxies) {
        return Err(format!("--proxies ({proxies}) must be at most --log-servers ({count})"));
    }
    let mut all = Vec::new();
    for &log_servers in &args.log_servers {
        let callers = args.callers.clone();
        match measure(&Setup { log_servers, proxies, streams, callers, duration_ms }) {
            Ok(measurements) => all.extend(measurements),
            Err(detail) => {
                say(&format!("FAIL with {log_servers} log servers: {detail}"));
                return Ok(ExitCode::from(FAILED));
            }
        }
    }
    match args.output {
        Output::Json => say(&serde_json::to_string(&all).expect("plain data serializes")),
        Output::Text => print_tables(args, &mut all),
    }
    Ok(ExitCode::SUCCESS)
}

fn print_tables(args: &TrafficArgs, all: &mut [Measurement]) {
    say(&format!(
        "replication {REPLICATION}, {} proxies, {} streams, {RECORD_BYTES}-byte records, \
         network {NETWORK_US} us, fsync {FSYNC_US} us; cells are messages / bytes",
        args.proxies, args.streams
    ));
    all.sort_by_key(|of| (of.callers, of.log_servers));
    for (load, unit, batch) in [
        (Load::Commit, "commit", "version"),
        (Load::ReadVersion, "read version", "liveness check"),
        (Load::Idle, "idle second", "version"),
    ] {
        say(&format!("\nper {unit}; a batch is one {batch}"));
        say(&format!(
            "{:>7} {:>4} {:>10} {:>18} {:>18} {:>18} {:>22}  its share",
            "callers",
            "logs",
            "per batch",
            "between nodes",
            "the same per batch",
            "with clients",
            "busiest node"
        ));
        for measurement in all.iter().filter(|of| of.load == load) {
            print_summary(measurement);
            if args.by_type {
                print_types(measurement);
            }
        }
    }
}

fn print_summary(of: &Measurement) {
    let (units, batches) = (units(of), of.batches as f64);
    let nodes = Volume::total(of.between_nodes.values());
    let clients = Volume::total(of.with_clients.values());
    let (node, busiest) = of.busiest_node();
    let percent = |part: u64, whole: u64| 100.0 * part as f64 / whole as f64;
    say(&format!(
        "{:7} {:4} {:10.1} {} {} {} {:>3} {}  {:.0} % / {:.0} %",
        of.callers,
        of.log_servers,
        units / batches,
        cell(nodes, units),
        cell(nodes, batches),
        cell(clients, units),
        node.to_string(),
        cell(busiest, units),
        percent(busiest.messages, nodes.messages + clients.messages),
        percent(busiest.bytes, nodes.bytes + clients.bytes),
    ));
}

fn print_types(of: &Measurement) {
    let (units, batches) = (units(of), of.batches as f64);
    for (name, volume) in &of.between_nodes {
        say(&format!("{name:>23} {} {}", cell(*volume, units), cell(*volume, batches)));
    }
    for (name, volume) in &of.with_clients {
        say(&format!("{name:>23} {:37} {}", "", cell(*volume, units)));
    }
}

/// The divisor of a row: calls, or seconds if there is no load.
fn units(of: &Measurement) -> f64 {
    if of.load == Load::Idle { of.duration_ms as f64 / 1000.0 } else { of.calls as f64 }
}

fn cell(volume: Volume, divisor: f64) -> String {
    format!("{:8.2} / {:7.0}", volume.messages as f64 / divisor, volume.bytes as f64 / divisor)
}
