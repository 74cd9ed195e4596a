//! Topic ids, fetch sessions, the consumer protocol and transactions version 2.

use client::Transaction;
use common::record::Record;
use kafka::message;
use kafka::wire::string;
use kafka_protocol::ResponseError as Kafka;
use kafka_protocol::messages::delete_topics_request::DeleteTopicState;
use kafka_protocol::messages::{
    ApiVersionsRequest, ConsumerGroupHeartbeatRequest, DeleteTopicsRequest, EndTxnRequest,
    FetchRequest, MetadataRequest,
};
use tests::{Node, SMALL_FILES, run};

use crate::kafka::transaction::{HOUR_MS, Open, init_request};
use crate::kafka::wire::{Wire, batch, fetch_request, produce_request, with_producer};
use crate::kafka::{join_request, metadata, start, wait_until};

#[test]
fn the_id_of_a_deleted_topic_does_not_reach_its_successor() {
    let (_directory, node, mut wire) = start(SMALL_FILES);
    let topic_id = metadata(&mut wire, "t").topics[0].topic_id;
    let (mut produce, mut fetch) =
        (produce_request("", batch(&[Record::append("v")], None)), fetch_request("", 0));
    (produce.topic_data[0].topic_id, fetch.topics[0].topic_id) = (topic_id, topic_id);
    let delete =
        message!(DeleteTopicsRequest { topics: vec![message!(DeleteTopicState { topic_id })] });
    let mut codes = || {
        [
            wire.call_at(13, &produce).responses[0].partition_responses[0].error_code,
            wire.call_at(18, &fetch).responses[0].partitions[0].error_code,
            wire.call_at(6, &delete).responses[0].error_code,
        ]
    };
    assert_eq!(codes(), [0; 3]);
    node.cli(&["stream", "create", "t"]);
    assert_eq!(codes(), [Kafka::UnknownTopicId.code(); 3]);
}

#[test]
fn older_metadata_has_a_leader_epoch_only_for_java() {
    let (_directory, _node, mut wire) = start(SMALL_FILES);
    let request = message!(MetadataRequest { topics: None });
    let epoch = |version| wire.call_at(version, &request).topics[0].partitions[0].leader_epoch;
    assert_eq!([12, 13].map(epoch), [-1, 1_000_000_000]);
    wire.call(&message!(ApiVersionsRequest { client_software_name: string("apache-kafka-java") }));
    assert_eq!(wire.call_at(12, &request).topics[0].partitions[0].leader_epoch, 1_000_000_000);
}

#[test]
fn a_fetch_session_reports_only_changes() {
    let (_directory, _node, mut wire) = start(SMALL_FILES);
    let session_id = wire.call(&fetch_request("t", 0).with_session_epoch(0)).session_id;
    let next = |session_epoch| message!(FetchRequest { session_id, session_epoch });
    assert_eq!(wire.call(&next(1)).responses, []);
    wire.produce("t", batch(&[Record::append("v")], None)).unwrap();
    assert_eq!(wire.call(&next(2)).responses[0].partitions[0].high_watermark, 1);
    let codes = [2, -1, 3].map(|epoch| Kafka::try_from_code(wire.call(&next(epoch)).error_code));
    assert_eq!(
        codes,
        [Some(Kafka::InvalidFetchSessionEpoch), None, Some(Kafka::FetchSessionIdNotFound)]
    );
}

#[test]
fn a_member_keeps_its_epoch_over_a_kill_and_its_pattern_finds_new_topics() {
    let (_directory, mut node, mut wire) = start(SMALL_FILES);
    let member_epoch = wire.call(&join_request()).member_epoch;
    node.kill();
    node.start_again();
    let mut wire = Wire::connect(&node);
    let heartbeat = message!(ConsumerGroupHeartbeatRequest {
        group_id: string("g"),
        member_id: string("m"),
        member_epoch
    });
    let response = wire.call(&heartbeat);
    assert_eq!((response.member_epoch, response.assignment), (member_epoch, None));
    for topic in ["t2", "not2"] {
        metadata(&mut wire, topic);
    }
    assert_eq!(wire.call(&heartbeat).assignment.unwrap().topic_partitions.len(), 2);
    assert_eq!(node.cli(&["kafka", "groups"]).one_json()["members"], 1);
}

#[test]
fn each_transaction_has_its_own_epoch_and_the_last_gives_a_new_id() {
    let (_directory, node, mut wire) = start(SMALL_FILES);
    let id = wire.call(&init_request(HOUR_MS)).producer_id.0;
    let records = with_producer(&batch(&[Record::append("v")], None), 0x10, id, 0);
    let request = produce_request("t", records).with_transactional_id(Some(string("x")));
    let produce =
        |wire: &mut Wire| wire.call_at(12, &request).responses[0].partition_responses[0].error_code;
    assert_eq!(produce(&mut wire), 0);
    assert_eq!(
        [true, true, false].map(|commits| end(&mut wire, (id, 0), commits)),
        [Ok((id, 1)), Ok((id, 1)), Err(Kafka::InvalidTxnState)]
    );
    assert_eq!(produce(&mut wire), Kafka::InvalidProducerEpoch.code());
    // Flink repeats a commit after its restart, in version 4.
    assert_eq!(Open { producer_id: id.into() }.end(&mut wire, true), 0);
    assert_eq!(end(&mut wire, (id, 1), false), Ok((id, 2)));
    assert_eq!(end(&mut wire, (id, 0), true), Err(Kafka::ProducerFenced));
    assert_eq!(wire.read_all("t").len(), 1);

    // Producer 1 in epoch 32,766.
    put_row(&node, b"\x07\x01x", b"\x01\x02\xfc\xff\x03\0\x09\0\0\0\0\0\0\0\0");
    let [first, retried] = [(); 2].map(|()| end(&mut wire, (1, i16::MAX - 1), false).unwrap());
    assert!(first == retried && first.0 != 1 && first.1 == 0, "{first:?} {retried:?}");
}

#[test]
fn after_a_timeout_only_an_abort_of_version_2_gets_the_next_epoch() {
    let (_directory, _node, mut wire) = start(SMALL_FILES);
    let open = Open::begin(&mut wire, 1);
    let (id, fenced) = (open.producer_id.0, Kafka::ProducerFenced.code());
    wait_until(|| open.try_add_partition(&mut wire) == fenced);
    let init = init_request(HOUR_MS).with_producer_id(id.into()).with_producer_epoch(0);
    assert_eq!([open.end(&mut wire, false), wire.call(&init).error_code], [fenced; 2]);
    assert_eq!(
        [true, false].map(|commits| end(&mut wire, (id, 0), commits)),
        [Err(Kafka::ProducerFenced), Ok((id, 1))]
    );
    assert_eq!(wire.call(&init_request(HOUR_MS)).producer_epoch, 2);
    assert_eq!(end(&mut wire, (id, 0), false), Err(Kafka::ProducerFenced));
}

#[test]
fn new_protocols_wait_for_a_broker_of_an_earlier_release() {
    let (_directory, node, mut wire) = start(SMALL_FILES);
    assert_eq!(wire.commit_offset("t", 0), 0);
    put_row(&node, b"\x01\x04", b"\x01\x01h\x84\x47");
    assert_eq!(wire.call(&join_request()).error_code, Kafka::CoordinatorLoadInProgress.code());
    let mut features = || wire.call(&ApiVersionsRequest::default()).finalized_features.len();
    assert_eq!(features(), 0);
    wait_until(|| features() == 2);
}

fn end(
    wire: &mut Wire,
    (id, producer_epoch): (i64, i16),
    committed: bool,
) -> Result<(i64, i16), Kafka> {
    let request = message!(EndTxnRequest {
        transactional_id: string("x"),
        producer_id: id.into(),
        producer_epoch,
        committed
    });
    let ended = wire.call_at(5, &request);
    Kafka::try_from_code(ended.error_code)
        .map_or(Ok((ended.producer_id.0, ended.producer_epoch)), Err)
}

fn put_row(node: &Node, key: &'static [u8], value: &'static [u8]) {
    run(async {
        let (client, mut transaction) = (node.client().await, Transaction::new());
        let state = client.find_stream(kafka::STATE_STREAM).await.unwrap().unwrap();
        transaction.write_point(b"row").put(state, key, value);
        client.commit(transaction).await.unwrap();
    });
}
