//! Derives the cluster record and the feature level from the profiles of the members.
//!
//! | | while a member is stopped, or runs a release without profiles | otherwise |
//! |---|---|---|
//! | the record | is not created, except in a new cluster | is created |
//! | the feature level | stays | rises to the lowest of the members |
//! | a setting | can only get longer | is the longest of the members (I37) |
//!
//! The result is part of an epoch's plan, so it takes effect when that epoch is published.

use common::configuration::Configuration;
use common::internal::{ClusterId, ClusterRecord, FeatureLevel, FileNode, NodeProfile, Settings};
use common::{Cx, InjectedBug, NodeId};

use super::{Leader, Phase};

impl Leader {
    /// Runs while the epoch serves. A log server's restart begins an epoch anyway, but a standby's does not.
    pub(super) fn tend_record(&mut self, cx: &mut Cx<'_>) {
        if !matches!(self.phase, Phase::Serving) {
            return;
        }
        let stored = self.cluster.configuration();
        let mut wanted = stored.clone();
        self.update_record(cx, &mut wanted);
        let records = stored.record.as_ref().zip(wanted.record.as_ref());
        if wanted.feature_level() != stored.feature_level()
            || records.is_some_and(|(old, new)| old.settings != new.settings || has_move(old, new))
        {
            self.recover(cx, "cluster_record_changed");
        }
    }

    pub(super) fn update_record(&self, cx: &mut Cx<'_>, configuration: &mut Configuration) {
        let mut members = self.cluster.members();
        configuration.table_servers.retain(|node| members.contains(node));
        if self.cluster.generations().is_empty() {
            members.retain(|node| self.liveness.is_live(*node));
        }
        let profiles = Vec::from_iter(members.iter().filter_map(|node| self.profile(*node)));
        let has_all = profiles.len() == members.len();
        let mut record = match configuration.record.take() {
            Some(record) => record,
            // The logs have an id if an earlier release has rebuilt the register.
            None if has_all => {
                let known = profiles.iter().find_map(|profile| profile.cluster);
                ClusterRecord::new(known.unwrap_or_else(|| ClusterId::draw(cx.rng)))
            }
            None => return,
        };
        let kept = (!has_all && !cx.has_bug(InjectedBug::StoppedMembersIgnored))
            .then_some(&record.settings);
        record.settings =
            Settings::longest(profiles.iter().map(|profile| &profile.settings).chain(kept));
        record.nodes =
            self.cluster.file_nodes().map(|node| self.file_node(&record, node)).collect();
        configuration.record = Some(record);
        if let Some(level) = profiles.iter().map(|profile| profile.level).min().filter(|_| has_all)
        {
            configuration.raise_feature_level(level.min(FeatureLevel::CURRENT));
        }
    }

    /// The members that keep the feature level below that of this release, while this node leads.
    #[doc(hidden)]
    #[must_use]
    pub fn feature_level_obstacles(&self) -> Vec<String> {
        let level = self.cluster.configuration().feature_level();
        if !matches!(self.phase, Phase::Serving) || level >= Some(FeatureLevel::CURRENT) {
            return Vec::new();
        }
        let obstacle = |node| match self.profile(node) {
            Some(profile) if profile.level >= FeatureLevel::CURRENT => None,
            Some(profile) => Some(format!("{node} holds it at {}", profile.level)),
            None if self.liveness.is_live(node) => Some(format!("{node} runs an earlier release")),
            None => Some(format!("{node} is not running")),
        };
        self.cluster.members().into_iter().filter_map(obstacle).collect()
    }

    /// `None` for a stopped node, which may come back with another release or other options.
    fn profile(&self, node: NodeId) -> Option<&NodeProfile> {
        self.liveness.profile(node).filter(|_| !self.health.connectivity().link(node).is_down())
    }

    fn file_node(&self, record: &ClusterRecord, node: NodeId) -> FileNode {
        let announced = self.profile(node).and_then(|profile| profile.address.as_deref());
        FileNode {
            node,
            address: announced.or(record.address_of(node)).map(str::to_owned),
            is_removed: self.cluster.membership().removed.contains(&node),
        }
    }
}

/// Whether a node has another address. It cannot lead until the register has that.
fn has_move(old: &ClusterRecord, new: &ClusterRecord) -> bool {
    let mut nodes = new.nodes.iter().filter(|known| !known.is_removed);
    nodes.any(|known| {
        old.address_of(known.node).is_some_and(|at| Some(at) != known.address.as_deref())
    })
}
