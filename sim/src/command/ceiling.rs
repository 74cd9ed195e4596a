//! `ceiling`: the commits a second of saturated clusters, with the CPU costs of a real node.

use std::process::ExitCode;

use clap::{Args, value_parser};
use serde_json::json;
use sim::traffic::ceiling::{Ceiling, Shape, measure};

use super::{FAILED, Output, say};

#[derive(Args, Debug)]
pub(super) struct CeilingArgs {
    /// Cluster sizes; three nodes have the logs, and from five on the others have the proxies
    #[arg(long, value_delimiter = ',', default_value = "3,9")]
    #[arg(value_parser = value_parser!(u64).range(3..=64))]
    nodes: Vec<u64>,
    /// Clients, each with its own connections
    #[arg(long, default_value_t = 2048, value_parser = value_parser!(u64).range(1..=2048))]
    clients: u64,
    /// Appends that each client keeps in flight
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u64).range(1..=256))]
    window: u64,
    /// Virtual time that is counted
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u64).range(10..=1000))]
    duration_ms: u64,
    /// How to print the result
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    output: Output,
}

pub(super) fn measure_ceilings(args: &CeilingArgs) -> ExitCode {
    for &nodes in &args.nodes {
        let shape = Shape { nodes, clients: args.clients, window: args.window };
        match (measure(shape, args.duration_ms), args.output) {
            (Ok(ceiling), Output::Json) => {
                say(&json!({"shape": shape, "ceiling": ceiling}).to_string())
            }
            (Ok(ceiling), Output::Text) => say(&text(nodes, ceiling)),
            (Err(detail), _) => {
                say(&format!("FAIL with {nodes} nodes: {detail}"));
                return ExitCode::from(FAILED);
            }
        }
    }
    ExitCode::SUCCESS
}

fn text(nodes: u64, of: Ceiling) -> String {
    format!(
        "{nodes} nodes: {} commits a second in {} versions; n{} is {} % busy",
        of.commits_per_second, of.versions_per_second, of.busiest_node, of.busy_percent
    )
}
