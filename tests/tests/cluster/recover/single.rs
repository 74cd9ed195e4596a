//! Recovery of a single node.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use common::message::{ReadRows, RowQuery};
use common::register::{RegisterOp, RegisterOutcome};
use common::retention::Policy;
use common::{Code, StreamId, Version};
use kafka_protocol::ResponseError;
use millrace::register::FileRegister;
use millrace_client::{Config, Database, PullOptions, Start, TablePosition, TableReaderOptions};
use serde_json::{Value, json};
use tempfile::TempDir;
use tests::{
    Frame, Node, Place, SMALL_FILES, TINY_FILES, files, frames, run, segment_path, wait_until,
};

use super::{assert_fails, assert_verifies, corrupt, pulled, recover, stream};
use crate::kafka::resets::Consumer;
use crate::kafka::wire::Wire;
use crate::sdk::api;
use crate::sdk::reader::next_commit;
use crate::sdk::resets::{Replica, options};

const ORDERS: [&str; 3] = ["0:first", "1:second", "2:third"];

/// A stopped node with each record of `orders` in an epoch and segment of its own, and their versions.
fn history() -> (TempDir, PathBuf, [u64; 3]) {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("node");
    let versions = ["first", "second", "third"].map(|value| {
        let node = Node::start(&directory, TINY_FILES);
        if value == "first" {
            for name in ["orders", "users", "unused"] {
                let _ = node.cli(&["stream", "create", name]);
            }
            append(&node, "users", "ada");
        }
        let version = append(&node, "orders", value);
        node.stop();
        version
    });
    (root, directory, versions)
}

fn append(node: &Node, name: &str, value: &str) -> u64 {
    let _ = node.cli(&["append", name, value]);
    let records = node.cli(&["pull", name]).json();
    records.iter().rfind(|of| of["value"] == value).unwrap()["version"].as_u64().unwrap()
}

/// Starts `pull --follow`, and waits for its first record.
fn follow(directory: &Path, names: &[&str]) -> (Child, impl Sized + use<>) {
    let mut pull = Command::new(tests::binary());
    pull.args(["pull", "--follow", "--dir"]).arg(directory).args(names);
    let mut pull = pull.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(pull.stdout.take().unwrap()).lines();
    lines.next().unwrap().unwrap();
    (pull, lines)
}

/// Salvages, and checks that nothing changes without consent and that the old log is kept as it was.
fn salvage(directory: &Path) -> (Value, Node) {
    let before = files(&directory.join("log"));
    assert_fails(recover(&[directory], &[]), 5, "recover_loss");
    let preview = recover(&[directory], &["--accept-loss", "--dry-run"]).with_code(0).one_json();
    let report = recover(&[directory], &["--accept-loss"]).with_code(0).one_json();
    assert_eq!(report["action"], "salvage");
    assert_eq!(report["streams"], preview["streams"]);
    assert!(files(&directory.join("log.damaged-1")) == before, "the old log has changed");
    assert_verifies(directory);
    assert_eq!(recover(&[directory], &[]).with_code(0).one_json()["action"], "none");
    Node::start(directory, TINY_FILES).stop();
    assert_verifies(directory);
    (report, Node::start(directory, TINY_FILES))
}

fn remove_segments_after(directory: &Path, last_kept: u64) {
    let all = BTreeSet::from_iter(frames(directory).iter().map(|of| of.segment));
    for segment in all.into_iter().filter(|id| *id > last_kept) {
        fs::remove_file(segment_path(directory, segment)).unwrap();
    }
}

fn truncate_after(directory: &Path, last_kept: &Frame) {
    remove_segments_after(directory, last_kept.segment);
    let path = segment_path(directory, last_kept.segment);
    let file = fs::File::options().write(true).open(path).unwrap();
    file.set_len(last_kept.offset + last_kept.bytes).unwrap();
}

/// Three rows of the table `t`, each of which takes a chunk of its snapshot.
fn put_large_rows(directory: &Path) {
    run(async {
        let db = Database::connect(Config::local(directory)).await.unwrap();
        let table = db.table("t").await.unwrap();
        for key in ["b", "c", "d"] {
            db.run(async |tx| tx.put(&table, key, "v".repeat(900_000))).await.unwrap();
        }
    });
}

/// Those of the first snapshot after [`put_large_rows`].
fn chunks(directory: &Path) -> Vec<Frame> {
    let large = frames(directory).into_iter().filter(|of| of.bytes > 900_000);
    let chunks = Vec::from_iter(large.skip(3));
    assert_eq!(chunks.len(), 3);
    chunks
}

#[test]
fn a_running_node_is_refused_and_a_healthy_one_is_unchanged() {
    let (root, directory, _) = history();
    let mut node = Node::start(&directory, TINY_FILES);
    assert_fails(recover(&[&directory], &[]), 4, "node_running");
    node.kill();
    let state = || (files(&directory.join("log")), fs::read(directory.join("register")).unwrap());
    let before = state();
    let report = recover(&[&directory], &["--accept-loss"]).with_code(0).one_json();
    assert_eq!(report["action"], "none");
    assert!(state() == before);
    for other in [root.path(), &directory, &directory.join("identity"), &directory.join("none")] {
        assert_fails(recover(&[&directory, other], &[]), 2, "recover_input");
    }
}

#[test]
fn a_lost_corrupt_or_older_register_is_rebuilt() {
    let (_root, directory, _) = history();
    let path = directory.join("register");
    let older = fs::read(&path).unwrap();
    for (state, bytes) in [("empty", vec![]), ("corrupt", vec![7; 999]), ("outdated", older)] {
        let mut node = Node::start(&directory, TINY_FILES);
        append(&node, "users", state);
        node.kill();
        fs::write(&path, &bytes).unwrap();
        let preview = recover(&[&directory], &["--dry-run"]).with_code(0).one_json();
        assert_eq!(preview["register"], state);
        assert!(fs::read(&path).unwrap() == bytes);
        assert_fails(Node::try_start(&directory, TINY_FILES).unwrap_err(), 5, "register");
        let report = recover(&[&directory], &[]).with_code(0).one_json();
        assert_eq!(report["action"], "rebuild_register");
    }
    let node = Node::start(&directory, TINY_FILES);
    assert_eq!(pulled(node.cli(&["pull", "orders"])), ORDERS);
    assert_eq!(
        pulled(node.cli(&["pull", "users"])),
        ["0:ada", "1:empty", "2:corrupt", "3:outdated"]
    );
}

#[test]
fn a_stream_is_trimmed_through_its_hole_and_keeps_its_offsets() {
    for is_segment_deleted in [false, true] {
        let (_root, directory, versions) = history();
        if is_segment_deleted {
            let frame = frames(&directory).into_iter().find(|of| of.version == versions[1]);
            fs::remove_file(segment_path(&directory, frame.unwrap().segment)).unwrap();
        } else {
            assert!(corrupt(&directory, "second"));
        }
        let (report, node) = salvage(&directory);
        assert_eq!(stream(&report, "orders")["lost"], json!([{"start": 1, "end": 2}]));
        assert_eq!(stream(&report, "orders")["left_behind"], json!([{"start": 0, "end": 1}]));
        assert!(append(&node, "orders", "new") > versions[2]);
        assert_eq!(pulled(node.cli(&["pull", "orders"])), ["2:third", "3:new"]);
        assert_eq!(pulled(node.cli(&["pull", "users"])), ["0:ada"]);
        let error = run(async {
            let client = node.client().await;
            let mut pull = client.pull([StreamId::FIRST_USER], Version(versions[0])).await?;
            pull.next_until(Version(versions[2])).await.map(drop)
        });
        assert_eq!(error.unwrap_err().code(), Code::Trimmed);
    }
}

#[test]
fn a_table_with_a_hole_is_not_served() {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("node");
    for key in ["first", "second", "third"] {
        let node = Node::start(&directory, TINY_FILES);
        if key == "first" {
            node.cli(&["table", "create", "t"]);
        }
        node.cli(&["table", "put", "t", key, ""]);
        node.stop();
    }
    assert!(corrupt(&directory, "second"));
    let (report, node) = salvage(&directory);
    assert_eq!(stream(&report, "t")["unreadable_table"], true);
    let rows = run(async {
        let client = node.client().await;
        let read = ReadRows::new(
            StreamId::FIRST_USER,
            client.read_version().await?,
            RowQuery::key(b"first"),
        );
        client.handle().read_rows(read).await
    });
    assert_eq!(rows.unwrap_err().code(), Code::Unsupported);
    node.stop();
    let node = Node::start(&directory, &[TINY_FILES, &["--kafka", "127.0.0.1:0"]].concat());
    let read = Consumer::default().read(&mut Wire::connect(&node));
    assert_eq!(read, Err(ResponseError::PolicyViolation.code()));
}

#[test]
fn a_table_whose_snapshot_is_lost_wholly_or_in_part_is_not_served() {
    for lost in ["all", "first chunk", "manifest"] {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("node");
        let mut node = Node::start(&directory, &[]);
        node.cli(&["table", "create", "t"]);
        node.cli(&["table", "put", "t", "a", "first"]);
        node.cli(&["stream", "compact", "t"]);
        node.kill();
        let last_kept = frames(&directory).last().unwrap().segment;
        node.start_again();
        put_large_rows(&directory);
        node.cli(&["stream", "compact", "t"]);
        node.stop();
        match lost {
            "all" => remove_segments_after(&directory, last_kept),
            "first chunk" => chunks(&directory)[0].flip_a_bit(&directory, Place::Body),
            _ => truncate_after(&directory, &chunks(&directory)[0]),
        }

        let (report, node) = salvage(&directory);
        assert_eq!(stream(&report, "t")["unreadable_table"], true, "{lost}");
        node.stop();
        let node = Node::start(&directory, &[TINY_FILES, &["--kafka", "127.0.0.1:0"]].concat());
        let scanned = node.try_cli(&["table", "scan", "t"]);
        assert!(scanned.stderr.contains("lacks its records"), "{}", scanned.stderr);
        let read = Consumer::default().read(&mut Wire::connect(&node));
        assert_eq!(read, Err(ResponseError::PolicyViolation.code()));
    }
}

#[test]
fn a_table_that_has_all_its_records_is_not_trimmed_to_a_partly_lost_snapshot() {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("node");
    let node = Node::start(&directory, &[]);
    node.cli(&["table", "create", "t"]);
    node.cli(&["cursor", "create", "t", "holds"]);
    put_large_rows(&directory);
    node.cli(&["stream", "compact", "t"]);
    node.stop();
    chunks(&directory)[0].flip_a_bit(&directory, Place::Body);

    let (report, node) = salvage(&directory);
    assert_eq!(stream(&report, "t")["unreadable_table"], false);
    node.stop();
    let node = Node::start(&directory, &[]);
    node.cli(&["cursor", "drop", "t", "holds"]);
    node.cli(&["stream", "compact", "t"]);
    let table = run(async { node.client().await.describe_streams([StreamId::FIRST_USER]).await });
    assert_eq!(table.unwrap()[0].first_offset.0, 3);
    assert_eq!(node.cli(&["table", "scan", "t"]).json().len(), 3);
}

#[test]
fn a_table_keeps_the_lost_records_that_an_intact_snapshot_has() {
    let cases: [(_, &[&str]); 3] = [
        ("hole", &["a", "b", "c", "new"]),
        ("tail", &["a", "b", "new"]),
        ("tail and chunk", &["a", "new"]),
    ];
    for (loss, keys) in cases {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("node");
        let mut node = Node::start(&directory, TINY_FILES);
        node.cli(&["table", "create", "t"]);
        node.cli(&["cursor", "create", "t", "holds"]);
        node.cli(&["table", "put", "t", "a", "v"]);
        node.kill();
        node.start_again();
        let lost = node.cli(&["table", "put", "t", "b", "v"]).one_json()["version"].clone();
        node.kill();
        node.start_again();
        node.cli(&["stream", "compact", "t"]);
        if loss == "hole" {
            node.cli(&["table", "put", "t", "c", "v"]);
        }
        let chunk = node.cli(&["pull", "__snapshot/16"]).json()[0]["version"].clone();
        node.stop();
        let frame = |at: Value| frames(&directory).into_iter().find(|of| at == of.version).unwrap();
        if loss == "tail and chunk" {
            frame(chunk).flip_a_bit(&directory, Place::Body);
        }
        fs::remove_file(segment_path(&directory, frame(lost).segment)).unwrap();

        let (report, node) = salvage(&directory);
        assert_eq!(stream(&report, "t")["unreadable_table"], false, "{loss}");
        node.cli(&["table", "put", "t", "new", "v"]);
        for _ in 0..2 {
            for read in [&["table", "scan", "t"][..], &["pull", "t"]] {
                let rows = node.cli(read).json();
                assert_eq!(Vec::from_iter(rows.iter().map(|row| &row["key"])), keys, "{loss}");
            }
            node.cli(&["stream", "compact", "t"]);
        }
    }
}

#[test]
fn a_salvage_lists_the_compacted_stream_whose_snapshot_is_lost() {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("node");
    let node = Node::start(&directory, &[]);
    node.cli(&["stream", "create", "topic"]);
    node.cli(&["append", "topic", "v"]);
    node.cli(&["stream", "compact", "topic"]);
    let chunk = node.cli(&["pull", "__snapshot/16"]).json()[0]["version"].clone();
    node.stop();
    let frame = frames(&directory).into_iter().find(|of| chunk == of.version).unwrap();
    frame.flip_a_bit(&directory, Place::Body);
    let (report, _node) = salvage(&directory);
    assert_eq!(stream(&report, "topic")["may_lack_keys"], true);
}

#[test]
fn a_consumer_by_prefix_is_told_that_a_salvage_has_lost_its_only_table() {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("node");
    let mut node = Node::start(&directory, TINY_FILES);
    node.cli(&["stream", "create", "p.events"]);
    node.kill();
    let last_kept = frames(&directory).last().unwrap().segment;
    node.start_again();
    node.cli(&["table", "create", "p.lost"]);
    node.cli(&["table", "put", "p.lost", "k", "v"]);
    run(async {
        let db = Database::connect(Config::local(&directory)).await.unwrap();
        let (mut copy, options) = (Replica::default(), options().prefix("p.").deliver_resets());
        copy.catch_up(&db, "c", &[], options.clone()).await.unwrap();
        node.kill();
        remove_segments_after(&directory, last_kept);
        let _ = recover(&[&directory], &["--accept-loss"]).with_code(0);
        node.start_again();

        let after = options.clone().start(Start::After(copy.through));
        let resumed = copy.catch_up(&db, "c", &[], after).await;
        assert_eq!(resumed.unwrap_err().code(), Code::AbandonedVersion);
        copy.catch_up(&db, "c", &[], options).await.unwrap();
        assert_eq!(copy.keys(), "");
    });
}

#[test]
fn records_and_cursors_survive_the_loss_of_the_ledgers_compaction() {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("node");
    let options = ["--retention-seconds=1", "--knob=condense_ms=3600000"];
    let mut node = Node::start(&directory, &[SMALL_FILES, &options].concat());
    node.cli(&["table", "create", "t"]);
    node.cli(&["table", "put", "t", "kept", "v"]);
    for name in ["history", "queue"] {
        node.cli(&["stream", "create", name]);
        node.cli(&["append", name, "kept"]);
    }
    node.cli(&["stream", "retain", "history", "--age=100d"]);
    for name in ["t", "history"] {
        node.cli(&["cursor", "create", name, "c", "--newest"]);
    }
    let ledger = async |client: &client::Client| {
        client.describe_streams([StreamId::RETENTION]).await.unwrap().remove(0)
    };
    let kept_end = run(async { ledger(&node.client().await).await.next_offset });
    node.kill();
    let last_kept = frames(&directory).last().unwrap().segment;
    node.start_again();
    run(async {
        let (db, client) =
            (Database::connect(Config::local(&directory)).await.unwrap(), node.client().await);
        let queue = db.find("queue").await.unwrap();
        // The lost records before the trim may have changed any policy.
        while ledger(&client).await.first_offset <= kept_end {
            drop(db.subscribe("churn", &[&queue], Start::Oldest).await.unwrap());
            db.unsubscribe("churn", &[&queue]).await.unwrap();
        }
    });
    node.stop();
    remove_segments_after(&directory, last_kept);
    let (report, node) = salvage(&directory);
    assert_eq!(stream(&report, "t")["unreadable_table"], false);
    for name in ["history", "queue"] {
        assert_eq!(stream(&report, name)["retained_forever"], true, "{name}");
    }
    run(async {
        let client = node.client().await;
        for (index, cursor_count) in (0..).zip([1, 1, 0]) {
            let retention =
                client.handle().retention(StreamId::FIRST_USER.plus(index)).await.unwrap();
            assert_eq!(
                (retention.policy, retention.cursors.len()),
                (Policy::UNLIMITED, cursor_count)
            );
        }
    });
}

#[test]
fn a_setting_that_a_salvage_brings_back_deletes_nothing_until_retention_is_resumed() {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("node");
    let start = |seconds| Node::start(&directory, &[TINY_FILES, &[seconds]].concat());
    let node = start("--retention-seconds=0");
    node.cli(&["stream", "create", "history"]);
    node.cli(&["stream", "retain", "history", "--age=1ms"]);
    node.cli(&["table", "create", "t"]);
    node.cli(&["table", "expire", "t", "--after=1s"]);
    node.stop();
    let node = start("--retention-seconds=0");
    node.cli(&["stream", "retain", "history", "--age=100d"]);
    node.cli(&["table", "expire", "t", "--after=100d"]);
    let lengthened = run(async { node.client().await.read_version().await.unwrap() });
    node.stop();
    let node = start("--retention-seconds=0");
    append(&node, "history", "saved");
    node.cli(&["table", "put", "t", "saved", "v"]);
    node.stop();
    let lost = frames(&directory).into_iter().rfind(|of| of.version <= lengthened.0).unwrap();
    fs::remove_file(segment_path(&directory, lost.segment)).unwrap();
    let _ = recover(&[&directory], &["--accept-loss"]).with_code(0);

    // Neither a restart nor the readers' acceptance ends the pause.
    let node = start("--retention-seconds=1");
    node.cli(&["cluster", "accept-restore"]);
    node.stop();
    let node = start("--retention-seconds=1");
    let counts = || {
        let history =
            run(async { node.client().await.describe_streams([StreamId::FIRST_USER]).await });
        let history = &history.unwrap()[0];
        let row_count = node.cli(&["table", "scan", "t"]).json().len() as u64;
        [history.next_offset.since(history.first_offset), row_count]
    };
    let status = || node.cli(&["status"]).one_json();
    wait_until(|| status()["retention"]["passes"].as_u64() > Some(4));
    assert!(status().to_string().contains("retention_paused"));
    assert_eq!(counts(), [1, 1]);
    for was_paused in [true, false] {
        let ended = node.cli(&["cluster", "resume-retention"]);
        assert_eq!(ended.stderr.contains("delete 1 record of history"), was_paused);
        assert_eq!(ended.one_json()["resumed"], was_paused);
    }
    wait_until(|| counts() == [0, 0]);
    assert_eq!(status()["retention"]["paused"], false);
}

#[test]
fn no_consumer_keeps_the_rows_that_a_salvage_has_lost() {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("node");
    let mut node = Node::start(&directory, &[TINY_FILES, &["--api", "127.0.0.1:0"]].concat());
    let pull = |node: &Node, token: &Value| {
        api::pull(node, json!({"streams": ["t"], "resume_token": token}))
    };
    node.cli(&["table", "create", "t"]);
    node.cli(&["table", "put", "t", "kept", "v"]);
    run(async {
        let db = Database::connect(Config::local(&directory)).await.unwrap();
        let table = db.find("t").await.unwrap();
        let read = async |options| db.read_tables(&["t"], options).await.unwrap();
        let mut running = read(TableReaderOptions::new().consumer("running")).await;
        let mut without_cursor = read(TableReaderOptions::new()).await;
        let mut copies = ["at-cursor", "by-version"].map(|name| (name, Replica::default()));
        let mut position = TablePosition::default();
        for (key, expected) in [("kept", "reset t; t kept=v"), ("lost", "t lost=v")] {
            if key == "lost" {
                // It begins another segment.
                node.kill();
                node.start_again();
                // The catalog's offsets are used again too.
                node.cli(&["stream", "create", key]);
                node.cli(&["table", "put", "t", key, "v"]);
            }
            for reader in [&mut running, &mut without_cursor] {
                let events;
                (events, position) = next_commit(reader).await;
                assert_eq!(events, expected);
            }
            for (name, copy) in &mut copies {
                copy.catch_up(&db, name, &[&table], options()).await.unwrap();
            }
        }
        let token = pull(&node, &json!(""))[1]["resume_token"].take();
        let read_through = copies[1].1.through;
        let after = PullOptions::new().start(Start::After(read_through));
        let mut following = db.pull(&[&table], after.clone().follow()).await.unwrap();
        let (_service, mut feed) = db.service("service", &[&table], read_through).await.unwrap();
        let ledger = StreamId::RETENTION.to_string();
        let printing = [follow(&directory, &["t"]), follow(&directory, &["t", &ledger])];
        let mut late = db.pull(&[&table], PullOptions::new().follow()).await.unwrap();
        while late.next_batch().await.unwrap().unwrap().records[0].record.key != "lost" {}
        node.kill();
        fs::remove_file(segment_path(&directory, frames(&directory).last().unwrap().segment))
            .unwrap();
        let _ = recover(&[&directory], &["--accept-loss"]).with_code(0);
        node.start_again();

        assert_eq!(pull(&node, &token)[0]["error"]["code"], "abandoned_version");
        let token = pull(&node, &json!(""))[1]["resume_token"].take();
        assert_eq!(pull(&node, &token).last().unwrap()["done"], true);
        let pulled = api::pull(&node, json!({"streams": ["t"], "after": read_through.0}));
        assert_eq!(pulled[0]["error"]["code"], "abandoned_version");
        assert_eq!(following.next_batch().await.unwrap_err().code(), Code::AbandonedVersion);
        for (mut pull, _printed) in printing {
            wait_until(|| pull.try_wait().unwrap().is_some());
            let stderr = String::from_utf8(pull.wait_with_output().unwrap().stderr).unwrap();
            assert!(stderr.contains("abandoned_version"), "{stderr}");
        }
        assert_eq!(feed.next_update().await.unwrap_err().code(), Code::AbandonedVersion);
        let service = async |mark| db.service("service", &[&table], mark).await.map(drop);
        assert_eq!(service(read_through).await.unwrap_err().code(), Code::AbandonedVersion);
        service(Version::ZERO).await.unwrap();
        service(db.latest_version().await.unwrap()).await.unwrap();
        assert_eq!(service(read_through).await.unwrap_err().code(), Code::AbandonedVersion);
        assert_eq!(db.pull(&[&table], after).await.unwrap_err().code(), Code::AbandonedVersion);
        let after = db.read_tables(&["t"], TableReaderOptions::new().after(read_through)).await;
        assert_eq!(after.unwrap_err().code(), Code::AbandonedVersion);
        let from = read_through.0.to_string();
        assert_fails(node.try_cli(&["pull", "t", "--from", &from]), 3, "abandoned_version");
        assert_eq!(without_cursor.next_event().await.unwrap_err().code(), Code::AbandonedVersion);
        let mut resumed = read(TableReaderOptions::new().resume(position)).await;
        assert_eq!(next_commit(&mut resumed).await.0, "reset t; t kept=v");
        let starts = [Start::Oldest, Start::After(read_through)];
        for ((name, copy), start) in copies.iter_mut().zip(starts) {
            let options = options().start(start);
            let error = copy.catch_up(&db, name, &[&table], options.clone()).await.unwrap_err();
            assert_eq!(error.code(), Code::AbandonedVersion, "{name}: {error}");
            let options = options.deliver_resets();
            if *name == "by-version" {
                // As a process that ends before it has stored the reset.
                drop(db.subscribe_with(name, &[&table], options.clone()).await.unwrap());
            }
            copy.catch_up(&db, name, &[&table], options).await.unwrap();
            assert_eq!(copy.keys(), "t/kept", "{name}");
        }
        // It takes the lost row's offset.
        node.cli(&["table", "put", "t", "new", "v"]);
        assert_eq!(next_commit(&mut running).await.0, "reset t; t kept=v new=v");
        assert_eq!(late.next_batch().await.unwrap_err().code(), Code::AbandonedVersion);
    });
}

#[test]
fn records_survive_without_the_meta_the_index_and_an_earlier_frame() {
    let (_root, directory, _) = history();
    let first = &frames(&directory)[0];
    first.flip_a_bit(&directory, Place::Header);
    let file =
        fs::File::options().write(true).open(segment_path(&directory, first.segment)).unwrap();
    file.set_len(file.metadata().unwrap().len() - 100).unwrap();
    for name in ["meta-0", "meta-1", "witness"] {
        fs::remove_file(directory.join("log").join(name)).unwrap();
    }
    let (_, node) = salvage(&directory);
    assert_eq!(pulled(node.cli(&["pull", "orders"])), ORDERS);
}

#[test]
fn lost_catalog_entries_keep_their_streams_and_ids() {
    let (_root, directory, _) = history();
    assert!(corrupt(&directory, "orders") && corrupt(&directory, "unused"));
    let (report, node) = salvage(&directory);
    assert_eq!(stream(&report, "recovered-18")["renamed"], true);
    assert_eq!(pulled(node.cli(&["pull", "recovered-16"])), ORDERS);
    assert_eq!(pulled(node.cli(&["pull", "users"])), ["0:ada"]);
    let created = run(async { node.client().await.create_stream("orders").await });
    assert_eq!(created.unwrap(), StreamId(20 + (1 << 24)), "ids that left no trace are skipped");
}

#[test]
fn an_emptied_log_continues_above_its_lost_versions() {
    let (_root, directory, versions) = history();
    fs::remove_dir_all(directory.join("log")).unwrap();
    fs::create_dir(directory.join("log")).unwrap();
    let (_, node) = salvage(&directory);
    let _ = node.cli(&["stream", "create", "orders"]);
    assert!(append(&node, "orders", "new") > versions[2] + (1 << 47));
}

#[test]
fn cursors_on_both_sides_of_a_hole_survive() {
    let (_root, directory, _) = history();
    let node = Node::start(&directory, TINY_FILES);
    let names = ["billing", "mailer", "search"];
    for name in names {
        let _ = node.cli(&["cursor", "create", "orders", name]);
    }
    node.stop();
    assert!(corrupt(&directory, "mailer"));
    let (report, node) = salvage(&directory);
    assert_eq!(stream(&report, "(retention)")["lost"], json!([{"start": 1, "end": 2}]));
    let listed = node.cli(&["cursor", "list"]).stdout;
    assert_eq!(names.map(|name| listed.contains(name)), [true, false, true], "{listed}");
}

#[test]
fn a_register_of_a_newer_format_is_unchanged_unless_its_checksum_is_wrong() {
    let (_root, directory, _) = history();
    let path = directory.join("register");
    let flip = |at: usize| {
        let mut register = FileRegister::open(&path).unwrap();
        let read = register.apply(RegisterOp::Read);
        let RegisterOutcome::Value(expect, value) = read else { panic!("{read:?}") };
        let mut value = value.to_vec();
        value[at] ^= 1;
        let written = register.apply(RegisterOp::Cas { expect, value: value.into() });
        assert!(matches!(written, RegisterOutcome::Written(_)));
    };
    let (format_high_byte, checksum) = (5, 8);
    flip(format_high_byte);
    let before = fs::read(&path).unwrap();
    assert_fails(Node::try_start(&directory, TINY_FILES).unwrap_err(), 3, "unknown_format");
    assert_fails(recover(&[&directory], &[]), 3, "unknown_format");
    assert_fails(recover(&[&directory], &["--accept-loss"]), 3, "unknown_format");
    assert!(fs::read(&path).unwrap() == before);

    flip(checksum);
    assert_fails(Node::try_start(&directory, TINY_FILES).unwrap_err(), 5, "corrupt_register");
    assert_eq!(recover(&[&directory], &[]).with_code(0).one_json()["action"], "rebuild_register");
}

#[test]
#[cfg_attr(not(feature = "postgres"), ignore = "needs PostgreSQL")]
fn a_missing_or_outdated_row_in_postgres_is_rebuilt() {
    let (root, directory, _) = history();
    fs::remove_file(directory.join("register")).unwrap();
    let server = tests::RegisterServer::postgres();
    let (url, password) = (server.url_at(server.port()), root.path().join("password"));
    fs::write(&password, tests::POSTGRES_PASSWORD).unwrap();
    let access = ["--register", &url, "--register-password-file", password.to_str().unwrap()];
    // Serving from the second row leaves the first behind.
    for (row, state) in [("one", "empty"), ("two", "empty"), ("one", "outdated")] {
        let register = [&access[..], &["--cluster-name", row]].concat();
        let serve = [&register[..], TINY_FILES].concat();
        assert_fails(Node::try_start(&directory, &serve).unwrap_err(), 5, "register_behind");
        let report = recover(&[&directory], &register).with_code(0).one_json();
        assert_eq!(report["register"], state);
        assert_eq!(report["action"], "rebuild_register");
        let node = Node::start(&directory, &serve);
        assert_eq!(pulled(node.cli(&["pull", "orders"])), ORDERS);
        node.stop();
    }
    assert!(!directory.join("register").exists());
}
