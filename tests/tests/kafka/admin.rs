//! What admin tools are told.

use common::record::Record;
use kafka::message;
use kafka::wire::string;
use kafka_protocol::ResponseError as Kafka;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::{
    CreateAclsRequest, DescribeLogDirsRequest, DescribeTopicPartitionsRequest, ListOffsetsRequest,
    OffsetFetchRequest,
};
use tests::{Cluster, Node, Roles, SMALL_FILES, free_address, millrace};

use crate::kafka::wire::{Wire, batch};
use crate::kafka::{metadata, start, stored_bytes, wait_until};

#[test]
fn the_newest_timestamp_is_found_in_the_stream_and_in_its_snapshot() {
    let (_directory, node, mut wire) = start(SMALL_FILES);
    let newest = |wire: &mut Wire| {
        let partitions = vec![message!(ListOffsetsPartition { timestamp: -3 })];
        let topics = vec![message!(ListOffsetsTopic { name: string("t"), partitions })];
        let found = &wire.call(&message!(ListOffsetsRequest { topics })).topics[0].partitions[0];
        (found.offset, found.timestamp)
    };
    assert_eq!(newest(&mut wire), (-1, -1));
    for ms in [3, 9, 9, 5, 4] {
        wire.produce(
            "t",
            batch(&[Record { event_time_us: Some(ms * 1000), ..Record::append("v") }], None),
        )
        .unwrap();
    }
    assert_eq!(newest(&mut wire), (1, 9));
    node.cli(&["stream", "compact", "t"]);
    assert_eq!(newest(&mut wire), (1, 9));
    wire.delete_records("t", 3).unwrap();
    assert_eq!(newest(&mut wire), (3, 5));
}

#[test]
fn sizes_pages_configs_and_refusals() {
    let (_directory, node, mut wire) = start(&[SMALL_FILES, &["--kafka-partitions", "3"]].concat());
    wire.produce("t", batch(&[Record::append("v")], None)).unwrap();
    let dirs = wire.call(&message!(DescribeLogDirsRequest { topics: None }));
    assert_eq!(
        dirs.results[0].topics[0].partitions[0].partition_size as u64,
        stored_bytes(&node, "t")
    );
    assert_eq!(
        metadata(&mut wire, "__consumer_offsets").topics[0].error_code,
        Kafka::InvalidTopicException.code()
    );
    metadata(&mut wire, "wide");
    let mut request = message!(DescribeTopicPartitionsRequest { response_partition_limit: 2 });
    let (next, cursor) =
        (wire.call(&request).next_cursor.unwrap(), request.cursor.insert(Default::default()));
    (cursor.topic_name, cursor.partition_index) = (next.topic_name, next.partition_index);
    let page = wire.call(&request);
    assert_eq!(
        (
            Vec::from_iter(page.topics[0].partitions.iter().map(|of| of.partition_index)),
            page.next_cursor
        ),
        (vec![1, 2], None)
    );
    for name in ["remote.log.copy.disable", "message.downconversion.enable"] {
        wire.set_config("t", name, "TRUE");
        assert_eq!(wire.config("t", name), "true");
    }
    let refused = wire
        .call(&message!(CreateAclsRequest { creations: vec![Default::default()] }))
        .results
        .remove(0);
    assert!(refused.error_message.unwrap().contains("--policy"));
}

#[test]
fn a_lost_node_leaves_the_in_sync_replicas_first_and_the_brokers_later() {
    let (_directory, mut cluster, mut wire) = start_cluster();
    wait_until(|| {
        let all = metadata(&mut wire, "t");
        let healthy = all.topics[0]
            .partitions
            .iter()
            .filter(|of| of.isr_nodes.len() == 2 && of.replica_nodes[0] == of.leader_id);
        (all.brokers.len(), healthy.count()) == (3, 12)
    });
    cluster.kill(3);
    wait_until(|| {
        metadata(&mut wire, "t").topics[0].partitions.iter().any(|of| of.offline_replicas == [3])
    });
    let all = metadata(&mut wire, "t");
    assert_eq!(all.brokers.len(), 3);
    assert!(all.topics[0].partitions.iter().all(|of| of.replica_nodes.len() == 2
        && of.leader_id != 3
        && !of.isr_nodes.contains(&3.into())));
    wait_until(|| metadata(&mut wire, "t").brokers.len() == 2);
}

#[test]
fn in_an_outage_offset_fetch_gets_a_code_that_old_clients_retry() {
    let (_directory, cluster, mut wire) = start_cluster();
    metadata(&mut wire, "t");
    (2..=3).for_each(|id| cluster.freeze(id));
    let fetched = wire.call(&message!(OffsetFetchRequest { group_id: string("g") }));
    assert_eq!(fetched.error_code, Kafka::CoordinatorLoadInProgress.code());
}

#[test]
fn a_restored_node_names_no_broker_of_the_original_cluster() {
    let (directory, cluster, mut original) = start_cluster();
    let broker_count = |wire: &mut Wire| {
        wire.call(&kafka_protocol::messages::MetadataRequest::default()).brokers.len()
    };
    wait_until(|| broker_count(&mut original) == 3);
    let [backups, restored] = ["backups", "restored"].map(|name| directory.path().join(name));
    let backups = backups.to_str().unwrap();
    let _ = cluster.cli(&["backup", backups]).with_code(0);
    let _ = millrace(&["restore", backups, "--dir", restored.to_str().unwrap()]).with_code(0);
    let options = [SMALL_FILES, &["--kafka", "127.0.0.1:0", "--log", "info"]].concat();
    let node = Node::start(&restored, &options);
    let mut wire = Wire::connect(&node);
    assert_eq!(broker_count(&mut wire), 1);
    wait_until(|| node.stderr().contains("removed a Kafka broker"));
    assert_eq!(broker_count(&mut wire), 1);
}

fn start_cluster() -> (tempfile::TempDir, Cluster, Wire) {
    let directory = tempfile::tempdir().unwrap();
    let (mut cluster, addresses) =
        (Cluster::new(directory.path(), Roles::all(3)), [(); 3].map(|()| free_address()));
    let definition = cluster.definition();
    for (id, address) in (1..).zip(&addresses) {
        cluster.start_with(
            id,
            &[
                "--cluster",
                definition.to_str().unwrap(),
                "--kafka",
                address,
                "--kafka-partitions",
                "12",
            ],
        );
    }
    (1..=3).for_each(|id| cluster.wait_until_serving(id));
    let wire = Wire::connect_to(&addresses[0]);
    (directory, cluster, wire)
}
