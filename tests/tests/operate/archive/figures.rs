//! The measurements of `scripts/bench --run archive`. `MILLRACE_MEGABYTES` scales them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Instant;

use backup::{S3Options, Store};
use client::PullFrom;
use futures_util::{StreamExt, stream};
use kafka::message;
use kafka::wire::string;
use kafka_protocol::messages::CreateTopicsRequest;
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use serde_json::json;
use tests::{RegisterServer, faulty_s3, report_figures, setting};

use super::s3::{LOCATION, replace_node_3, start_cluster};
use super::*;
use crate::kafka::wire::Wire;

const MIB: u64 = 1 << 20;
const ROUNDS: usize = 5;
/// The raw download uses as many requests at a time, of the same size, as a log server.
const DOWNLOADS: usize = 8;
const DOWNLOAD_BYTES: u64 = 4 * MIB;
const SEGMENTS: [&str; 5] = [
    "--knob=segment_bytes=16_777_216",
    "--knob=transaction_bytes_max=1_048_576",
    "--knob=tail_bytes_max=8_388_608",
    "--archive-interval=1s",
    "--knob=id_life_versions=5_000_000",
];

#[test]
#[ignore = "a benchmark; run by scripts/bench"]
fn replacement() {
    for megabytes in [1, 10].map(|factor| factor * setting("MILLRACE_MEGABYTES", 1000) / 10) {
        let (home, server) = (tempfile::tempdir().unwrap(), RegisterServer::s3());
        let options = [&SEGMENTS[..], &["--disk-budget=48MiB"]].concat();
        let mut cluster = start_cluster(home.path(), &server.url_at(server.port()), &options);
        let (_, version) =
            block_on(async { fill(&cluster.client(&[1]).await, 6, megabytes).await });
        (1..=3).for_each(|id| {
            drop(cluster.wait_for(id, "evicted", |of| is_within(&of["archive"], version, 64)))
        });
        let began = Instant::now();
        replace_node_3(&mut cluster);
        let (seconds, status) =
            (began.elapsed().as_secs_f64(), cluster.wait_for(4, "its status", |_| true));
        let copied_bytes = &status["counters"]["copied_bytes"];
        report_figures(
            &json!({"history_mib": megabytes, "seconds": seconds, "copied_bytes": copied_bytes}),
        );
    }
}

#[test]
#[ignore = "a benchmark; run by scripts/bench"]
fn requests() {
    let (scratch, server) = (Scratch::new(), RegisterServer::s3());
    let counts = Arc::new([AtomicU64::new(0), AtomicU64::new(0)]);
    let counted = Arc::clone(&counts);
    let endpoint = faulty_s3::start(server.port(), move |head| {
        counted[usize::from(head.starts_with("PUT"))].fetch_add(1, Ordering::Relaxed);
        None
    });
    let options = ["--archive", LOCATION, "--s3-endpoint", &endpoint, "--kafka=127.0.0.1:0"];
    let (node, mut created) = (Node::start(&scratch.path("node"), &options), 0);
    for stream_count in [100, 100 * setting("MILLRACE_MEGABYTES", 1000)] {
        // The gateway creates many streams at once, but stops at 100,000, which includes its own.
        while created + 100 < stream_count {
            let (name, num_partitions) =
                (string(&format!("t{created}")), (stream_count - 100 - created).min(2000) as i32);
            let topics =
                vec![message!(CreatableTopic { name, num_partitions, replication_factor: -1 })];
            let request = message!(CreateTopicsRequest { topics, timeout_ms: 60_000 });
            assert_eq!(Wire::connect(&node).call(&request).topics[0].error_code, 0);
            created += num_partitions as u64;
        }
        block_on(async {
            let client = node.client().await;
            for number in created..stream_count {
                client.create_stream(&format!("t{number}")).await.unwrap();
            }
        });
        created = stream_count;
        // From the end of one commit of the archive to the end of the next, which is one interval.
        let write_all_and_wait = || {
            block_on(async {
                let (client, mut version) = (node.client().await, Version::ZERO);
                let mut streams = client.list_streams().await.unwrap();
                streams.retain(|(name, _)| name.starts_with('t'));
                assert_eq!(streams.len() as u64, stream_count);
                for some in streams.chunks(100) {
                    let mut transaction = Transaction::new();
                    for (name, stream) in some {
                        transaction.append(*stream, name.clone());
                    }
                    version = client.commit(transaction).await.unwrap().position.version;
                }
                while number(&status(&node), "version") < version.0 {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
                (Instant::now(), [0, 1].map(|kind| counts[kind].swap(0, Ordering::Relaxed)))
            })
        };
        let ((began, _), (ended, counts)) = (write_all_and_wait(), write_all_and_wait());
        let [others, puts] =
            counts.map(|count| count as f64 * 60.0 / (ended - began).as_secs_f64());
        report_figures(
            &json!({"streams": stream_count, "puts_per_minute": puts, "others_per_minute": others}),
        );
    }
}

#[test]
#[ignore = "a benchmark; run by scripts/bench"]
fn catch_up() {
    let (scratch, server) = (Scratch::new(), RegisterServer::s3());
    let (endpoint, megabytes) = (server.url_at(server.port()), setting("MILLRACE_MEGABYTES", 1000));
    let options = ["--archive", LOCATION, "--s3-endpoint", &endpoint, "--disk-budget=16MiB"];
    let mut node = Node::start(&scratch.path("node"), &[&SEGMENTS[..], &options].concat());
    let (streams, version) = block_on(async { fill(&node.client().await, 1, megabytes).await });
    wait_until(|| is_within(&status(&node), version, 48));
    // Otherwise the server's unwritten objects delay the first commits.
    rustix::fs::sync();
    for _ in 0..ROUNDS {
        // Empties the node's cache of the archive.
        node.kill();
        node.start_again();
        let pull = || block_on(async { pull_rate(&node.client().await, &streams, version).await });
        let (raw, pulled) = (block_on(download_rate(&endpoint)), pull());
        let p99_us = || {
            let result = node.cli(&["bench", "tail", "--rate=1000", "--seconds=3"]).one_json();
            number(&result["commit"], "p99_us")
        };
        let (idle_us, is_done) = (p99_us(), AtomicBool::new(false));
        let busy_us = thread::scope(|scope| {
            scope.spawn(|| core::iter::repeat_with(pull).find(|_| is_done.load(Ordering::Relaxed)));
            let busy_us = p99_us();
            is_done.store(true, Ordering::Relaxed);
            busy_us
        });
        report_figures(&json!({
            "raw_mb_per_s": raw, "pull_mb_per_s": pulled, "idle_p99_us": idle_us, "busy_p99_us": busy_us,
        }));
    }
}

#[test]
#[ignore = "a benchmark; run by scripts/bench"]
fn object_count() {
    for commit_count in [200, 2000] {
        let scratch = Scratch::new();
        let server = RegisterServer::s3();
        let gets = Arc::new(AtomicU64::new(0));
        let counted = Arc::clone(&gets);
        let endpoint = faulty_s3::start(server.port(), move |head| {
            counted.fetch_add(
                (head.starts_with("GET") && head.contains("/objects/")).into(),
                Ordering::Relaxed,
            );
            None
        });
        let options = ["--archive", LOCATION, "--s3-endpoint", &endpoint, BUDGET];
        let node = scratch.start("node", &options);
        block_on(fill_around_rare(&node, commit_count));
        node.stop();
        let mut node = Node::start(&scratch.path("node"), &[TINY_FILES, &options].concat());
        for _ in 0..ROUNDS {
            node.kill();
            let start_ms = node.start_again().as_secs_f64() * 1000.0;
            // Between two steps of the scrub, and after the archiver has taken over.
            thread::sleep(Duration::from_secs(2));
            let before = node.cli(&["status"]).one_json();
            gets.store(0, Ordering::Relaxed);
            assert_eq!(node.cli(&["pull", "rare"]).json().len(), 2);
            report_figures(&json!({
                "commits": commit_count, "objects": before["archive"]["objects"], "start_ms": start_ms,
                "rss_bytes": before["process"]["rss_bytes"], "gets": gets.load(Ordering::Relaxed),
            }));
        }
    }
}

/// Writes to 300 streams, and to `rare` at the start and near the end. Returns when that is evicted.
async fn fill_around_rare(node: &Node, count: u64) {
    let client = node.client().await;
    let mut busy = Vec::new();
    for number in 0..300 {
        busy.push(client.create_stream(&format!("busy-{number}")).await.unwrap());
    }
    let rare = client.create_stream("rare").await.unwrap();
    let mut prng = Prng::new(1);
    let mut version = Version::ZERO;
    for number in 0..=count {
        let mut transaction = Transaction::new();
        for stream in busy.iter().chain([0, count - 100].contains(&number).then_some(&rare)) {
            transaction
                .append(*stream, Vec::from_iter((0..20).flat_map(|_| prng.next().to_le_bytes())));
        }
        version = client.commit(transaction).await.unwrap().position.version;
    }
    while !is_within(&status(node), version, 2) {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Without the time limit of [`run`].
fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

fn is_within(status: &Value, version: Version, local_mib: u64) -> bool {
    number(status, "version") >= version.0 && number(status, "local_bytes") <= local_mib * MIB
}

/// Writes random values of 64 KiB to new streams in turn. Returns the streams and the last version.
async fn fill(client: &Client, stream_count: u64, megabytes: u64) -> (Vec<StreamId>, Version) {
    let (mut streams, mut version, mut prng) = (Vec::new(), Version::ZERO, Prng::new(1));
    for number in 0..stream_count {
        streams.push(client.create_stream(&format!("s-{number}")).await.unwrap());
    }
    let values =
        [(); 4].map(|()| Vec::from_iter((0..8192).flat_map(|_| prng.next().to_le_bytes())));
    for stream in streams.iter().cycle().take(4 * megabytes as usize) {
        let mut transaction = Transaction::new();
        for value in &values {
            transaction.append(*stream, value.clone());
        }
        version = client.commit(transaction).await.unwrap().position.version;
    }
    (streams, version)
}

async fn pull_rate(client: &Client, streams: &[StreamId], version: Version) -> f64 {
    let (began, mut bytes, mut through) = (Instant::now(), 0, Version::ZERO);
    let mut pull =
        client.pull_from(PullFrom::after(streams.to_vec(), through).raw()).await.unwrap();
    while through < version {
        let pulled = pull.next_until(version).await.unwrap();
        let blocks = pulled.batches.iter().flat_map(|batch| &batch.blocks);
        bytes += blocks.map(|block| block.raw().unwrap().0.len()).sum::<usize>();
        through = pulled.through;
    }
    bytes as f64 / 1e6 / began.elapsed().as_secs_f64()
}

/// Needs the access key in the environment.
async fn download_rate(endpoint: &str) -> f64 {
    let mut options = S3Options::default();
    options.endpoint = Some(endpoint.to_owned());
    let (bucket, mut names) =
        (Store::open(LOCATION, &options).unwrap().into_bucket(&options), Vec::new());
    for term in bucket.list("archive/objects".to_owned()).await.unwrap() {
        names.extend(bucket.list(term).await.unwrap());
    }
    let download = async |name: &String| {
        let mut at = 0;
        while at % DOWNLOAD_BYTES == 0 {
            let part = bucket.read(name.clone(), Some(at..at + DOWNLOAD_BYTES)).await.unwrap();
            let Some(part) = part.filter(|part| !part.is_empty()) else { break };
            at += part.len() as u64;
        }
        at
    };
    let began = Instant::now();
    let sizes: Vec<u64> =
        stream::iter(&names).map(download).buffer_unordered(DOWNLOADS).collect().await;
    sizes.iter().sum::<u64>() as f64 / 1e6 / began.elapsed().as_secs_f64()
}
