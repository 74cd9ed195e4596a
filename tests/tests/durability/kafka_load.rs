//! An idempotent producer and a group that take a step whenever the nodes have changed.

use common::record::Record;
use kafka::message;
use kafka::wire::string;
use kafka_protocol::messages::OffsetCommitRequest;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::protocol::Request;

use crate::durability::deployment::Deployment;
use crate::durability::mixed_versions::old_binary;
use crate::kafka::compression::{ZSTD, compressed};
use crate::kafka::wire::{Wire, batch, produce_request, with_producer};

const TOPIC: &str = "topic";
/// Enough for a block that states its event times, or keeps the producer's batch.
const VALUE_BYTES: usize = 5000;

#[derive(Default)]
pub(crate) struct KafkaLoad {
    produced_count: i32,
}

impl KafkaLoad {
    pub(crate) fn create_topic(nodes: &mut Deployment) {
        nodes.cli(&["stream", "create", TOPIC]).unwrap();
    }

    /// Checks that the last batch and offset are remembered, and adds one of each.
    pub(crate) fn step(&mut self, nodes: &mut Deployment) {
        let count = self.produced_count;
        if count > 0 {
            let groups = nodes.cli(&["kafka", "groups"]).unwrap();
            assert_eq!((groups.len(), &groups[0]["lag"]), (1, &1.into()), "{groups:?}");
        }
        for sequence in (count - 1).max(0)..=count {
            let plain = batch(&[Record::append("v".repeat(VALUE_BYTES))], None);
            let request =
                produce_request(TOPIC, with_producer(&compressed(&plain), ZSTD, 1, sequence));
            let response = first_success(nodes, &request, |of| {
                of.responses[0].partition_responses[0].error_code
            });
            assert_eq!(
                response.responses[0].partition_responses[0].base_offset,
                i64::from(sequence)
            );
        }
        let partitions =
            vec![message!(OffsetCommitRequestPartition { committed_offset: count.into() })];
        let topics = vec![message!(OffsetCommitRequestTopic { name: string(TOPIC), partitions })];
        let request = message!(OffsetCommitRequest { group_id: string("g"), topics });
        first_success(nodes, &request, |of| of.topics[0].partitions[0].error_code);
        self.produced_count += 1;
        let client = std::mem::replace(&mut nodes.client, old_binary());
        let values =
            nodes.cli(&["pull", TOPIC]).unwrap().into_iter().map(|mut of| of["value"].take());
        nodes.client = client;
        assert!(values.eq(vec!["v".repeat(VALUE_BYTES); self.produced_count as usize]));
    }
}

fn first_success<R: Request>(
    nodes: &mut Deployment,
    request: &R,
    error_code: impl Fn(&R::Response) -> i16,
) -> R::Response {
    let mut found = None;
    let ask = |nodes: &mut Deployment| {
        let mut responses = nodes
            .kafka_addresses
            .values()
            .filter_map(|at| Wire::try_connect(at)?.try_call(request));
        found = responses.find(|response| error_code(response) == 0);
        Ok(found.is_some())
    };
    nodes.wait_until("a gateway accepts the request", ask).unwrap();
    found.unwrap()
}
