//! The rules for producers and transactions.

use kafka_protocol::messages::add_partitions_to_txn_response::{
    AddPartitionsToTxnPartitionResult, AddPartitionsToTxnTopicResult,
};
use kafka_protocol::messages::describe_producers_response::{PartitionResponse, TopicResponse};
use kafka_protocol::messages::describe_transactions_response::TransactionState;
use kafka_protocol::messages::txn_offset_commit_response::{
    TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic,
};
use kafka_protocol::messages::{
    AddOffsetsToTxnResponse, AddPartitionsToTxnResponse, EndTxnResponse, InitProducerIdResponse,
    TxnOffsetCommitResponse,
};

use super::Permission::{
    DescribeTransactionalId, IdempotentWrite, ReadTopic, UseGroup, UseTransactionalId, WriteTopic,
};
use super::rule;
use crate::error::Kafka;
use crate::message;

rule!(InitProducerIdRequest => InitProducerIdResponse, |request, guard, handle| {
    let id = request.transactional_id.as_ref();
    match guard.denial(id.map_or(IdempotentWrite, |id| UseTransactionalId(id))) {
        Some(error_code) => message!(InitProducerIdResponse { error_code, producer_epoch: -1 }),
        None => handle(request).await,
    }
});

// All partitions are added, or none.
rule!(AddPartitionsToTxnRequest => AddPartitionsToTxnResponse, |request, guard, handle| {
    let whole = guard.denial(UseTransactionalId(&request.v3_and_below_transactional_id));
    let topics = request.v3_and_below_topics.iter();
    let denials =
        Vec::from_iter(topics.map(|of| whole.or_else(|| guard.denial(WriteTopic(&of.name)))));
    if whole.is_none() && denials.iter().all(Option::is_none) {
        return handle(request).await;
    }
    let results = request.v3_and_below_topics.into_iter().zip(denials).map(|(topic, denial)| {
        let partition_error_code = denial.unwrap_or(Kafka::OperationNotAttempted.code());
        let results = topic.partitions.into_iter().map(|partition_index| {
            message!(AddPartitionsToTxnPartitionResult { partition_index, partition_error_code })
        });
        let results_by_partition = results.collect();
        message!(AddPartitionsToTxnTopicResult { name: topic.name, results_by_partition })
    });
    message!(AddPartitionsToTxnResponse { results_by_topic_v3_and_below: results.collect() })
});

rule!(AddOffsetsToTxnRequest => AddOffsetsToTxnResponse, |request, guard, handle| {
    let denial = guard.denial(UseTransactionalId(&request.transactional_id));
    match denial.or_else(|| guard.denial(UseGroup(&request.group_id))) {
        Some(error_code) => message!(AddOffsetsToTxnResponse { error_code }),
        None => handle(request).await,
    }
});

rule!(TxnOffsetCommitRequest => TxnOffsetCommitResponse, |request, guard, handle| {
    let whole = guard.denial(UseTransactionalId(&request.transactional_id));
    let whole = whole.or_else(|| guard.denial(UseGroup(&request.group_id)));
    let denied = guard.take_denied(
        &mut request.topics,
        |topic| whole.or_else(|| guard.denial(ReadTopic(&topic.name))),
        |topic, error_code| {
            let partitions = topic.partitions.iter().map(|of| {
                let partition_index = of.partition_index;
                message!(TxnOffsetCommitResponsePartition { partition_index, error_code })
            });
            let name = topic.name.clone();
            message!(TxnOffsetCommitResponseTopic { name, partitions: partitions.collect() })
        },
    );
    let mut response =
        if whole.is_some() { TxnOffsetCommitResponse::default() } else { handle(request).await };
    response.topics.extend(denied);
    response
});

rule!(EndTxnRequest => EndTxnResponse, |request, guard, handle| {
    match guard.denial(UseTransactionalId(&request.transactional_id)) {
        Some(error_code) => message!(EndTxnResponse { error_code }),
        None => handle(request).await,
    }
});

rule!(ListTransactionsRequest => ListTransactionsResponse, |request, guard, handle| {
    let mut response = handle(request).await;
    let states = &mut response.transaction_states;
    states.retain(|state| guard.shows(DescribeTransactionalId(&state.transactional_id)));
    response
});

rule!(DescribeTransactionsRequest => DescribeTransactionsResponse, |request, guard, handle| {
    let denied = guard.take_denied(
        &mut request.transactional_ids,
        |id| guard.denial(DescribeTransactionalId(id)),
        |id, error_code| message!(TransactionState { transactional_id: id.clone(), error_code }),
    );
    let mut response = handle(request).await;
    for state in &mut response.transaction_states {
        state.topics.retain(|of| guard.shows_topic(&of.topic));
    }
    response.transaction_states.extend(denied);
    response
});

rule!(DescribeProducersRequest => DescribeProducersResponse, |request, guard, handle| {
    let denied = guard.take_denied(
        &mut request.topics,
        |topic| guard.denial(ReadTopic(&topic.name)),
        |topic, error_code| {
            let indexes = topic.partition_indexes.iter();
            let partitions = indexes
                .map(|&partition_index| message!(PartitionResponse { partition_index, error_code }));
            message!(TopicResponse { name: topic.name.clone(), partitions: partitions.collect() })
        },
    );
    let mut response = handle(request).await;
    response.topics.extend(denied);
    response
});
