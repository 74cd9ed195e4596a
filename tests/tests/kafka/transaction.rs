//! A transactional producer on a [`Wire`].

use common::record::Record;
use kafka::message;
use kafka::wire::string;
use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::txn_offset_commit_request::{
    TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use kafka_protocol::messages::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, EndTxnRequest, InitProducerIdRequest,
    ProducerId, TxnOffsetCommitRequest,
};
use tests::Node;

use crate::kafka::wait_until;
use crate::kafka::wire::{Wire, batch, produce_request, with_producer};

pub(crate) const HOUR_MS: i32 = 3_600_000;
const TRANSACTIONAL_BIT: u8 = 0x10;

/// A transaction of the id `x` in its first epoch, on the topic `t`.
pub(crate) struct Open {
    pub(crate) producer_id: ProducerId,
}

impl Open {
    pub(crate) fn begin(wire: &mut Wire, transaction_timeout_ms: i32) -> Self {
        let open =
            Self { producer_id: wire.call(&init_request(transaction_timeout_ms)).producer_id };
        open.add_partition(wire);
        open
    }

    pub(crate) fn add_partition(&self, wire: &mut Wire) {
        assert_eq!(self.try_add_partition(wire), 0);
    }

    pub(crate) fn add_group(&self, wire: &mut Wire) -> i16 {
        let (transactional_id, producer_id, group_id) =
            (string("x"), self.producer_id, string("g"));
        wire.call(&message!(AddOffsetsToTxnRequest { transactional_id, producer_id, group_id }))
            .error_code
    }

    pub(crate) fn commit_offset(&self, wire: &mut Wire, committed_offset: i64) -> i16 {
        let partitions = vec![message!(TxnOffsetCommitRequestPartition { committed_offset })];
        let topics = vec![message!(TxnOffsetCommitRequestTopic { name: string("t"), partitions })];
        let (transactional_id, producer_id, group_id) =
            (string("x"), self.producer_id, string("g"));
        let request =
            message!(TxnOffsetCommitRequest { transactional_id, producer_id, group_id, topics });
        wire.call(&request).topics[0].partitions[0].error_code
    }

    pub(crate) fn try_add_partition(&self, wire: &mut Wire) -> i16 {
        self.add_topic(wire, "t")
    }

    pub(crate) fn add_topic(&self, wire: &mut Wire, name: &str) -> i16 {
        let topic = message!(AddPartitionsToTxnTopic { name: string(name), partitions: vec![0] });
        let response = wire.call(&message!(AddPartitionsToTxnRequest {
            v3_and_below_transactional_id: string("x"),
            v3_and_below_producer_id: self.producer_id,
            v3_and_below_topics: vec![topic]
        }));
        response.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code
    }

    pub(crate) fn produce(
        &self,
        wire: &mut Wire,
        sequence: i32,
        record: Record,
    ) -> Result<i64, i16> {
        self.produce_to(wire, "t", sequence, record)
    }

    pub(crate) fn produce_to(
        &self,
        wire: &mut Wire,
        topic: &str,
        sequence: i32,
        record: Record,
    ) -> Result<i64, i16> {
        let batch =
            with_producer(&batch(&[record], None), TRANSACTIONAL_BIT, self.producer_id.0, sequence);
        wire.produce_with(&produce_request(topic, batch).with_transactional_id(Some(string("x"))))
    }

    pub(crate) fn end(&self, wire: &mut Wire, committed: bool) -> i16 {
        let (transactional_id, producer_id) = (string("x"), self.producer_id);
        wire.call(&message!(EndTxnRequest { transactional_id, producer_id, committed })).error_code
    }

    pub(crate) fn wait_until_freed(&self, node: &Node) {
        let name = format!("__kafka/staged/{}", self.producer_id.0 % 16);
        wait_until(|| node.cli(&["stream", "describe", &name]).one_json()["bytes"] == 0);
    }
}

pub(crate) fn init_request(transaction_timeout_ms: i32) -> InitProducerIdRequest {
    message!(InitProducerIdRequest { transactional_id: Some(string("x")), transaction_timeout_ms })
}
