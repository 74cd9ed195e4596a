//! Transactions, conditional produce and the commit version header.

use std::time::{Duration, Instant};

use common::record::Record;
use kafka::message;
use kafka::records::EXPECTED_OFFSET;
use kafka::wire::string;
use kafka_protocol::ResponseError as Kafka;
use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::{
    AddPartitionsToTxnRequest, EndTxnRequest, InitProducerIdRequest, ProducerId,
};
use kafka_protocol::records::RecordBatchDecoder;
use tests::{HANG, Node, SMALL_FILES, TINY_FILES, run};

use crate::start;
use crate::wire::{Wire, batch, produce_request, with_producer};

const TRANSACTIONAL_BIT: u8 = 0x10;
const HOUR_MS: i32 = 3_600_000;

/// The first transaction of the id `x`, on the topic `t`.
struct Open {
    producer_id: ProducerId,
}

#[test]
fn a_transaction_larger_than_a_commit_is_committed_after_a_kill() {
    let (_directory, mut node, mut wire) = start(TINY_FILES);
    let open = Open::begin(&mut wire, HOUR_MS);
    for sequence in (0..5).chain([3]) {
        assert_eq!(open.produce(&mut wire, sequence, large(sequence)), Ok(sequence.into()));
    }
    assert_eq!(wire.produce("t", batch(&[large(-1)], None)), Ok(0));
    assert_eq!(wire.read_all("t").len(), 1, "the open transaction is invisible and blocks nothing");
    node.kill();
    node.start_again();
    let mut wire = Wire::connect(&node);
    assert_eq!(
        [true, true, false].map(|commits| open.end(&mut wire, commits)),
        [0, 0, Kafka::InvalidTxnState.code()]
    );
    assert!(wire.read_all("t") == Vec::from_iter((0..).zip((-1..5).map(large))));
    open.wait_until_freed(&node);
}

#[test]
fn a_transaction_over_the_limit_is_aborted_and_freed() {
    let (_directory, node, mut wire) = start(TINY_FILES);
    let open = Open::begin(&mut wire, HOUR_MS);
    let refused =
        (0..200).find_map(|at| Some((at as usize, open.produce(&mut wire, at, large(at)).err()?)));
    assert_eq!(
        refused,
        Some((64 * 65_536 / large(0).encoded_bytes(), Kafka::RecordListTooLarge.code()))
    );
    open.wait_until_freed(&node);
    open.add_partition(&mut wire);
    assert_eq!(
        [true, false].map(|commits| open.end(&mut wire, commits)),
        [Kafka::InvalidTxnState.code(), 0]
    );
    assert_eq!(wire.read_all("t"), []);
}

#[test]
fn a_transaction_left_open_is_aborted_and_freed() {
    let (_directory, node, mut wire) = start(SMALL_FILES);
    let open = Open::begin(&mut wire, 500);
    wait_until(|| open.produce(&mut wire, 0, large(0)) == Err(Kafka::InvalidProducerEpoch.code()));
    assert_eq!(open.end(&mut wire, true), Kafka::ProducerFenced.code());
    open.wait_until_freed(&node);
    assert_eq!(wire.read_all("t"), []);
}

#[test]
fn a_conditional_batch_lands_at_its_offset_or_not_at_all() {
    let (_directory, _node, mut wire) = start(SMALL_FILES);
    let (plain, refused) = (Record::append("v"), Err(Kafka::InvalidRecord.code()));
    let at = |text: &'static str| Record {
        headers: vec![(EXPECTED_OFFSET.into(), text.into())],
        ..plain.clone()
    };
    for texts in [&["1"][..], &[""], &["-1"], &["zero"], &["0", "0"], &["0", "2"]] {
        let records = Vec::from_iter(texts.iter().copied().map(at));
        assert_eq!(wire.produce("t", batch(&records, Some(0))), refused, "{texts:?}");
    }
    let records = [plain.clone(), at("1")];
    assert_eq!(
        [0, 0, 2].map(|first| wire.produce("t", batch(&records, Some(first)))),
        [Ok(0), Ok(0), refused]
    );
    assert_eq!(Open::begin(&mut wire, HOUR_MS).produce(&mut wire, 0, at("2")), refused);
    assert_eq!(wire.read_all("t"), [(0, plain.clone()), (1, plain)]);
}

#[test]
fn the_commit_version_header_is_opt_in_and_not_stored() {
    let (_directory, node, mut wire) = start(SMALL_FILES);
    let version = run(async {
        let (client, mut transaction) = (node.client().await, client::Transaction::new());
        transaction.append(client.find_stream("t").await.unwrap().unwrap(), "v");
        client.commit(transaction).await.unwrap().position.version
    });
    let headers = |mut batch| {
        Vec::from_iter(RecordBatchDecoder::decode(&mut batch).unwrap().records.remove(0).headers)
    };
    wire.set_config("t", "millrace.commit.version.header", "true");
    let fetched = wire.fetch("t", 0).records.unwrap();
    assert_eq!(
        headers(fetched.clone()),
        [("millrace.commit-version".into(), Some(version.0.to_string().into()))]
    );
    assert_eq!(wire.produce("t", fetched), Ok(1));
    wire.set_config("t", "millrace.commit.version.header", "false");
    assert_eq!(headers(wire.fetch("t", 1).records.unwrap()), []);
}

impl Open {
    fn begin(wire: &mut Wire, transaction_timeout_ms: i32) -> Self {
        let request = message!(InitProducerIdRequest {
            transactional_id: Some(string("x")),
            transaction_timeout_ms
        });
        let open = Self { producer_id: wire.call(&request).producer_id };
        open.add_partition(wire);
        open
    }

    fn add_partition(&self, wire: &mut Wire) {
        let topic = message!(AddPartitionsToTxnTopic { name: string("t"), partitions: vec![0] });
        let response = wire.call(&message!(AddPartitionsToTxnRequest {
            v3_and_below_transactional_id: string("x"),
            v3_and_below_producer_id: self.producer_id,
            v3_and_below_topics: vec![topic]
        }));
        assert_eq!(
            response.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code,
            0
        );
    }

    fn produce(&self, wire: &mut Wire, sequence: i32, record: Record) -> Result<i64, i16> {
        let batch =
            with_producer(&batch(&[record], None), TRANSACTIONAL_BIT, self.producer_id.0, sequence);
        wire.produce_with(&produce_request("t", batch).with_transactional_id(Some(string("x"))))
    }

    fn end(&self, wire: &mut Wire, committed: bool) -> i16 {
        let (transactional_id, producer_id) = (string("x"), self.producer_id);
        wire.call(&message!(EndTxnRequest { transactional_id, producer_id, committed })).error_code
    }

    fn wait_until_freed(&self, node: &Node) {
        let name = format!("__kafka/staged/{}", self.producer_id.0 % 16);
        wait_until(|| node.cli(&["stream", "describe", &name]).one_json()["bytes"] == 0);
    }
}

fn large(number: i32) -> Record {
    Record::put(number.to_string(), vec![7; 40_000])
}

fn wait_until(mut is_reached: impl FnMut() -> bool) {
    let deadline = Instant::now() + HANG;
    while !is_reached() {
        assert!(Instant::now() < deadline, "timed out");
        std::thread::sleep(Duration::from_millis(100));
    }
}
