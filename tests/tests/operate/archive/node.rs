//! One node whose archive is a directory.

use common::message::Place;
use common::record::Record;
use kafka_protocol::records::RecordBatchDecoder;
use tests::corrupt;

use super::*;
use crate::kafka::wire::{Wire, fetch_request};

#[test]
fn a_history_of_twenty_budgets_is_read_by_version_offset_and_time_and_by_kafka() {
    let scratch = Scratch::new();
    // The quota refuses commits unless the disk is freed.
    let mut node = scratch.start_with_archive(
        "old",
        "archive",
        &["--quota-bytes=6MiB", "--kafka=127.0.0.1:0"],
    );
    let history = run(async { History::create(&node.client().await, 20 * BUDGET_COMMITS).await });
    wait_until_evicted(&node, &history);
    node.kill();
    node.start_again();

    history.check_on(&node);
    let stream = history.streams[1];
    let expected = history.records.iter().filter(|record| record.stream == stream);
    let expected = expected.map(|record| (record.offset.0 as i64, record.value.clone()));
    assert!(fetch_all(&node, "b").into_iter().eq(expected));

    let described = node.cli(&["stream", "describe", "b"]).one_json();
    assert_eq!((number(&described, "first_offset"), number(&described, "trimmed_through")), (0, 0));
    assert_eq!(number(&described, "bytes") / VALUE_BYTES / BUDGET_COMMITS, 20);
    for offset in [1, 57, 300] {
        let record =
            node.cli(&["pull", "b", "--limit=1", &format!("--offset={offset}")]).one_json();
        assert_eq!(number(&record, "version"), history.version(offset).0);
        let kept_bytes = (20 * BUDGET_COMMITS - offset) * VALUE_BYTES;
        let time = run(async {
            let client = node.client().await;
            let mut pull = client.pull([stream], history.version(offset - 1)).await.unwrap();
            let time = pull.next().await.unwrap().batches[0].commit_time;
            for place in
                [Place::Offset(Offset(offset)), Place::Time(time), Place::Bytes(kept_bytes)]
            {
                let found = client.locate(stream, place).await.unwrap();
                assert_eq!(found, (history.version(offset - 1), Offset(offset)), "{place:?}");
            }
            time
        });
        let since = format!("--since=@{}.{:06}", time.0 / 1_000_000, time.0 % 1_000_000);
        for by in ["--by=commit", "--by=event"] {
            let reads = number(&status(&node), "reads");
            assert_eq!(node.cli(&["pull", "b", "--limit=1", by, &since]).one_json(), record);
            assert!(number(&status(&node), "reads") <= reads + 3, "earlier objects are skipped");
        }
    }
    let status = status(&node);
    assert!(
        number(&status, "evicted_bytes") > 18 * BUDGET_BYTES && status["failures"] == 0,
        "{status}"
    );
    let directory = scratch.text("old");
    node.stop();
    let _ = millrace(&["inspect", "verify", &directory]).with_code(0);
    let mut streams = millrace(&["inspect", "streams", &directory, "-o=json"]).json().into_iter();
    let inspected = streams.find(|of| of["name"] == "b").unwrap();
    assert!(
        inspected["trimmed_through"].is_null()
            && number(&inspected, "evicted_through") > history.version(300).0
    );

    fs::remove_file(scratch.path("old/register")).unwrap();
    let _ = millrace(&["cluster", "recover", "--dir", &directory]).with_code(0);
    history.check_on(&scratch.start_with_archive("old", "archive", &[]));
}

#[test]
fn tables_stay_on_the_disk() {
    let scratch = Scratch::new();
    let mut node = scratch.start_with_archive("old", "archive", &["--kafka=127.0.0.1:0"]);
    node.cli(&["table", "create", "t"]);
    for (key, value) in [("k1", "old"), ("k2", "kept"), ("k1", "new")] {
        node.cli(&["table", "put", "t", key, value]);
    }
    node.cli(&["stream", "compact", "t"]);
    node.cli(&["table", "put", "t", "k3", "after the snapshot"]);
    let history = run(async { History::create(&node.client().await, 4 * BUDGET_COMMITS).await });
    wait_until_evicted(&node, &history);
    node.kill();
    node.start_again();

    let rows = [(1, "k2", "kept"), (2, "k1", "new"), (3, "k3", "after the snapshot")];
    assert_eq!(
        Wire::connect(&node).read_all("t"),
        rows.map(|(at, key, value)| (at, Record::put(key, value)))
    );
    assert_eq!(status(&node)["reads"], 0);
    node.cli(&["stream", "compact", "t"]);
    let scanned = node.cli(&["table", "scan", "t"]).json();
    assert_eq!(
        Vec::from_iter(scanned.iter().map(|row| &row["value"])),
        ["new", "kept", "after the snapshot"]
    );
}

#[test]
fn trims_retention_and_deletion_free_the_archive() {
    let scratch = Scratch::new();
    let (node, history) = scratch.start_filled(&[]);
    node.stop();
    // What a killed archiver leaves of its next commit. The stop may have left such a manifest too.
    let number = |path: &PathBuf| path.file_name()?.to_str()?.parse::<u64>().ok();
    let manifests = paths_in(&scratch.path("archive/archive/manifests"));
    let next = manifests.iter().filter_map(number).max().unwrap() + 1;
    fs::write(manifests[0].with_file_name(format!("{next:010}#1")), "").unwrap();
    let folder = scratch.path(&format!("archive/archive/objects/{next:010}"));
    fs::create_dir_all(&folder).unwrap();
    for name in ["0123456789abcdef#1", "0123456789abcdee"] {
        fs::write(folder.join(name), &history.records[0].value).unwrap();
    }
    let node = scratch.start_with_archive(
        "old",
        "archive",
        &["--archive-purge-interval=300ms", "--retention-seconds=1"],
    );
    let (archive, last) = (scratch.path("archive"), 4 * BUDGET_COMMITS - 1);
    let copies = |stream: usize, offset: u64| {
        paths_with(&archive, &history.records[offset as usize * NAMES.len() + stream].value).len()
    };
    assert!((0..3).all(|stream| copies(stream, 30) > 0));
    let trimmed =
        node.cli(&["stream", "trim", "a", "--through", &history.version(30).0.to_string()]);
    assert_eq!(trimmed.one_json()["first_offset"], 31);
    node.cli(&["stream", "delete", "b"]);
    node.cli(&["stream", "retain", "c", "--bytes", &(50 * VALUE_BYTES).to_string()]);
    for (stream, offset) in [(0, 0), (0, 30), (1, 0), (1, last), (2, 30)] {
        println!("waiting for offset {offset} of {} to leave the archive", NAMES[stream]);
        wait_until(|| copies(stream, offset) == 0);
    }

    assert_failed(&node.try_cli(&["pull", "a", "--from=0"]), "trimmed");
    for (index, first) in [(0, 31), (2, last - 49)] {
        let pulled = node.cli(&["pull", NAMES[index]]).json();
        let expected = history.records.iter().skip(index).step_by(NAMES.len()).skip(first as usize);
        assert!(
            pulled.iter().map(|record| &record["value"]).eq(expected.map(|record| &record.value))
        );
    }
}

#[test]
fn a_slice_by_event_time_has_the_late_and_the_early_records() {
    let scratch = Scratch::new();
    let node = scratch.start_with_archive("old", "archive", &[]);
    let history = run(async {
        let client = node.client().await;
        let mut history = History::create(&client, 0).await;
        let events = client.create_stream("events").await.unwrap();
        for second in [50, 10, 90, 20, 49, 60] {
            let mut transaction = Transaction::new();
            transaction.record(
                events,
                &Record {
                    event_time_us: Some(second * 1_000_000),
                    ..Record::append(second.to_string())
                },
            );
            client.commit(transaction).await.unwrap();
            history.write(&client, BUDGET_COMMITS).await;
        }
        history
    });
    wait_until_evicted(&node, &history);
    let sliced = node.cli(&["pull", "events", "--since=@20", "--until=@60"]).json();
    assert_eq!(Vec::from_iter(sliced.iter().map(|record| &record["value"])), ["50", "20", "49"]);
}

#[test]
fn a_purge_skips_a_lost_object_until_it_is_put_back() {
    let scratch = Scratch::new();
    // The streams share their objects, so the lost one has records that are not trimmed.
    let node = scratch.start("old", &[]);
    let secret = "a trimmed record in an object that is lost";
    for (name, value) in [("trimmed", secret), ("kept", "a record")] {
        node.cli(&["stream", "create", name]);
        node.cli(&["append", name, value]);
    }
    let history = run(async { History::create(&node.client().await, 4 * BUDGET_COMMITS).await });
    node.stop();
    let node = scratch.start_with_archive("old", "archive", &[]);
    wait_until_evicted(&node, &history);
    node.stop();
    let paths_of = |value| paths_with(&scratch.path("archive"), value);
    let lost = paths_of(secret).remove(0);
    fs::rename(&lost, scratch.path("lost")).unwrap();
    let node = scratch.start_with_archive("old", "archive", &["--archive-purge-interval=300ms"]);
    for name in ["trimmed", "a"] {
        node.cli(&["stream", "trim", name, "--through", &history.version(60).0.to_string()]);
    }
    wait_until(|| paths_of(&history.records[60 * NAMES.len()].value).is_empty());
    wait_for_error(&node, "archive_missing");
    let failures = number(&status(&node), "failures");
    wait_until(|| number(&status(&node), "failures") > failures + 2);
    fs::rename(scratch.path("lost"), lost).unwrap();
    wait_until(|| paths_of(secret).is_empty());
    assert_eq!(node.cli(&["pull", "kept"]).one_json()["value"], "a record");
}

#[test]
fn the_only_replica_of_a_block_is_repaired_from_the_archive() {
    let scratch = Scratch::new();
    let mut node = scratch.start("old", &["--archive", &scratch.text("archive")]);
    let history = run(async { History::create(&node.client().await, 2 * BUDGET_COMMITS).await });
    wait_until(|| number(&status(&node), "version") >= history.last_version().0);
    assert_eq!(status(&node)["evicted_bytes"], 0, "there is no budget");
    node.kill();
    let value = &history.records[40].value;
    assert!(corrupt(node.directory(), &value[..32]));
    node.start_again();
    history.check_on(&node);
    assert_eq!(paths_with(node.directory(), value).len(), 1);
}

#[test]
fn evicted_records_are_never_skipped_when_the_archive_is_absent_wrong_or_damaged() {
    let scratch = Scratch::new();
    let (node, history) = scratch.start_filled(&[]);
    node.stop();
    let other = scratch.start_with_archive("other", "foreign", &[]);
    run(async { History::create(&other.client().await, 1).await });
    wait_until(|| number(&status(&other), "objects") > 0);
    other.stop();

    let assert_pull_fails = |node: Node, detail: &str| {
        let pulled = node.try_cli(&["pull", "a"]);
        assert_failed(&pulled, detail);
        assert_eq!(pulled.stdout, "");
        node.stop();
    };
    assert_pull_fails(scratch.start("old", &[]), "runs without --archive");
    assert_failed(&scratch.refusal("old", "foreign"), "archive_diverged");
    // Earlier copies stay for the grace period after a merge.
    let object =
        paths_with(&scratch.path("archive"), &history.records[0].value).into_iter().max().unwrap();
    let intact = fs::read(&object).unwrap();
    let mut damaged = intact.clone();
    let start = &history.records[0].value.as_bytes()[..32];
    damaged[intact.windows(32).position(|bytes| bytes == start).unwrap()] ^= 1;
    fs::write(&object, damaged).unwrap();
    assert_pull_fails(scratch.start_with_archive("old", "archive", &[]), "archive_damaged");
    fs::remove_file(&object).unwrap();
    assert_pull_fails(scratch.start_with_archive("old", "archive", &[]), "archive_missing");
    assert_failed(&scratch.restore("archive", "new", &[]), "archive_missing");

    fs::write(&object, intact).unwrap();
    history.check_on(&scratch.start_with_archive("old", "archive", &[]));
}

#[test]
fn nothing_is_evicted_to_a_location_that_was_emptied() {
    let scratch = Scratch::new();
    let (node, mut history) = scratch.start_filled(&[]);
    fs::rename(scratch.path("archive/archive"), scratch.path("unmounted")).unwrap();
    wait_until(|| {
        status(&node)["error"].as_str().is_some_and(|text| text.contains("archive_missing"))
    });
    let before = status(&node);
    run(async { history.write(&node.client().await, 2 * BUDGET_COMMITS).await });
    wait_until(|| number(&status(&node), "failures") > number(&before, "failures") + 2);
    // A commit of the archive that began before the rename may end after the first error.
    let first_later = history.version(4 * BUDGET_COMMITS).0;
    for key in ["version", "evicted_version"] {
        assert!(number(&status(&node), key) < first_later, "{key}: {}", status(&node));
    }
}

#[test]
fn a_second_cluster_cannot_use_the_same_location() {
    let scratch = Scratch::new();
    let (node, mut history) = scratch.start_filled(&[]);
    let other = scratch.start_with_archive("other", "archive", &[]);
    let kept = run(async { History::create(&other.client().await, 2 * BUDGET_COMMITS).await });
    wait_until(|| {
        status(&other)["error"].as_str().is_some_and(|text| text.contains("archive_diverged"))
    });

    run(async { history.write(&node.client().await, 2 * BUDGET_COMMITS).await });
    wait_until_evicted(&node, &history);
    history.check_on(&node);
    kept.check_on(&other);
    assert_eq!(status(&other)["evicted_bytes"], 0);
}

#[test]
fn a_relative_directory_in_a_configuration_file_is_beside_that_file() {
    let scratch = Scratch::new();
    fs::write(scratch.path("node.toml"), "archive = 'history'").unwrap();
    let node = scratch.start("old", &["--config", &scratch.text("node.toml")]);
    wait_until(|| number(&status(&node), "manifest") > 0);
    assert!(scratch.path("history/archive/manifests").is_dir());
}

/// The offsets and values that a Kafka consumer gets.
fn fetch_all(node: &Node, topic: &str) -> Vec<(i64, String)> {
    let (mut wire, mut all) = (Wire::connect(node), Vec::new());
    loop {
        let mut request = fetch_request(topic, all.last().map_or(0, |(offset, _)| offset + 1));
        request.topics[0].partitions[0].partition_max_bytes = 1 << 20;
        let data = wire.call(&request).responses.remove(0).partitions.remove(0);
        assert_eq!(data.error_code, 0);
        let batches = RecordBatchDecoder::decode_all(&mut data.records.unwrap()).unwrap();
        for record in batches.into_iter().flat_map(|batch| batch.records) {
            all.push((record.offset, String::from_utf8(record.value.unwrap().into()).unwrap()));
        }
        if all.len() as i64 >= data.high_watermark {
            return all;
        }
    }
}
