//! Checks that the logs and the register are of one cluster, and carries its record into a rebuilt register.

use cli_support::exit::Failure;
use common::internal::{ClusterRecord, FileNode, restore_settings};
use common::membership::MemberChange;
use common::register::RegisterState;
use millrace_host::definition::Definition;

use crate::input::Summary;

/// The newest copy of the register in `logs`, which must all be of one cluster.
pub(crate) fn newest_copy(logs: &[Summary]) -> Result<Option<RegisterState>, Failure> {
    let ids = Vec::from_iter(logs.iter().filter_map(|log| Some((log.id(), log.cluster_id()?))));
    if ids.windows(2).any(|pair| pair[0].1 != pair[1].1) {
        let each =
            Vec::from_iter(ids.iter().map(|(node, id)| format!("{node} to {id}"))).join(", ");
        let what = format!("foreign_log: the logs belong to different clusters: {each}");
        return Err(Failure::refused(what));
    }
    Ok(logs.iter().filter_map(Summary::register_copy).max_by_key(|copy| copy.epoch))
}

/// Refuses to overwrite the register of another cluster, or of the original of a copy (I36).
pub(crate) fn check_owner(
    register: &RegisterState,
    copy: Option<&RegisterState>,
    definition: Option<&Definition>,
) -> Result<(), Failure> {
    let Some(record) = register.record() else { return Ok(()) };
    if let Some(own) = copy.and_then(RegisterState::record).filter(|own| own.id != record.id) {
        return Err(Failure::refused(format!(
            "identity_clash: the logs belong to cluster {}, and the register to cluster {}",
            own.id, record.id
        )));
    }
    if definition.is_some_and(|definition| !shares_address(record, definition)) {
        return Err(Failure::refused(format!(
            "cluster_copy: the register belongs to the cluster at {}. For a copy, run `millrace \
             cluster fork` with an empty register; if the cluster has moved, first run `millrace \
             cluster move`",
            record.addresses()
        )));
    }
    Ok(())
}

pub(crate) fn shares_address(record: &ClusterRecord, definition: &Definition) -> bool {
    definition.nodes.iter().any(|node| record.address_of(node.id) == Some(&node.address))
}

/// The register with the placement of `copy`, if that is newer.
pub(crate) fn with_placement(
    register: &RegisterState,
    copy: &RegisterState,
) -> Option<RegisterState> {
    if register.generations.last().is_some_and(|last| last.epoch >= copy.epoch) {
        return None;
    }
    let mut membership = register.membership.clone();
    membership.seats = copy.membership.seats.clone();
    for server in copy.membership.joined.nodes() {
        membership.joined.restore(server.node, server.card.clone());
    }
    Some(RegisterState { membership, ..copy.clone() })
}

/// Adds the settings and removals that a lost or outdated register lacks. `file_minimum` is for logs of
/// releases that kept no copy.
pub(crate) fn completed(
    mut register: RegisterState,
    copy: Option<&RegisterState>,
    file_minimum: Option<u8>,
) -> RegisterState {
    copy.into_iter().for_each(|copy| restore_settings(&mut register, copy));
    let nodes = register.record().map(|record| record.nodes.clone()).unwrap_or_default();
    for known in nodes.iter().filter(|known| known.is_removed) {
        register.membership.decide(known.node, MemberChange::Remove);
    }
    register.membership.seats.reconfigure(|configuration| {
        configuration.min_replicas = configuration.min_replicas.or(file_minimum);
    });
    register
}

/// Records the addresses of `definition`. A joined node that it lists elsewhere becomes a node of the file.
pub(crate) fn set_addresses(register: &mut RegisterState, definition: &Definition) {
    let membership = &mut register.membership;
    let mut nodes = Vec::new();
    for node in &definition.nodes {
        if membership.joined.of_node(node.id).is_none_or(|it| it.card.address != node.address) {
            membership.joined.remove(node.id);
            let is_removed = membership.removed.contains(&node.id);
            nodes.push(FileNode { node: node.id, address: Some(node.address.clone()), is_removed });
        }
    }
    nodes.sort_by_key(|known| known.node);
    membership.seats.reconfigure(|configuration| {
        if let Some(record) = &mut configuration.record {
            record.nodes = nodes;
        }
    });
}
