//! What the live nodes report about the archive, and which of them runs the archiver.

use archive::internal::{Home, Member};
use common::archive::ArchiveId;
use common::{NodeId, Version};
use status::Status;

use crate::health::Overview;

#[derive(Clone, Debug)]
pub(super) struct Nodes {
    /// This node first. An empty member stands for one that has not reported, and prevents evictions.
    pub(super) members: Vec<Member>,
    /// Each live node, and whether it can archive.
    abilities: Vec<(String, bool)>,
    is_complete: bool,
    /// Such a node could not read a manifest of this release.
    pub(super) has_old_release: bool,
}

impl Default for Nodes {
    fn default() -> Self {
        Self {
            members: vec![Member::default()],
            abilities: Vec::new(),
            is_complete: false,
            has_old_release: false,
        }
    }
}

impl Nodes {
    pub(super) fn of(cluster: &Overview) -> Self {
        let mut members = Vec::from_iter(cluster.live().map(member));
        let has_archive = members.iter().any(|member| member.archive.is_some());
        // Before a node's first eviction, a second node must have shown that the location is shared.
        let is_unconfirmed = matches!(&members[..], [own] if own.evicted == Version::ZERO)
            && cluster.expected_links().next().is_some();
        if is_unconfirmed || !cluster.is_complete() {
            members.push(Member::default());
        }
        let ability = |Status { node, archive, .. }: &Status| {
            (node.clone(), archive.can_archive && (archive.id.is_some() || !has_archive))
        };
        Self {
            members,
            abilities: cluster.live().map(ability).collect(),
            is_complete: cluster.is_complete(),
            has_old_release: cluster
                .live()
                .any(|node| node.archive.enabled && node.archive.directory_id.is_none()),
        }
    }

    /// Whether no other node will archive later commits.
    pub(super) fn are_others_stopping(&self) -> bool {
        let mut others = self.members.iter().take(self.abilities.len()).skip(1);
        self.is_complete && others.all(|member| member.awaited > Version::ZERO)
    }

    pub(super) const fn is_alone(&self) -> bool {
        self.abilities.len() == 1
    }

    /// The node with the first proxy archives, unless only others can. `None` until all nodes have reported.
    pub(super) fn is_on_duty(&self, me: NodeId, first_proxy: NodeId) -> Option<bool> {
        let preferred = first_proxy.to_string();
        let able = self.abilities.iter().filter(|(_, is_able)| *is_able).map(|(node, _)| node);
        let substitute =
            able.min().filter(|_| self.abilities.contains(&(preferred.clone(), false)));
        let is_chosen = *substitute.unwrap_or(&preferred) == me.to_string();
        self.is_complete.then_some(is_chosen)
    }
}

fn member(Status { archive, identity, .. }: &Status) -> Member {
    let forked = identity.as_ref().filter(|identity| identity.is_fork);
    let id = forked.and_then(|identity| identity.cluster_id.as_ref());
    let fork = id.map_or(0, |id| crc32c::crc32c(id.as_bytes()).max(1));
    let number = |text: &Option<String>| u64::from_str_radix(text.as_ref()?, 16).ok();
    Member {
        home: number(&archive.directory_id).map(|directory| Home {
            directory,
            address: archive.address_hash as u32,
            fork,
        }),
        archive: number(&archive.id).map(ArchiveId::new),
        archived: Version(archive.version),
        evicted: Version(archive.evicted_version),
        awaited: Version(archive.awaited_version),
        damaged: archive.damaged_versions.iter().copied().map(Version).collect(),
    }
}
