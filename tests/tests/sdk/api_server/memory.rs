//! The API within a small memory budget.

use super::*;
use crate::sdk::api::pull;

const OPTIONS: &[&str] = &["--api", "127.0.0.1:0", "--memory-bytes", "1GiB"];

#[test]
fn stalled_consumers_give_their_memory_to_one_that_reads() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(directory.path(), OPTIONS);
    call(&node, "create-stream", json!({"name": "s"}));
    let event = json!({"stream": "s", "value": "x".repeat(100_000)});
    call(&node, "append", json!({"appends": vec![event; 240]}));
    let stall = || {
        let (_, mut lines) = open(socket(node.api()), "pull", "", FOLLOW);
        assert!(lines.any(|line| line["more"] == true));
        lines
    };
    // They leave less than one more version.
    let _stalled = [stall(), stall()];
    wait_until(|| {
        let lines = pull(&node, json!({"streams": ["s"]}));
        lines.iter().flat_map(|line| line["records"].as_array()).flatten().count() == 240
    });
    wait_until(|| node.stderr().contains("api_stalled"));
}

#[test]
fn a_paged_scan_keeps_its_version_while_the_table_is_rewritten() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(directory.path(), OPTIONS);
    call(&node, "create-stream", json!({"name": "t", "is_table": true}));
    let write = |part: u8, letter: &str| {
        let value = letter.repeat(50_000);
        let put = |row| json!({"table": "t", "key": format!("{part}/{row}"), "value": value});
        call(&node, "transact", json!({"writes": Vec::from_iter((0..50).map(put))}));
    };
    (0..8).for_each(|part| write(part, "a"));
    let mut request = json!({"reads": [{"table": "t", "limit": 10}]});
    for number in 0..40 {
        let response = call(&node, "read", request.clone());
        let page = &response["results"][0];
        let rows = page["rows"].as_array().unwrap_or_else(|| panic!("{response}"));
        assert!(rows.iter().all(|row| row["value"].as_str().unwrap().starts_with('a')));
        request["version"] = response["version"].clone();
        request["reads"][0]["begin"] = format!("{}\0", rows[9]["key"].as_str().unwrap()).into();
        // More than the node or its gateway would keep in memory.
        write(7 - number % 8, "b");
    }
}
