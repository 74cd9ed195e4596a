//! Streams whose names look like ids.

use super::Stage;

#[test]
fn an_argument_that_could_mean_two_streams_is_refused() {
    let stage = Stage::with_streams(&["orders", "s16"]);
    for command in [
        "append s16 a",
        "append s16 a --expected-offset 0",
        "txn <<< 'append s16 a'",
        "txn <<< 'put s16 k a'",
        "txn <<< 'delete s16 k'",
        "pull s16",
        "pull s16 --reverse",
        "stream describe s16",
        "stream locate s16 --offset 0",
        "stream trim s16 --through 1",
        "stream compact s16",
        "stream compress s16 zstd",
        "stream retain s16 --age 1s",
        "cursor create s16 c",
        "cursor advance s16 c 1",
        "cursor drop s16 c",
        "inspect records $MILLRACE_DIR --stream s16",
    ] {
        let stderr = stage.bash(&format!("millrace {command}")).with_code(3).stderr;
        assert!(stderr.contains("bad_name"), "{command}: {stderr}");
        assert!(stderr.contains("write name:s16 or id:16"), "{command}: {stderr}");
    }
    stage.node.cli(&["append", "name:s16", "reading"]);
    stage.node.cli(&["append", "id:16", "order"]);
    assert_eq!(stage.values(&["orders"]), ["order"]);
    assert_eq!(stage.values(&["s17"]), ["reading"]);
    assert_eq!(stage.node.cli(&["pull", "name:s16"]).one_json()["stream"], "s16");

    let import = r#"echo '{"a":1}' >rows.jsonl; millrace import rows.jsonl --stream name:s17"#;
    let _ = stage.bash(import).with_code(0);
    assert_eq!(stage.values(&["id:18"]), [r#"{"a":1}"#]);
}

#[test]
fn a_name_comes_before_a_system_id_a_deleted_id_and_an_unused_id() {
    let names = ["gone", "s1", "s16", "s999"];
    let stage = Stage::with_streams(&names);
    stage.node.cli(&["stream", "delete", "gone"]);
    for (id, name) in (16..).zip(names).skip(1) {
        stage.node.cli(&["append", name, name]);
        assert_eq!(stage.values(&[name]), [name]);
        assert_eq!(stage.values(&[&format!("id:{id}")]), [name]);
    }
    assert!(stage.bash("millrace stream delete s16").with_code(3).stderr.contains("bad_name"));
    stage.node.cli(&["stream", "create", "2024"]);
    stage.node.cli(&["append", "2024", "a"]);
    let inspected = stage.bash("millrace inspect records $MILLRACE_DIR --stream 2024 -o json");
    assert_eq!(inspected.one_json()["value"], "a");
}

#[test]
fn a_typed_table_that_is_named_like_its_own_id_shows_json_keys() {
    let stage = Stage::new();
    stage.node.cli(&["table", "create", "s16", "--columns", "id int primary key"]);
    stage.node.cli(&["table", "put", "s16", "[1]", r#"{"id":1}"#]);
    assert_eq!(stage.node.cli(&["pull", "s16"]).one_json()["key"], "[1]");
}

#[test]
fn a_script_checks_an_id_only_once() {
    let stage = Stage::with_streams(&["orders"]);
    let script = r"{
        printf 'append s16 a\ncommit\n'
        millrace pull orders --follow --limit 1 >&2
        millrace stream create s16 >&2
        echo 'append s16 b'
    } | millrace txn";
    let _ = stage.bash(script).with_code(0);
    assert_eq!(stage.values(&["orders"]), ["a", "b"]);
}
