//! Kafka's classic group protocol, as a state machine for one group.
//!
//! ```text
//! Empty --join--> PreparingRebalance --all joined or timeout--> CompletingRebalance --leader syncs--> Stable
//!                        ^------------------ a member joins, leaves or expires --------'---------------'
//! ```
//!
//! Every change of phase is persisted before the responses are released. So a generation is never given out
//! twice, and another coordinator can continue from the row without a rebalance. Heartbeats stay in memory.

use core::time::Duration;
use std::collections::BTreeMap;

use bytes::Bytes;
use common::Time;
use futures_channel::oneshot::{Receiver, Sender, channel};
use kafka_protocol::messages::JoinGroupResponse;
use kafka_protocol::messages::join_group_response::JoinGroupResponseMember;

use crate::error::Kafka;
use crate::message;
use crate::state::rows::{GroupRow, MemberRow, Phase};
use crate::wire::string;

/// Members of one group, with those that have only been given an id.
pub(super) const MEMBERS_MAX: usize = 1000;
const EAGER_MEMBERS_MAX: usize = 32;
/// The metadata of all members of a group; also their assignments.
pub(super) const BYTES_MAX: usize = 8 << 20;

pub(super) type Outcome<T> = Result<T, Kafka>;

#[derive(Default)]
pub(super) struct Group {
    pub(super) row: GroupRow,
    /// Whether `row` must be persisted before [`Group::release`].
    pub(super) is_dirty: bool,
    /// When each session expires. Includes ids that are given out and have not joined yet.
    expiries: BTreeMap<String, Time>,
    joining: BTreeMap<String, Sender<Outcome<JoinGroupResponse>>>,
    syncing: BTreeMap<String, Sender<Outcome<Bytes>>>,
    /// Members that have not joined or synced by then are removed.
    deadline: Time,
    /// The first rebalance waits until then for more members.
    not_before: Time,
    responses: Vec<Box<dyn FnOnce()>>,
}

pub(super) struct Join {
    /// Empty for a new member.
    pub(super) member_id: String,
    /// The id that a new member gets.
    pub(super) new_id: String,
    /// From version 4 on, a new member first fetches its id.
    pub(super) requires_id: bool,
    pub(super) can_skip_assignment: bool,
    pub(super) protocol_type: String,
    pub(super) member: MemberRow,
    pub(super) initial_delay: Duration,
}

/// Who a request claims to be from.
#[derive(Clone, Copy)]
pub(super) struct Identity<'a> {
    pub(super) member_id: &'a str,
    pub(super) instance_id: Option<&'a str>,
}

impl Group {
    /// All timers start again.
    pub(super) fn restore(row: GroupRow, now: Time) -> Self {
        let mut group = Self { row, ..Self::default() };
        group.restart_sessions(now);
        group.restart_deadline(now);
        group
    }

    /// Takes over the members of a consumer group. They rebalance, so that their own assignor applies.
    pub(super) fn adopt(row: GroupRow, now: Time) -> Self {
        let mut group = Self::restore(row, now);
        group.row.protocol = group.row.elect_protocol();
        group.enter(Phase::PreparingRebalance, now);
        group
    }

    /// Tells the waiting members to join again, because the group changes its protocol.
    pub(super) fn dismiss(&mut self) {
        for sender in core::mem::take(&mut self.joining).into_values() {
            drop(sender.send(Err(Kafka::RebalanceInProgress)));
        }
        for sender in core::mem::take(&mut self.syncing).into_values() {
            drop(sender.send(Err(Kafka::RebalanceInProgress)));
        }
    }

    pub(super) fn join(
        &mut self,
        now: Time,
        join: Join,
    ) -> Outcome<Receiver<Outcome<JoinGroupResponse>>> {
        let is_new = join.member_id.is_empty();
        let id = if is_new { join.new_id.clone() } else { join.member_id.clone() };
        let instance_id = join.member.instance_id.as_deref();
        let replaced =
            instance_id.filter(|_| is_new).and_then(|instance| self.row.member_of(instance));
        let previous_id = replaced.unwrap_or(&id).to_owned();
        if !is_new && (instance_id.is_some() || !self.expiries.contains_key(&id)) {
            self.row.identify(Identity { member_id: &id, instance_id })?;
        }
        self.admit(&previous_id, &join)?;
        self.expiries.insert(id.clone(), now.plus(millis(join.member.session_timeout_ms)));
        if is_new && instance_id.is_none() && join.requires_id {
            return Err(Kafka::MemberIdRequired);
        }

        let (is_replacement, leader) = (previous_id != id, self.row.leader.clone());
        let previous = self.row.members.get(&previous_id).cloned();
        // Descriptions come from the row. A large group is not rewritten for each new member.
        self.is_dirty |= previous.is_none() && self.row.members.len() < EAGER_MEMBERS_MAX;
        let is_unchanged =
            previous.as_ref().is_some_and(|old| old.protocols == join.member.protocols);
        let assignment = previous.map(|old| old.assignment).unwrap_or_default();
        self.row.members.insert(id.clone(), MemberRow { assignment, ..join.member });
        self.row.protocol_type = join.protocol_type;
        if is_replacement {
            self.remove(&previous_id, Kafka::FencedInstanceId);
            self.is_dirty = true;
            if leader == previous_id {
                self.row.leader.clone_from(&id);
            }
        }
        let keeps_generation = match self.row.phase {
            Phase::Stable if is_replacement => self.row.elect_protocol() == self.row.protocol,
            Phase::Stable => is_unchanged && id != leader,
            Phase::CompletingRebalance => is_unchanged && !is_replacement,
            Phase::Empty | Phase::PreparingRebalance => false,
        };
        let (sender, response) = channel();
        if keeps_generation {
            // A restarted static leader must not compute an assignment. An old one is told its old id.
            let skips = join.can_skip_assignment && is_replacement && leader == previous_id;
            let joined = self.joined(&id, if skips { &id } else { &leader });
            self.respond(sender, Ok(joined.with_skip_assignment(skips)));
            return Ok(response);
        }
        if self.row.members.len() == 1 {
            self.row.leader.clone_from(&id);
        }
        if self.row.phase == Phase::Empty || now < self.not_before {
            self.not_before = now.plus(join.initial_delay);
        }
        if let Some(earlier) = self.joining.insert(id, sender) {
            self.respond(earlier, Err(Kafka::RebalanceInProgress));
        }
        self.rebalance(now);
        Ok(response)
    }

    pub(super) fn sync(
        &mut self,
        now: Time,
        identity: Identity<'_>,
        generation: i32,
        assignments: &BTreeMap<&str, &[u8]>,
    ) -> Outcome<Receiver<Outcome<Bytes>>> {
        self.heartbeat(now, identity, generation)?;
        if assignments.values().map(|assignment| assignment.len()).sum::<usize>() > BYTES_MAX {
            return Err(Kafka::GroupMaxSizeReached);
        }
        let (sender, response) = channel();
        if let Some(earlier) = self.syncing.insert(identity.member_id.to_owned(), sender) {
            self.respond(earlier, Err(Kafka::RebalanceInProgress));
        }
        if self.row.phase == Phase::CompletingRebalance && identity.member_id == self.row.leader {
            for (id, member) in &mut self.row.members {
                member.assignment = Bytes::copy_from_slice(
                    assignments.get(id.as_str()).copied().unwrap_or_default(),
                );
            }
            self.enter(Phase::Stable, now);
        }
        if self.row.phase == Phase::Stable {
            self.answer_syncs(now, |member| Ok(member.assignment.clone()));
        }
        Ok(response)
    }

    pub(super) fn heartbeat(
        &mut self,
        now: Time,
        identity: Identity<'_>,
        generation: i32,
    ) -> Outcome<()> {
        self.row.authorize(identity, generation)?;
        self.renew(identity.member_id, now);
        if self.row.phase == Phase::PreparingRebalance {
            Err(Kafka::RebalanceInProgress)
        } else {
            Ok(())
        }
    }

    pub(super) fn leave(&mut self, now: Time, identity: Identity<'_>) -> Outcome<()> {
        let id = match (identity.member_id, identity.instance_id) {
            ("", Some(instance)) => self.row.member_of(instance).ok_or(Kafka::UnknownMemberId)?,
            (id, None) if self.expiries.contains_key(id) => id,
            (id, _) => self.row.identify(identity).map(|()| id)?,
        };
        self.evict(now, vec![id.to_owned()]);
        Ok(())
    }

    /// Whether [`Group::tick`] would change anything.
    pub(super) fn is_due(&self, now: Time) -> bool {
        self.expired(now).next().is_some() || self.is_join_complete(now)
    }

    pub(super) fn tick(&mut self, now: Time) {
        self.evict(now, self.expired(now).cloned().collect());
    }

    pub(super) fn release(&mut self) {
        assert!(
            !self.is_dirty,
            "generation {} is answered before it is persisted",
            self.row.generation
        );
        self.responses.drain(..).for_each(|respond| respond());
    }

    /// Whether the row says all there is.
    pub(super) fn is_idle(&self) -> bool {
        self.expiries.is_empty()
    }

    fn admit(&self, id: &str, join: &Join) -> Outcome<()> {
        let others =
            || self.row.members.iter().filter(|(other, _)| *other != id).map(|(_, member)| member);
        let is_shared =
            |(name, _): &(String, Bytes)| others().all(|other| other.metadata(name).is_some());
        let is_same_type =
            self.row.members.is_empty() || join.protocol_type == self.row.protocol_type;
        if join.protocol_type.is_empty()
            || !is_same_type
            || !join.member.protocols.iter().any(is_shared)
        {
            return Err(Kafka::InconsistentGroupProtocol);
        }
        let bytes: usize = others().chain([&join.member]).map(MemberRow::bytes).sum();
        let is_full = self.expiries.len() >= MEMBERS_MAX && !self.expiries.contains_key(id);
        if is_full || bytes > BYTES_MAX { Err(Kafka::GroupMaxSizeReached) } else { Ok(()) }
    }

    /// A member that waits for a response cannot send heartbeats. A static one may miss a join.
    fn expired(&self, now: Time) -> impl Iterator<Item = &String> {
        let is_late = move |id: &String| match self.row.phase {
            Phase::PreparingRebalance => {
                self.row.members.get(id).is_none_or(|of| of.instance_id.is_none())
            }
            Phase::CompletingRebalance => true,
            Phase::Empty | Phase::Stable => false,
        };
        self.expiries
            .iter()
            .filter(move |(id, expiry)| now >= **expiry || (now >= self.deadline && is_late(id)))
            .map(|(id, _)| id)
            .filter(|id| !self.joining.contains_key(*id) && !self.syncing.contains_key(*id))
    }

    fn evict(&mut self, now: Time, ids: Vec<String>) {
        let count = self.row.members.len();
        ids.iter().for_each(|id| self.remove(id, Kafka::UnknownMemberId));
        if self.row.members.len() < count || self.row.phase == Phase::PreparingRebalance {
            self.rebalance(now);
        }
    }

    fn remove(&mut self, id: &str, error: Kafka) {
        self.row.members.remove(id);
        self.expiries.remove(id);
        self.joining.remove(id).into_iter().for_each(|sender| self.respond(sender, Err(error)));
        self.syncing.remove(id).into_iter().for_each(|sender| self.respond(sender, Err(error)));
    }

    /// Starts a rebalance unless one is being prepared, and ends its join phase if possible.
    fn rebalance(&mut self, now: Time) {
        if self.row.phase != Phase::PreparingRebalance {
            self.answer_syncs(now, |_| Err(Kafka::RebalanceInProgress));
            self.enter(Phase::PreparingRebalance, now);
        }
        if !self.is_join_complete(now) {
            return;
        }
        self.row.generation = self.row.generation.wrapping_add(1).max(1);
        self.row.protocol = self.row.elect_protocol();
        if !self.joining.contains_key(&self.row.leader) {
            self.row.leader = self.joining.keys().next().cloned().unwrap_or_default();
        }
        self.enter(
            if self.row.members.is_empty() { Phase::Empty } else { Phase::CompletingRebalance },
            now,
        );
        self.not_before = Time::ZERO;
        for (id, sender) in core::mem::take(&mut self.joining) {
            self.renew(&id, now);
            self.respond(sender, Ok(self.joined(&id, &self.row.leader)));
        }
    }

    fn is_join_complete(&self, now: Time) -> bool {
        let have_all_joined = self.joining.len() == self.expiries.len() && now >= self.not_before;
        let is_over =
            now >= self.deadline && !self.joining.is_empty() && self.expired(now).next().is_none();
        self.row.phase == Phase::PreparingRebalance
            && (self.row.members.is_empty() || have_all_joined || is_over)
    }

    fn enter(&mut self, phase: Phase, now: Time) {
        (self.row.phase, self.is_dirty) = (phase, true);
        self.restart_deadline(now);
    }

    fn restart_deadline(&mut self, now: Time) {
        let longest = self.row.members.values().map(|member| member.rebalance_timeout_ms).max();
        self.deadline = now.plus(millis(longest.unwrap_or_default()));
    }

    fn restart_sessions(&mut self, now: Time) {
        Vec::from_iter(self.row.members.keys().cloned()).iter().for_each(|id| self.renew(id, now));
    }

    fn renew(&mut self, id: &str, now: Time) {
        self.expiries
            .insert(id.to_owned(), now.plus(millis(self.row.members[id].session_timeout_ms)));
    }

    fn answer_syncs(&mut self, now: Time, outcome: fn(&MemberRow) -> Outcome<Bytes>) {
        for (id, sender) in core::mem::take(&mut self.syncing) {
            self.renew(&id, now);
            self.respond(sender, outcome(&self.row.members[&id]));
        }
    }

    fn joined(&self, id: &str, leader: &str) -> JoinGroupResponse {
        let members = self.row.members.iter().take_while(|_| id == leader).map(|(id, member)| {
            message!(JoinGroupResponseMember {
                member_id: string(id),
                group_instance_id: member.instance_id.as_deref().map(string),
                metadata: member.metadata(&self.row.protocol).cloned().unwrap_or_default(),
            })
        });
        message!(JoinGroupResponse {
            generation_id: self.row.generation,
            protocol_type: Some(string(&self.row.protocol_type)),
            protocol_name: Some(string(&self.row.protocol)),
            leader: string(leader),
            member_id: string(id),
            members: members.collect(),
        })
    }

    fn respond<T: 'static>(&mut self, sender: Sender<T>, outcome: T) {
        self.responses.push(Box::new(|| drop(sender.send(outcome))));
    }
}

impl GroupRow {
    /// Checks that the sender is a member of the current generation.
    pub(super) fn authorize(&self, identity: Identity<'_>, generation: i32) -> Outcome<()> {
        self.identify(identity)?;
        if generation == self.generation { Ok(()) } else { Err(Kafka::IllegalGeneration) }
    }

    fn identify(&self, identity: Identity<'_>) -> Outcome<()> {
        match identity.instance_id.map(|instance| self.member_of(instance)) {
            Some(Some(current)) if current != identity.member_id => Err(Kafka::FencedInstanceId),
            Some(Some(_)) | None if self.members.contains_key(identity.member_id) => Ok(()),
            _ => Err(Kafka::UnknownMemberId),
        }
    }

    fn member_of(&self, instance: &str) -> Option<&str> {
        let found =
            self.members.iter().find(|(_, member)| member.instance_id.as_deref() == Some(instance));
        found.map(|(id, _)| id.as_str())
    }

    /// Each member votes for its first protocol among those that all support.
    fn elect_protocol(&self) -> String {
        let members = || self.members.values();
        let offered = members().take(1).flat_map(|member| &member.protocols).map(|(name, _)| name);
        let shared = offered.filter(|name| members().all(|member| member.metadata(name).is_some()));
        let mut votes: BTreeMap<&String, usize> = shared.map(|name| (name, 0)).collect();
        for member in members() {
            if let Some((name, _)) =
                member.protocols.iter().find(|(name, _)| votes.contains_key(name))
            {
                *votes.entry(name).or_default() += 1;
            }
        }
        votes
            .into_iter()
            .max_by_key(|(_, count)| *count)
            .map(|(name, _)| name.clone())
            .unwrap_or_default()
    }
}

impl MemberRow {
    pub(super) fn metadata(&self, protocol: &str) -> Option<&Bytes> {
        self.protocols.iter().find(|(name, _)| name == protocol).map(|(_, metadata)| metadata)
    }

    pub(super) fn bytes(&self) -> usize {
        let protocols: usize =
            self.protocols.iter().map(|(name, metadata)| name.len() + metadata.len()).sum();
        protocols + self.client_id.len() + self.instance_id.as_ref().map_or(0, String::len)
    }
}

pub(super) fn millis(ms: u32) -> Duration {
    Duration::from_millis(ms.into())
}
