//! The audit stream's retention, the largest transactions, and a full disk.

use std::time::Duration;

use client::async_client::Client;
use client::{Error, Transaction};
use common::catalog::Kind;
use common::{Code, StreamId};
use tests::{Node, TINY_FILES, run};

use super::{audit_bytes, gap_reasons, verify};

const POLL: Duration = Duration::from_millis(50);

fn start(directory: &tempfile::TempDir, options: &[&str]) -> Node {
    let audit = ["--audit", "--retention-seconds", "1"];
    Node::start(directory.path(), &[&audit, TINY_FILES, options].concat())
}

/// A transaction with 32 KB of conflict keys and no records, which even a full disk admits.
fn large_keys() -> Transaction {
    let mut transaction = Transaction::new();
    for byte in 0..4 {
        transaction.write_point(&[byte; 8000]);
    }
    transaction.at_most_once();
    transaction
}

async fn append_with_large_keys(client: &Client, stream: StreamId) -> Result<(), Error> {
    let mut transaction = large_keys();
    transaction.append(stream, "value");
    client.commit(transaction).await.map(drop)
}

#[test]
fn the_stream_is_trimmed_by_size_and_by_age() {
    for knob in ["audit_bytes_max=100000", "audit_age_ms=500"] {
        let directory = tempfile::tempdir().unwrap();
        let node = start(&directory, &["--knob", knob]);
        run(async {
            let client = node.client().await;
            for _ in 0..20 {
                client.commit(large_keys()).await.unwrap();
            }
            while audit_bytes(&client).await > 150_000 {
                tokio::time::sleep(POLL).await;
            }
        });
        let report = verify(&node, &[]).one_json();
        assert_eq!(gap_reasons(&report)[0], "trimmed", "{report}");
    }
}

#[test]
fn a_transaction_too_large_to_record_commits_and_is_reported() {
    let directory = tempfile::tempdir().unwrap();
    let limits = ["--knob", "batch_bytes_max=1024", "--knob", "segment_bytes=151552"];
    let node = start(&directory, &limits);
    run(async {
        let client = node.client().await;
        let table = client.handle().create_of_kind("t".to_owned(), Kind::Table).await.unwrap();
        // The proxy derives the write ranges, so the keys would be stored twice.
        let mut transaction = Transaction::new();
        for byte in 0..7 {
            transaction.put(table, vec![byte; 9000], "value");
        }
        client.commit(transaction).await.unwrap();
    });
    let report = verify(&node, &["--strict"]).with_code(1).one_json();
    assert_eq!(gap_reasons(&report), ["too_large"]);
    assert!(report["unchecked"].as_u64() > Some(0) && report["mismatches"] == 0, "{report}");
}

#[test]
fn a_full_disk_is_freed_by_trimming_a_stream() {
    free_a_full_disk(async |client, stream| {
        client.trim(stream, client.read_version().await.unwrap()).await.unwrap();
    });
}

#[test]
fn a_full_disk_is_freed_by_deleting_a_stream() {
    free_a_full_disk(async |client, stream| client.delete_stream(stream).await.unwrap());
}

fn free_a_full_disk(free: impl AsyncFnOnce(&Client, StreamId)) {
    let directory = tempfile::tempdir().unwrap();
    let node = start(&directory, &["--quota-bytes", "4194304", "--knob", "audit_bytes_max=0"]);
    run(async {
        let client = node.client().await;
        let stream = client.create_stream("s").await.unwrap();
        let other = client.create_stream("other").await.unwrap();
        let full = loop {
            if let Err(error) = append_with_large_keys(&client, stream).await {
                break error;
            }
        };
        assert_eq!(full.code(), Code::DiskFull, "{full}");
        // Recorded in full, these would use up the segments that are reserved for trims.
        for _ in 0..40 {
            client.commit(large_keys()).await.unwrap();
        }
        assert!(gap_reasons(&verify(&node, &[]).one_json()).contains(&"disk_full"));
        free(&client, stream).await;
        while append_with_large_keys(&client, other).await.is_err() {
            tokio::time::sleep(POLL).await;
        }
    });
    tests::wait_until(|| node.stderr().contains("audit_trimmed_early"));
}
