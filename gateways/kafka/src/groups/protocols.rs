//! A group under either protocol, and the change between them while its members run.
//!
//! The first member of the consumer protocol converts a classic group. Classic members then get their
//! partitions from the coordinator, through their own requests. Once they are alone again and the group is
//! stable, it becomes classic. The generation and the group epoch are one number, which never falls.

use std::collections::BTreeMap;

use bytes::Bytes;
use common::Time;
use futures_channel::oneshot::{Receiver, channel};
use kafka_protocol::messages::JoinGroupResponse;

use super::consumer::{ConsumerGroup, Context, Heartbeat, PROTOCOL_TYPE, Reply};
use super::membership::{Group, Identity, Join, Outcome};
use crate::error::{Kafka, Result};
use crate::state::rows::{ConsumerGroupRow, ConsumerRow, GroupRow, Phase};
use crate::state::{Changes, Priority, State};

pub(super) enum AnyGroup {
    Classic(Group),
    Consumer(ConsumerGroup),
}

impl AnyGroup {
    pub(super) fn restore(state: &State, name: &str, now: Time) -> Self {
        let row = state.groups.get(name).map(|stored| stored.row.clone()).unwrap_or_default();
        if state.has_abandoned_members(name) {
            return Self::without_members(row, state.consumer_group(name).is_some(), now);
        }
        let Some(consumer) = state.consumer_group(name) else {
            return Self::Classic(Group::restore(row, now));
        };
        let members = state.consumers_of(name).map(|(id, member)| (id.clone(), member.clone()));
        Self::Consumer(ConsumerGroup::restore(
            row.generation,
            consumer.clone(),
            members.collect(),
            now,
        ))
    }

    fn without_members(old: GroupRow, is_consumer: bool, now: Time) -> Self {
        let generation = old.generation.wrapping_add(1).max(1);
        if is_consumer {
            let mut group = ConsumerGroup::restore(
                generation,
                ConsumerGroupRow::default(),
                BTreeMap::new(),
                now,
            );
            group.is_dirty = true;
            return Self::Consumer(group);
        }
        let row = GroupRow { generation, protocol_type: old.protocol_type, ..GroupRow::default() };
        let mut group = Group::restore(row, now);
        group.is_dirty = true;
        Self::Classic(group)
    }

    /// Writes the group's row, and the other rows that differ from `state`.
    pub(super) fn write(&self, state: &State, changes: &mut Changes, name: &str) -> Result<()> {
        changes.priority = Priority::Coordination;
        let (name, none) = (name.to_owned(), BTreeMap::new());
        let stored = state.consumer_groups.get(&name).map(|of| &of.row);
        let members = match self {
            Self::Classic(group) => {
                changes.put(&state.groups, &name, &group.row)?;
                if stored.is_some() {
                    changes.delete::<ConsumerGroupRow>(&name)?;
                }
                &none
            }
            Self::Consumer(group) => {
                changes.put(&state.groups, &name, &group.group_row())?;
                if stored != Some(&group.row) {
                    changes.put(&state.consumer_groups, &name, &group.row)?;
                }
                &group.members
            }
        };
        let mut old = BTreeMap::from_iter(state.consumers_of(&name));
        for (id, member) in members.iter().filter(|(id, member)| old.remove(id) != Some(member)) {
            changes.put(&state.consumers, &(name.clone(), id.clone()), member)?;
        }
        old.into_keys()
            .try_for_each(|id| changes.delete::<ConsumerRow>(&(name.clone(), id.clone())))
    }

    pub(super) fn consumer_heartbeat(
        &mut self,
        cx: &Context<'_>,
        heartbeat: Heartbeat<'_>,
    ) -> Outcome<Reply> {
        match self {
            Self::Consumer(group) => group.heartbeat(cx, heartbeat),
            Self::Classic(_) if heartbeat.epoch != 0 => Err(Kafka::UnknownMemberId),
            Self::Classic(classic) => {
                let mut group =
                    ConsumerGroup::from_classic(cx, &classic.row).ok_or(Kafka::GroupIdNotFound)?;
                let reply = group.heartbeat(cx, heartbeat)?;
                classic.dismiss();
                *self = Self::Consumer(group);
                Ok(reply)
            }
        }
    }

    pub(super) fn downgrade_if_classic(&mut self, now: Time) {
        if let Self::Consumer(group) = self
            && let Some(row) = group.to_classic()
        {
            *self = Self::Classic(Group::adopt(row, now));
        }
    }

    pub(super) fn join(
        &mut self,
        cx: &Context<'_>,
        join: Join,
    ) -> Outcome<Receiver<Outcome<JoinGroupResponse>>> {
        match self {
            Self::Classic(group) => group.join(cx.now, join),
            Self::Consumer(group) if group.members.is_empty() => {
                *self = Self::Classic(Group::restore(group.group_row(), cx.now));
                self.join(cx, join)
            }
            Self::Consumer(group) => group.classic_join(cx, join).map(ready),
        }
    }

    pub(super) fn sync(
        &mut self,
        now: Time,
        sender: Identity<'_>,
        generation: i32,
        assignments: &BTreeMap<&str, &[u8]>,
    ) -> Outcome<Receiver<Outcome<Bytes>>> {
        match self {
            Self::Classic(group) => group.sync(now, sender, generation, assignments),
            Self::Consumer(group) => group.classic_sync(now, sender, generation).map(ready),
        }
    }

    /// The protocol type and name that a member of this generation was told.
    pub(super) fn protocol_of(
        &self,
        sender: Identity<'_>,
        generation: i32,
    ) -> Option<(&str, &str)> {
        match self {
            Self::Classic(Group { row, .. }) => {
                row.authorize(sender, generation)
                    .ok()
                    .filter(|()| row.phase != Phase::PreparingRebalance)?;
                Some((&row.protocol_type, &row.protocol))
            }
            Self::Consumer(group) => Some((
                PROTOCOL_TYPE,
                &group.members.get(sender.member_id)?.client.protocols.first()?.0,
            )),
        }
    }

    pub(super) fn heartbeat(
        &mut self,
        cx: &Context<'_>,
        sender: Identity<'_>,
        generation: i32,
    ) -> Outcome<()> {
        match self {
            Self::Classic(group) => group.heartbeat(cx.now, sender, generation),
            Self::Consumer(group) => group.classic_heartbeat(cx, sender, generation),
        }
    }

    pub(super) fn renew(&mut self, now: Time, sender: Identity<'_>, generation: i32) {
        match self {
            Self::Classic(group) => {
                let _not_a_member = group.heartbeat(now, sender, generation);
            }
            Self::Consumer(group)
                if group.members.get(sender.member_id).is_some_and(|of| of.epoch == generation) =>
            {
                group.renew(sender.member_id, now)
            }
            Self::Consumer(_) => {}
        }
    }

    pub(super) fn leave(&mut self, cx: &Context<'_>, sender: Identity<'_>) -> Outcome<()> {
        match self {
            Self::Classic(group) => group.leave(cx.now, sender),
            Self::Consumer(group) => group.leave(sender),
        }
    }

    pub(super) fn tick(&mut self, cx: &Context<'_>) {
        match self {
            Self::Classic(group) => group.tick(cx.now),
            Self::Consumer(group) => group.tick(cx),
        }
    }

    pub(super) fn is_due(&self, now: Time) -> bool {
        match self {
            Self::Classic(group) => group.is_due(now),
            Self::Consumer(group) => group.expired(now).next().is_some(),
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        match self {
            Self::Classic(group) => group.is_idle(),
            Self::Consumer(group) => group.members.is_empty(),
        }
    }

    pub(super) fn take_dirty(&mut self) -> bool {
        core::mem::take(match self {
            Self::Classic(group) => &mut group.is_dirty,
            Self::Consumer(group) => &mut group.is_dirty,
        })
    }

    pub(super) fn release(&mut self) {
        if let Self::Classic(group) = self {
            group.release();
        }
    }
}

/// The caller sees it only after the group is persisted.
fn ready<T>(response: T) -> Receiver<Outcome<T>> {
    let (sender, receiver) = channel();
    drop(sender.send(Ok(response)));
    receiver
}
