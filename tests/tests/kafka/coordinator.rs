//! Expiry and the removal of brokers, with gateways in this process so that their timers can be set.

use std::time::Duration;

use common::record::Record;
use kafka::wire::string;
use kafka::{Config, message};
use kafka_listener::{Bound, Listener, Options};
use kafka_protocol::ResponseError as Kafka;
use kafka_protocol::messages::describe_producers_request::TopicRequest;
use kafka_protocol::messages::{DescribeProducersRequest, MetadataRequest};
use tempfile::TempDir;
use tests::{Node, SMALL_FILES};

use crate::kafka::transaction::{HOUR_MS, Open, init_request};
use crate::kafka::wait_until;
use crate::kafka::wire::{Wire, batch};

#[test]
fn a_transactional_id_and_its_producer_expire_only_after_the_transaction() {
    let (_directory, node) = start_node();
    let (first, address) = start_gateway(&node, |_| {});
    let (mut wire, record) = (Wire::connect_to(&address), Record::append("v"));
    let open = Open::begin(&mut wire, HOUR_MS);
    assert_eq!(open.produce(&mut wire, 0, record.clone()), Ok(0));
    assert_eq!(wire.produce("t", batch(&[Record::append("plain")], Some(0))), Ok(0));
    drop(first);

    let (_expiring, address) = start_gateway(&node, |config| {
        config.tick = Duration::from_millis(2);
        (config.producer_expiration, config.transactional_id_expiration) = Default::default();
    });
    let mut wire = Wire::connect_to(&address);
    wait_until(|| !producers(&mut wire).contains(&0));
    assert_eq!(producers(&mut wire), [open.producer_id.0]);
    assert_eq!(open.produce(&mut wire, 0, record), Ok(0));
    assert_eq!(open.end(&mut Wire::connect_to(&address), true), 0);

    wait_until(|| open.end(&mut wire, true) == Kafka::InvalidProducerIdMapping.code());
    wait_until(|| producers(&mut wire).is_empty());
    assert_eq!(wire.read_all("t").len(), 2, "the retry was not staged again");
    let new = wire.call(&init_request(HOUR_MS));
    assert!(new.error_code == 0 && new.producer_id != open.producer_id);
}

#[test]
fn idle_brokers_fall_silent_and_still_remove_one_that_has_stopped() {
    let (_directory, node) = start_node();
    let start = |id| {
        start_gateway(&node, |config| {
            (config.broker_id, config.tick) = (id, Duration::from_millis(40))
        })
    };
    let [(first, _), (second, _)] = [1, 2].map(start);
    let brokers = || serde_json::to_value(first.status()).unwrap()["brokers"].clone();
    wait_until(|| brokers() == 2);
    tests::run(async {
        let client = node.client().await;
        let state = client.find_stream(kafka::STATE_STREAM).await.unwrap().unwrap();
        let end = async || client.describe_streams([state]).await.unwrap()[0].next_offset;
        tests::eventually("fifty ticks without a heartbeat", async || {
            let before = end().await;
            tokio::time::sleep(Duration::from_secs(2)).await;
            end().await == before
        })
        .await;
    });
    assert_eq!(brokers(), 2);
    drop(second);
    wait_until(|| brokers() == 1);
}

#[test]
fn a_removed_broker_refuses_requests_that_may_predate_its_removal() {
    let (_directory, node) = start_node();
    let (_silent, address) = start_gateway(&node, |config| config.tick = Duration::from_hours(1));
    let [mut producer, mut consumer] = [(); 2].map(|()| Wire::connect_to(&address));
    assert_eq!(producer.call(&init_request(HOUR_MS)).error_code, 0);
    assert_eq!(consumer.commit_offset("t", 1), 0);

    let (_other, other_address) = start_gateway(&node, |config| config.broker_id = 2);
    let mut other = Wire::connect_to(&other_address);
    wait_until(|| other.call(&MetadataRequest::default()).brokers.len() == 1);
    let refused_once = [Kafka::CoordinatorLoadInProgress.code(), 0];
    assert_eq!([(); 2].map(|()| producer.call(&init_request(HOUR_MS)).error_code), refused_once);
    let codes = [consumer.commit_offset("t", 2), Wire::connect_to(&address).commit_offset("t", 2)];
    assert_eq!(codes, refused_once);
}

fn start_node() -> (TempDir, Node) {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(directory.path(), SMALL_FILES);
    node.cli(&["stream", "create", "t"]);
    (directory, node)
}

/// Returns once the gateway's state has a row.
fn start_gateway(node: &Node, configure: impl FnOnce(&mut Config)) -> (Listener, String) {
    let socket = Bound::new("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.address().unwrap();
    let mut config = Config::new(1, address.ip().to_string(), address.port());
    configure(&mut config);
    let cluster = (vec![node.address().to_owned()], node.connect_options());
    let options = Options { config, cluster, tls: None, users: None, connections_max: 8 };
    let listener = Listener::start(socket, options).unwrap();
    wait_until(|| {
        let described = node.try_cli(&["stream", "describe", kafka::STATE_STREAM]);
        described.code == Some(0) && described.one_json()["bytes"] != 0
    });
    (listener, address.to_string())
}

fn producers(wire: &mut Wire) -> Vec<i64> {
    let topics = vec![message!(TopicRequest { name: string("t"), partition_indexes: vec![0] })];
    let response = wire.call(&message!(DescribeProducersRequest { topics }));
    response.topics[0].partitions[0]
        .active_producers
        .iter()
        .map(|state| state.producer_id.0)
        .collect()
}
