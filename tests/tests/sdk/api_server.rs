//! What load balancers and HTTP libraries expect of the API's port.

mod http2;
mod memory;
mod space;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::thread;

use serde_json::json;
use tests::api::{open, post};
use tests::{Cluster, Roles, free_address, wait_until};

use super::api::call;
use super::*;

const APPEND: &str = r#"{"appends": [{"stream": "s"}]}"#;
const FOLLOW: &str = r#"{"streams": ["s"], "follow": true}"#;

#[test]
fn a_stop_ends_pulls_and_answers_open_calls() {
    with_stream(|node| {
        let address = node.api().to_owned();
        let http = node.http().to_owned();
        let (_, lines) = open(socket(&address), "pull", "", FOLLOW);
        let mut writer = begin_append(&address);
        let stop = thread::spawn(|| node.stop());
        assert_eq!(lines.last().unwrap()["error"]["code"], "recovering");
        wait_until(|| TcpStream::connect(&address).is_err());
        assert!(exchange(&http, "GET /readyz HTTP/1.0\r\n\r\n").contains("stopping"));
        writer.write_all(APPEND.as_bytes()).unwrap();
        let response = std::io::read_to_string(writer).unwrap();
        assert!(response.contains(r#""committed":true"#), "{response}");
        stop.join().unwrap();
    });
}

#[test]
fn a_stalled_call_does_not_prevent_a_stop() {
    with_stream(|node| {
        let stalled = begin_append(node.api());
        node.stop();
        assert_eq!(std::io::read_to_string(stalled).unwrap(), "");
    });
}

#[test]
fn a_pull_fails_on_a_node_that_has_lost_its_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new(directory.path(), Roles::all(3));
    let address = free_address();
    cluster.start(1);
    cluster.start(2);
    cluster.start_with_more(3, &["--api", &address]);
    cluster.wait_until_serving(3);
    wait_until(|| post(socket(&address), "create-stream", "", r#"{"name": "s"}"#).0 == 200);
    let (status, lines) = open(socket(&address), "pull", "", FOLLOW);
    cluster.kill(1);
    cluster.kill(2);
    assert_eq!((status, &lines.last().unwrap()["error"]["retryable"]), (200, &json!(true)));
}

#[test]
fn a_client_that_is_still_sending_gets_its_413() {
    with_stream(|node| {
        assert_eq!(post(socket(node.api()), "append", "", &" ".repeat(64 << 20)).0, 413);
    });
}

#[test]
fn metrics_count_calls_by_their_codes() {
    with_stream(|node| {
        for stream in ["s", "none", "none"] {
            call(&node, "append", json!({"appends": [{"stream": stream}]}));
        }
        call(&node, "pull", json!({"streams": ["s"]}));
        call(&node, "misspelled", json!({}));
        drop(open(socket(node.api()), "pull", "", FOLLOW));
        let expected = [
            r#"{call="Append",code="ok"} 1"#,
            r#"{call="Append",code="unknown_stream"} 2"#,
            r#"{call="Pull",code="ok"} 1"#,
            r#"{call="Pull",code="canceled"} 1"#,
            r#"{call="other",code="unsupported"} 1"#,
        ];
        wait_until(|| {
            let page = exchange(node.http(), "GET /metrics HTTP/1.0\r\n\r\n");
            expected.iter().all(|line| page.contains(&format!("millrace_api_calls_total{line}\n")))
        });
    });
}

#[test]
fn a_pull_takes_protobufs_field_names_and_turns_buffering_off() {
    with_stream(|node| {
        let body = r#"{"streams": ["s"], "watermarkMs": 5}"#;
        let request = format!("{}Connection: close\r\n\r\n{body}", head_of("pull", body));
        let response = exchange(node.api(), &request);
        assert!(response.contains("x-accel-buffering: no\r\n"), "{response}");
        assert!(response.contains(r#""done":true"#), "{response}");
    });
}

/// With the stream `s`.
fn with_stream(test: impl FnOnce(Node)) {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(directory.path(), &["--api", "127.0.0.1:0", "--http", "127.0.0.1:0"]);
    call(&node, "create-stream", json!({"name": "s"}));
    test(node);
}

/// Returns when the node waits for the body, [`APPEND`].
fn begin_append(address: &str) -> TcpStream {
    const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";
    let mut socket = socket(address);
    write!(socket, "{}Expect: 100-continue\r\n\r\n", head_of("append", APPEND)).unwrap();
    let mut interim = [0; CONTINUE.len()];
    socket.read_exact(&mut interim).unwrap();
    assert_eq!(interim, CONTINUE);
    socket
}

fn head_of(route: &str, body: &str) -> String {
    let bytes = body.len();
    format!(
        "POST /v1/{route} HTTP/1.1\r\nContent-Type: application/json\r\nContent-Length: {bytes}\r\n"
    )
}

fn exchange(address: &str, request: &str) -> String {
    let mut socket = socket(address);
    socket.write_all(request.as_bytes()).unwrap();
    std::io::read_to_string(socket).unwrap()
}

fn socket(address: &str) -> TcpStream {
    let socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(HANG)).unwrap();
    socket
}
