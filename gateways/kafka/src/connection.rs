//! One client connection: requests are handled in order, one at a time, as in Kafka.

use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use common::Version;
use futures_util::future::LocalBoxFuture;
use kafka_protocol::messages::{
    ApiKey, FetchRequest, FetchResponse, SaslAuthenticateResponse, SaslHandshakeResponse,
};

use crate::authorize::{Authorizer, Guard};
use crate::budget::Reservation;
use crate::cluster::refusals;
use crate::delayed::{OffsetCommits, SentAfter, is_coordinator_request};
use crate::error::{Close, Kafka};
use crate::topics::TOPIC_ID_VERSION;
use crate::wire::{ELEMENTS_MAX, Request};
use crate::{Gateway, Software, fetch, groups, message, produce};

/// How long ApiVersions waits for a new gateway to learn of the other brokers.
const FIRST_LOAD_TICKS: u32 = 10;

/// An authenticated client.
pub struct Connection {
    gateway: Rc<Gateway>,
    fetcher: fetch::Fetcher,
    fetch_session: Option<fetch::Session>,
    client_host: String,
    software: Software,
    producer: produce::Progress,
    sent: SentAfter,
    offset_commits: OffsetCommits,
    last_match: groups::LastMatch,
    guard: Guard,
}

/// The result of [`Connection::handle`]. Keep it until it is sent: it counts against the limit for fetches.
#[derive(Debug)]
pub struct Handled {
    /// How many frames were handled; at least one.
    pub frame_count: usize,
    /// Their responses, each with its length prefix. A Produce request with `acks=0` has none.
    pub responses: Bytes,
    _reservation: Reservation,
}

impl Connection {
    /// `client_host` is shown in group descriptions.
    #[must_use]
    pub fn new(gateway: Rc<Gateway>, client_host: String) -> Self {
        Self {
            fetcher: fetch::Fetcher::new(gateway.runtime.random()),
            fetch_session: None,
            sent: gateway.sent_after_now(),
            offset_commits: OffsetCommits::new(gateway.sent_after_now()),
            gateway,
            client_host,
            software: Software::Other,
            producer: produce::Progress::default(),
            last_match: groups::LastMatch::default(),
            guard: Guard::default(),
        }
    }

    /// Passes on what the client said of itself before it authenticated.
    pub const fn set_software(&mut self, software: Software) {
        self.software = software;
    }

    /// From now on, refuses what `authorizer` does not allow.
    pub fn restrict(&mut self, authorizer: Box<dyn Authorizer>) {
        self.guard = Guard::new(authorizer);
    }

    /// Handles the first of the waiting `frames`, given without length prefixes. Consecutive Produce requests
    /// are handled together. After dropping this future, pass only requests that expect no response.
    ///
    /// # Errors
    /// If the connection must be closed.
    pub async fn handle(&mut self, frames: &[Bytes]) -> Result<Handled, Close> {
        if self.offset_commits.is_refused.get() {
            return Err(Close(
                "OffsetCommit: it may have been delayed past a reconnect".to_owned(),
            ));
        }
        let (first, others) = frames.split_first().expect("the caller has a frame");
        let (request, mut out, mut frame_count) =
            (Request::parse(first.clone())?, BytesMut::new(), 1);
        if request.key == ApiKey::ApiVersions {
            self.software = Software::of(&request);
        }
        self.offset_commits.is_admin |=
            self.software == Software::Librdkafka && !is_coordinator_request(request.key);
        if request.key == ApiKey::Produce {
            let mut element_count = request.element_count;
            let mut requests = vec![(request.decode()?, request)];
            requests.extend(others.iter().map_while(|frame| {
                let next = Request::parse(frame.clone()).ok()?;
                element_count += next.element_count;
                (next.key == ApiKey::Produce && element_count <= ELEMENTS_MAX).then_some(())?;
                Some((next.decode().ok()?, next))
            }));
            frame_count = requests.len();
            let throttle_ms =
                self.guard.throttle_time_ms(frames[..frame_count].iter().map(Bytes::len).sum(), 0);
            self.gateway
                .produce(&mut self.producer, &self.guard, requests, throttle_ms, &mut out)
                .await?;
        } else if request.key == ApiKey::Fetch {
            Box::pin(self.fetch(request, &mut out)).await?;
        } else {
            let key = request.key;
            self.dispatch_boxed(request, &mut out).await?;
            self.note_response(key);
        }
        let _reservation = self.gateway.fetch_budget.reserve(out.len());
        Ok(Handled { frame_count, responses: out.freeze(), _reservation })
    }

    async fn fetch(&mut self, request: Request, out: &mut BytesMut) -> Result<(), Close> {
        let (gateway, mut body) = (&self.gateway, request.decode::<FetchRequest>()?);
        if let Err(error) = gateway.expand_session(&mut self.fetch_session, &mut body) {
            return request.respond(out, &message!(FetchResponse { error_code: error.code() }));
        }
        if request.version >= TOPIC_ID_VERSION {
            gateway
                .resolve_topic_ids(body.topics.iter_mut().map(|of| (of.topic_id, &mut of.topic)))
                .await;
        }
        body.max_bytes = body.max_bytes.min(self.guard.fetch_bytes_max());
        let handle = |body| gateway.fetch(body, request.version, &self.fetcher);
        let mut response = self.guard.handle(body, handle).await;
        if let Some(session) = &mut self.fetch_session {
            session.reduce(&mut response);
        }
        let partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
        let bytes = partitions.flat_map(|of| &of.records).map(Bytes::len).sum();
        response.throttle_time_ms = self.guard.throttle_time_ms(0, bytes);
        request.respond(out, &response)
    }

    /// Moves the bounds for [delayed requests](crate::delayed) past a response that clients wait for.
    fn note_response(&mut self, key: ApiKey) {
        let (now, commits) = (self.gateway.sent_after_now(), &mut self.offset_commits);
        match key {
            ApiKey::InitProducerId
            | ApiKey::AddPartitionsToTxn
            | ApiKey::AddOffsetsToTxn
            | ApiKey::TxnOffsetCommit
            | ApiKey::EndTxn => self.sent = now,
            ApiKey::SyncGroup => {
                commits.sent = now;
                commits.removed_from.set(None);
            }
            ApiKey::OffsetFetch if !commits.has_begun => commits.sent = now,
            ApiKey::OffsetCommit => commits.has_begun = true,
            _ => {}
        }
    }

    /// Erases the future's type, so that only this crate compiles the handlers.
    fn dispatch_boxed<'a>(
        &'a self,
        request: Request,
        out: &'a mut BytesMut,
    ) -> LocalBoxFuture<'a, Result<(), Close>> {
        Box::pin(self.dispatch(request, out))
    }

    async fn dispatch(&self, request: Request, out: &mut BytesMut) -> Result<(), Close> {
        let (gateway, version) = (&self.gateway, request.version);
        macro_rules! answer {
            ($handler:ident $(, $argument:expr)*) => {
                {
                    let handle = |body| gateway.$handler(body $(, $argument)*);
                    request.respond(out, &self.guard.handle(request.decode()?, handle).await)
                }
            };
        }
        // For the handlers that ask the guard themselves, and may close the connection.
        macro_rules! answer_guarded {
            ($handler:ident $(, $argument:expr)*) => {
                {
                    let response = gateway.$handler(request.decode()? $(, $argument)*, &self.guard).await?;
                    request.respond(out, &response)
                }
            };
        }
        if matches!(
            request.key,
            ApiKey::DescribeConfigs | ApiKey::AlterConfigs | ApiKey::IncrementalAlterConfigs
        ) {
            gateway.store.refresh().await.map_err(Close::outage)?;
        }
        let error_code = Kafka::IllegalSaslState.code();
        match request.key {
            ApiKey::ApiVersions => {
                let loaded = gateway.store.reach(Version::ZERO.plus(1));
                gateway.runtime.timeout(gateway.config.tick * FIRST_LOAD_TICKS, loaded).await;
                request.respond_with_features(out, gateway.is_cluster_upgraded())
            }
            ApiKey::SaslHandshake => {
                request.respond(out, &message!(SaslHandshakeResponse { error_code }))
            }
            ApiKey::SaslAuthenticate => {
                request.respond(out, &message!(SaslAuthenticateResponse { error_code }))
            }
            ApiKey::Metadata => answer_guarded!(metadata, version, self.software),
            ApiKey::DescribeTopicPartitions => answer_guarded!(describe_topic_partitions),
            ApiKey::DescribeCluster => answer_guarded!(describe_cluster),
            ApiKey::DescribeLogDirs => answer_guarded!(describe_log_dirs),
            ApiKey::ListConfigResources => answer_guarded!(list_config_resources, version),
            ApiKey::ElectLeaders => answer_guarded!(elect_leaders),
            ApiKey::DescribeAcls => {
                request.respond(out, &self.guard.describe_acls(&request.decode()?))
            }
            ApiKey::DescribeClientQuotas => {
                request.respond(out, &self.guard.describe_client_quotas(&request.decode()?))
            }
            ApiKey::CreateAcls => request.respond(out, &refusals::create_acls(&request.decode()?)),
            ApiKey::DeleteAcls => request.respond(out, &refusals::delete_acls(&request.decode()?)),
            ApiKey::AlterClientQuotas => {
                request.respond(out, &refusals::alter_client_quotas(request.decode()?))
            }
            ApiKey::AlterPartitionReassignments => {
                request.respond(out, &refusals::alter_reassignments(request.decode()?))
            }
            ApiKey::ListPartitionReassignments => {
                request.respond(out, &refusals::list_reassignments())
            }
            ApiKey::OffsetForLeaderEpoch => answer!(offset_for_leader_epoch),
            ApiKey::ConsumerGroupHeartbeat => answer!(
                consumer_group_heartbeat,
                &request,
                &self.client_host,
                (&self.guard, &self.last_match)
            ),
            ApiKey::ConsumerGroupDescribe => answer_guarded!(consumer_group_describe),
            ApiKey::InitProducerId => answer!(init_producer_id, version, self.sent),
            ApiKey::AddPartitionsToTxn => answer!(add_partitions_to_txn, version, self.sent),
            ApiKey::AddOffsetsToTxn => answer!(add_offsets_to_txn, version, self.sent),
            ApiKey::TxnOffsetCommit => answer!(txn_offset_commit, version, self.sent),
            ApiKey::EndTxn => answer!(end_txn, version, self.sent),
            ApiKey::ListTransactions => answer!(list_transactions),
            ApiKey::DescribeTransactions => answer!(describe_transactions),
            ApiKey::DescribeProducers => answer!(describe_producers),
            ApiKey::ListOffsets => answer!(list_offsets, version),
            ApiKey::DeleteRecords => answer!(delete_records),
            ApiKey::CreateTopics => answer!(create_topics),
            ApiKey::CreatePartitions => answer!(create_partitions),
            ApiKey::DeleteTopics => {
                request.respond(out, &gateway.delete_topics(request.decode()?, &self.guard).await)
            }
            ApiKey::DescribeConfigs => answer!(describe_configs),
            ApiKey::AlterConfigs => answer!(alter_configs),
            ApiKey::IncrementalAlterConfigs => answer!(incremental_alter_configs),
            ApiKey::FindCoordinator => answer_guarded!(find_coordinator, version),
            ApiKey::JoinGroup => answer!(join_group, &request, &self.client_host),
            ApiKey::SyncGroup => answer!(sync_group),
            ApiKey::Heartbeat => answer!(heartbeat, &self.offset_commits),
            ApiKey::LeaveGroup => answer!(leave_group, version),
            ApiKey::OffsetCommit => answer!(offset_commit, version, &self.offset_commits),
            ApiKey::OffsetFetch => answer_guarded!(offset_fetch, version),
            ApiKey::OffsetDelete => answer!(offset_delete),
            ApiKey::ListGroups => answer!(list_groups),
            ApiKey::DescribeGroups => answer!(describe_groups, version, &self.guard),
            ApiKey::DeleteGroups => answer!(delete_groups),
            other => unreachable!("{other:?} is listed in APIS and has no handler"),
        }
    }
}
