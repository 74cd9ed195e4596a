//! The rules for records, topics and configs.

use kafka_protocol::messages::create_partitions_response::CreatePartitionsTopicResult;
use kafka_protocol::messages::create_topics_response::CreatableTopicResult;
use kafka_protocol::messages::delete_records_response::{
    DeleteRecordsPartitionResult, DeleteRecordsTopicResult,
};
use kafka_protocol::messages::describe_configs_response::DescribeConfigsResult;
use kafka_protocol::messages::fetch_response::{FetchableTopicResponse, PartitionData};
use kafka_protocol::messages::list_offsets_response::{
    ListOffsetsPartitionResponse, ListOffsetsTopicResponse,
};
use kafka_protocol::messages::offset_for_leader_epoch_response::{
    EpochEndOffset, OffsetForLeaderTopicResult,
};
use kafka_protocol::messages::produce_response::{PartitionProduceResponse, TopicProduceResponse};
use kafka_protocol::messages::{
    ProduceRequest, alter_configs_response, incremental_alter_configs_response,
};

use super::Permission::{
    AdminTopic, AlterBroker, DescribeBroker, DescribeGroup, DescribeTopic, ReadTopic, UseGroup,
    UseTransactionalId, WriteTopic,
};
use super::{Guard, rule};
use crate::message;
use crate::topics::{RESOURCE_GROUP, RESOURCE_TOPIC};

impl Guard {
    /// Removes the topics that the client may not write, and returns their responses.
    pub(crate) fn take_denied_batches(
        &self,
        request: &mut ProduceRequest,
    ) -> Vec<TopicProduceResponse> {
        let whole =
            request.transactional_id.as_ref().and_then(|id| self.denial(UseTransactionalId(id)));
        self.take_denied(
            &mut request.topic_data,
            |topic| whole.or_else(|| self.denial(WriteTopic(resolved(&topic.name)?))),
            |topic, error_code| {
                let partitions = topic.partition_data.iter().map(|of| {
                    message!(PartitionProduceResponse {
                        index: of.index,
                        error_code,
                        base_offset: -1
                    })
                });
                let partition_responses = partitions.collect();
                message!(TopicProduceResponse {
                    name: topic.name.clone(),
                    topic_id: topic.topic_id,
                    partition_responses
                })
            },
        )
    }
}

rule!(FetchRequest => FetchResponse, |request, guard, handle| {
    let refused = |partition_index, error_code| {
        message!(PartitionData { partition_index, error_code, high_watermark: -1 })
    };
    let denied = guard.take_denied(
        &mut request.topics,
        |topic| guard.denial(ReadTopic(resolved(&topic.topic)?)),
        |topic, code| message!(FetchableTopicResponse {
            topic: topic.topic.clone(),
            topic_id: topic.topic_id,
            partitions: topic.partitions.iter().map(|of| refused(of.partition, code)).collect(),
        }),
    );
    if !denied.is_empty() {
        request.min_bytes = 0;
    }
    let mut response = handle(request).await;
    // The permission may have been revoked while the fetch waited.
    for topic in &mut response.responses {
        if let Some(code) = resolved(&topic.topic).and_then(|name| guard.denial(ReadTopic(name))) {
            topic.partitions.iter_mut().for_each(|of| *of = refused(of.partition_index, code));
        }
    }
    response.responses.extend(denied);
    response
});

rule!(ListOffsetsRequest => ListOffsetsResponse, |request, guard, handle| {
    let denied = guard.take_denied(
        &mut request.topics,
        |topic| guard.denial(DescribeTopic(&topic.name)),
        |topic, error_code| {
            let partitions = topic.partitions.iter().map(|of| {
                let partition_index = of.partition_index;
                message!(ListOffsetsPartitionResponse { partition_index, error_code })
            });
            let name = topic.name.clone();
            message!(ListOffsetsTopicResponse { name, partitions: partitions.collect() })
        },
    );
    let mut response = handle(request).await;
    response.topics.extend(denied);
    response
});

rule!(DeleteRecordsRequest => DeleteRecordsResponse, |request, guard, handle| {
    let denied = guard.take_denied(
        &mut request.topics,
        |topic| guard.denial(AdminTopic(&topic.name)),
        |topic, error_code| {
            let partitions = topic.partitions.iter().map(|of| {
                let (partition_index, low_watermark) = (of.partition_index, -1);
                message!(DeleteRecordsPartitionResult { partition_index, low_watermark, error_code })
            });
            let name = topic.name.clone();
            message!(DeleteRecordsTopicResult { name, partitions: partitions.collect() })
        },
    );
    let mut response = handle(request).await;
    response.topics.extend(denied);
    response
});

rule!(CreateTopicsRequest => CreateTopicsResponse, |request, guard, handle| {
    let denied = guard.take_denied(
        &mut request.topics,
        |topic| guard.denial(AdminTopic(&topic.name)),
        |topic, error_code| message!(CreatableTopicResult { name: topic.name.clone(), error_code }),
    );
    let mut response = handle(request).await;
    response.topics.extend(denied);
    response
});

rule!(CreatePartitionsRequest => CreatePartitionsResponse, |request, guard, handle| {
    let denied = guard.take_denied(
        &mut request.topics,
        |topic| guard.denial(AdminTopic(&topic.name)),
        |topic, error_code| {
            message!(CreatePartitionsTopicResult { name: topic.name.clone(), error_code })
        },
    );
    let mut response = handle(request).await;
    response.results.extend(denied);
    response
});

rule!(OffsetForLeaderEpochRequest => OffsetForLeaderEpochResponse, |request, guard, handle| {
    let denied = guard.take_denied(
        &mut request.topics,
        |topic| guard.denial(DescribeTopic(&topic.topic)),
        |topic, error_code| {
            let indexes = topic.partitions.iter().map(|of| of.partition);
            let partitions = indexes.map(|partition| message!(EpochEndOffset { partition, error_code }));
            let topic = topic.topic.clone();
            message!(OffsetForLeaderTopicResult { topic, partitions: partitions.collect() })
        },
    );
    let mut response = handle(request).await;
    response.topics.extend(denied);
    response
});

rule!(DescribeConfigsRequest => DescribeConfigsResponse, |request, guard, handle| {
    let denied = guard.take_denied(
        &mut request.resources,
        |of| match of.resource_type {
            RESOURCE_TOPIC => guard.denial(DescribeTopic(&of.resource_name)),
            RESOURCE_GROUP => guard.denial(DescribeGroup(&of.resource_name)),
            _ => guard.denial(DescribeBroker),
        },
        |of, error_code| message!(DescribeConfigsResult {
            error_code,
            resource_type: of.resource_type,
            resource_name: of.resource_name.clone(),
        }),
    );
    let mut response = handle(request).await;
    response.results.extend(denied);
    response
});

/// The two requests have the same fields in different types.
macro_rules! alter_configs_rule {
    ($request:ident => $response:ident, $module:ident) => {
        rule!($request => $response, |request, guard, handle| {
            use $module::AlterConfigsResourceResponse as Response;
            let denied = guard.take_denied(
                &mut request.resources,
                |of| match of.resource_type {
                    RESOURCE_TOPIC => guard.denial(AdminTopic(&of.resource_name)),
                    RESOURCE_GROUP => guard.denial(UseGroup(&of.resource_name)),
                    _ => guard.denial(AlterBroker),
                },
                |of, error_code| message!(Response {
                    error_code,
                    resource_type: of.resource_type,
                    resource_name: of.resource_name.clone(),
                }),
            );
            let mut response = handle(request).await;
            response.responses.extend(denied);
            response
        });
    };
}

alter_configs_rule!(AlterConfigsRequest => AlterConfigsResponse, alter_configs_response);
alter_configs_rule!(
    IncrementalAlterConfigsRequest => IncrementalAlterConfigsResponse,
    incremental_alter_configs_response
);

/// An unknown topic id has no name, and gets its error from the handler.
fn resolved(name: &str) -> Option<&str> {
    Some(name).filter(|name| !name.is_empty())
}
