//! The consumer protocol of KIP-848: the coordinator assigns the partitions, and members learn of theirs
//! through ConsumerGroupHeartbeat.

mod assignors;
mod classic;
mod describe;
pub(super) mod embedded;
mod group;
mod rows;
#[cfg(test)]
mod tests;

use core::cell::RefCell;
use std::collections::BTreeSet;

use common::{StreamId, Time};
use kafka_protocol::messages::consumer_group_heartbeat_response::{Assignment, TopicPartitions};
use kafka_protocol::messages::{ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse};

use self::assignors::Assignor;
use self::group::AWAY_EPOCH;
pub(super) use self::group::{ConsumerGroup, Context, Heartbeat, Reply};
use super::{NAME_BYTES_MAX, identity};
use crate::authorize::Guard;
use crate::error::{Kafka, Result, fail};
use crate::state::rows::{ConsumerRow, Partition};
use crate::wire::Request;
use crate::{Gateway, message};

pub(super) const PROTOCOL_TYPE: &str = "consumer";
/// The heartbeat interval of a member that waits for partitions.
const RECONCILING_TICKS: u32 = 5;
/// Without new topics, a regular expression is matched again after this long, as permissions may change.
const MATCHES_TICKS: u32 = 300;
const UNCONVERTIBLE: &str =
    "the classic group has members that are not consumers, or whose assignor sends user data";

/// The member whose regular expression a connection last matched, the next stream id then, and the time.
#[derive(Default)]
pub(crate) struct LastMatch(RefCell<Option<(MemberKey, StreamCounts, Time)>>);

/// Every creation and deletion changes them.
type StreamCounts = (usize, usize);

type MemberKey = (String, String);

impl Gateway {
    pub(crate) async fn consumer_group_heartbeat(
        &self,
        mut request: ConsumerGroupHeartbeatRequest,
        frame: &Request,
        host: &str,
        (guard, last): (&Guard, &LastMatch),
    ) -> ConsumerGroupHeartbeatResponse {
        if frame.version == 0 && request.member_epoch == 0 && request.member_id.is_empty() {
            request.member_id =
                format!("{:016x}{:016x}", self.runtime.random(), self.runtime.random()).into();
        }
        let reply = async {
            validate(&request)?;
            if request.member_epoch == 0 || request.subscribed_topic_names.is_some() {
                self.store.refresh().await?;
            }
            if request.member_epoch == 0 && !self.is_cluster_upgraded() {
                return fail(
                    Kafka::CoordinatorLoadInProgress,
                    "a broker runs a release without the consumer protocol",
                );
            }
            let matches = match self.pattern_to_match(&request, last).as_deref() {
                None => None,
                Some("") => Some(BTreeSet::new()),
                Some(pattern) => Some(self.match_topics(pattern, guard).await?),
            };
            let [_, (_, session_timeout, _)] = self.group_configs(&request.group_id);
            let update = |member: &mut ConsumerRow| {
                apply(&request, member);
                matches.iter().for_each(|matches| member.subscription.matches.clone_from(matches));
                (member.client.client_id, member.client.client_host) =
                    (frame.client_id.to_string(), format!("/{host}"));
                member.client.session_timeout_ms = session_timeout.as_millis() as u32;
            };
            let heartbeat = Heartbeat {
                sender: identity(&request.member_id, &request.instance_id),
                epoch: request.member_epoch,
                owned: self.owned_partitions(&request),
                update: &update,
            };
            self.with_group(&request.group_id, |group, cx| group.consumer_heartbeat(cx, heartbeat))
                .await
        };
        match reply.await {
            Ok(reply) => self.heartbeat_response(request, &reply),
            Err(failure) => {
                last.0.take();
                let hint = (failure.error == Kafka::GroupIdNotFound).then(|| UNCONVERTIBLE.into());
                message!(ConsumerGroupHeartbeatResponse {
                    error_code: failure.group_code(),
                    error_message: failure.message.or(hint)
                })
            }
        }
    }

    fn heartbeat_response(
        &self,
        request: ConsumerGroupHeartbeatRequest,
        reply: &Reply,
    ) -> ConsumerGroupHeartbeatResponse {
        let mut response = message!(ConsumerGroupHeartbeatResponse {
            member_id: Some(request.member_id),
            member_epoch: reply.epoch
        });
        if reply.epoch < 0 {
            return response;
        }
        let [(_, mut interval, _), _] = self.group_configs(&request.group_id);
        if !reply.is_reconciled {
            interval = interval.min(self.config.tick * RECONCILING_TICKS);
        }
        response.heartbeat_interval_ms = interval.as_millis() as i32;
        // Clients send all fields after an error.
        if reply.is_news
            || (request.rebalance_timeout_ms >= 0 && request.topic_partitions.is_some())
        {
            let topics = reply.assigned.chunk_by(|a, b| a.0 == b.0).map(|same| {
                message!(TopicPartitions {
                    topic_id: self.topic_id(StreamId(same[0].0)),
                    partitions: same.iter().map(|of| of.1).collect()
                })
            });
            response.assignment = Some(message!(Assignment { topic_partitions: topics.collect() }));
        }
        response
    }

    fn owned_partitions(
        &self,
        request: &ConsumerGroupHeartbeatRequest,
    ) -> Option<BTreeSet<Partition>> {
        let topics = request
            .topic_partitions
            .as_ref()?
            .iter()
            .filter_map(|of| Some((self.topic_stream(of.topic_id)?, &of.partitions)));
        Some(
            topics
                .flat_map(|(topic, indexes)| indexes.iter().map(move |index| (topic.0, *index)))
                .collect(),
        )
    }

    /// The member's regular expression, unless its stored matches are current.
    fn pattern_to_match(
        &self,
        request: &ConsumerGroupHeartbeatRequest,
        last: &LastMatch,
    ) -> Option<String> {
        let (state, now) = (self.store.state(), self.runtime.now());
        let (member, stream_counts) =
            ((request.group_id.to_string(), request.member_id.to_string()), state.catalog.counts());
        let is_current = last.0.borrow().as_ref().is_some_and(|last| {
            (&last.0, last.1) == (&member, stream_counts)
                && now.since(last.2) < self.config.tick * MATCHES_TICKS
        });
        let stored = state
            .consumers
            .get(&member)
            .filter(|_| !is_current && request.member_epoch > 0)
            .map(|of| of.row.subscription.regex.as_str());
        let pattern = request.subscribed_topic_regex.as_deref().or(stored)?;
        last.0.replace(Some((member, stream_counts, now)));
        Some(pattern.to_owned())
    }

    async fn match_topics(&self, pattern: &str, guard: &Guard) -> Result<BTreeSet<String>> {
        let mut names =
            Vec::from_iter(self.store.state().all_topics().map(|(name, _)| name.to_owned()));
        names.retain(|name| guard.shows_topic(name));
        Ok(self.matching(pattern, names, String::as_str).await?.into_iter().collect())
    }
}

fn validate(request: &ConsumerGroupHeartbeatRequest) -> Result<()> {
    let mut ids = [&*request.group_id, &request.member_id].into_iter().chain(&request.instance_id);
    let is_subscribed =
        request.subscribed_topic_names.is_some() || request.subscribed_topic_regex.is_some();
    let owns_nothing = request.topic_partitions.as_ref().is_some_and(Vec::is_empty);
    let problem = match request.member_epoch {
        _ if ids.any(|id| !(1..=NAME_BYTES_MAX).contains(&id.len())) => {
            &format!("an id needs 1 to {NAME_BYTES_MAX} bytes")
        }
        0 if !is_subscribed || !owns_nothing || request.rebalance_timeout_ms < 0 => {
            "a joining member needs a subscription, a rebalance timeout and no partitions"
        }
        AWAY_EPOCH if request.instance_id.is_none() => "only a static member can leave for a while",
        ..AWAY_EPOCH => "the member epoch is invalid",
        _ => match request
            .server_assignor
            .as_deref()
            .filter(|name| Assignor::from_name(name).is_none())
        {
            Some(name) => {
                return fail(
                    Kafka::UnsupportedAssignor,
                    format!("the assignor {name:?} is neither uniform nor range"),
                );
            }
            None => return Ok(()),
        },
    };
    fail(Kafka::InvalidRequest, problem)
}

/// A null field is unchanged, except in a join.
fn apply(request: &ConsumerGroupHeartbeatRequest, member: &mut ConsumerRow) {
    let ConsumerRow { client, rack, subscription, .. } = member;
    if request.member_epoch == 0 {
        (*client, *rack, *subscription) = Default::default();
    }
    for (given, stored) in [
        (&request.instance_id, &mut client.instance_id),
        (&request.rack_id, rack),
        (&request.server_assignor, &mut subscription.assignor),
    ] {
        *stored = given.as_deref().map(str::to_owned).or(stored.take());
    }
    client.rebalance_timeout_ms =
        request.rebalance_timeout_ms.try_into().unwrap_or(client.rebalance_timeout_ms);
    if let Some(names) = &request.subscribed_topic_names {
        subscription.names = names.iter().map(|name| name.to_string()).collect();
    }
    if let Some(regex) = &request.subscribed_topic_regex {
        subscription.regex = regex.to_string();
    }
}
