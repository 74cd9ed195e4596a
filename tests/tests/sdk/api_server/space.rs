//! Tables on a log with little space.

use std::time::Duration;

use serde_json::Value;

use super::*;

#[test]
fn a_table_that_has_filled_the_log_shrinks_by_deletes_and_expiry() {
    let directory = tempfile::tempdir().unwrap();
    // Nothing compacts or stops the table while it grows.
    let node = start(directory.path(), "0");
    let count = fill_until(&node, "disk_full", || ());
    node.stop();

    let node = start(directory.path(), "1");
    wait_until(|| node.stderr().contains("a new snapshot needs"));
    let delete =
        json!({"request_id": "d", "writes": [{"table": "t", "prefix": "0/", "delete": true}]});
    assert_eq!(call(&node, "transact", delete)["committed"], true);
    assert!(has_problem(&node, "disk_full") && has_rows(&node, "1/") && !has_rows(&node, "0/"));
    call(&node, "set-retention", json!({"name": "t", "age_ms": 1000}));
    wait_until(|| !has_rows(&node, ""));
    wait_until(|| !has_problem(&node, "disk_full"));
    assert_eq!(call(&node, "transact", rows(count))["committed"], true);
}

#[test]
fn a_table_stops_growing_before_it_fills_the_log() {
    let directory = tempfile::tempdir().unwrap();
    let node = start(directory.path(), "1");
    call(&node, "create-stream", json!({"name": "s"}));
    // The log is tiny, and its space is reported once a second.
    fill_until(&node, "table_full", || thread::sleep(Duration::from_millis(400)));
    let delete = json!({"request_id": "d", "appends": [{"stream": "s"}],
        "writes": [{"table": "t", "key": "0/0", "delete": true}]});
    assert_eq!(call(&node, "transact", delete)["committed"], true);
    assert!(!has_problem(&node, "disk_full"));
}

fn start(directory: &std::path::Path, retention_seconds: &str) -> Node {
    let options = "--api 127.0.0.1:0 --http 127.0.0.1:0 --quota-bytes 49MiB \
        --knob segment_bytes=4194304 --knob transaction_bytes_max=1048576 --retention-seconds";
    Node::start(directory, &Vec::from_iter(options.split(' ').chain([retention_seconds])))
}

/// Until the node has a problem, and a put waits. Returns the number of batches.
fn fill_until(node: &Node, problem: &str, pause: impl Fn()) -> usize {
    call(node, "create-stream", json!({"name": "t", "is_table": true}));
    let is_refused = |batch: &usize| {
        pause();
        let (mut socket, body) = (socket(node.api()), rows(*batch).to_string());
        write!(socket, "{}\r\n{body}", head_of("transact", &body)).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
        socket.read_exact(&mut [0]).is_err() && has_problem(node, problem)
    };
    (0..200).find(is_refused).expect("the log has a quota")
}

fn rows(batch: usize) -> Value {
    let put =
        |row| json!({"table": "t", "key": format!("{batch}/{row}"), "value": "x".repeat(8000)});
    json!({"writes": Vec::from_iter((0..40).map(put))})
}

fn has_rows(node: &Node, prefix: &str) -> bool {
    let read = call(node, "read", json!({"reads": [{"table": "t", "prefix": prefix, "limit": 1}]}));
    !read["results"][0]["rows"].as_array().unwrap().is_empty()
}

fn has_problem(node: &Node, code: &str) -> bool {
    thread::sleep(Duration::from_millis(200));
    exchange(node.http(), "GET /status HTTP/1.0\r\n\r\n").contains(&format!("\"{code}\""))
}
