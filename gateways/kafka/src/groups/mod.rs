//! Consumer groups: the requests of the classic protocol. Member metadata and assignments are opaque, so
//! Kafka Connect's protocol works too. [`consumer`] has the protocol of KIP-848.

mod admin;
mod committed;
mod configs;
mod consumer;
mod coordinator;
mod membership;
mod offset_fetch;
mod offsets;
mod protocols;
#[cfg(test)]
mod tests;

use core::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot::Receiver;
use kafka_protocol::messages::find_coordinator_response::Coordinator as Found;
use kafka_protocol::messages::leave_group_request::MemberIdentity;
use kafka_protocol::messages::leave_group_response::MemberResponse;
use kafka_protocol::messages::{
    FindCoordinatorRequest, FindCoordinatorResponse, HeartbeatRequest, HeartbeatResponse,
    JoinGroupRequest, JoinGroupResponse, LeaveGroupRequest, LeaveGroupResponse, SyncGroupRequest,
    SyncGroupResponse,
};
use kafka_protocol::protocol::StrBytes;

pub(crate) use self::committed::ResumePoint;
pub(crate) use self::configs::validate_config;
pub(crate) use self::consumer::LastMatch;
pub(crate) use self::coordinator::Coordinator;
use self::membership::{Identity, Join, Outcome};
pub(crate) use self::offsets::{authorize_transactional, keep_group};
use crate::authorize::{Guard, Permission};
use crate::delayed::OffsetCommits;
use crate::error::{Close, Kafka, Result, fail, group_status};
use crate::state::rows::MemberRow;
use crate::wire::{Request, string};
use crate::{Gateway, message};

const NAME_BYTES_MAX: usize = 1024;
/// Of the client id or instance id that a member id starts with.
const ID_PREFIX_BYTES_MAX: usize = 255;
const PROTOCOLS_MAX: usize = 64;
const SESSION_TIMEOUT_MAX: Duration = Duration::from_mins(30);
const GROUP_KEY: i8 = 0;
const TRANSACTION_KEY: i8 = 1;

impl Gateway {
    pub(crate) async fn find_coordinator(
        &self,
        request: FindCoordinatorRequest,
        version: i16,
        guard: &Guard,
    ) -> Result<FindCoordinatorResponse, Close> {
        let refreshed = match request.key_type {
            GROUP_KEY | TRANSACTION_KEY => self.refresh_brokers().await,
            _ => fail(Kafka::InvalidRequest, "only groups and transactions have coordinators"),
        };
        let brokers = self.brokers();
        let find = |key: StrBytes| {
            let needed = match request.key_type {
                TRANSACTION_KEY => Permission::DescribeTransactionalId(&key),
                _ => Permission::DescribeGroup(&key),
            };
            let error_code = guard.denial(needed).unwrap_or(group_status(&refreshed));
            if error_code != 0 {
                let error_message = refreshed.clone().err().and_then(|failure| failure.message);
                return message!(Found {
                    key,
                    error_code,
                    error_message,
                    node_id: (-1).into(),
                    port: -1
                });
            }
            let id = brokers.coordinator(&key);
            let (host, port) = (string(&brokers.0[&id].host), brokers.0[&id].port.into());
            message!(Found { key, node_id: id.into(), host, port })
        };
        if version >= 4 {
            return Ok(message!(FindCoordinatorResponse {
                coordinators: request.coordinator_keys.into_iter().map(find).collect()
            }));
        }
        let Found { error_code, error_message, node_id, host, port, .. } = find(request.key);
        Ok(message!(FindCoordinatorResponse { error_code, error_message, node_id, host, port }))
    }

    pub(crate) async fn join_group(
        &self,
        request: JoinGroupRequest,
        frame: &Request,
        host: &str,
    ) -> JoinGroupResponse {
        let prefix = request.group_instance_id.as_ref().unwrap_or(&frame.client_id);
        let prefix = &prefix[..prefix.floor_char_boundary(ID_PREFIX_BYTES_MAX)];
        let new_id =
            format!("{prefix}-{:016x}{:016x}", self.runtime.random(), self.runtime.random());
        let joined = async {
            check_name(&request.group_id)?;
            let join = Join {
                member_id: request.member_id.to_string(),
                new_id: new_id.clone(),
                requires_id: frame.version >= 4,
                can_skip_assignment: frame.version >= 9,
                protocol_type: request.protocol_type.to_string(),
                member: self.new_member(&request, &frame.client_id, host)?,
                initial_delay: self.config.initial_rebalance_delay,
            };
            response(self.with_group(&request.group_id, |group, cx| group.join(cx, join)).await)
                .await
        };
        joined.await.unwrap_or_else(|failure| {
            let member_id = if failure.error == Kafka::MemberIdRequired {
                new_id.into()
            } else {
                request.member_id
            };
            message!(JoinGroupResponse { error_code: failure.group_code(), member_id })
        })
    }

    pub(crate) async fn sync_group(&self, request: SyncGroupRequest) -> SyncGroupResponse {
        let identity = identity(&request.member_id, &request.group_instance_id);
        let assignments = request
            .assignments
            .iter()
            .map(|of| (of.member_id.as_str(), &of.assignment[..]))
            .collect();
        let (mut protocol_type, mut protocol_name) = (None, None);
        let synced = self.with_group(&request.group_id, |group, cx| {
            (protocol_type, protocol_name) = group
                .protocol_of(identity, request.generation_id)
                .map(|(kind, name)| (string(kind), string(name)))
                .unzip();
            let differs = |given: &Option<StrBytes>, own: &Option<StrBytes>| {
                given.is_some() && own.is_some() && given != own
            };
            if differs(&request.protocol_type, &protocol_type)
                || differs(&request.protocol_name, &protocol_name)
            {
                return Err(Kafka::InconsistentGroupProtocol);
            }
            group.sync(cx.now, identity, request.generation_id, &assignments)
        });
        let result = response(synced.await).await;
        message!(SyncGroupResponse {
            error_code: group_status(&result),
            protocol_type: protocol_type.filter(|_| result.is_ok()),
            protocol_name: protocol_name.filter(|_| result.is_ok()),
            assignment: result.unwrap_or_default()
        })
    }

    pub(crate) async fn heartbeat(
        &self,
        request: HeartbeatRequest,
        commits: &OffsetCommits,
    ) -> HeartbeatResponse {
        let identity = identity(&request.member_id, &request.group_instance_id);
        let result = self.with_group(&request.group_id, |group, cx| {
            group.heartbeat(cx, identity, request.generation_id)
        });
        let error_code = group_status(&result.await);
        commits.note_membership(&request.group_id, error_code);
        message!(HeartbeatResponse { error_code })
    }

    pub(crate) async fn leave_group(
        &self,
        mut request: LeaveGroupRequest,
        version: i16,
    ) -> LeaveGroupResponse {
        if version < 3 {
            request.members.push(message!(MemberIdentity { member_id: request.member_id }));
        }
        let left = self.with_group(&request.group_id, |group, cx| {
            let leave = |MemberIdentity { member_id, group_instance_id, .. }| {
                let outcome = group.leave(cx, identity(&member_id, &group_instance_id));
                let error_code = outcome.err().map_or(0, |error| error.code());
                message!(MemberResponse { member_id, group_instance_id, error_code })
            };
            let members = Vec::from_iter(request.members.into_iter().map(leave));
            group.tick(cx);
            Ok(members)
        });
        match left.await {
            Ok(members) if version < 3 => {
                message!(LeaveGroupResponse { error_code: members[0].error_code })
            }
            Ok(members) => message!(LeaveGroupResponse { members }),
            Err(failure) => message!(LeaveGroupResponse { error_code: failure.group_code() }),
        }
    }

    fn new_member(
        &self,
        request: &JoinGroupRequest,
        client_id: &str,
        host: &str,
    ) -> Outcome<MemberRow> {
        let session_timeout_ms = request.session_timeout_ms as u32;
        let allowed = self.config.session_timeout_min..=SESSION_TIMEOUT_MAX;
        if !allowed.contains(&Duration::from_millis(session_timeout_ms.into())) {
            return Err(Kafka::InvalidSessionTimeout);
        }
        if request.protocols.len() > PROTOCOLS_MAX {
            return Err(Kafka::InconsistentGroupProtocol);
        }
        let protocols = request
            .protocols
            .iter()
            .map(|of| (of.name.to_string(), Bytes::copy_from_slice(&of.metadata)));
        Ok(MemberRow {
            instance_id: request.group_instance_id.as_deref().map(str::to_owned),
            client_id: client_id.to_owned(),
            client_host: format!("/{host}"),
            session_timeout_ms,
            rebalance_timeout_ms: request
                .rebalance_timeout_ms
                .try_into()
                .unwrap_or(session_timeout_ms),
            protocols: protocols.collect(),
            assignment: Bytes::new(),
        })
    }
}

/// A group that is unloaded drops its waiting members.
async fn response<T>(waiting: Result<Receiver<Outcome<T>>>) -> Result<T> {
    Ok(waiting?.await.unwrap_or(Err(Kafka::NotCoordinator))?)
}

fn identity<'a>(member_id: &'a str, instance_id: &'a Option<StrBytes>) -> Identity<'a> {
    Identity { member_id, instance_id: instance_id.as_deref() }
}

fn check_name(group: &str) -> Outcome<()> {
    if (1..=NAME_BYTES_MAX).contains(&group.len()) { Ok(()) } else { Err(Kafka::InvalidGroupId) }
}
