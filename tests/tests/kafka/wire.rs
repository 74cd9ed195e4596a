//! A blocking Kafka client for partition 0, without retries.

use std::io::{Read, Write};
use std::net::TcpStream;

use bytes::{Bytes, BytesMut};
use common::record::{Record, borrowed_records, decode_records};
use common::{Offset, WallTime};
use kafka::message;
use kafka::records::BatchWriter;
use kafka::wire::string;
use kafka_protocol::messages::delete_records_request::{
    DeleteRecordsPartition, DeleteRecordsTopic,
};
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::incremental_alter_configs_request::{
    AlterConfigsResource, AlterableConfig,
};
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{
    ApiKey, DeleteRecordsRequest, DescribeConfigsRequest, FetchRequest,
    IncrementalAlterConfigsRequest, OffsetCommitRequest, ProduceRequest, RequestHeader,
    ResponseHeader,
};
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, Request};
use tests::{HANG, Node};

const RESOURCE_TOPIC: i8 = 2;

pub(crate) struct Wire<S = TcpStream>(pub(crate) S);

impl Wire {
    pub(crate) fn connect(node: &Node) -> Self {
        Self::connect_to(node.kafka())
    }

    pub(crate) fn connect_to(address: &str) -> Self {
        Self::try_connect(address).expect(address)
    }

    pub(crate) fn try_connect(address: &str) -> Option<Self> {
        let socket = TcpStream::connect(address).ok()?;
        socket.set_read_timeout(Some(HANG)).unwrap();
        Some(Self(socket))
    }
}

impl<S: Read + Write> Wire<S> {
    pub(crate) fn call<R: Request>(&mut self, request: &R) -> R::Response {
        self.call_at(usual_version::<R>(), request)
    }

    pub(crate) fn call_at<R: Request>(&mut self, version: i16, request: &R) -> R::Response {
        self.send_at(version, request);
        self.response::<R>(version).expect("the connection stays open")
    }

    /// `None` if the gateway closes the connection.
    pub(crate) fn try_call<R: Request>(&mut self, request: &R) -> Option<R::Response> {
        let version = self.send(request);
        self.response::<R>(version)
    }

    fn response<R: Request>(&mut self, version: i16) -> Option<R::Response> {
        let mut response = self.receive()?;
        ResponseHeader::decode(&mut response, R::Response::header_version(version)).unwrap();
        Some(R::Response::decode(&mut response, version).unwrap())
    }

    /// Returns the version.
    pub(crate) fn send<R: Request>(&mut self, request: &R) -> i16 {
        self.send_at(usual_version::<R>(), request)
    }

    fn send_at<R: Request>(&mut self, version: i16, request: &R) -> i16 {
        let header =
            message!(RequestHeader { request_api_key: R::KEY, request_api_version: version });
        let mut frame = BytesMut::new();
        header.encode(&mut frame, R::header_version(version)).unwrap();
        request.encode(&mut frame, version).unwrap();
        self.write(frame.len(), &frame);
        version
    }

    pub(crate) fn write(&mut self, length: usize, frame: &[u8]) -> &mut Self {
        self.0.write_all(&[&(length as u32).to_be_bytes(), frame].concat()).unwrap();
        self
    }

    /// `None` if the gateway closes the connection.
    pub(crate) fn receive(&mut self) -> Option<Bytes> {
        let mut length = [0; 4];
        if let Err(error) = self.0.read_exact(&mut length) {
            assert_ne!(error.kind(), std::io::ErrorKind::WouldBlock, "neither answered nor closed");
            return None;
        }
        let mut response = vec![0; u32::from_be_bytes(length) as usize];
        self.0.read_exact(&mut response).unwrap();
        Some(response.into())
    }

    /// The base offset or the error code.
    pub(crate) fn produce(&mut self, topic: &str, batch: Bytes) -> Result<i64, i16> {
        self.produce_with(&produce_request(topic, batch))
    }

    pub(crate) fn produce_with(&mut self, request: &ProduceRequest) -> Result<i64, i16> {
        let response = self.call(request);
        let result = &response.responses[0].partition_responses[0];
        if result.error_code == 0 { Ok(result.base_offset) } else { Err(result.error_code) }
    }

    pub(crate) fn fetch(&mut self, topic: &str, offset: i64) -> PartitionData {
        self.call(&fetch_request(topic, offset)).responses.remove(0).partitions.remove(0)
    }

    /// For the group `g`. Returns the error code.
    pub(crate) fn commit_offset(&mut self, topic: &str, committed_offset: i64) -> i16 {
        let partitions = vec![message!(OffsetCommitRequestPartition { committed_offset })];
        let topics = vec![message!(OffsetCommitRequestTopic { name: string(topic), partitions })];
        let response = self.call(&message!(OffsetCommitRequest { group_id: string("g"), topics }));
        response.topics[0].partitions[0].error_code
    }

    /// The log start offset or the error code.
    pub(crate) fn delete_records(&mut self, topic: &str, offset: i64) -> Result<i64, i16> {
        let partitions = vec![message!(DeleteRecordsPartition { offset })];
        let topics = vec![message!(DeleteRecordsTopic { name: string(topic), partitions })];
        let result = &self.call(&message!(DeleteRecordsRequest { topics })).topics[0].partitions[0];
        if result.error_code == 0 { Ok(result.low_watermark) } else { Err(result.error_code) }
    }

    pub(crate) fn config(&mut self, topic: &str, name: &str) -> String {
        let resources = vec![message!(DescribeConfigsResource {
            resource_type: RESOURCE_TOPIC,
            resource_name: string(topic),
            configuration_keys: Some(vec![string(name)])
        })];
        let response = self.call(&message!(DescribeConfigsRequest { resources }));
        response.results[0].configs[0].value.as_ref().unwrap().to_string()
    }

    pub(crate) fn set_config(&mut self, topic: &str, name: &str, value: &str) {
        assert_eq!(self.try_set_config(topic, name, value), 0);
    }

    pub(crate) fn try_set_config(&mut self, topic: &str, name: &str, value: &str) -> i16 {
        let configs =
            vec![message!(AlterableConfig { name: string(name), value: Some(string(value)) })];
        let resources = vec![message!(AlterConfigsResource {
            resource_type: RESOURCE_TOPIC,
            resource_name: string(topic),
            configs
        })];
        self.call(&message!(IncrementalAlterConfigsRequest { resources })).responses[0].error_code
    }

    /// From offset 0 to the high watermark, without timestamps.
    pub(crate) fn read_all(&mut self, topic: &str) -> Vec<(i64, Record)> {
        let mut all: Vec<(i64, Record)> = Vec::new();
        loop {
            let next = all.last().map_or(0, |(offset, _)| offset + 1);
            let data = self.fetch(topic, next);
            assert_eq!(data.error_code, 0);
            if next == data.high_watermark {
                return all;
            }
            let batch = data.records.unwrap();
            let record = decode_records(&kafka::records::decode(&batch, 1 << 20).unwrap().records)
                .unwrap()
                .remove(0);
            all.push((
                i64::from_be_bytes(*batch.first_chunk().unwrap()),
                Record { event_time_us: None, ..record },
            ));
        }
    }
}

/// The highest version without topic ids, batches of groups or transactions version 2.
fn usual_version<R: Request>() -> i16 {
    let api = kafka::wire::APIS.iter().find(|api| api.key as i16 == R::KEY).unwrap();
    match api.key {
        ApiKey::Produce => 11,
        ApiKey::Fetch => 12,
        ApiKey::OffsetFetch => 7,
        ApiKey::DeleteTopics | ApiKey::DescribeGroups => 5,
        ApiKey::EndTxn | ApiKey::TxnOffsetCommit => 4,
        ApiKey::FindCoordinator => 3,
        _ => *api.versions.end(),
    }
}

pub(crate) fn produce_request(topic: &str, batch: Bytes) -> ProduceRequest {
    let partition_data = vec![message!(PartitionProduceData { records: Some(batch) })];
    let topic_data = vec![message!(TopicProduceData { name: string(topic), partition_data })];
    message!(ProduceRequest { acks: -1, topic_data })
}

/// Asks for one byte, and so gets one record.
pub(crate) fn fetch_request(topic: &str, fetch_offset: i64) -> FetchRequest {
    let partitions = vec![message!(FetchPartition { fetch_offset, partition_max_bytes: 1 })];
    let topics = vec![message!(FetchTopic { topic: string(topic), partitions })];
    message!(FetchRequest { topics, min_bytes: 1 })
}

/// With a sequence, the batch is producer 0's.
pub(crate) fn batch(records: &[Record], sequence: Option<i32>) -> Bytes {
    let (mut encoded, mut writer) = (BytesMut::new(), BatchWriter::default());
    records.iter().for_each(|record| record.encode(&mut encoded));
    for (offset, record) in (0..).zip(borrowed_records(&encoded)) {
        assert!(writer.push(Offset(offset), WallTime(0), &record.unwrap(), usize::MAX));
    }
    let batch = writer.finish();
    sequence.map_or_else(|| batch.clone(), |sequence| with_producer(&batch, 0, 0, sequence))
}

/// In epoch 0.
pub(crate) fn with_producer(
    batch: &[u8],
    attributes: u8,
    producer_id: i64,
    sequence: i32,
) -> Bytes {
    let mut batch = batch.to_vec();
    batch[22] = attributes;
    batch[43..57].copy_from_slice(
        &[&producer_id.to_be_bytes()[..], &[0; 2], &sequence.to_be_bytes()].concat(),
    );
    let checksum = crc32c::crc32c(&batch[21..]);
    batch[17..21].copy_from_slice(&checksum.to_be_bytes());
    batch.into()
}
