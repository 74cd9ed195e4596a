//! The consumer protocol as a state machine for one group.
//!
//! Each change of members, subscriptions or topics raises the *group epoch* and computes a *target* for every
//! member. Members then *reconcile* one by one, in their heartbeats:
//!
//! ```text
//! revoke what is not in the target --confirmed--> move to the group epoch --> take freed partitions
//! ```
//!
//! A partition is assigned only while no other member holds or revokes it. A member frees partitions only
//! together with a move to a later epoch, which fences its earlier offset commits for them.

use std::collections::{BTreeMap, BTreeSet};

use common::{Time, Version};

use super::PROTOCOL_TYPE;
use super::assignors::Assignor;
use crate::error::Kafka;
use crate::groups::membership::{BYTES_MAX, Identity, MEMBERS_MAX, Outcome, millis};
use crate::state::rows::{
    AssignedAt, ConsumerGroupRow, ConsumerRow, GroupRow, Partition, Phase, Subscription,
};

pub(super) const LEAVING_EPOCH: i32 = -1;
/// A static member that will return. It keeps its partitions until its session expires.
pub(super) const AWAY_EPOCH: i32 = -2;

/// What a step knows of the world.
pub(in crate::groups) struct Context<'a> {
    pub(in crate::groups) now: Time,
    /// Committed, and includes the group's last change.
    pub(in crate::groups) version: Version,
    /// A topic's first stream and partition count.
    pub(in crate::groups) topic: &'a dyn Fn(&str) -> Option<(u64, i32)>,
    /// An injected bug.
    pub(in crate::groups) skips_revocation: bool,
}

#[derive(Default)]
pub(in crate::groups) struct ConsumerGroup {
    pub(super) epoch: i32,
    pub(in crate::groups) row: ConsumerGroupRow,
    pub(in crate::groups) members: BTreeMap<String, ConsumerRow>,
    /// Whether it must be persisted before the response.
    pub(in crate::groups) is_dirty: bool,
    pub(super) timers: BTreeMap<String, Timers>,
}

#[derive(Default)]
pub(super) struct Timers {
    session: Time,
    /// The member must have revoked its partitions, or joined again, by then.
    pub(super) rebalance: Option<Time>,
    /// No SyncGroup has followed the member's last JoinGroup, so it may not know its partitions.
    pub(super) awaits_sync: bool,
}

pub(in crate::groups) struct Heartbeat<'a> {
    pub(super) sender: Identity<'a>,
    pub(in crate::groups) epoch: i32,
    /// `None` if unchanged.
    pub(super) owned: Option<BTreeSet<Partition>>,
    /// Applies the request's other fields.
    pub(super) update: &'a dyn Fn(&mut ConsumerRow),
}

#[derive(Debug, Default)]
pub(in crate::groups) struct Reply {
    pub(super) epoch: i32,
    pub(super) assigned: Vec<Partition>,
    /// Whether the member may not know this assignment.
    pub(super) is_news: bool,
    pub(super) is_reconciled: bool,
}

impl ConsumerGroup {
    /// All timers start again.
    pub(in crate::groups) fn restore(
        epoch: i32,
        row: ConsumerGroupRow,
        members: BTreeMap<String, ConsumerRow>,
        now: Time,
    ) -> Self {
        let ids = Vec::from_iter(members.keys().cloned());
        let mut group = Self { epoch, row, members, ..Self::default() };
        ids.iter().for_each(|id| group.renew(id, now));
        group
    }

    pub(in crate::groups) fn heartbeat(
        &mut self,
        cx: &Context<'_>,
        heartbeat: Heartbeat<'_>,
    ) -> Outcome<Reply> {
        let Heartbeat { sender, epoch, owned, update } = heartbeat;
        let previous_id = match (epoch, self.member_of(sender.instance_id)) {
            (0, Some((id, old)))
                if id == sender.member_id || old.epoch == AWAY_EPOCH || old.is_classic() =>
            {
                id
            }
            (0, Some(_)) => return Err(Kafka::UnreleasedInstanceId),
            (0, None) => sender.member_id,
            (..0, _) => return self.depart(cx, sender, epoch),
            _ => self
                .identify(sender)?
                .check_epoch(epoch, owned.as_ref())
                .map(|()| sender.member_id)?,
        }
        .to_owned();
        let has_changed =
            self.step(cx, (&previous_id, sender.member_id), owned.as_ref(), update)?;
        let member = &self.members[sender.member_id];
        Ok(Reply {
            epoch: member.epoch,
            assigned: member.assigned.keys().copied().collect(),
            is_news: has_changed
                || epoch != member.epoch
                || owned.is_some_and(|owned| !owned.iter().eq(member.assigned.keys())),
            is_reconciled: member.is_reconciled(self.epoch),
        })
    }

    /// An administrator may name a static member by its instance id alone. Call [`Self::tick`] afterwards,
    /// so that many can leave with one new target.
    pub(in crate::groups) fn leave(&mut self, sender: Identity<'_>) -> Outcome<()> {
        let id = match self.member_of(sender.instance_id) {
            Some((id, _)) if sender.member_id.is_empty() => id,
            _ => self.identify(sender).map(|_| sender.member_id)?,
        };
        self.timers.insert(id.to_owned(), Timers::default());
        Ok(())
    }

    pub(in crate::groups) fn tick(&mut self, cx: &Context<'_>) {
        self.evict(cx, &Vec::from_iter(self.expired(cx.now).cloned()));
    }

    pub(in crate::groups) fn expired(&self, now: Time) -> impl Iterator<Item = &String> {
        self.timers
            .iter()
            .filter(move |(_, of)| of.session <= now || of.rebalance.is_some_and(|at| at <= now))
            .map(|(id, _)| id)
    }

    pub(in crate::groups) fn renew(&mut self, id: &str, now: Time) {
        self.timers.entry(id.to_owned()).or_default().session =
            now.plus(millis(self.members[id].client.session_timeout_ms));
    }

    pub(in crate::groups) fn group_row(&self) -> GroupRow {
        GroupRow {
            phase: if self.members.is_empty() { Phase::Empty } else { Phase::Stable },
            generation: self.epoch,
            protocol_type: PROTOCOL_TYPE.to_owned(),
            protocol: Assignor::elect(self.members.values()).name().to_owned(),
            ..GroupRow::default()
        }
    }

    /// Adds or updates a member, which may replace `previous_id`, and reconciles it. Returns whether its
    /// partitions have changed.
    pub(super) fn step(
        &mut self,
        cx: &Context<'_>,
        (previous_id, id): (&str, &str),
        owned: Option<&BTreeSet<Partition>>,
        update: &dyn Fn(&mut ConsumerRow),
    ) -> Outcome<bool> {
        let mut member = self.members.get(previous_id).cloned().unwrap_or_default();
        update(&mut member);
        self.admit((previous_id, id), &member)?;
        if previous_id != id {
            self.timers.remove(previous_id);
            self.is_dirty = true;
        }
        let old = self.members.remove(previous_id);
        let is_outdated = old.as_ref().is_none_or(|old| old.subscription != member.subscription)
            || self.have_topics_changed(cx, &member);
        self.members.insert(id.to_owned(), member);
        if is_outdated {
            self.rebalance(cx);
        }
        self.reconcile(cx, id, owned);
        self.renew(id, cx.now);
        self.await_rebalance(id, cx.now, !self.members[id].revoking.is_empty());
        self.is_dirty |= old.as_ref() != Some(&self.members[id]);
        Ok(old.is_none_or(|old| old.assigned != self.members[id].assigned))
    }

    pub(super) fn await_rebalance(&mut self, id: &str, now: Time, is_awaited: bool) {
        let deadline = now.plus(millis(self.members[id].client.rebalance_timeout_ms));
        let timer = &mut self.timers.get_mut(id).expect("a member has timers").rebalance;
        *timer = is_awaited.then_some(timer.unwrap_or(deadline));
    }

    pub(super) fn have_topics_changed(&self, cx: &Context<'_>, member: &ConsumerRow) -> bool {
        member
            .subscription
            .topics()
            .any(|name| self.row.topics.get(name).copied() != (cx.topic)(name))
    }

    pub(super) fn rebalance(&mut self, cx: &Context<'_>) {
        let names =
            BTreeSet::from_iter(self.members.values().flat_map(|of| of.subscription.topics()));
        self.row.topics =
            names.into_iter().filter_map(|name| Some((name.clone(), (cx.topic)(name)?))).collect();
        Assignor::elect(self.members.values()).assign(&self.row, &mut self.members);
        (self.epoch, self.is_dirty) = (self.epoch.wrapping_add(1).max(1), true);
    }

    /// The partitions of the member's target that nobody holds.
    pub(super) fn available(&self, cx: &Context<'_>, member: &ConsumerRow) -> BTreeSet<Partition> {
        let mut free = BTreeSet::from_iter(
            member.target.iter().copied().filter(|of| !member.assigned.contains_key(of)),
        );
        if !free.is_empty() && !cx.skips_revocation {
            for held in
                self.members.values().flat_map(|of| of.assigned.keys().chain(of.revoking.keys()))
            {
                free.remove(held);
            }
        }
        free
    }

    pub(super) fn identify(&self, sender: Identity<'_>) -> Outcome<&ConsumerRow> {
        match self.member_of(sender.instance_id) {
            Some((id, _)) if id != sender.member_id => Err(Kafka::FencedInstanceId),
            None if sender.instance_id.is_some() => Err(Kafka::UnknownMemberId),
            _ => self.members.get(sender.member_id).ok_or(Kafka::UnknownMemberId),
        }
    }

    pub(super) fn member_of(&self, instance: Option<&str>) -> Option<(&str, &ConsumerRow)> {
        let instance = Some(instance?);
        self.members
            .iter()
            .find(|(_, of)| of.client.instance_id.as_deref() == instance)
            .map(|(id, of)| (id.as_str(), of))
    }

    fn reconcile(&mut self, cx: &Context<'_>, id: &str, owned: Option<&BTreeSet<Partition>>) {
        let member = self.members.get_mut(id).expect("it was inserted");
        member.revoking.extend(member.assigned.extract_if(.., |of, _| !member.target.contains(of)));
        if member.revoking.keys().any(|of| owned.is_none_or(|owned| owned.contains(of))) {
            return;
        }
        member.revoking.clear();
        if member.epoch != self.epoch {
            (member.previous_epoch, member.epoch) = (member.epoch, self.epoch);
        }
        let (free, now) = (
            self.available(cx, &self.members[id]),
            AssignedAt { epoch: self.epoch, version: cx.version.0 },
        );
        let member = self.members.get_mut(id).expect("it was inserted");
        member.assigned.extend(free.into_iter().map(|partition| (partition, now)));
    }

    fn admit(&self, (previous_id, id): (&str, &str), member: &ConsumerRow) -> Outcome<()> {
        if previous_id != id && self.members.contains_key(id) {
            return Err(Kafka::FencedInstanceId);
        }
        if self.members.get(previous_id).is_some_and(|old| old.bytes() >= member.bytes()) {
            return Ok(());
        }
        let others = self
            .members
            .iter()
            .filter(|(other, _)| *other != previous_id)
            .map(|(_, of)| of.bytes());
        let fits = others.clone().count() < MEMBERS_MAX
            && others.sum::<usize>() + member.bytes() <= BYTES_MAX;
        if fits { Ok(()) } else { Err(Kafka::GroupMaxSizeReached) }
    }

    fn depart(&mut self, cx: &Context<'_>, sender: Identity<'_>, epoch: i32) -> Outcome<Reply> {
        self.identify(sender)?;
        if epoch == LEAVING_EPOCH {
            self.evict(cx, &[sender.member_id.to_owned()]);
        } else {
            let member = self.members.get_mut(sender.member_id).expect("it was identified");
            (member.epoch, member.previous_epoch, self.is_dirty) = (AWAY_EPOCH, AWAY_EPOCH, true);
            member.revoking.clear();
            self.await_rebalance(sender.member_id, cx.now, false);
        }
        Ok(Reply { epoch, ..Reply::default() })
    }

    fn evict(&mut self, cx: &Context<'_>, ids: &[String]) {
        for id in ids {
            self.members.remove(id);
            self.timers.remove(id);
        }
        if !ids.is_empty() {
            self.rebalance(cx);
        }
    }
}

impl ConsumerRow {
    pub(in crate::groups) const fn is_classic(&self) -> bool {
        !self.client.protocols.is_empty()
    }

    pub(super) fn is_reconciled(&self, group_epoch: i32) -> bool {
        self.epoch == group_epoch && self.assigned.len() == self.target.len()
    }

    /// The previous epoch is accepted from a member that has only missed a response.
    fn check_epoch(&self, epoch: i32, owned: Option<&BTreeSet<Partition>>) -> Outcome<()> {
        let is_held = |of| self.assigned.contains_key(of) || self.revoking.contains_key(of);
        let has_missed =
            epoch == self.previous_epoch && owned.is_some_and(|owned| owned.iter().all(is_held));
        if epoch == self.epoch || has_missed { Ok(()) } else { Err(Kafka::FencedMemberEpoch) }
    }

    fn bytes(&self) -> usize {
        let texts = self.subscription.topics().chain(&self.rack).chain([&self.subscription.regex]);
        self.client.bytes() + texts.map(|text| text.len() + size_of::<String>()).sum::<usize>()
    }
}

impl Subscription {
    pub(in crate::groups) fn topics(&self) -> impl Iterator<Item = &String> {
        self.names.union(&self.matches)
    }
}
