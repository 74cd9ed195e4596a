//! `serve --archive`, and restores from an archive.

mod damage;
mod figures;
mod grace;
mod kafka_outage;
mod node;
mod owner;
mod restore;
mod s3;
mod stalls;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use client::{Client, Transaction};
use common::{Offset, Prng, StreamId, Version};
use serde_json::Value;
use tempfile::TempDir;
use tests::{Ended, Found, Node, Records, TINY_FILES, millrace, run, wait_until};

const BUDGET_BYTES: u64 = 1 << 20;
const VALUE_BYTES: u64 = 16_000;
const NAMES: [&str; 3] = ["a", "b", "c"];
/// The commits for a history as large as the budget.
const BUDGET_COMMITS: u64 = BUDGET_BYTES.div_ceil(VALUE_BYTES * NAMES.len() as u64);
/// Records reach the archive, and may leave the disk, within a second.
const QUICK: &[&str] = &[
    "--archive-interval=200ms",
    "--knob=tail_bytes_max=65_536",
    "--knob=condense_ms=20",
    // Each compacted segment keeps a few pages until its ids expire.
    "--knob=id_life_versions=5_000_000",
    "--knob=spare_segments_max=2",
];
const BUDGET: &str = "--disk-budget=1MiB";

/// A directory for nodes and archives.
struct Scratch(TempDir);

/// The streams of `NAMES`, and the records that were acknowledged.
struct History {
    streams: Vec<StreamId>,
    records: Vec<Found>,
}

impl Scratch {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn text(&self, name: &str) -> String {
        self.path(name).to_str().unwrap().to_owned()
    }

    fn start(&self, name: &str, options: &[&str]) -> Node {
        Node::start(&self.path(name), &[TINY_FILES, QUICK, options].concat())
    }

    /// Starts a node whose archive is a directory.
    fn start_with_archive(&self, name: &str, archive: &str, options: &[&str]) -> Node {
        self.start(name, &[&["--archive", &self.text(archive), BUDGET], options].concat())
    }

    /// Starts the node `old` with the archive `archive`, and has most of a history evicted.
    fn start_filled(&self, options: &[&str]) -> (Node, History) {
        let node = self.start_with_archive("old", "archive", options);
        let history =
            run(async { History::create(&node.client().await, 4 * BUDGET_COMMITS).await });
        wait_until_evicted(&node, &history);
        (node, history)
    }

    /// The end of a node that must refuse this archive.
    fn refusal(&self, name: &str, archive: &str) -> Ended {
        let started = Node::try_start(
            &self.path(name),
            &[TINY_FILES, &["--archive", &self.text(archive)]].concat(),
        );
        started.map(drop).unwrap_err().with_code(3)
    }

    fn archive(&self, verb: &str, old: &str, new: &str) -> Ended {
        millrace(&["archive", verb, &self.text(old), &self.text(new)])
    }

    fn restore(&self, archive: &str, name: &str, options: &[&str]) -> Ended {
        millrace(
            &[&["restore", &self.text(archive), "--dir", &self.text(name), "-o=json"], options]
                .concat(),
        )
    }
}

impl History {
    async fn create(client: &Client, commit_count: u64) -> Self {
        let mut history = Self { streams: Vec::new(), records: Vec::new() };
        for name in NAMES {
            history.streams.push(client.create_stream(name).await.unwrap());
        }
        history.write(client, commit_count).await;
        history
    }

    /// Each commit has one record for each stream, which does not compress.
    async fn write(&mut self, client: &Client, commit_count: u64) {
        for _ in 0..commit_count {
            let offset = Offset((self.records.len() / NAMES.len()) as u64);
            let mut prng = Prng::new(offset.0);
            let values = NAMES.map(|_| {
                String::from_iter((0..VALUE_BYTES / 16).map(|_| format!("{:016x}", prng.next())))
            });
            let commit = || {
                let mut transaction = Transaction::new();
                for (stream, value) in self.streams.iter().zip(&values) {
                    transaction.append(*stream, value.clone());
                }
                client.commit(transaction)
            };
            let position = loop {
                match commit().await {
                    Ok(committed) => break committed.position,
                    Err(error) => assert!(error.is_retryable(), "{error}"),
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            };
            let found =
                |(&stream, value)| Found { stream, position, offset, key: String::new(), value };
            self.records.extend(self.streams.iter().zip(values).map(found));
        }
    }

    /// The version of the records with this offset.
    fn version(&self, offset: u64) -> Version {
        self.records[offset as usize * NAMES.len()].position.version
    }

    fn last_version(&self) -> Version {
        self.records.last().unwrap().position.version
    }

    /// The same records, of which the checks pull one stream.
    fn only(&self, index: usize) -> Self {
        Self { streams: vec![self.streams[index]], records: self.records.clone() }
    }

    /// Pulls all streams together, and each alone.
    async fn check(&self, client: &Client) {
        for streams in self.streams.chunks(1).chain([&self.streams[..]]) {
            let expected = self.records.iter().filter(|record| streams.contains(&record.stream));
            assert!(
                Records::of(client, streams).await.all().iter().eq(expected),
                "{streams:?} differ"
            );
        }
    }

    fn check_on(&self, node: &Node) {
        run(async { self.check(&node.client().await).await });
    }
}

fn status(node: &Node) -> Value {
    node.cli(&["status"]).one_json()["archive"].take()
}

fn number(json: &Value, key: &str) -> u64 {
    json[key].as_u64().unwrap()
}

/// Whether the status of an archive has all of `history`, and the log is about as large as its budget.
fn is_evicted(status: &Value, history: &History) -> bool {
    number(status, "version") >= history.last_version().0
        && number(status, "local_bytes") <= BUDGET_BYTES * 3 / 2
}

fn wait_until_evicted(node: &Node, history: &History) {
    wait_until(|| is_evicted(&status(node), history));
}

fn wait_for_error(node: &Node, part: &str) {
    wait_until(|| status(node)["error"].as_str().is_some_and(|text| text.contains(part)));
}

fn wait_for_problem(node: &Node, part: &str) {
    wait_until(|| {
        node.cli(&["status"]).one_json()["health"]["problems"].to_string().contains(part)
    });
}

fn wait_for_manifests(node: &Node, count: u64) {
    let first = number(&status(node), "manifest");
    wait_until(|| number(&status(node), "manifest") >= first + count);
}

/// The files below a directory.
fn paths_in(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.flat_map(|path| if path.is_dir() { paths_in(&path) } else { vec![path] }).collect()
}

/// The files below a directory that have the start of a value.
fn paths_with(directory: &Path, value: &str) -> Vec<PathBuf> {
    let has_it = |path: &PathBuf| {
        String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).contains(&value[..32])
    };
    paths_in(directory).into_iter().filter(has_it).collect()
}

#[track_caller]
fn assert_failed(ended: &Ended, code: &str) {
    assert!(ended.code != Some(0) && ended.stderr.contains(code), "{code} in {}", ended.stderr);
}
