//! TCP and QUIC between real processes: the choice, the fallback, network threads and the connection limit.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use client::Transaction;
use client::async_client::{Client, ConnectOptions};
use common::{StreamId, Version};
use serde_json::Value;
use tests::{Cluster, Node, Roles, SMALL_FILES, millrace, run};
use tokio::task::JoinSet;

use crate::operate::deployment::{Process, unused_address};

fn start(directory: &tempfile::TempDir, options: &[&str]) -> Node {
    let quiet = ["--retention-seconds", "0"];
    Node::start(&directory.path().join("node"), &[SMALL_FILES, &quiet, options].concat())
}

/// The node's connections over TCP and over QUIC.
async fn connections(client: &Client) -> (u64, u64) {
    let status: Value = serde_json::from_str(&client.status().await.unwrap()).unwrap();
    let count = |key: &str| status["network"][key].as_u64().unwrap();
    (count("tcp_connections"), count("quic_connections"))
}

/// Returns a client once the node's table server has connected too.
async fn first_client(node: &Node) -> Client {
    let address = format!("tcp://{}", node.address());
    let client = Client::connect([address], node.connect_options()).await.unwrap();
    while connections(&client).await != (2, 0) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    client
}

/// Each client appends `count` values of its own. Returns all of them.
async fn append(clients: &[Client], stream: StreamId, round: u8, count: u8) -> BTreeSet<Bytes> {
    let mut writers = JoinSet::new();
    for (client, writer) in clients.iter().cloned().zip(0..) {
        writers.spawn(async move {
            let mut values = Vec::new();
            for number in 0..count {
                let value =
                    Bytes::from([round, writer, number].repeat(1 + 1000 * usize::from(number)));
                let mut transaction = Transaction::new();
                transaction.append(stream, value.clone());
                client.commit(transaction).await.unwrap();
                values.push(value);
            }
            values
        });
    }
    writers.join_all().await.into_iter().flatten().collect()
}

async fn assert_stored_once(client: &Client, stream: StreamId, expected: &BTreeSet<Bytes>) {
    let end = client.read_version().await.unwrap();
    let mut pull = client.pull([stream], Version::ZERO).await.unwrap();
    let (mut values, mut through) = (Vec::new(), Version::ZERO);
    while through < end {
        let pulled = pull.next_until(end).await.unwrap();
        let records = pulled.batches.iter().flat_map(|batch| batch.records().unwrap());
        values.extend(records.map(|delivered| delivered.record.value));
        through = pulled.through;
    }
    values.sort();
    assert!(
        values.iter().eq(expected),
        "{} values stored, {} written",
        values.len(),
        expected.len()
    );
}

#[test]
fn clients_of_both_transports_share_a_node_with_network_threads() {
    let directory = tempfile::tempdir().unwrap();
    let node = start(&directory, &["--network-threads", "2"]);
    run(async {
        let _first = first_client(&node).await;
        let mut clients = Vec::new();
        for prefix in ["quic://", "tcp://", ""].repeat(10) {
            let address = format!("{prefix}{}", node.address());
            clients.push(Client::connect([address], node.connect_options()).await.unwrap());
        }
        assert_eq!(connections(&clients[0]).await, (22, 10));
        let stream = clients[0].create_stream("s").await.unwrap();
        let written = append(&clients, stream, 0, 10).await;
        for reader in [0, 1, 29] {
            assert_stored_once(&clients[reader], stream, &written).await;
        }
    });
    assert_eq!(node.cli(&["status"]).one_json()["network"]["threads"], 2);
    node.stop();
}

#[test]
fn clients_use_quic_where_the_node_does_not_serve_tcp() {
    let address = unused_address();
    let (http, kafka) = (["--http", &address], ["--kafka", &address]);
    for options in [&["--no-tcp"][..], &http, &[&http[..], &["--http-tls"]].concat(), &kafka] {
        let directory = tempfile::tempdir().unwrap();
        let dir = ["--dir", directory.path().to_str().unwrap()];
        let mut node = Process::spawn(&[&dir, &["--listen", &address], options].concat(), &[]);
        node.serving();
        let status =
            |more: &[&str]| millrace(&[&["status", "-o", "json"], &dir[..], more].concat());
        let network = &status(&[]).with_code(0).one_json()["network"];
        assert!(network["tcp_connections"] == 0 && network["quic_connections"] != 0, "{network}");
        assert_eq!(
            node.stderr().contains("tcp_address"),
            options[0] != "--no-tcp",
            "{}",
            node.stderr()
        );
        let refused = status(&["--connect", &format!("tcp://{address}"), "--connect-seconds", "1"]);
        assert!(refused.with_code(4).stderr.contains(&address));
    }
}

#[test]
fn a_client_over_the_limit_is_told_which_option_to_raise() {
    let directory = tempfile::tempdir().unwrap();
    let node = start(&directory, &["--connections-max", "128"]);
    run(async {
        let mut clients = vec![first_client(&node).await];
        for _ in 2..112 {
            clients.push(node.client().await);
        }
        let hasty =
            ConnectOptions { connect_timeout: Duration::from_secs(3), ..node.connect_options() };
        let error = Client::connect([node.address()], hasty).await.unwrap_err().to_string();
        assert!(error.contains("limit of 112 client connections"), "{error}");
        assert!(error.contains("--connections-max"), "{error}");
        clients.pop().unwrap().close().await;
        assert_eq!(connections(&node.client().await).await, (112, 0));
    });
}

#[test]
fn a_cluster_on_tcp_alone_survives_a_killed_and_a_frozen_node() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new(directory.path(), Roles::all(3));
    let definition = cluster.definition();
    let tcp = ["--node-transport", "tcp", "--network-threads", "1"];
    let options = [&["--cluster", definition.to_str().unwrap()][..], &tcp].concat();
    (1..=3).for_each(|id| cluster.start_with(id, &options));
    (1..=3).for_each(|id| cluster.wait_until_serving(id));
    let is_whole = |status: &Value| {
        let is_up = |link: &Value| link["state"] == "up" || link["node"] == status["node"];
        status["serving"] == true
            && status["plan"]["absent"].as_array().is_some_and(Vec::is_empty)
            && status["cluster"]["nodes"].as_array().unwrap().iter().all(is_up)
    };
    run(async {
        let address = format!("tcp://{}", cluster.address(1));
        let client = Client::connect([address], cluster.client_options()).await.unwrap();
        let (stream, clients) = (client.create_stream("s").await.unwrap(), vec![client.clone(); 8]);
        let mut written = append(&clients, stream, 0, 5).await;
        for (round, is_killed) in [(1, true), (2, false)] {
            let victim = cluster.leader(3);
            let fault = async {
                tokio::task::yield_now().await;
                if is_killed { cluster.kill(victim) } else { cluster.freeze(victim) }
            };
            written.extend(tokio::join!(append(&clients, stream, round, 20), fault).0);
            if is_killed {
                cluster.start_with(victim, &options)
            } else {
                cluster.thaw(victim)
            }
            for id in 1..=3 {
                let status = cluster.wait_for(id, "that the cluster is whole", is_whole);
                assert!(status["network"]["tcp_connections"].as_u64() >= Some(3), "{status}");
            }
        }
        assert_stored_once(&client, stream, &written).await;
    });
}
