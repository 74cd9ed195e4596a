//! Declared reads of a typed table's keys, in `txn`, the low-level client and the API.

use std::net::TcpStream;

use client::{Transaction, conflict_key};
use common::{Code, StreamId, Version};
use serde_json::json;
use tests::Node;

use super::Stage;

const TABLE: StreamId = StreamId(16);

#[test]
fn a_script_conflicts_with_the_rows_that_it_has_read() {
    let stage = with_table();
    for (read, conflicts) in [
        ("read-row t [12]", true),
        (r"read-row t [\_12]", true),
        ("read-row t [13]", false),
        ("read [12]", true),
        ("read [13]", false),
        (r#"read ["a"]"#, false),
        ("read [10] [13]", true),
        ("read [9] [100]", true),
        ("read [9] [12]", false),
        ("read [1] [2]", false),
        ("read [1 [2", true),
        ("read a b", false),
    ] {
        let version = change_row(&stage.node);
        let ended = stage.txn(&format!("at {version}\nread other\n{read}\nappend log a\n"));
        assert_eq!(ended.code, Some(conflicts.into()), "{read}: {ended:?}");
        assert_eq!(ended.one_json()["conflicting_reads"], json!(conflicts.then_some([1])));
    }
    for (read, code) in [("read-row t 12", "schema_mismatch"), ("read [3] [2]", "range_inverted")] {
        let refused = stage.txn(&format!("{read}\nappend log a\n")).with_code(3);
        assert!(refused.stderr.contains(code), "{refused:?}");
    }
}

#[test]
fn the_low_level_client_may_declare_json_keys() {
    let stage = with_table();
    let key = |json: &str| conflict_key(TABLE, json.as_bytes());
    tests::run(async {
        let client = stage.node.client().await;
        for (begin, end, conflicts) in [
            ("[12]", None, true),
            ("[13]", None, false),
            ("[10]", Some("[13]"), true),
            ("[1]", Some("[2]"), false),
            ("[1", Some("[2"), true),
            ("[100]", Some("[9]"), true),
        ] {
            let mut transaction = Transaction::new();
            transaction.read_version(change_row(&stage.node)).write_point(b"a");
            match end {
                Some(end) => transaction.read(&key(begin), &key(end)),
                None => transaction.read_point(&key(begin)),
            };
            let code = client.commit(transaction).await.err().map(|error| error.code());
            assert_eq!(code, conflicts.then_some(Code::Conflict), "{begin} {end:?}");
        }
        let version = client.read_version().await.unwrap();
        let mut write = Transaction::new();
        write.write_point(&key("[7]"));
        client.commit(write).await.unwrap();
        let ended = stage.txn(&format!("at {version}\nread-row t [7]\nappend log a\n"));
        assert_eq!(ended.one_json()["outcome"], "conflict");
    });
}

#[test]
fn the_api_takes_json_bounds_in_a_commit() {
    let stage = with_table();
    for (begin, end, commits) in
        [("[10]", "[13]", Some(false)), ("[9]", "[12]", Some(true)), ("[10]", "[9]", None)]
    {
        let request = json!({
            "read_version": change_row(&stage.node).0,
            "ranges": [{"table": "t", "table_id": TABLE.0, "begin": begin, "end": end}],
            "appends": [{"stream": "log", "value": "a"}],
        });
        let socket = TcpStream::connect(stage.node.api()).unwrap();
        let (status, lines) = tests::api::post(socket, "commit", "", &request.to_string());
        assert_eq!(lines[0]["committed"].as_bool(), commits, "{begin} {end}: {lines:?}");
        assert_eq!(status, if commits.is_some() { 200 } else { 400 });
    }
}

fn with_table() -> Stage {
    let stage = Stage::with_options(&["--api", "127.0.0.1:0"]);
    stage.node.cli(&["table", "create", "t", "--columns", "id int primary key"]);
    stage.node.cli(&["table", "create", "untyped"]);
    stage.node.cli(&["stream", "create", "log"]);
    stage
}

/// Writes the row `[12]` twice, and returns the version of the first write.
fn change_row(node: &Node) -> Version {
    let put = || node.cli(&["table", "put", "t", "[12]", r#"{"id":12}"#]).one_json();
    let first = put();
    put();
    Version(first["version"].as_u64().unwrap())
}
