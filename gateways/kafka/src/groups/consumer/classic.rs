//! Classic members in a consumer group. JoinGroup reconciles the member, SyncGroup returns its partitions,
//! and Heartbeat asks it to join when there is more to do. Its generation is its member epoch.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use common::Time;
use kafka_protocol::messages::JoinGroupResponse;

use super::embedded::{self, Named};
use super::{ConsumerGroup, Context, PROTOCOL_TYPE};
use crate::error::Kafka;
use crate::groups::membership::{Identity, Join, Outcome};
use crate::message;
use crate::state::rows::{
    AssignedAt, ConsumerGroupRow, ConsumerRow, GroupRow, MemberRow, Partition, Subscription,
};
use crate::wire::string;

impl ConsumerGroup {
    /// `None` if the members are not plain consumers.
    pub(in crate::groups) fn from_classic(cx: &Context<'_>, row: &GroupRow) -> Option<Self> {
        let (epoch, mut members) = (row.generation, BTreeMap::new());
        let now = |partition: &Partition| (*partition, AssignedAt { epoch, version: 0 });
        for (id, classic) in &row.members {
            let mut client = classic.clone();
            // A SyncGroup that is under way names the elected protocol.
            client.protocols.sort_by_key(|(name, _)| *name != row.protocol);
            let (subscription, owned) = parse(cx, &row.protocol_type, &client)?;
            let target =
                resolve(cx, embedded::assignment(&core::mem::take(&mut client.assignment))?);
            // A cooperative member may still be giving up what it owned at its last join.
            let (assigned, revoking) =
                (target.iter().map(now).collect(), owned.difference(&target).map(now).collect());
            let member = ConsumerRow {
                client,
                rack: None,
                subscription,
                epoch,
                previous_epoch: epoch,
                target,
                assigned,
                revoking,
            };
            members.insert(id.clone(), member);
        }
        let mut group = Self::restore(epoch, ConsumerGroupRow::default(), members, cx.now);
        group.rebalance(cx);
        Some(group)
    }

    /// `None` unless all members are classic and have the same generation.
    pub(in crate::groups) fn to_classic(&self) -> Option<GroupRow> {
        let is_ready =
            self.members.values().all(|of| of.is_classic() && of.is_reconciled(self.epoch));
        let members = self.members.iter().map(|(id, of)| {
            (
                id.clone(),
                MemberRow {
                    assignment: embedded::encode_assignment(&self.row, of),
                    ..of.client.clone()
                },
            )
        });
        (is_ready && !self.members.is_empty())
            .then(|| GroupRow { members: members.collect(), ..self.group_row() })
    }

    pub(in crate::groups) fn classic_join(
        &mut self,
        cx: &Context<'_>,
        join: Join,
    ) -> Outcome<JoinGroupResponse> {
        let (subscription, mut owned) =
            parse(cx, &join.protocol_type, &join.member).ok_or(Kafka::InconsistentGroupProtocol)?;
        let (is_new, instance_id) = (join.member_id.is_empty(), join.member.instance_id.as_deref());
        let id = if is_new { &join.new_id } else { &join.member_id };
        if instance_id.is_some() && !is_new {
            self.identify(Identity { member_id: id, instance_id })?;
        }
        let previous_id = self.member_of(instance_id).map_or(id.as_str(), |(id, _)| id).to_owned();
        let others = self.members.iter().filter(|(id, of)| **id != previous_id && of.is_classic());
        if !join
            .member
            .protocols
            .iter()
            .any(|(name, _)| others.clone().all(|(_, of)| of.client.metadata(name).is_some()))
        {
            return Err(Kafka::InconsistentGroupProtocol);
        }
        if is_new && instance_id.is_none() && join.requires_id {
            return Err(Kafka::MemberIdRequired);
        }
        if is_new {
            owned.clear();
        }
        let update = |of: &mut ConsumerRow| {
            (of.client, of.subscription) = (join.member.clone(), subscription.clone())
        };
        self.step(cx, (&previous_id, id), Some(&owned), &update)?;
        self.timers.entry(id.clone()).or_default().awaits_sync = true;
        Ok(message!(JoinGroupResponse {
            generation_id: self.members[id].epoch,
            protocol_type: Some(PROTOCOL_TYPE.into()),
            protocol_name: Some(string(&join.member.protocols[0].0)),
            member_id: string(id),
        }))
    }

    pub(in crate::groups) fn classic_sync(
        &mut self,
        now: Time,
        sender: Identity<'_>,
        generation: i32,
    ) -> Outcome<Bytes> {
        self.renew_classic(now, sender, generation)?;
        self.timers.entry(sender.member_id.to_owned()).or_default().awaits_sync = false;
        Ok(embedded::encode_assignment(&self.row, &self.members[sender.member_id]))
    }

    pub(in crate::groups) fn classic_heartbeat(
        &mut self,
        cx: &Context<'_>,
        sender: Identity<'_>,
        generation: i32,
    ) -> Outcome<()> {
        self.renew_classic(cx.now, sender, generation)?;
        let member = &self.members[sender.member_id];
        let must_join = member.epoch != self.epoch
            || self.timers[sender.member_id].awaits_sync
            || self.have_topics_changed(cx, member)
            || !self.available(cx, member).is_empty();
        self.await_rebalance(sender.member_id, cx.now, must_join);
        if must_join { Err(Kafka::RebalanceInProgress) } else { Ok(()) }
    }

    fn renew_classic(&mut self, now: Time, sender: Identity<'_>, generation: i32) -> Outcome<()> {
        match self.identify(sender)? {
            member if !member.is_classic() => return Err(Kafka::UnknownMemberId),
            member if member.epoch != generation => return Err(Kafka::IllegalGeneration),
            _ => self.renew(sender.member_id, now),
        }
        Ok(())
    }
}

/// The subscription, and the owned partitions.
fn parse(
    cx: &Context<'_>,
    protocol_type: &str,
    member: &MemberRow,
) -> Option<(Subscription, BTreeSet<Partition>)> {
    let (_, metadata) = member.protocols.first().filter(|_| protocol_type == PROTOCOL_TYPE)?;
    let (topics, owned) = embedded::subscription(metadata)?;
    let names = topics.into_iter().map(str::to_owned).collect();
    Some((Subscription { names, ..Subscription::default() }, resolve(cx, owned)))
}

fn resolve(cx: &Context<'_>, named: Named<'_>) -> BTreeSet<Partition> {
    let known = named.into_iter().filter_map(|(name, indexes)| Some(((cx.topic)(name)?, indexes)));
    known
        .flat_map(|((topic, count), indexes)| {
            indexes.into_iter().filter(move |of| (0..count).contains(of)).map(move |of| (topic, of))
        })
        .collect()
}
