//! Backups and restores.

mod credentials;
mod damage;
mod disaster;
mod history;
mod kafka_offsets;
mod prune;
mod resets;
mod resume;
pub(crate) mod s3;
mod s3_faults;
mod trims;

use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::task::Poll;

use client::{Client, Transaction};
use common::catalog::Kind;
use common::{StreamId, Version};
use serde_json::Value;
use tempfile::TempDir;
use tests::{Ended, Node, SMALL_FILES, copy, millrace};

/// A directory for nodes, restores and one target.
struct Scratch(TempDir);

impl Scratch {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    /// With a copy of the stored backup of this format.
    fn with_fixture(format: u32) -> Self {
        let (scratch, fixture) = (Self::new(), format!("tests/operate/backup/format-{format}"));
        copy(&Path::new(env!("CARGO_MANIFEST_DIR")).join(fixture), &scratch.path("backups"));
        scratch
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn text(&self, name: &str) -> String {
        self.path(name).to_str().unwrap().to_owned()
    }

    fn target(&self) -> String {
        self.text("backups")
    }

    /// Nothing is trimmed unless the test or `options` ask for it.
    fn start(&self, name: &str, options: &[&str]) -> Node {
        let is_retaining = options.contains(&"--retention-seconds");
        let retention: &[&str] = if is_retaining { &[] } else { &["--retention-seconds", "0"] };
        Node::start(&self.path(name), &[SMALL_FILES, retention, options].concat())
    }

    fn back_up(&self, node: &Node) -> Value {
        node.cli(&["backup", &self.target()]).one_json()
    }

    fn verify(&self) -> Ended {
        millrace(&["backup", "verify", &self.target(), "-o", "json"])
    }

    fn prune(&self, keep: u64) -> Ended {
        millrace(&["backup", "prune", &self.target(), &format!("--keep={keep}"), "-o", "json"])
    }

    fn try_restore(&self, name: &str, options: &[&str]) -> Ended {
        let command = ["restore", &self.target(), "--dir", &self.text(name), "-o", "json"];
        millrace(&[&command, options].concat())
    }

    /// Restores to a version, or to the end, and starts the node.
    fn restore(&self, name: &str, version: Option<Version>) -> Node {
        let option = Vec::from_iter(version.map(|version| format!("--to-version={version}")));
        let option = Vec::from_iter(option.iter().map(String::as_str));
        let _ = self.try_restore(name, &option).with_code(0);
        self.start(name, &[])
    }
}

#[track_caller]
fn assert_refused(ended: Ended, exit_code: i32, parts: &[&str]) {
    let stderr = ended.with_code(exit_code).stderr;
    assert!(parts.iter().all(|part| stderr.contains(part)), "{parts:?} in {stderr}");
}

fn version_of(backup: &Value) -> Version {
    Version(backup["version"].as_u64().unwrap())
}

async fn append(client: &Client, stream: StreamId, value: &str) -> Version {
    let mut transaction = Transaction::new();
    transaction.append(stream, value.to_owned());
    client.commit(transaction).await.unwrap().position.version
}

/// Appends so many megabytes to the stream `large`, which it creates if need be.
async fn append_large(client: &Client, megabytes: usize) {
    let stream = client.handle().ensure_of_kind("large".to_owned(), Kind::Plain).await.unwrap();
    for _ in 0..5 * megabytes {
        append(client, stream, &"x".repeat(200_000)).await;
    }
}

/// Every retained record of a stream, with its position, offset and commit time.
fn pull(node: &Node, stream: &str) -> Vec<Value> {
    node.cli(&["pull", stream]).json()
}

fn sorted_entries(directory: &Path) -> Vec<PathBuf> {
    let mut entries = Vec::from_iter(directory.read_dir().unwrap().map(|it| it.unwrap().path()));
    entries.sort();
    entries
}

/// Runs a future until it has waited `count` times, which pauses it at a point that no clock decides.
async fn advance(mut future: Pin<&mut impl Future>, mut count: u32) {
    std::future::poll_fn(|cx| {
        assert!(future.as_mut().poll(cx).is_pending(), "it ended {count} polls early");
        count -= 1;
        if count == 0 { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}
