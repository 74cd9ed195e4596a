//! Invalid input is refused with file, line and cause. Earlier transactions commit; later ones do not.

use std::fs::File;
use std::process::Command;

use tests::binary;

use crate::ingest::harness::{Harness, assert_refused, capture};

#[test]
fn ingestion_stops_exactly_at_the_invalid_transaction() {
    let harness = Harness::start();
    let with = |from: &str, to: &str| capture([2]).replacen(from, to, 1).into_bytes();
    let sized = |bytes| with(r#""value":2"#, &format!(r#""value":"{}""#, "x".repeat(bytes)));
    let cases = [
        (b"hello\n".to_vec(), 4, "one wal2json object per line"),
        (b"{}\n".to_vec(), 4, "not wal2json"),
        (b"{\n".to_vec(), 4, "cut off"),
        (b"{\"table\":\"\xe9\"}\n".to_vec(), 4, "not UTF-8"),
        (b"\xff\xfe{\0".to_vec(), 4, "UTF-16"),
        (with("0/2", "two"), 4, "expected an LSN"),
        (with(r#""I""#, r#""Q""#), 5, "unknown action"),
        (with("columns", "other"), 5, "no \"columns\""),
        (with(r#""xid":2"#, r#""xid":9"#), 6, "does not belong to xid 9"),
        (with(r#""C""#, r#""M""#), 7, "has no commit"),
        (with("[]", r#"[{"name":"id"}]"#), 4, "replica identity"),
        // Above the node's limit, and above the reader's.
        (sized(300 << 10), 4, "transaction_too_large"),
        (sized(49 << 20), 5, "transaction_bytes_max"),
    ];
    for (index, (invalid, line, cause)) in cases.into_iter().enumerate() {
        let source = index.to_string();
        let text = [capture([1]).into_bytes(), invalid, capture([3]).into_bytes()].concat();
        assert_refused(harness.ingest_text(&source, text), line, cause);
        assert_eq!(harness.numbers(&source), [1], "{cause}");
    }
}

#[test]
fn an_oversized_line_is_refused_under_a_memory_limit() {
    let harness = Harness::start();
    let path = harness.file("sparse.jsonl", capture([1]));
    File::options().write(true).open(&path).unwrap().set_len(2 << 30).unwrap();
    let output = Command::new("sh")
        .args(["-c", r#"ulimit -v 500000 && exec "$0" "$@""#])
        .arg(binary())
        .args(["ingest", "wal2json", &path, "--prefix", "s/", "--dir"])
        .arg(harness.node.directory())
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(3), "{stderr}");
    assert!(stderr.contains("sparse.jsonl, line 4: 213 limit_exceeded"), "{stderr}");
    assert_eq!(harness.numbers("s"), [1]);
}
