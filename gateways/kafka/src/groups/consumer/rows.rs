//! What any gateway can tell from the rows of a consumer group.

use crate::error::Kafka;
use crate::groups::membership::Outcome;
use crate::state::State;
use crate::state::rows::{AssignedAt, ConsumerGroupRow, ConsumerRow, GroupRow};

impl State {
    /// `None` for a classic group. An earlier release adds classic members without removing this row.
    pub(crate) fn consumer_group(&self, name: &str) -> Option<&ConsumerGroupRow> {
        let is_consumer = self.groups.get(name)?.row.members.is_empty();
        self.consumer_groups.get(name).filter(|_| is_consumer).map(|stored| &stored.row)
    }

    pub(crate) fn consumers_of(
        &self,
        group: &str,
    ) -> impl Iterator<Item = (&String, &ConsumerRow)> {
        let rows = self.consumers.range((group.to_owned(), String::new())..);
        rows.take_while(move |(key, _)| key.0 == group).map(|(key, stored)| (&key.1, &stored.row))
    }

    /// Kafka's name for the state of a group under either protocol.
    pub(crate) fn group_state(&self, name: &str, group: &GroupRow) -> &'static str {
        if self.consumers_of(name).all(|(_, of)| of.is_reconciled(group.generation)) {
            group.phase.name()
        } else {
            "Reconciling"
        }
    }

    pub(in crate::groups) fn consumer(
        &self,
        group: &str,
        member_id: &str,
    ) -> Outcome<&ConsumerRow> {
        Ok(&self
            .consumers
            .get(&(group.to_owned(), member_id.to_owned()))
            .ok_or(Kafka::UnknownMemberId)?
            .row)
    }
}

impl ConsumerRow {
    /// An earlier epoch may commit the partitions that the member has held ever since (KIP-1251).
    pub(in crate::groups) fn authorize_commit<'a>(
        &self,
        state: &State,
        epoch: i32,
        mut partitions: impl Iterator<Item = (&'a str, i32)>,
    ) -> Outcome<()> {
        let is_held =
            |partition| self.assigned_at(state, partition).is_some_and(|at| at.epoch <= epoch);
        if epoch == self.epoch || (epoch < self.epoch && partitions.all(is_held)) {
            return Ok(());
        }
        Err(if self.is_classic() { Kafka::IllegalGeneration } else { Kafka::StaleMemberEpoch })
    }

    pub(in crate::groups) fn assigned_at(
        &self,
        state: &State,
        (topic, index): (&str, i32),
    ) -> Option<AssignedAt> {
        let partition = (state.topic(topic).ok()?.id.0, index);
        self.assigned.get(&partition).or(self.revoking.get(&partition)).copied()
    }
}
