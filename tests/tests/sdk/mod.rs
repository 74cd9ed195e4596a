//! `millrace-client` against real nodes.

pub(crate) mod api;
mod api_server;
pub(crate) mod catalog;
mod consumers;
mod counters;
mod deletions;
mod dropped;
mod engines;
mod events;
mod examples;
mod growth;
mod isolation;
mod leases;
mod names;
mod prefixes;
mod queues;
pub(crate) mod reader;
pub(crate) mod resets;
mod retries;
mod schemas;
mod served;
mod services;
mod streams_figures;
mod tables;
mod transact;

use millrace_client::{Bytes, Code, Config, Database, Range, Result, Table};
use tests::{HANG, Node, run};

fn with_node(test: impl AsyncFnOnce(&mut Node, Database)) {
    let directory = tempfile::tempdir().unwrap();
    let mut node =
        Node::start(directory.path(), &["--retention-seconds", "1", "--api", "127.0.0.1:0"]);
    run(async {
        let db = connect(&node).await;
        test(&mut node, db).await;
    });
}

async fn connect(node: &Node) -> Database {
    let mut config = Config::local(node.directory());
    config.limits.timeout = HANG;
    Database::connect(config).await.unwrap()
}

async fn put(db: &Database, table: &Table, key: &str, value: &str) {
    db.run(async |tx| tx.put(table, key, value)).await.unwrap();
}

async fn rows(db: &Database, table: &Table) -> String {
    shown(&db.run(async |tx| tx.scan(table, Range::all()).await).await.unwrap())
}

fn shown(rows: &[(Bytes, Bytes)]) -> String {
    let rows =
        rows.iter().map(|(key, value)| format!("{}={}", key.escape_ascii(), value.escape_ascii()));
    rows.collect::<Vec<_>>().join(" ")
}

fn number(value: Option<Bytes>) -> u64 {
    value.map_or(0, |value| str::from_utf8(&value).unwrap().parse().unwrap())
}

fn code<T: std::fmt::Debug>(result: Result<T>) -> Code {
    result.unwrap_err().code()
}

#[test]
fn connecting_tells_a_missing_node_from_a_bad_certificate() {
    let directory = tempfile::tempdir().unwrap();
    let ca = directory.path().join("ca.pem");
    std::fs::write(&ca, "no certificate").unwrap();
    for (mut config, expected) in [
        (Config::local(directory.path()), Code::TimedOut),
        (Config::new(["127.0.0.1:1"], &ca), Code::BadConfig),
    ] {
        config.connect_timeout = std::time::Duration::ZERO;
        assert_eq!(code(run(Database::connect(config))), expected);
    }
}
