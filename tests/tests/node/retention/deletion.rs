//! Stream deletion, through to the disk.

use common::catalog::{Catalog, DELETIONS_MAX, Kind, snapshot_name};
use tests::{Records, TINY_FILES, eventually};

use super::*;

const ENFORCING: &[&str] = &["--retention-seconds", "1"];

/// Appends 30 kB without an idempotency id, which would keep its segment.
async fn write(client: &Client, stream: StreamId) -> Result<(), Code> {
    let mut transaction = Transaction::new();
    transaction.at_most_once().append(stream, "x".repeat(30_000));
    client.commit(transaction).await.map(drop).map_err(|error| error.code())
}

#[test]
fn deletion_frees_a_full_disk_and_the_name_across_restarts() {
    let directory = tempfile::tempdir().unwrap();
    let start = |enforcement: &[&str]| {
        Node::start(
            directory.path(),
            &[TINY_FILES, &["--quota-bytes", "4000000"], enforcement].concat(),
        )
    };
    let mut node = start(&["--retention-seconds", "0"]);
    let (old, count) = run(async {
        let client = node.client().await;
        let old = client.create_stream("orders").await.unwrap();
        client.create_cursor(new(old, "engine")).await.unwrap();
        client.advance_cursor(old, "engine", client.read_version().await.unwrap()).await.unwrap();
        client.set_policy(old, Policy { age_ms: 3_600_000, bytes: 0 }).await.unwrap();
        let mut count = 0;
        while count < 200 && write(&client, old).await.is_ok() {
            count += 1;
        }
        assert_eq!(client.create_stream("other").await.unwrap_err().code(), Code::DiskFull);
        (old, count)
    });
    let refused = node.try_cli(&["stream", "delete", "orders"]);
    assert!(refused.stderr.contains("cursor_holds"), "{refused:?}");
    assert_eq!(node.cli(&["stream", "delete", "orders", "--force"]).one_json()["stream"], old.0);
    node.kill();

    let mut node = start(ENFORCING);
    run(async {
        let client = node.client().await;
        wait_until_trimmed(&client, old, count).await;
        let is_forgotten =
            async || client.list_retention().await.unwrap().iter().all(|(id, _)| *id != old);
        eventually("its cursor, policy and floor are gone", is_forgotten).await;
        eventually("space returns", async || client.create_stream("orders").await.is_ok()).await;
        for _ in 0..count / 2 {
            eventually("space is reused", async || write(&client, old.plus(2)).await.is_ok()).await;
        }
    });
    node.kill();
    node.start_again();
    run(async {
        let client = node.client().await;
        assert_eq!(write(&client, old).await, Err(Code::UnknownStream));
        let streams = client.list_streams().await.unwrap();
        assert!(streams[0].0.starts_with("__last_cursor/"), "{streams:?}");
        assert_eq!(streams[1..], [("orders".to_owned(), old.plus(2))]);
        let records = Records::of(&client, &[old.plus(2)]).await;
        assert!(records.all().iter().map(|found| found.offset.0).eq(0..count / 2));
    });
    let listed = node.cli(&["cursor", "list"]).one_json();
    assert!(listed["stream"] == old.0 + 1 && listed["cursors"][0].is_null(), "{listed}");
}

#[test]
fn deletion_shrinks_the_log_directory() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(
        directory.path(),
        &[TINY_FILES, ENFORCING, &["--knob", "spare_segments_max=2"]].concat(),
    );
    let bytes = || -> u64 {
        let files = std::fs::read_dir(directory.path().join("log")).unwrap();
        files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum()
    };
    run(async {
        let client = node.client().await;
        let stream = client.create_stream("orders").await.unwrap();
        let before = bytes();
        for _ in 0..400 {
            write(&client, stream).await.unwrap();
        }
        assert!(bytes() > before + 10_000_000);
        client.delete_stream(stream).await.unwrap();
        eventually("segments are removed", async || bytes() < before + 3_000_000).await;
    });
}

#[test]
fn the_largest_deletion_is_atomic_and_includes_snapshots() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(directory.path(), ENFORCING);
    run(async {
        let client = node.client().await;
        let count = DELETIONS_MAX as u64;
        let streams: Vec<_> = (0..count).map(|index| StreamId::FIRST_USER.plus(index)).collect();
        for some in streams.chunks(512) {
            let (mut transaction, catalog) = (Transaction::new(), Catalog::default());
            transaction.read_version(client.read_version().await.unwrap());
            for id in some {
                transaction.record(StreamId::CATALOG, &catalog.creation(&format!("t{id}"), *id));
                transaction.record(
                    StreamId::CATALOG,
                    &catalog.creation_of_kind(&snapshot_name(*id), id.plus(count), Kind::Internal),
                );
            }
            client.commit(transaction).await.unwrap();
        }
        let first = streams[0];
        for (refused, code) in [
            (vec![first, StreamId(99_999)], Code::UnknownStream),
            (vec![first, StreamId::CATALOG], Code::SystemStream),
            (vec![first.plus(count)], Code::SystemStream),
            (vec![first; DELETIONS_MAX + 1], Code::LimitExceeded),
        ] {
            assert_eq!(client.delete_streams(refused).await.unwrap_err().code(), code);
        }
        client.delete_streams(streams).await.unwrap();
        assert_eq!(client.list_streams().await.unwrap(), []);
        assert_eq!(client.delete_stream(first).await.unwrap_err().code(), Code::UnknownStream);
        client.handle().ensure_internal(snapshot_name(first)).await.unwrap();
        eventually("the orphan is deleted", async || {
            client.list_streams().await.unwrap().is_empty()
        })
        .await;
    });
}

#[test]
fn a_name_that_is_another_streams_id_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(directory.path(), &[]);
    node.cli(&["stream", "create", "orders"]);
    node.cli(&["stream", "create", "s16"]);
    assert!(node.try_cli(&["stream", "delete", "s16"]).stderr.contains("bad_name"));
    node.cli(&["stream", "delete", "s17"]);
    assert_eq!(node.cli(&["stream", "list"]).one_json()["name"], "orders");
}
