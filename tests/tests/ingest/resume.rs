//! Resuming by LSN, by fingerprint, and from each format of the stored position.

use std::fs;

use client::Transaction;
use common::Version;
use millrace::ingest::{ensure_stream, position_stream};
use tests::run;

use crate::ingest::harness::{
    CASES, Harness, assert_committed, assert_refused, assert_warned, capture,
};

#[test]
fn overlapping_files_are_ingested_once() {
    let harness = Harness::start();
    assert_committed(harness.ingest_text("s", capture([1, 2])), 2);
    assert_committed(harness.ingest_text("s", capture([3])), 1);
    let report = harness.ingest_text("s", capture([2, 3, 4, 3, 4, 5])).with_code(0).one_json();
    assert_eq!(report["skipped"], 4);
    assert_committed(harness.ingest_text("s", capture([1, 2])), 0);
    assert_eq!(harness.numbers("s"), [1, 2, 3, 4, 5]);
}

#[test]
fn a_transaction_may_span_files() {
    let harness = Harness::start();
    let text = capture([2, 3]);
    let (begin, rest) = text.split_once('\n').unwrap();
    let files = [harness.file("1.jsonl", capture([1]) + begin), harness.file("2.jsonl", rest)];
    assert_refused(harness.ingest("s", &files[..1]), 4, "xid 2 has no end");
    assert_refused(harness.ingest("s", &files[1..]), 1, "preceding file");
    assert_committed(harness.ingest("s", &files), 2);
    assert_committed(harness.ingest_text("s", rest.to_owned() + &capture([4])), 1);
    assert_eq!(harness.numbers("s"), [1, 2, 3, 4]);
}

#[test]
fn a_different_history_is_refused() {
    let harness = Harness::start();
    let in_year = |n, year| {
        capture([n]).replace(r#""B""#, &format!(r#""B","timestamp":"{year}-01-01 00:00:00+00""#))
    };
    let files = [
        harness.file("2.jsonl", capture([4]) + &in_year(5, 2020)),
        harness.file("1.jsonl", capture([3])),
    ];
    assert_refused(harness.ingest("s", &files), 1, "oldest first");
    assert_committed(harness.ingest("s", &[&files[1], &files[0]]), 3);
    for (text, line, cause) in [
        (capture([2]), 1, "never ingested"),
        (capture([4, 6]), 4, "passes the source's LSN 0/5"),
        (capture([5]).replace(r#""xid":5"#, r#""xid":9"#), 1, "has xid 9"),
        (in_year(4, 2021), 1, "committed later"),
        (capture([6]).replace("lsn", "unused"), 1, "include-lsn"),
    ] {
        assert_refused(harness.ingest_text("s", text), line, cause);
    }
    assert_eq!(harness.numbers("s"), [3, 4, 5]);
}

#[test]
fn a_capture_without_lsns_resumes_by_fingerprint() {
    let harness = Harness::start();
    assert_committed(harness.ingest_text("xids", xids(&[1, 2, 1])), 2);
    assert_committed(harness.ingest_text("xids", xids(&[1, 2, 1, 2, 3])), 1);
    assert_refused(harness.ingest_text("xids", xids(&[1, 4])), 6, "ends at transaction 2");
    assert_refused(harness.ingest_text("xids", xids(&[4])), 1, "begins with a different");
    assert_eq!(harness.numbers("xids"), [1, 2, 3]);

    let bare = |numbers: &[u64]| harness.ingest_text("bare", xids(numbers).replace("xid", "other"));
    assert_committed(bare(&[1, 1, 2]), 3);
    assert_refused(bare(&[1, 9, 2, 3]), 7, "first 3 transactions");
    assert_refused(bare(&[1, 9]), 6, "ends at transaction 2");
    assert_committed(bare(&[1, 1, 2, 2]), 1);
    assert_eq!(harness.numbers("bare"), [1, 1, 2, 2]);
}

#[test]
fn stored_positions_of_each_format_resume() {
    let harness = Harness::start();
    let fixtures = fs::read_to_string(format!("{CASES}/positions.txt")).unwrap();
    for (index, line) in fixtures.lines().enumerate() {
        let [case, count, position] = line.split(' ').collect::<Vec<_>>().try_into().unwrap();
        let source = index.to_string();
        store_position(&harness, &source, position);
        let files = [1, 2].map(|part| format!("{CASES}/{case}.{part}.jsonl"));
        assert_committed(harness.ingest(&source, &files), count.parse().unwrap());
    }
    store_position(&harness, "newer", r#"{"format":3,"ordinal":1}"#);
    assert!(harness.ingest_text("newer", capture([1])).with_code(3).stderr.contains("format 3"));
}

#[test]
fn a_format_1_position_is_upgraded_and_keeps_its_stream_names() {
    let harness = Harness::start();
    store_position(&harness, "s", r#"{"ordinal":2,"xid":2}"#);
    assert_refused(harness.ingest_text("s", capture([3, 4, 5])), 4, "pass all files");
    assert_committed(harness.ingest_text("s", capture([1, 2])), 0);
    assert_committed(harness.ingest_text("s", capture([3]).replace("public", "a.b")), 1);
    assert!(harness.tables("s").keys().eq(["a.b.t"]));
    assert_refused(harness.ingest("s", &[format!("{CASES}/dotted-names.jsonl")]), 4, "same stream");
}

#[test]
fn a_gap_is_reported_and_a_transaction_in_it_is_named() {
    let harness = Harness::start();
    let warning = "does not contain the source's LSN";
    assert_warned(harness.ingest_text("s", capture([1])), warning, 0);
    assert_warned(harness.ingest_text("s", capture([3, 4])), warning, 1);
    assert_warned(harness.ingest_text("s", capture([1, 3, 4, 5])), warning, 0);
    assert_refused(harness.ingest_text("s", capture(1..=3)), 4, "LSN 0/2 was never ingested");
    assert_eq!(harness.numbers("s"), [1, 3, 4, 5]);
}

#[test]
fn a_file_that_was_left_out_between_two_others_is_refused_later() {
    let harness = Harness::start();
    let files = [1, 2, 3].map(|n| harness.file(&format!("{n}.jsonl"), capture([n])));
    assert_committed(harness.ingest("s", &[&files[0], &files[2]]), 2);
    assert_refused(harness.ingest("s", &files), 1, "LSN 0/2 was never ingested");
    assert_committed(harness.ingest("s", &[&files[0], &files[2]]), 0);
}

#[test]
fn a_file_that_was_left_out_is_refused_after_any_number_of_others() {
    let harness = Harness::start();
    let files = Vec::from_iter((1..=40).map(|n| harness.file(&format!("{n}.jsonl"), capture([n]))));
    let taken = [&files[..1], &files[2..]].concat();
    assert_committed(harness.ingest("s", &taken[..20]), 20);
    assert_committed(harness.ingest("s", &taken), 19);
    assert_refused(harness.ingest("s", &files), 1, "LSN 0/2 was never ingested");
    assert_refused(harness.ingest("s", &files[1..2]), 1, "LSN 0/2 was never ingested");
    assert_committed(harness.ingest("s", &taken), 0);

    // The history does not outlive the position.
    for stream in ["ingest/s", "s/public.t"] {
        harness.node.cli(&["stream", "delete", stream]);
    }
    assert_committed(harness.ingest_text("s", capture(1..=3)), 3);
    assert_committed(harness.ingest_text("s", capture(1..=4)), 1);
    harness.node.cli(&["ingest", "remove", "s"]);
    assert!(!harness.node.cli(&["stream", "list"]).stdout.contains("ingest/s"));
}

#[test]
fn input_that_precedes_a_compacted_history_is_refused_and_later_input_is_not() {
    let harness = Harness::start();
    let files = numbered_files(&harness);
    compact_history(&harness, &files);
    assert_refused(harness.ingest("s", &files[1..]), 1, "no longer knows");
    assert_committed(harness.ingest("s", &files[11..]), 1);
}

pub(super) fn numbered_files(harness: &Harness) -> Vec<String> {
    Vec::from_iter((1..=31).map(|n| harness.file(&format!("{n}.jsonl"), capture([n]))))
}

/// Ingests all but the second file and the last as the source `s`, whose history is then compacted.
pub(super) fn compact_history(harness: &Harness, files: &[String]) {
    assert_committed(harness.ingest("s", &[&files[..1], &files[2..20]].concat()), 19);
    let history = harness.with_client(async |client| {
        let history = client.find_stream("ingest/s/__history").await.unwrap().unwrap();
        let mut pull = client.pull([history], Version::ZERO).await.unwrap();
        let stored = pull.next_until(client.read_version().await.unwrap()).await.unwrap();
        let last = stored.batches.last().unwrap().records().unwrap().pop().unwrap().record;
        let mut more_files = Transaction::new();
        more_files.write_point(b"history");
        for _ in 0..2000 {
            more_files.record(history, &last);
        }
        for _ in 0..25 {
            client.commit(more_files.clone()).await.unwrap();
        }
        history
    });
    assert_committed(harness.ingest("s", &files[11..30]), 10);
    let state = harness
        .with_client(async |client| client.describe_streams(vec![history]).await.unwrap()[0]);
    // The summary, what fits this node's transactions, and the new files.
    assert_eq!(state.next_offset.0 - state.first_offset.0, 1 + 2500 + 10);
}

#[test]
fn a_capture_may_gain_lsns() {
    let harness = Harness::start();
    assert_committed(harness.ingest_text("resumed", xids(&[1, 2])), 2);
    for (source, count) in [("resumed", 1), ("new", 3)] {
        let ingest =
            |bare: &[u64], last| harness.ingest_text(source, xids(bare) + &capture(2..=last));
        assert_committed(ingest(&[1, 2, 1], 3), count);
        assert_committed(ingest(&[1, 2, 1], 3), 0);
        assert_committed(ingest(&[1, 2], 4), 1);
        assert_committed(ingest(&[], 5), 1);
        assert_refused(ingest(&[1, 9], 6), 4, "first 2 transactions");
        assert_refused(ingest(&[1], 6), 4, "first 2 transactions");
        assert_refused(ingest(&[1, 2, 9], 6), 7, "has no LSN");
        assert_eq!(harness.numbers(source), [1, 2, 3, 4, 5]);
    }
}

#[test]
fn repeats_do_not_count_towards_a_fingerprint() {
    let harness = Harness::start();
    assert_committed(harness.ingest_text("s", xids(&[1, 2, 1, 2, 3])), 3);
    assert_committed(harness.ingest_text("s", xids(&[1, 2, 3, 4])), 1);
    assert_committed(harness.ingest_text("s", xids(&[1, 1, 2, 3, 2, 3, 4, 5])), 1);
    assert_eq!(harness.numbers("s"), [1, 2, 3, 4, 5]);
}

#[test]
fn a_format_1_position_without_an_xid_warns() {
    let harness = Harness::start();
    store_position(&harness, "s", r#"{"ordinal":2,"xid":0}"#);
    let text = xids(&[7, 8, 9]).replace("xid", "other");
    assert_warned(harness.ingest_text("s", text), "2 transactions were skipped unverified", 1);
}

#[test]
fn a_trimmed_position_is_refused() {
    let harness = Harness::start();
    assert_committed(harness.ingest_text("s", capture([1])), 1);
    run(async {
        let client = harness.node.client().await;
        let stream = ensure_stream(&client, &position_stream("s")).await.unwrap();
        client.trim(stream, client.read_version().await.unwrap()).await.unwrap();
    });
    let stderr = harness.ingest_text("s", capture([1, 2])).with_code(3).stderr;
    assert!(stderr.contains("ingest/s has been trimmed"), "{stderr}");
    assert_eq!(harness.numbers("s"), [1]);
}

#[test]
fn a_file_may_go_back_only_to_repeat_transactions() {
    let harness = Harness::start();
    let ingest = |parts: [&[u64]; 3]| {
        let file =
            |n: usize| harness.file(&format!("{n}.jsonl"), capture(parts[n].iter().copied()));
        harness.ingest("s", &[0, 1, 2].map(file))
    };
    assert_refused(ingest([&[1], &[3], &[2]]), 1, "oldest first");
    assert_refused(ingest([&[1], &[3], &[1, 2, 3]]), 4, "oldest first");
    assert_committed(ingest([&[1, 2], &[3], &[2, 3, 4]]), 4);
    assert_committed(ingest([&[], &[3], &[2, 3, 4, 5]]), 1);
    assert_eq!(harness.numbers("s"), [1, 2, 3, 4, 5]);
}

#[test]
fn an_upgraded_source_warns_once_of_rounded_keys() {
    let harness = Harness::start();
    store_position(&harness, "old", r#"{"ordinal":1,"xid":1}"#);
    let keyed = |last| capture(1..=last).replace("[]", r#"[{"name":"n"}]"#);
    let long = keyed(4).replace(r#""value":"#, r#""value":10000000000000000000"#);
    assert_warned(harness.ingest_text("old", keyed(2)), "stored rounded", 0);
    assert_warned(harness.ingest_text("old", &long), "stored rounded", 1);
    assert_warned(harness.ingest_text("new", &long), "stored rounded", 0);
}

#[test]
fn a_new_source_can_keep_dotted_names() {
    let harness = Harness::start();
    let flag = "--keep-dotted-names";
    let file = |last| harness.file("dotted.jsonl", capture(1..=last).replace("public", "a.b"));
    run(async {
        let client = harness.node.client().await;
        for name in ["renamed/a.b.t", "kept/a.b.t"] {
            ensure_stream(&client, name).await.unwrap();
        }
    });
    assert_warned(harness.ingest("fresh", &[file(2)]), flag, 0);
    assert_warned(harness.ingest("renamed", &[file(2)]), flag, 1);
    let stderr = harness.ingest("renamed", &[file(3).as_str(), flag]).with_code(3).stderr;
    assert!(stderr.contains("started without"), "{stderr}");
    assert_warned(harness.ingest("kept", &[file(2).as_str(), flag]), flag, 0);
    assert_committed(harness.ingest("kept", &[file(3)]), 1);
    assert_eq!(harness.tables("kept")["a.b.t"].records.len(), 3);
}

fn store_position(harness: &Harness, source: &str, position: &str) {
    run(async {
        let client = harness.node.client().await;
        let stream = ensure_stream(&client, &position_stream(source)).await.unwrap();
        let mut transaction = client.transaction();
        transaction.put(stream, "position", position.to_owned());
        transaction.commit().await.unwrap();
    });
}

/// A capture with xids but no LSNs.
fn xids(numbers: &[u64]) -> String {
    capture(numbers.iter().copied()).replace("lsn", "unused")
}
