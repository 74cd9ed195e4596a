//! Creates topics, deletes records, and checks that a re-created topic inherits nothing (K6).

use std::rc::Rc;

use kafka::message;
use kafka::wire::string;
use kafka_protocol::ResponseError as Kafka;
use kafka_protocol::messages::create_topics_request::{CreatableTopic, CreatableTopicConfig};
use kafka_protocol::messages::delete_records_request::{
    DeleteRecordsPartition, DeleteRecordsTopic,
};
use kafka_protocol::messages::{
    CreateTopicsRequest, DeleteRecordsRequest, DeleteTopicsRequest, FetchRequest,
};

use super::consumer::{LATEST, fetch_topic, list_request, records_of};
use super::group::commit_request;
use super::producer::produce_request;
use super::{COMPACTED, EXACT, PARTITIONS, PLAIN, Workload};

const GROUP: &str = "admin";

impl Workload {
    pub(super) async fn create_topics(self: &Rc<Self>) {
        let configs = [
            ("cleanup.policy", "compact"),
            ("segment.ms", "1"),
            ("compression.type", self.pick(&["producer", "zstd", "uncompressed"])),
            ("delete.retention.ms", self.pick(&["0", "86400000"])),
        ];
        for request in [
            create_request(PLAIN, 2, &[]),
            create_request(COMPACTED, 1, &configs),
            create_request(EXACT, 3, &[]),
            self.expiring_topic(),
        ] {
            loop {
                self.pause(2).await;
                let Some(response) = self.connect().call(request.clone()).await else { continue };
                if [0, Kafka::TopicAlreadyExists.code()].contains(&response.topics[0].error_code) {
                    break;
                }
            }
        }
    }

    pub(super) async fn run_record_deletion(self: Rc<Self>) {
        while self.is_working() {
            let before = self.known(0);
            let offset = self.pick(&[before.end, self.below(before.end + 1)]);
            let start_max = self.partitions.borrow()[0].start_max.max(offset);
            self.partitions.borrow_mut()[0].start_max = start_max;
            let response = self.connect().call(delete_records_request(PARTITIONS[0], offset)).await;
            if let Some(result) =
                response.iter().map(|of| &of.topics[0].partitions[0]).find(|of| of.error_code == 0)
            {
                let model = &mut self.partitions.borrow_mut()[0];
                model.known.start = before.start.max(offset);
                self.report(model.starts_at(model.known, result.low_watermark));
                self.count("kafka.record_deletions");
            }
            self.pause(40).await;
        }
    }

    pub(super) async fn run_topic_recreation(self: Rc<Self>) {
        let (mut name, mut id) = (0, 0);
        while self.is_working() {
            id += 1;
            if self.use_topic_once(&format!("temporary-{name}"), id).await.is_none() {
                // The failed request may still take effect, so the name is not used again.
                name = id;
                self.pause(20).await;
            } else if id > name + 1 {
                self.count("kafka.topic_recreations");
            }
            self.pause(10).await;
        }
    }

    async fn use_topic_once(self: &Rc<Self>, topic: &str, id: i64) -> Option<()> {
        let succeeded = |code| {
            let is_stale = [Kafka::TopicAlreadyExists, Kafka::UnknownTopicOrPartition]
                .iter()
                .any(|of| of.code() == code);
            require!(self, "K6.catalog", !is_stale, "error {code} for {topic}");
            (code == 0).then_some(())
        };
        let partition = (topic, self.pick(&[0, 1]));
        succeeded(self.connect().call(create_request(topic, 2, &[])).await?.topics[0].error_code)?;
        let produced = self.connect().call(produce_request(partition, (1, 0), 0, [id])).await?;
        succeeded(produced.responses[0].partition_responses[0].error_code)?;
        let topics = vec![fetch_topic(partition, 0, i32::MAX)];
        let fetched = self.connect().call(message!(FetchRequest { topics })).await?;
        let data = &fetched.responses[0].partitions[0];
        succeeded(data.error_code)?;
        let records = Vec::from_iter(records_of(data).iter().map(|of| (of.offset, of.timestamp)));
        require!(
            self,
            "K6.records",
            records == [(0, id)],
            "{topic} has {records:?}, not record {id}"
        );
        let offset = self.committed_offset(GROUP, partition, false).await?;
        require!(self, "K6.offset", offset == -1, "{topic} inherits offset {offset}");
        let committed = self.connect().call(commit_request(GROUP, partition, 1)).await?;
        succeeded(committed.topics[0].partitions[0].error_code)?;
        let topic_names = vec![string(topic)];
        succeeded(
            self.connect().call(message!(DeleteTopicsRequest { topic_names })).await?.responses[0]
                .error_code,
        )?;
        let listed = self.connect().call(list_request(partition, LATEST)).await?;
        require!(
            self,
            "K6.catalog",
            listed.topics[0].partitions[0].error_code != 0,
            "{topic} still exists"
        );
        Some(())
    }
}

pub(super) fn create_request(
    topic: &str,
    num_partitions: i32,
    configs: &[(&str, &str)],
) -> CreateTopicsRequest {
    let configs = configs
        .iter()
        .map(|(name, value)| {
            message!(CreatableTopicConfig { name: string(name), value: Some(string(value)) })
        })
        .collect();
    let topic = message!(CreatableTopic {
        name: string(topic),
        num_partitions,
        replication_factor: -1,
        configs
    });
    message!(CreateTopicsRequest { topics: vec![topic] })
}

pub(super) fn delete_records_request(
    (topic, partition_index): (&str, i32),
    offset: i64,
) -> DeleteRecordsRequest {
    let partitions = vec![message!(DeleteRecordsPartition { partition_index, offset })];
    let topics = vec![message!(DeleteRecordsTopic { name: string(topic), partitions })];
    message!(DeleteRecordsRequest { topics })
}
