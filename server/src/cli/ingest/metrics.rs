//! The Prometheus endpoint of a live source.

use std::net::{SocketAddr, TcpListener};

use anyhow::{Context, Result};
use axum::Router;
use axum::routing::get;
use ingest::live::{Metrics, Progress};

/// Serves `/metrics` on the current runtime, and returns the bound address.
pub(super) fn serve(address: SocketAddr, source: String, metrics: Metrics) -> Result<SocketAddr> {
    let listener = TcpListener::bind(address)
        .with_context(|| format!("--http: cannot listen on {address}"))?;
    listener.set_nonblocking(true)?;
    let address = listener.local_addr()?;
    let scrape = move || std::future::ready(render(&source, &metrics.progress()));
    tokio::spawn(millrace_host::http::accept(
        listener,
        Router::new().route("/metrics", get(scrape)),
    ));
    Ok(address)
}

fn render(source: &str, progress: &Progress) -> String {
    let counts = [
        ("connected", "Whether the database is connected", progress.is_connected.into()),
        ("backlog", "Unread WAL bytes or binlog transactions", progress.backlog),
        ("tables_pending", "Tables that wait for a snapshot", progress.tables_pending),
        ("tables_blocked", "Selected tables that cannot be captured", progress.tables_blocked),
        ("changes_total", "Row changes from the database's log", progress.changes),
        ("snapshot_rows_total", "Row changes from snapshots", progress.snapshot_rows),
        ("reconnects_total", "Lost connections and failed attempts", progress.reconnects),
    ];
    let lag = progress
        .lag()
        .map(|lag| ("lag_seconds", "Age of the newest stored state", lag.as_secs_f64()));
    let rows = counts.into_iter().map(|(name, help, count)| (name, help, count as f64)).chain(lag);
    rows.map(|(name, help, value)| {
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        let name = format!("millrace_ingest_{name}");
        format!("# HELP {name} {help}\n# TYPE {name} {kind}\n{name}{{source={source:?}}} {value}\n")
    })
    .collect()
}
