//! A client's connection to a gateway: ordered frames with delays and resets.
//!
//! The gateway still handles the frames of a connection that its client has abandoned.

use core::fmt::Debug;
use core::time::Duration;
use std::rc::Rc;

use bytes::{Buf, Bytes, BytesMut};
use common::NodeId;
use futures_channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use futures_util::{FutureExt, StreamExt};
use kafka::wire::APIS;
use kafka::{Close, Connection, Runtime, message};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::{ApiKey, OffsetCommitResponse, RequestHeader, ResponseHeader};
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, Request};

use super::Workload;

/// Java clients retry these requests only if the connection closes: they report any error code.
const CLOSED_IN_OUTAGE: [ApiKey; 6] = [
    ApiKey::Metadata,
    ApiKey::DescribeTopicPartitions,
    ApiKey::DescribeCluster,
    ApiKey::DescribeLogDirs,
    ApiKey::DescribeConfigs,
    ApiKey::IncrementalAlterConfigs,
];

/// Holds at most a producer's window of frames. `None` from a method means that it must be replaced.
pub(super) struct Link {
    workload: Rc<Workload>,
    node: NodeId,
    requests: UnboundedSender<Bytes>,
    responses: UnboundedReceiver<Bytes>,
    versions: Vec<i16>,
    pinned_version: Option<i16>,
    received_count: usize,
}

impl Workload {
    pub(super) fn connect(self: &Rc<Self>) -> Link {
        self.connect_to(self.pick(&self.nodes))
    }

    pub(super) fn connect_to(self: &Rc<Self>, node: NodeId) -> Link {
        let ((requests, incoming), (outgoing, responses)) = (unbounded(), unbounded());
        if let Some((executor, gateway)) = self.gateways.borrow().get(&node) {
            let connection =
                Connection::new(gateway.upgrade().expect("its tasks hold it"), "client".to_owned());
            executor.spawn(Box::pin(
                self.clone().serve(executor.clone(), connection, incoming, outgoing).map(drop),
            ));
        }
        Link {
            workload: self.clone(),
            node,
            requests,
            responses,
            versions: Vec::new(),
            pinned_version: None,
            received_count: 0,
        }
    }

    async fn serve(
        self: Rc<Self>,
        runtime: Rc<dyn Runtime>,
        mut connection: Connection,
        mut incoming: UnboundedReceiver<Bytes>,
        outgoing: UnboundedSender<Bytes>,
    ) -> Option<()> {
        let (mut frames, mut was_refused) = (Vec::new(), false);
        loop {
            if frames.is_empty() {
                frames.push(incoming.next().await?);
                runtime
                    .sleep(if self.fault(40) { self.ticks(30) } else { self.ticks(1) / 50 })
                    .await;
            }
            frames.extend(core::iter::from_fn(|| incoming.next().now_or_never()?));
            let reset_after = if self.fault(30) { self.ticks(2) } else { Duration::from_hours(1) };
            let mut handled = match runtime.timeout(reset_after, connection.handle(&frames)).await?
            {
                Ok(handled) => handled,
                Err(Close(why)) => {
                    let is_expected = is_expected_close(&frames[0], &why);
                    let follows_refusal = was_refused && why.starts_with("OffsetCommit: ");
                    require!(self, "K7.closed", is_expected || follows_refusal, "{why}");
                    return None;
                }
            };
            was_refused = is_refused_offset_commit(&frames[0], handled.responses.clone());
            frames.drain(..handled.frame_count);
            while let Ok(length) = handled.responses.try_get_u32() {
                let _abandoned =
                    outgoing.unbounded_send(handled.responses.split_to(length as usize));
            }
        }
    }
}

fn is_expected_close(mut request: &[u8], why: &str) -> bool {
    let has_no_retry_code = CLOSED_IN_OUTAGE.map(|key| key as i16).contains(&request.get_i16());
    why.starts_with("Produce with acks=0")
        || (has_no_retry_code && why.starts_with("the cluster is unavailable: "))
}

/// Whether the gateway has told the client to send an offset commit again.
fn is_refused_offset_commit(mut request: &[u8], mut response: Bytes) -> bool {
    let (key, version) = (request.get_i16(), request.get_i16());
    if key != ApiKey::OffsetCommit as i16 {
        return false;
    }
    let _length = response.get_u32();
    let header_version = OffsetCommitResponse::header_version(version);
    ResponseHeader::decode(&mut response, header_version).expect("a valid header");
    let response = OffsetCommitResponse::decode(&mut response, version).expect("a valid response");
    let mut partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
    partitions.any(|of| of.error_code == ResponseError::CoordinatorLoadInProgress.code())
}

/// Later versions have topic ids, batches of groups or transactions version 2, and are sent only on request.
const fn usual_version_max(key: ApiKey) -> i16 {
    match key {
        ApiKey::Produce => 11,
        ApiKey::Fetch => 12,
        ApiKey::OffsetFetch => 7,
        ApiKey::DeleteTopics => 5,
        ApiKey::EndTxn | ApiKey::TxnOffsetCommit => 4,
        ApiKey::FindCoordinator => 3,
        _ => i16::MAX,
    }
}

impl Link {
    pub(super) fn at_version(self, version: impl Into<Option<i16>>) -> Self {
        Self { pinned_version: version.into(), ..self }
    }

    pub(super) async fn call<R: Request<Response: Debug> + Debug>(
        &mut self,
        request: R,
    ) -> Option<R::Response> {
        self.send(&request);
        self.receive::<R>().await
    }

    /// Uses a random version among those that can express the request.
    pub(super) fn send<R: Request + Debug>(&mut self, request: &R) {
        let api = APIS.iter().find(|api| api.key as i16 == R::KEY).expect("a supported request");
        let versions =
            api.versions.clone().filter(|version| request.compute_size(*version).is_ok());
        let versions =
            Vec::from_iter(versions.filter(|version| *version <= usual_version_max(api.key)));
        let version = self.pinned_version.unwrap_or_else(|| self.workload.pick(&versions));
        let correlation_id = self.versions.len() as i32;
        let header = message!(RequestHeader {
            request_api_key: R::KEY,
            request_api_version: version,
            correlation_id
        });
        let mut frame = BytesMut::new();
        header.encode(&mut frame, R::header_version(version)).expect("a valid header");
        request.encode(&mut frame, version).expect("a valid request");
        self.workload.trace(|| format!("{} <- v{version} {request:?}", self.node));
        self.versions.push(version);
        let _closed = self.requests.unbounded_send(frame.freeze());
    }

    pub(super) async fn receive<R: Request<Response: Debug>>(&mut self) -> Option<R::Response> {
        let workload = &self.workload;
        let limit = if workload.fault(12) { workload.ticks(2) } else { workload.timeout() * 2 };
        let runtime: &dyn Runtime = &workload.executor;
        let mut frame = runtime.timeout(limit, self.responses.next()).await??;
        let version = self.versions[self.received_count];
        let header = ResponseHeader::decode(&mut frame, R::Response::header_version(version));
        assert_eq!(header.expect("a valid header").correlation_id, self.received_count as i32);
        self.received_count += 1;
        let response = R::Response::decode(&mut frame, version).expect("a valid response");
        workload.trace(|| format!("{} -> {response:?}", self.node));
        Some(response)
    }
}
