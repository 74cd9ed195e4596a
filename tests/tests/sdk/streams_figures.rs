//! The measurements of `scripts/bench --run streams`. `MILLRACE_STREAMS` is the larger number of streams.

use std::time::{Duration, Instant};

use common::StreamId;
use futures_util::{StreamExt, stream};
use millrace_client::{Start, SubscribeOptions};
use serde_json::{Value, json};
use tests::{report_figures, setting};

use super::*;

const CREATIONS_IN_FLIGHT: usize = 1024;
const DELETIONS_PER_COMMIT: usize = 1000;
const ROUNDS: usize = 21;
/// Two retention passes.
const IDLE: Duration = Duration::from_secs(20);

#[test]
#[ignore = "a benchmark; run by scripts/bench"]
fn many_streams() {
    for count in [1000, setting("MILLRACE_STREAMS", 1_000_000)] {
        let directory = tempfile::tempdir().unwrap();
        let mut node = Node::start(directory.path(), &[]);
        // `run` would end at its timeout.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (ids, creations_per_s) = runtime.block_on(create(&node, count));
        let (first_commit_ms, checkpoint_ms) = runtime.block_on(use_one(&node));
        let cpu_us = |node: &Node| process(node)["cpu_us"].as_f64().unwrap();
        let before_us = cpu_us(&node);
        std::thread::sleep(IDLE);
        let idle_cpu_percent = (cpu_us(&node) - before_us) / IDLE.as_micros() as f64 * 100.0;
        let (start_ms, rss_bytes) = runtime.block_on(restart(&mut node));
        let prefix_round_ms = runtime.block_on(follow_all(&node));
        runtime.block_on(async {
            let client = node.client().await;
            for some in ids[1..].chunks(DELETIONS_PER_COMMIT) {
                client.delete_streams(some.to_vec()).await.unwrap();
            }
        });
        let (emptied_start_ms, emptied_rss_bytes) = runtime.block_on(restart(&mut node));
        report_figures(&json!({
            "streams": count, "creations_per_s": creations_per_s, "first_commit_ms": first_commit_ms,
            "checkpoint_ms": checkpoint_ms, "idle_cpu_percent": idle_cpu_percent, "start_ms": start_ms,
            "rss_bytes": rss_bytes, "emptied_start_ms": emptied_start_ms,
            "emptied_rss_bytes": emptied_rss_bytes, "prefix_round_ms": prefix_round_ms,
        }));
    }
}

/// Each stream is created by its own call.
async fn create(node: &Node, count: u64) -> (Vec<StreamId>, f64) {
    let (client, began) = (node.client().await, Instant::now());
    let calls = stream::iter(0..count)
        .map(async |number| client.create_stream(&format!("order-{number}")).await.unwrap());
    let ids = calls.buffered(CREATIONS_IN_FLIGHT).collect().await;
    (ids, count as f64 / began.elapsed().as_secs_f64())
}

/// The median times of a new client's first commit, and of a checkpoint.
async fn use_one(node: &Node) -> (f64, f64) {
    let first_commit_ms = median_ms(async || first_commit(node).await).await;
    let db = connect(node).await;
    let stream = db.stream("order-0").await.unwrap();
    let mut subscription = db.subscribe("projection", &[&stream], Start::Oldest).await.unwrap();
    let checkpoint = async || {
        let version = subscription.next_batch().await.unwrap().version;
        subscription.checkpoint(version).await.unwrap();
    };
    (first_commit_ms, median_ms(checkpoint).await)
}

/// The median time of an event, its delivery and its checkpoint, under the prefix of all streams.
async fn follow_all(node: &Node) -> f64 {
    let db = connect(node).await;
    let (stream, options) =
        (db.stream("order-1").await.unwrap(), SubscribeOptions::new().prefix("order-"));
    let mut subscription = db.subscribe_with("all", &[], options).await.unwrap();
    let round = async || {
        let version = db.append(&stream, "paid").await.unwrap().version;
        while subscription.next_batch().await.unwrap().version < version {}
        subscription.checkpoint(version).await.unwrap();
    };
    let round_ms = median_ms(round).await;
    db.unsubscribe("all", &Vec::from_iter(subscription.streams())).await.unwrap();
    round_ms
}

/// The time from a kill to the next commit, and the node's memory then.
async fn restart(node: &mut Node) -> (f64, Value) {
    node.kill();
    let began = Instant::now();
    node.start_again();
    first_commit(node).await;
    (began.elapsed().as_secs_f64() * 1000.0, process(node)["rss_bytes"].take())
}

async fn first_commit(node: &Node) {
    let db = connect(node).await;
    db.append(&db.stream("order-0").await.unwrap(), "paid").await.unwrap();
}

async fn median_ms(mut action: impl AsyncFnMut()) -> f64 {
    let mut times = Vec::new();
    for _ in 0..ROUNDS {
        let began = Instant::now();
        action().await;
        times.push(began.elapsed());
    }
    times.sort_unstable();
    times[ROUNDS / 2].as_secs_f64() * 1000.0
}

fn process(node: &Node) -> Value {
    node.cli(&["status"]).one_json()["process"].take()
}
