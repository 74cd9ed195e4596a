//! Recorded captures fold to the database's rows, digit for digit.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use client::row;
use millrace::ingest::wal2json::Transactions;
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::ingest::harness::{CASES, Harness, assert_committed, capture, parse_row};

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Expected {
    exit: i32,
    stderr: String,
    tables: BTreeMap<String, Vec<Box<RawValue>>>,
    event_times_us: BTreeMap<String, Vec<Option<i64>>>,
}

#[test]
fn recorded_captures_fold_to_the_databases_rows() {
    let harness = Harness::start();
    let cases = fs::read(format!("{CASES}/expected.json")).unwrap();
    for (case, expected) in serde_json::from_slice::<BTreeMap<String, Expected>>(&cases).unwrap() {
        let mut files = ["", ".1", ".2"].map(|part| format!("{CASES}/{case}{part}.jsonl")).to_vec();
        files.retain(|file| Path::new(file).exists());
        let stderr = harness.ingest(&case, &files).with_code(expected.exit).stderr;
        assert!(stderr.contains(&expected.stderr), "{case}: {stderr}");
        assert_eq!(stderr.is_empty(), expected.stderr.is_empty(), "{case}: {stderr}");
        let tables = harness.tables(&case);
        assert!(tables.keys().eq(expected.tables.keys()), "{case}: {:?}", tables.keys());
        for (table, rows) in expected.tables {
            let mut rows: Vec<_> = rows.iter().map(|row| parse_row(row.get().as_bytes())).collect();
            rows.sort();
            assert_eq!(tables[&table].rows, rows, "{case}");
        }
        for (table, times) in expected.event_times_us {
            assert!(
                tables[&table].records.iter().map(|record| record.event_time_us).eq(times),
                "{case}"
            );
        }
    }
}

#[test]
fn keys_keep_their_short_spelling_only_if_it_is_exact() {
    for (value, key) in [
        ("1.50", "[1.5]"),
        ("-100.00", "[-100.0]"),
        ("0.000", "[0.0]"),
        ("1e-05", "[0.00001]"),
        ("1.000000000000000000010", "[1.000000000000000000010]"),
        ("100000000000000000001", "[100000000000000000001]"),
        ("1e-999", "[1e-999]"),
        ("1e999", "[1e999]"),
        (r#""\u00e9""#, r#"["é"]"#),
    ] {
        let text = capture([1]).replace("[]", r#"[{"name":"n"}]"#);
        let text = text.replace(r#""value":1"#, &format!(r#""value":{value}"#));
        let transaction = Transactions::new(text.as_bytes()).next().unwrap().unwrap();
        assert_eq!(transaction.changes[0].record.key, key);
    }
}

#[test]
fn an_update_with_all_columns_is_not_partial() {
    for (case, is_partial) in [("toast-identity-full", false), ("toast-unchanged", true)] {
        let text = fs::read(format!("{CASES}/{case}.jsonl")).unwrap();
        let update = Transactions::new(&text[..]).last().unwrap().unwrap();
        assert_eq!(row::is_partial(&update.changes[0].record), is_partial, "{case}");
    }
}

#[test]
fn line_endings_and_compression_do_not_matter() {
    let harness = Harness::start();
    let files = [
        harness.file("crlf", capture([1]).replace('\n', "\r\n\r\n")),
        harness.file("joined", capture([2, 3]).replace('\n', "")),
        harness.file("empty", ""),
        harness.file("zstd", zstd::encode_all(capture([4]).as_bytes(), 1).unwrap()),
    ];
    assert_committed(harness.ingest("s", &files), 4);
    assert_eq!(harness.numbers("s"), [1, 2, 3, 4]);
}
