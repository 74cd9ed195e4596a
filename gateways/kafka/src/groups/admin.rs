//! ListGroups, DescribeGroups and DeleteGroups, answered from the groups' rows.

use std::collections::BTreeSet;

use kafka_protocol::messages::delete_groups_response::DeletableGroupResult;
use kafka_protocol::messages::describe_groups_response::{DescribedGroup, DescribedGroupMember};
use kafka_protocol::messages::list_groups_response::ListedGroup;
use kafka_protocol::messages::{
    DeleteGroupsRequest, DeleteGroupsResponse, DescribeGroupsRequest, DescribeGroupsResponse,
    ListGroupsRequest, ListGroupsResponse,
};
use kafka_protocol::protocol::StrBytes;

use crate::authorize::Guard;
use crate::error::{Kafka, Result, group_status};
use crate::state::rows::{ConsumerGroupRow, GroupRow, OffsetRow, Phase};
use crate::state::{Priority, State, Stored};
use crate::wire::string;
use crate::{Gateway, message};

impl Gateway {
    /// Clients ask every broker and concatenate the answers.
    pub(crate) async fn list_groups(&self, request: ListGroupsRequest) -> ListGroupsResponse {
        let error_code = group_status(&self.store.refresh().await);
        let lowercase =
            |filter: &[StrBytes]| BTreeSet::from_iter(filter.iter().map(|of| of.to_lowercase()));
        let (states, types) = (lowercase(&request.states_filter), lowercase(&request.types_filter));
        let passes = |filter: &BTreeSet<_>, word: &str| {
            filter.is_empty() || filter.contains(&word.to_lowercase())
        };
        let (state, mut groups) = (self.store.state(), Vec::new());
        for (name, Stored { row, .. }) in state.groups.iter().filter(|_| error_code == 0) {
            let group_type =
                if state.consumer_group(name).is_some() { "consumer" } else { "classic" };
            let group_state = state.group_state(name, row);
            if self.coordinates(name) && passes(&states, group_state) && passes(&types, group_type)
            {
                groups.push(message!(ListedGroup {
                    group_id: string(name),
                    protocol_type: string(&row.protocol_type),
                    group_state: group_state.into(),
                    group_type: group_type.into(),
                }));
            }
        }
        message!(ListGroupsResponse { error_code, groups })
    }

    pub(crate) async fn describe_groups(
        &self,
        request: DescribeGroupsRequest,
        version: i16,
        guard: &Guard,
    ) -> DescribeGroupsResponse {
        let error_code = group_status(&self.store.refresh().await);
        let (state, mut seen) = (self.store.state(), BTreeSet::new());
        let groups =
            request.groups.into_iter().filter(|name| seen.insert(name.clone())).map(|group_id| {
                let operations =
                    guard.group_operations(request.include_authorized_operations, &group_id);
                let is_classic = error_code == 0 && state.consumer_group(&group_id).is_none();
                let dead = message!(DescribedGroup { error_code, group_state: "Dead".into() });
                let described = match state.groups.get(group_id.as_str()).filter(|_| is_classic) {
                    Some(stored) => describe(&stored.row).with_authorized_operations(operations),
                    None if error_code != 0 => dead,
                    None if version < 6 => dead.with_authorized_operations(operations),
                    None => dead
                        .with_error_code(Kafka::GroupIdNotFound.code())
                        .with_error_message(Some("there is no classic group of this name".into())),
                };
                described.with_group_id(group_id)
            });
        message!(DescribeGroupsResponse { groups: groups.collect() })
    }

    pub(crate) async fn delete_groups(&self, request: DeleteGroupsRequest) -> DeleteGroupsResponse {
        let mut results = Vec::new();
        for group_id in request.groups_names {
            // Its last member may have expired since the last tick.
            self.tick_group(&group_id).await;
            let error_code = group_status(&self.delete_group(&group_id, |_, _| true).await);
            results.push(message!(DeletableGroupResult { group_id, error_code }));
        }
        message!(DeleteGroupsResponse { results })
    }

    /// Deletes a group without members, if `is_wanted` holds. Many offsets take several commits; the group's
    /// row goes with the last.
    pub(crate) async fn delete_group(
        &self,
        name: &str,
        is_wanted: impl Fn(&State, &Stored<GroupRow>) -> bool,
    ) -> Result<()> {
        let name = name.to_owned();
        loop {
            let is_done = self.store.transact(|state, changes| {
                let group = state.groups.get(&name).ok_or(Kafka::GroupIdNotFound)?;
                if group.row.phase != Phase::Empty || !is_wanted(state, group) {
                    return Err(Kafka::NonEmptyGroup.into());
                }
                changes.priority = Priority::Administration;
                changes.depend_on::<OffsetRow>(&(name.clone(), super::offsets::ANY_STREAM))?;
                let mut offsets = state.offsets_of(&name);
                for (stream, _) in offsets.by_ref().take(self.rows_per_commit()) {
                    changes.delete::<OffsetRow>(&(name.clone(), stream.0))?;
                }
                match offsets.next() {
                    Some(_) => changes.depend_on::<GroupRow>(&name).map(|()| false),
                    None => {
                        if state.consumer_groups.contains_key(&name) {
                            changes.delete::<ConsumerGroupRow>(&name)?;
                        }
                        changes.delete::<GroupRow>(&name).map(|()| true)
                    }
                }
            });
            if is_done.await? {
                return Ok(());
            }
        }
    }
}

impl Phase {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Empty => "Empty",
            Self::PreparingRebalance => "PreparingRebalance",
            Self::CompletingRebalance => "CompletingRebalance",
            Self::Stable => "Stable",
        }
    }
}

/// As in Kafka, only a stable group shows its protocol and metadata.
fn describe(group: &GroupRow) -> DescribedGroup {
    let is_stable = group.phase == Phase::Stable;
    let members = group.members.iter().map(|(id, member)| {
        message!(DescribedGroupMember {
            member_id: string(id),
            group_instance_id: member.instance_id.as_deref().map(string),
            client_id: string(&member.client_id),
            client_host: string(&member.client_host),
            member_metadata: member
                .metadata(&group.protocol)
                .filter(|_| is_stable)
                .cloned()
                .unwrap_or_default(),
            member_assignment: member.assignment.clone(),
        })
    });
    message!(DescribedGroup {
        group_state: group.phase.name().into(),
        protocol_type: string(&group.protocol_type),
        protocol_data: string(if is_stable { &group.protocol } else { "" }),
        members: members.collect(),
    })
}
