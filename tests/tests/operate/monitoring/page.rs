//! The page's routes: their contents, their limits, and who sees records.

use std::path::Path;

use client::{CursorStart, NewCursor, Transaction};
use common::retention::Expiry;
use common::transport::tls::make_development_cluster;
use serde_json::{Value, json};
use tests::{Node, SMALL_FILES, run, wait_until};

use super::{get, request};

fn start(directory: &Path, options: &[&str]) -> Node {
    Node::start(directory, &[&["--http", "127.0.0.1:0"], SMALL_FILES, options].concat())
}

/// An overloaded host may run into the routes' timeout.
fn read(node: &Node, path: &str) -> Value {
    let mut found = Value::Null;
    wait_until(|| {
        let response = get(node.http(), path);
        found = response.json();
        response.code != 503
    });
    found
}

fn column(rows: &Value, key: &str) -> Vec<Value> {
    rows.as_array().unwrap().iter().map(|row| row[key].clone()).collect()
}

#[test]
fn streams_lag_and_records_are_exact_and_bounded() {
    let directory = tempfile::tempdir().unwrap();
    let node = start(directory.path(), &[]);
    run(async {
        let client = node.client().await;
        for number in 0..101 {
            client.create_stream(&format!("many/{number}")).await.unwrap();
        }
        let stream = client.create_stream("orders").await.unwrap();
        let cursor = async |name: &str, start| {
            let (name, expiry) = (name.to_owned(), Expiry::Hold);
            let new = NewCursor { stream, name, start, lease_ms: 0, expiry };
            client.create_cursor(new).await.unwrap();
        };
        cursor("first", CursorStart::Oldest).await;
        for number in 0..10 {
            let mut transaction = Transaction::new();
            for _ in 0..3 {
                transaction.put(stream, &b"k\xff\x1b"[..], vec![b'v'; 5000]);
            }
            let version = client.commit(transaction).await.unwrap().position.version;
            if number == 5 || number == 9 {
                cursor(&format!("after-{number}"), CursorStart::Behind(version)).await;
            }
        }
    });

    let all = read(&node, "/api/streams");
    assert_eq!((column(&all["streams"], "name").len(), &all["total"]), (100, &json!(102)));
    let orders = read(&node, "/api/streams?prefix=or");
    assert_eq!(column(&orders["streams"], "next_offset"), [30]);

    let cursors = &read(&node, "/api/consumers")["cursors"];
    assert_eq!(column(cursors, "cursor"), ["first", "after-5", "after-9"]);
    assert_eq!(column(cursors, "lag"), [30, 12, 0]);

    let records = &read(&node, "/api/records?stream=orders")["records"];
    assert_eq!(column(records, "offset"), (10..30).rev().collect::<Vec<_>>());
    assert_eq!(records[0]["key"], r"k\xff\x1b");
    assert_eq!(records[0]["value"], "v".repeat(512) + "…");
    assert_eq!(records[0]["value_bytes"], 5000);
    assert_eq!(read(&node, "/api/records?stream=many%2F7")["records"], json!([]));

    let seek = |query: String| {
        column(&read(&node, &format!("/api/records?stream=orders&{query}"))["records"], "offset")
    };
    let later_ms = records[0]["commit_time_us"].as_u64().unwrap() / 1000 + 1;
    for (query, offsets) in [
        ("offset=4".to_owned(), 4..24),
        ("offset=30".to_owned(), 0..0),
        (format!("version={}", records[4]["version"]), 24..30),
        (format!("version={}", u64::MAX), 0..0),
        ("time_ms=0".to_owned(), 0..20),
        (format!("time_ms={later_ms}"), 0..0),
    ] {
        assert_eq!(seek(query), Vec::from_iter(offsets.rev()));
    }
    let commit = read(&node, &format!("/api/commit?version={}", records[4]["version"]));
    assert_eq!(column(&commit["records"], "offset"), [24, 25, 26]);
    assert_eq!(read(&node, "/api/rows?stream=orders")["code"], "wrong_kind");

    let long = format!("?stream={}", "x".repeat(201));
    for (query, code) in [("", "malformed"), ("?stream=s16", "unknown_stream"), (&long, "bad_name")]
    {
        assert_eq!(read(&node, &format!("/api/records{query}"))["code"], code, "{query}");
    }
    // The overview follows at the node's next tick.
    wait_until(|| read(&node, "/api/overview")["recoveries"][0].is_object());
    let overview = read(&node, "/api/overview");
    assert_eq!(overview["recoveries"].as_array().unwrap().last().unwrap()["cause"], "start");
}

#[test]
fn records_need_a_local_request_or_the_option() {
    let ask = |node: &Node, headers: &str| {
        request(node.http(), &format!("GET /api/records?stream=none HTTP/1.1\r\n{headers}"))
    };
    let directory = tempfile::tempdir().unwrap();
    let node = start(&directory.path().join("closed"), &[]);
    let remote = ["Host: log1.example", "Host: localhost\r\nX-Forwarded-For: 192.0.2.1"];
    for headers in remote {
        let response = ask(&node, headers);
        assert_eq!((response.code, &response.json()["code"]), (403, &json!("records_hidden")));
    }
    for path in ["rows?stream=none", "commit?version=1"] {
        assert_eq!(
            request(node.http(), &format!("GET /api/{path} HTTP/1.1\r\n{}", remote[0])).code,
            403
        );
    }
    wait_until(|| ask(&node, "Host: localhost").code == 404);
    let page = get(node.http(), "/");
    assert!(page.head.contains("content-security-policy: default-src 'none';"), "{}", page.head);
    assert_eq!(request(node.http(), "POST /api/streams HTTP/1.1\r\nHost: localhost").code, 405);

    let names = [("node".to_owned(), vec!["localhost".to_owned()])];
    let tls = directory.path().join("tls");
    make_development_cluster(&tls, &names).unwrap();
    let file = |name: &str| tls.join(name).to_str().unwrap().to_owned();
    let (certificate, key, ca) = (file("node.pem"), file("node.key"), file("ca.pem"));
    let options = ["--tls-cert", &certificate, "--tls-key", &key, "--tls-client-ca", &ca];
    let node = start(&directory.path().join("mutual"), &options);
    assert!(ask(&node, "Host: localhost").body.contains("--tls-client-ca"));

    let node = start(&directory.path().join("open"), &["--http-records"]);
    for headers in remote {
        wait_until(|| ask(&node, headers).code == 404);
    }
}
