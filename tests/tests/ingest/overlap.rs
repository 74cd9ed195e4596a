//! Input that another source has stored in the same streams.

use tests::Ended;

use crate::ingest::harness::{Harness, assert_committed, assert_refused, capture};

const STORED: &str = "already has this change";
const PASSED: &str = "has passed this transaction";
const TRIMMED: &str = "trimmed part of its stream";

#[test]
fn a_renamed_or_removed_source_does_not_store_its_input_again() {
    let harness = Harness::start();
    assert_committed(ingest(&harness, "a", timed([1, 2])), 2);
    assert_refused(ingest(&harness, "b", timed([2, 3])), 1, STORED);
    assert_committed(ingest(&harness, "b", timed([3])), 1);
    assert_committed(ingest(&harness, "b", timed([3, 4])), 1);
    assert_eq!(harness.numbers("p"), [1, 2, 3, 4]);

    trim(&harness, "t", 3);
    assert_refused(ingest(&harness, "d", timed([1])), 1, PASSED);
    // Also after the source has stored a change of another table.
    for _ in 0..2 {
        assert_refused(ingest(&harness, "f", of_table("u", timed([1])) + &timed([2])), 4, PASSED);
    }
    assert_committed(ingest(&harness, "d", timed([5])), 1);
}

#[test]
fn a_capture_without_timestamps_is_judged_by_lsn_or_by_equal_records() {
    let harness = Harness::start();
    assert_committed(ingest(&harness, "a", capture([1, 2])), 2);
    assert_refused(ingest(&harness, "b", capture([2, 3])), 1, PASSED);
    harness.node.cli(&["ingest", "remove", "a"]);
    assert_refused(ingest(&harness, "a", capture([1, 2])), 1, STORED);
    assert_refused(ingest(&harness, "a", capture([2, 3])), 1, STORED);
    assert_committed(ingest_with(&harness, "a", capture([1, 2]), &["--allow-overlap"]), 2);
}

#[test]
fn a_fully_trimmed_stream_takes_only_new_input() {
    let spellings: [fn(u64) -> String; 4] = [
        |n| timed([n]),
        |n| capture([n]),
        |n| timed([n]).replace("lsn", "unused"),
        |n| capture([n]).replace("lsn", "unused"),
    ];
    for file in spellings {
        let harness = Harness::start();
        // One source for each file.
        for n in 1..=3 {
            assert_committed(ingest(&harness, &n.to_string(), file(n)), 1);
            trim(&harness, "t", 1);
        }
        for n in 1..=3 {
            assert_refused(ingest(&harness, "renamed", file(n)), 1, PASSED);
        }
        harness.node.cli(&["ingest", "remove", "3"]);
        assert_refused(ingest(&harness, "3", file(3)), 1, TRIMMED);
        assert_committed(ingest_with(&harness, "4", file(4), &["--allow-overlap"]), 1);
        trim(&harness, "t", 1);
        assert_committed(ingest(&harness, "5", file(5)), 1);
        assert_eq!(harness.numbers("p"), [5]);
    }
}

#[test]
fn a_source_notices_what_another_has_stored_since_its_last_run() {
    let harness = Harness::start();
    assert_committed(ingest(&harness, "a", timed([1])), 1);
    assert_committed(ingest(&harness, "misspelled", timed([3])), 1);
    trim(&harness, "t", 2);
    assert_committed(ingest(&harness, "a", of_table("u", timed([2]))), 1);
    assert_refused(ingest(&harness, "a", timed([3])), 1, PASSED);
    assert_committed(ingest(&harness, "a", timed([4])), 1);
}

#[test]
fn a_change_from_after_a_removal_is_new() {
    let harness = Harness::start();
    assert_committed(ingest(&harness, "a", timed([1])), 1);
    trim(&harness, "t", 1);
    harness.node.cli(&["ingest", "remove", "a"]);
    assert_refused(ingest(&harness, "b", timed([2])), 1, TRIMMED);
    assert_committed(ingest(&harness, "b", timed([2]).replace("2020-", "2200-")), 1);
}

#[test]
fn imported_rows_neither_stop_a_source_nor_hide_its_trimmed_changes() {
    let harness = Harness::start();
    let import = |id: u64| {
        let file =
            harness.file(&format!("{id}.csv"), format!("id,at\n{id},2019-01-01T00:00:00Z\n"));
        harness.node.cli(&["import", &file, "--stream", "p/public.t", "--event-time", "at"]);
    };
    assert_committed(ingest(&harness, "ahead", of_table("u", timed([10]))), 1);
    import(1);
    trim(&harness, "t", 1);
    assert_committed(ingest(&harness, "ahead", of_table("u", timed([11]))), 1);
    assert_committed(ingest(&harness, "a", timed([1])), 1);
    trim(&harness, "t", 1);
    import(2);
    assert_refused(ingest(&harness, "renamed", timed([1])), 1, PASSED);
}

#[test]
fn files_may_begin_with_equal_changes() {
    let harness = Harness::start();
    for n in 1..=2 {
        let file = capture([n]).replace(r#""value":2"#, r#""value":1"#);
        assert_committed(ingest(&harness, &n.to_string(), file), 1);
    }
    assert_eq!(harness.numbers("p"), [1, 1]);
}

#[test]
fn sources_with_separate_tables_do_not_stop_each_other() {
    let harness = Harness::start();
    for n in 1..=3 {
        assert_committed(ingest(&harness, "ahead", of_table("u", timed([10 + n]))), 1);
        assert_committed(ingest(&harness, "lagging", timed([n])), 1);
        trim(&harness, "t", 1);
    }
}

#[test]
fn a_capture_that_starts_before_the_stored_changes_stops_at_them() {
    let harness = Harness::start();
    // More than one window of stored changes.
    assert_committed(ingest(&harness, "even", timed((1..=17_000).map(|n| 2 * n))), 17_000);
    assert_refused(ingest(&harness, "early", timed([1, 2, 3])), 4, STORED);
    assert_refused(ingest(&harness, "odd", timed([3, 33_001, 33_998])), 7, STORED);
    assert_committed(ingest(&harness, "later", timed([5, 33_999, 34_001])), 3);
    assert_eq!(harness.numbers("p")[17_000..], [1, 3, 33_001, 5, 33_999, 34_001]);
}

fn ingest(harness: &Harness, source: &str, text: String) -> Ended {
    ingest_with(harness, source, text, &[])
}

fn ingest_with(harness: &Harness, source: &str, text: String, options: &[&str]) -> Ended {
    let file = harness.file("capture.jsonl", text);
    let command = ["ingest", "wal2json", &file, "--source", source, "--prefix", "p/"];
    harness.node.try_cli(&[&command, options].concat())
}

/// Like [`capture`], with the numbers as microseconds of the commit timestamps.
fn timed(numbers: impl IntoIterator<Item = u64>) -> String {
    let time = |n: u64| format!(r#""timestamp":"2020-01-01 00:00:00.{n:06}+00","action""#);
    numbers.into_iter().map(|n| capture([n]).replace(r#""action""#, &time(n))).collect()
}

fn of_table(table: &str, text: String) -> String {
    text.replace(r#""table":"t""#, &format!(r#""table":"{table}""#))
}

/// Removes a table's oldest records.
fn trim(harness: &Harness, table: &str, count: usize) {
    let stream = format!("p/public.{table}");
    let through = harness.node.cli(&["pull", &stream]).json()[count - 1]["version"].to_string();
    harness.node.cli(&["stream", "trim", &stream, "--through", &through]);
}
