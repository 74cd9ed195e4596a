//! Updates whose `pk` list lacks an unchanged TOAST column, under an index replica identity.

use serde_json::{Value, json};

use crate::ingest::harness::{Harness, assert_committed, assert_refused, parse_row};

#[test]
fn omitted_key_columns_come_from_the_stream() {
    let harness = Harness::start();
    type Names<'a> = &'a [&'a str];
    let cases: [(Names<'_>, Names<'_>, &str, u64, &str); 5] = [
        (&["path"], &[], "code", 7, r#"["big"]"#),
        (&["id", "path"], &["id"], "code", 7, r#"[7,"big"]"#),
        (&["id", "path"], &["id"], "id", 7, r#"[7,"big"]"#),
        (&["path", "id"], &["id"], "code", 8, r#"["big",8]"#),
        (&["id", "path"], &["id", "path"], "code", 8, r#"[8,"big"]"#),
    ];
    for (index, (key, listed, identity, id, expected)) in cases.into_iter().enumerate() {
        let mut row = json!({"id": id, "code": 7, "hits": 1});
        let text = insert(key) + &change(2, "U", listed, &row, &json!({identity: 7}));
        row["path"] = "big".into();
        let sources = [format!("resumed{index}"), format!("new{index}")];
        assert_committed(harness.ingest_text(&sources[0], insert(key)), 1);
        for (source, count) in sources.iter().zip([1, 2]) {
            assert_committed(harness.ingest_text(source, &text), count);
            let table = &harness.tables(source)["public.t"];
            assert_eq!(table.records.last().unwrap().key, expected, "{source}");
            assert_eq!(table.rows, [parse_row(row.to_string().as_bytes())], "{source}");
        }
    }
}

#[test]
fn the_key_of_a_deleted_row_comes_from_the_snapshot_of_a_compacted_stream() {
    let harness = Harness::start();
    assert_committed(harness.ingest_text("s", insert(&["id"])), 1);
    harness.node.cli(&["stream", "compact", "s/public.t"]);
    let text = insert(&["id"]) + &change(2, "D", &["id"], &json!({}), &json!({"code": 7}));
    assert_committed(harness.ingest_text("s", text), 1);
    let state = harness.node.cli(&["stream", "describe", "s/public.t"]).one_json();
    assert_eq!(state["first_offset"], 1);
    let from = state["trimmed_through"].to_string();
    let last = harness.node.cli(&["pull", "s/public.t", "--from", &from]).one_json();
    assert_eq!((&last["op"], &last["key"]), (&json!("delete"), &json!("[7]")));
}

#[test]
fn an_incomplete_key_of_an_unknown_row_is_refused() {
    let harness = Harness::start();
    let row = json!({"code": 9});
    let text = insert(&["path"]) + &change(2, "U", &[], &row, &row);
    assert_refused(harness.ingest_text("s", &text), 4, "replica identity");
    assert_refused(harness.ingest_text("s", &text), 4, "replica identity");
}

#[test]
fn a_redefined_key_is_not_completed() {
    let harness = Harness::start();
    let update = change(2, "U", &["id"], &json!({"id": 9, "path": "p"}), &json!({"id": 9}));
    assert_committed(harness.ingest_text("s", insert(&["id", "path"]) + &update), 2);
    assert_eq!(harness.tables("s")["public.t"].records[1].key, "[9]");
}

#[test]
fn a_dropped_key_column_is_not_expected_after_a_restart() {
    let harness = Harness::start();
    let row = json!({"code": 9});
    let text = insert(&["path"]) + &change(2, "I", &[], &row, &json!({}));
    assert_committed(harness.ingest_text("s", &text), 2);
    assert_committed(harness.ingest_text("s", text + &change(3, "U", &[], &row, &row)), 1);
}

fn insert(key: &[&str]) -> String {
    change(1, "I", key, &json!({"id": 7, "path": "big", "code": 7, "hits": 0}), &json!({}))
}

fn change(xid: u64, action: &str, key: &[&str], new: &Value, old: &Value) -> String {
    let columns = |row: &Value| -> Value {
        let row = row.as_object().unwrap().iter();
        row.map(|(name, value)| json!({"name": name, "value": value})).collect()
    };
    let key: Value = key.iter().map(|name| json!({"name": name})).collect();
    let change = json!({"action": action, "schema": "public", "table": "t", "pk": key,
        "columns": columns(new), "identity": columns(old)});
    format!("{}\n{change}\n{}\n", json!({"action": "B", "xid": xid}), json!({"action": "C"}))
}
