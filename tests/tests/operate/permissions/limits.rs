//! The limits of a principal hold across protocols and connections, and spare the other principals.

use std::io::{BufRead, BufReader, Write};
use std::time::Duration;

use client::Client;
use common::record::Record;
use common::{Code, Version};
use serde_json::{Value, json};
use tests::{run, wait_until};
use tokio::task::spawn_local;

use super::http_cells::get;
use super::native_cells::{commit, pull};
use super::reload::reload;
use super::rig::{Files, Login, Rig};
use crate::kafka::wire::{batch, fetch_request, produce_request};
use crate::operate::reload::{API_VERSIONS, exchange};

/// Lines that follow belong to `app`.
const POLICY: &str = "[principals.other]\nadmin = ['*']\n[principals.app]\nadmin = ['*']\n";
/// At 100 bytes a second, it takes longer than any test.
const LARGE_BYTES: usize = 30_000;

#[test]
fn a_writer_over_its_rate_waits_on_every_connection_until_the_limit_is_lifted() {
    let rig = start("write_bytes_per_second = '0.1kB'");
    let large = produce_request("t", batch(&[Record::append(vec![7; LARGE_BYTES])], None));
    assert_eq!(rig.kafka("other").call(&large).throttle_time_ms, 0);
    assert_eq!(rig.kafka("app").call(&large).throttle_time_ms, 10_000);
    let mut reconnected = rig.kafka("app");
    assert_eq!(reconnected.call(&fetch_request("t", 0)).throttle_time_ms, 0);
    reconnected.send(&produce_request("t", batch(&[Record::append("x")], None)));
    run(async {
        let (node, app) = (rig.client("node").await, rig.client("app").await);
        let stream = node.create_stream("s").await.unwrap();
        let refused = commit(&app, |new| new.append(stream, "x")).await.unwrap_err();
        assert_eq!(refused.code(), Code::Overloaded);
        assert!(refused.to_string().contains("write_bytes_per_second (100)"), "{refused}");
        assert_eq!(rig.kafka("other").fetch("t", 0).high_watermark, 2);

        assert_eq!(reload(&rig, &node, POLICY).await, "[]");
        commit(&app, |new| new.append(stream, "x")).await.unwrap();
    });
    reconnected.receive().unwrap();
    assert_eq!(reconnected.fetch("t", 0).high_watermark, 3);
}

#[test]
fn produce_requests_that_queue_up_on_a_busy_connection_keep_to_the_rate() {
    let rig = start("write_bytes_per_second = 100");
    let large = produce_request("t", batch(&[Record::append(vec![7; LARGE_BYTES])], None));
    let mut app = rig.kafka("app");
    app.send(&fetch_request("t", 0).with_max_wait_ms(1500));
    app.send(&large);
    app.send(&large);
    app.receive().unwrap();
    app.receive().unwrap();
    assert_eq!(rig.kafka("other").fetch("t", 0).high_watermark, 1);
    run(async { reload(&rig, &rig.client("node").await, POLICY).await });
    app.receive().unwrap();
    assert_eq!(app.fetch("t", 0).high_watermark, 2);
}

#[test]
fn a_throttled_request_of_a_closed_connection_is_stored_only_if_it_will_not_be_resent() {
    let rig = start("write_bytes_per_second = 100");
    rig.kafka("app").produce("t", batch(&[Record::append(vec![7; LARGE_BYTES])], None)).unwrap();
    let request = |value| produce_request("t", batch(&[Record::append(value)], None));
    let mut impatient = rig.kafka("app");
    impatient.fetch("t", 0);
    impatient.send(&request("resent"));
    impatient.send(&request("sent once").with_acks(0));
    // The client's request timeout.
    std::thread::sleep(Duration::from_secs(3));
    drop(impatient);
    run(async {
        let node = rig.client("node").await;
        reload(&rig, &node, POLICY).await;
        wait_for_usage(&node, |app| app["connections"] == 0).await;
    });
    assert_eq!(rig.kafka("app").produce_with(&request("resent")), Ok(2));
    assert_eq!(rig.kafka("app").read_all("t")[1], (1, Record::append("sent once")));
}

#[test]
fn concurrent_api_calls_keep_to_the_rate() {
    let rig = start("write_bytes_per_second = 100, read_bytes_per_second = 100");
    let connect = |name| rig.tls(rig.node.api(), Some(name));
    let table = json!({"name": "rows", "is_table": true}).to_string();
    wait_until(|| tests::api::post(connect("other"), "create-stream", "", &table).0 == 200);
    let write =
        json!({"writes": [{"table": "rows", "key": "k", "value": "x".repeat(LARGE_BYTES)}]});
    for (route, body) in [("transact", write), ("read", json!({"reads": [{"table": "rows"}]}))] {
        let body = body.to_string();
        let head = format!(
            "POST /v1/{route} HTTP/1.1\r\nExpect: 100-continue\r\nContent-Type: application/json\r\n\
             Content-Length: {}\r\n\r\n",
            body.len()
        );
        let mut sockets = [(); 3].map(|()| BufReader::new(connect("app")));
        let mut send_to_all = |text: &str| {
            sockets.each_mut().map(|socket| {
                socket.get_mut().write_all(text.as_bytes()).unwrap();
                let status = socket.lines().map(Result::unwrap).find(|line| !line.is_empty());
                status.unwrap()[9..12].to_owned()
            })
        };
        assert_eq!(send_to_all(&head), ["100"; 3]);
        assert_eq!(send_to_all(&body), ["200", "429", "429"], "{route}");
    }
}

#[test]
fn rows_in_a_stored_outcome_count_as_written() {
    let rig = start("write_bytes_per_second = 1000");
    let writes = |value| json!([{"table": "rows", "key": "k", "value": value}]);
    wait_until(|| {
        post(&rig, "other", "create-stream", json!({"name": "rows", "is_table": true})) == 200
    });
    assert_eq!(
        post(&rig, "other", "transact", json!({"writes": writes("x".repeat(5 * LARGE_BYTES))})),
        200
    );
    let small = |id| json!({"request_id": id, "reads": [{"table": "rows"}], "writes": writes(String::new())});
    assert_eq!(["1", "2"].map(|id| post(&rig, "app", "transact", small(id))), [200, 429]);
}

#[test]
fn a_reader_over_its_rate_is_held_back_on_every_protocol() {
    let rig = start("read_bytes_per_second = 100");
    rig.kafka("app").produce("t", batch(&[Record::append(vec![7; LARGE_BYTES])], None)).unwrap();
    assert_eq!(rig.kafka("app").call(&fetch_request("t", 0)).throttle_time_ms, 10_000);
    run(async {
        let (node, app) = (rig.client("node").await, rig.client("app").await);
        let stream = node.find_stream("t").await.unwrap().unwrap();
        let pulled = spawn_local(async move { pull(&app, &[stream]).await });
        wait_for_usage(&node, |app| app["refused"] != 0).await;
        let (status, response) =
            get(rig.tls(rig.node.http(), Some("app")), "/api/records?stream=t", None);
        assert!(status == 429 && response.contains("retry-after: "), "{response}");
        pull(&rig.client("other").await, &[stream]).await.unwrap();
        assert!(!pulled.is_finished());
        reload(&rig, &node, POLICY).await;
        pulled.await.unwrap().unwrap();
    });
}

#[test]
fn small_writes_pass_while_a_producer_has_overdrawn_the_rate() {
    let rig = start("write_bytes_per_second = 1000");
    wait_until(|| {
        post(&rig, "other", "create-stream", json!({"name": "rows", "is_table": true})) == 200
    });
    rig.kafka("app")
        .produce("t", batch(&[Record::append(vec![7; 2 * LARGE_BYTES])], None))
        .unwrap();
    for (bytes, status) in [(1, 200), (200, 429), (1, 200)] {
        let writes = json!([{"table": "rows", "key": "k", "value": "x".repeat(bytes)}]);
        assert_eq!(post(&rig, "app", "transact", json!({"writes": writes})), status, "{bytes}");
    }
}

#[test]
fn a_fetch_takes_only_its_share_of_the_rate() {
    let rig = start("read_bytes_per_second = '80kB'");
    let records = vec![Record::append(vec![7; 1000]); 30];
    rig.kafka("other").produce("t", batch(&records, None)).unwrap();
    let bytes = rig.kafka("app").fetch("t", 0).records.unwrap().len();
    assert!((1000..=11_000).contains(&bytes), "{bytes}");
}

#[test]
fn a_native_client_that_waits_for_its_responses_is_slowed_without_refusals() {
    let rig = start("write_bytes_per_second = '20kB', read_bytes_per_second = '20kB'");
    run(async {
        let (node, app) = (rig.client("node").await, rig.client("app").await);
        let (stream, mut random) = (app.create_stream("s").await.unwrap(), common::Prng::new(1));
        for _ in 0..4 {
            let value = Vec::from_iter((0..25_000).map(|_| random.next() as u8));
            commit(&app, |new| new.append(stream, value)).await.unwrap();
        }
        let mut pull = app.pull([stream], Version::ZERO).await.unwrap();
        let mut count = 0;
        while count < 4 {
            count += pull.next().await.unwrap().batches.len();
        }
        let usage = wait_for_usage(&node, |_| true).await;
        assert!(usage["throttled"].as_u64() >= Some(8), "{usage}");
        assert!(usage["read_bytes"].as_u64() >= Some(100_000), "{usage}");
    });
    assert!(!rig.node.stderr().contains("write_bytes_per_second"), "{}", rig.node.stderr());
}

#[test]
fn connections_of_all_protocols_count_together_and_a_principal_overrides_the_default() {
    let policy = format!("limits.connections_max = 1\n{POLICY}limits.connections_max = 2");
    let rig = Rig::start(Login::Certificate, &policy, &[]);
    let kafka = |name| {
        let mut socket = rig.tls(rig.node.kafka(), Some(name));
        exchange(&mut socket, API_VERSIONS).ok().map(|()| socket)
    };
    let http = |name, path| get(rig.tls(rig.node.http(), Some(name)), path, None);
    run(async {
        let (_native, _first) = (rig.client("app").await, kafka("app").unwrap());
        assert!(kafka("app").is_none());
        assert_eq!(http("app", "/").0, 429);
    });
    let only = kafka("other").unwrap();
    let list = || rig.cli("other", &["stream", "list", "--connect-seconds", "2"], "");
    let refused = list().with_code(4);
    assert!(refused.stderr.contains("connections_max (1)"), "{refused:?}");
    let metrics = http("node", "/metrics").1;
    assert!(metrics.contains("millrace_principal_connections{principal=\"other\"} 1"), "{metrics}");
    drop(only);
    wait_until(|| http("other", "/").0 == 200);
}

#[test]
fn idle_followers_leave_room_for_the_pulls_of_others() {
    for (limit, held) in [("", 10), ("limits.pulls_waiting_max = 3", 3)] {
        let files = Files::new(&format!("{POLICY}{limit}"));
        let options =
            ["--tls-client-ca", &files.path("clients.pem"), "--knob", "pulls_waiting_max=20"];
        let rig =
            Rig { node: files.try_start(&options).unwrap(), files, login: Login::Certificate };
        run(async {
            let (node, app) = (rig.client("node").await, rig.client("app").await);
            let quiet = node.create_stream("quiet").await.unwrap();
            for _ in 0..40 {
                let mut follower = app.pull([quiet], Version::ZERO).await.unwrap();
                spawn_local(async move { while follower.next().await.is_ok() {} });
            }
            wait_for_usage(&node, |app| app["refused"] != 0 && app["pulls_waiting"] == held).await;
            let other = rig.client("other").await;
            pull(&other, &[other.create_stream("busy").await.unwrap()]).await.unwrap();
            app.close().await;
            wait_for_usage(&node, |app| app["pulls_waiting"] == 0 && app["connections"] == 0).await;
        });
    }
}

#[test]
fn a_fetch_beyond_the_waiting_pulls_waits_for_its_turn() {
    let rig = start("pulls_waiting_max = 1");
    let mut followers = [rig.kafka("app"), rig.kafka("app")];
    for follower in &mut followers {
        follower.send(&fetch_request("t", 0).with_max_wait_ms(30_000));
    }
    run(async {
        let node = rig.client("node").await;
        wait_for_usage(&node, |app| app["refused"].as_u64() > Some(0) && app["pulls_waiting"] == 1)
            .await;
    });
    rig.kafka("app").produce("t", batch(&[Record::append("x")], None)).unwrap();
    assert!(followers.iter_mut().all(|follower| follower.receive().is_some()));
}

fn start(limits: &str) -> Rig {
    let rig = Rig::start(Login::Certificate, &format!("{POLICY}limits = {{ {limits} }}"), &[]);
    let _ = rig.cli("node", &["stream", "create", "t"], "").with_code(0);
    rig
}

/// That of `app`, which sorts first.
async fn wait_for_usage(node: &Client, is_reached: impl Fn(&Value) -> bool) -> Value {
    loop {
        let mut status: Value = serde_json::from_str(&node.status().await.unwrap()).unwrap();
        let usage = status["permissions"]["usage"][0].take();
        if is_reached(&usage) {
            return usage;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Returns the HTTP status.
fn post(rig: &Rig, principal: &str, route: &str, body: Value) -> u16 {
    tests::api::post(rig.tls(rig.node.api(), Some(principal)), route, "", &body.to_string()).0
}
