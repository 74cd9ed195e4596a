//! The gateways drop the write of a client that disconnects during an outage.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use common::record::Record;
use serde_json::json;
use tests::{Cluster, HANG, Roles, free_address, wait_until};

use crate::kafka::wire::{Wire, batch, produce_request};

#[test]
fn kafka_and_the_api_store_nothing_for_a_client_that_has_left() {
    let directory = tempfile::tempdir().unwrap();
    let roles = Roles {
        leaders: vec![1],
        proxies: vec![1],
        log_servers: vec![1],
        replication: 1,
        ..Roles::all(2)
    };
    let mut cluster = Cluster::new(directory.path(), roles);
    let [kafka, api] = [(); 2].map(|()| free_address());
    cluster.start(1);
    cluster.start_with_more(2, &["--kafka", &kafka, "--api", &api]);
    (1..=2).for_each(|id| cluster.wait_until_serving(id));
    let _ = cluster.cli(&["stream", "create", "t"]).with_code(0);
    let records = |value| batch(&[Record::append(value)], None);
    let append = |value| json!({"appends": [{"stream": "t", "value": value}]}).to_string();
    let connect = || TcpStream::connect(&api).unwrap();
    let write_by_both = |value| {
        wait_until(|| Wire::connect_to(&kafka).produce("t", records(value)).is_ok());
        wait_until(|| tests::api::post(connect(), "append", "", &append(value)).0 == 200);
    };
    write_by_both("first");

    cluster.freeze(1);
    let mut wire = Wire::connect_to(&kafka);
    wire.send(&produce_request("t", records("given up by Kafka")));
    let mut http = connect();
    let body = append("given up by the API");
    let head = "POST /v1/append HTTP/1.0\r\nContent-Type: application/json";
    write!(http, "{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
    // Lets the gateways send their commits.
    std::thread::sleep(Duration::from_millis(200));
    for mut socket in [wire.0, http] {
        socket.shutdown(Shutdown::Write).unwrap();
        socket.set_read_timeout(Some(HANG)).unwrap();
        let mut response = Vec::new();
        socket.read_to_end(&mut response).unwrap();
        assert!(response.len() <= 1, "more than a probe: {}", response.escape_ascii());
    }
    cluster.kill(1);
    cluster.start(1);
    write_by_both("newer");
    let stored = Wire::connect_to(&kafka).read_all("t").into_iter().map(|(_, record)| record.value);
    assert_eq!(Vec::from_iter(stored), ["first", "first", "newer", "newer"]);
}
