//! ListTransactions, DescribeTransactions and DescribeProducers, answered from rows.

use std::collections::{BTreeMap, BTreeSet};

use common::{Offset, StreamId};
use kafka_protocol::messages::describe_producers_response::{
    PartitionResponse, ProducerState, TopicResponse,
};
use kafka_protocol::messages::describe_transactions_response::{
    TopicData, TransactionState as Described,
};
use kafka_protocol::messages::list_transactions_response::TransactionState as Listed;
use kafka_protocol::messages::{
    DescribeProducersRequest, DescribeProducersResponse, DescribeTransactionsRequest,
    DescribeTransactionsResponse, ListTransactionsRequest, ListTransactionsResponse,
};

use crate::error::{Kafka, Result, group_status, loading_status};
use crate::offset_map::OffsetMap;
use crate::state::rows::TransactionRow;
use crate::state::{State, Stored};
use crate::wire::string;
use crate::{Gateway, message};

/// Kafka's names in the order of `Status`, then those that never occur here.
const STATUS_NAMES: [&str; 8] = [
    "Empty",
    "Ongoing",
    "PrepareCommit",
    "CompleteCommit",
    "PrepareAbort",
    "CompleteAbort",
    "PrepareEpochFence",
    "Dead",
];

impl Gateway {
    /// Clients ask every broker and concatenate the answers.
    pub(crate) async fn list_transactions(
        &self,
        request: ListTransactionsRequest,
    ) -> ListTransactionsResponse {
        let mut error_code = loading_status(&self.store.refresh().await);
        let statuses = BTreeSet::from_iter(request.state_filters.iter().map(|name| name.as_str()));
        let producers = BTreeSet::from_iter(request.producer_id_filters.iter().map(|id| id.0));
        let now_ms = self.runtime.wall().0 / 1000;
        let mut transaction_states = Vec::new();
        for (id, Stored { row, .. }) in
            self.store.state().transactions.iter().filter(|_| error_code == 0)
        {
            let status = STATUS_NAMES[row.status as usize];
            if (statuses.is_empty() || statuses.contains(status))
                && (producers.is_empty() || producers.contains(&row.producer.id))
                && now_ms.saturating_sub(row.started_ms) as i64 > request.duration_filter
                && self.coordinates(id)
            {
                transaction_states.push(message!(Listed {
                    transactional_id: string(id),
                    producer_id: row.producer.id.into(),
                    transaction_state: status.into()
                }));
            }
        }
        if let Some(pattern) = request
            .transactional_id_pattern
            .as_deref()
            .filter(|of| !of.is_empty() && error_code == 0)
        {
            let matching =
                self.matching(pattern, transaction_states, |of| &of.transactional_id).await;
            (error_code, transaction_states) =
                (group_status(&matching), matching.unwrap_or_default());
        }
        let unknown_state_filters =
            statuses.into_iter().filter(|name| !STATUS_NAMES.contains(name)).map(string).collect();
        message!(ListTransactionsResponse { error_code, unknown_state_filters, transaction_states })
    }

    pub(crate) async fn describe_transactions(
        &self,
        request: DescribeTransactionsRequest,
    ) -> DescribeTransactionsResponse {
        let refreshed = self.store.refresh().await;
        let state = self.store.state();
        let described = BTreeSet::from_iter(request.transactional_ids).into_iter().map(|id| {
            let stored = state
                .transactions
                .get(id.as_str())
                .ok_or_else(|| Kafka::TransactionalIdNotFound.into());
            let result = refreshed.clone().and(stored).map(|stored| describe(&state, &stored.row));
            let error_code = group_status(&result);
            result.unwrap_or_default().with_error_code(error_code).with_transactional_id(id)
        });
        message!(DescribeTransactionsResponse { transaction_states: described.collect() })
    }

    pub(crate) async fn describe_producers(
        &self,
        request: DescribeProducersRequest,
    ) -> DescribeProducersResponse {
        let refreshed = self.store.refresh().await;
        let (state, mut seen) = (self.store.state(), BTreeSet::new());
        let open = state.unfinished_transactions().map(|(_, row)| (row.producer.id, row)).collect();
        let mut describe = |topic: &str, index| -> Result<_> {
            let (stream, _) = refreshed.clone().and(state.partition(topic, index))?;
            if !seen.insert(stream) {
                return Err(Kafka::InvalidRequest.into());
            }
            Ok(message!(PartitionResponse {
                active_producers: producers_of(&state, stream, &open)
            }))
        };
        let topics = request.topics.into_iter().map(|topic| {
            let partitions = topic.partition_indexes.iter().map(|index| {
                describe(&topic.name, *index)
                    .unwrap_or_else(|failure| {
                        message!(PartitionResponse { error_code: failure.code() })
                    })
                    .with_partition_index(*index)
            });
            message!(TopicResponse { partitions: partitions.collect(), name: topic.name })
        });
        message!(DescribeProducersResponse { topics: topics.collect() })
    }
}

fn describe(state: &State, row: &TransactionRow) -> Described {
    let mut topics = BTreeMap::<&str, Vec<i32>>::new();
    for (topic, index) in
        row.partitions.keys().filter_map(|stream| state.partition_of(StreamId(*stream)))
    {
        topics.entry(topic).or_default().push(index);
    }
    let topics = topics
        .into_iter()
        .map(|(topic, partitions)| message!(TopicData { topic: string(topic), partitions }));
    message!(Described {
        transaction_state: STATUS_NAMES[row.status as usize].into(),
        transaction_timeout_ms: row.timeout_ms as i32,
        transaction_start_time_ms: if row.begun == 0 { -1 } else { row.started_ms as i64 },
        producer_id: row.producer.id.into(),
        producer_epoch: row.producer.epoch,
        topics: topics.collect(),
    })
}

fn producers_of(
    state: &State,
    StreamId(stream): StreamId,
    open: &BTreeMap<i64, &TransactionRow>,
) -> Vec<ProducerState> {
    let offsets = OffsetMap::of(&state.catalog, StreamId(stream));
    let producers =
        state.producers.range((stream, 0)..=(stream, i64::MAX)).map(|((_, id), stored)| {
            let transaction = open.get(id).filter(|open| open.begun == stored.row.staged.begun);
            let start = transaction.and_then(|open| open.partitions.get(&stream));
            message!(ProducerState {
                producer_id: (*id).into(),
                producer_epoch: stored.row.epoch.into(),
                last_sequence: stored
                    .row
                    .batches
                    .last()
                    .map_or(-1, |last| (last.next_sequence() - 1) & i32::MAX),
                last_timestamp: stored.commit_time.0 as i64 / 1000,
                coordinator_epoch: -1,
                current_txn_start_offset: start
                    .map_or(-1, |offset| offsets.record(Offset(*offset))),
            })
        });
    producers.collect()
}
