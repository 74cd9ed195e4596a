//! Compares what must be equal on all nodes. A node whose release does not report a value is left out.

use std::collections::{BTreeMap, BTreeSet};

use status::{Level, Status};

use super::problems::Problems;

/// It is logged even while another problem decides the verdict.
pub const POLICY_DIFFERS: &str = "policy_differs";
/// Commit times come from the leader's clock, so a failover shifts them by the offset.
const CLOCK_OFFSET_MS_MAX: u64 = 2000;

impl<'a> Problems<'a> {
    pub(super) fn check_settings(&mut self) {
        let policies = self.values(|node| {
            Some(node.permissions.as_ref()?.as_ref().map_or("none", |given| &given.policy))
        });
        if let Some(each) = differences(&policies) {
            let what = format!("the nodes' policies differ: {each}");
            self.add(
                Level::Warning,
                POLICY_DIFFERS,
                what,
                "Give every node the same --policy file.",
            );
        }
        let stored = self.cluster.own.identity.as_ref().map(|identity| &identity.settings);
        for name in BTreeSet::from_iter(self.cluster.live().flat_map(|node| node.settings.keys())) {
            let mut values = self.values(|node| Some(node.settings.get(name)?));
            let mut action =
                "Give every node the same value or file. A CA file includes its revocations.";
            if let Some(value) = stored.and_then(|stored| stored.get(name)) {
                values.entry(value.to_string()).or_default().push("the cluster's record");
                action = "Give every node the same value. The longest applies until all of them run \
                    with a shorter one.";
            }
            if let Some(each) = differences(&values) {
                let what = format!("{name} differs: {each}");
                self.add(Level::Warning, "settings_differ", what, action);
            }
        }
    }

    pub(super) fn check_feature_level(&mut self) {
        for Status { node, identity, .. } in self.cluster.live() {
            let Some(identity) = identity else { continue };
            let held = identity.feature_level_max;
            if let Some(level) = identity.feature_level.filter(|level| *level > held) {
                let what =
                    format!("{node} holds feature level {held}, but the cluster has {level}");
                let action =
                    "The level never falls, so do not downgrade. Remove --hold-feature-level.";
                self.add(Level::Warning, "setting_not_in_force", what, action);
            }
            if !identity.feature_level_waits_for.is_empty() {
                let obstacles = identity.feature_level_waits_for.join(", ");
                let what = format!("the feature level does not rise: {obstacles}");
                let action = "To finish the upgrade, run every node with this release and without \
                    --hold-feature-level. Remove nodes that are gone for good.";
                self.add(Level::Notice, "upgrade_unfinished", what, action);
            }
        }
    }

    pub(super) fn check_clocks(&mut self) {
        let own = &self.cluster.own;
        for link in own.links().iter().filter(|link| link.is_up()) {
            let offset_ms = link.clock_offset_ms.unwrap_or(0);
            if offset_ms.unsigned_abs() > CLOCK_OFFSET_MS_MAX {
                let side = if offset_ms < 0 { "behind" } else { "ahead of" };
                let seconds = (offset_ms.unsigned_abs() + 500) / 1000;
                let what = format!(
                    "the clock of {} is {seconds} s {side} that of {}",
                    link.node, own.node
                );
                let action =
                    "Synchronize the clocks. Commit times, and reads by time, use the leader's.";
                self.add(Level::Warning, "clock_differs", what, action);
            }
        }
    }

    /// Each value with its nodes.
    fn values(&self, value: impl Fn(&Status) -> Option<&str>) -> BTreeMap<String, Vec<&'a str>> {
        let mut nodes = BTreeMap::<_, Vec<&str>>::new();
        for node in self.cluster.live() {
            if let Some(value) = value(node) {
                nodes.entry(value.to_owned()).or_default().push(&node.node);
            }
        }
        nodes
    }
}

/// Lists the values, if there are several.
fn differences(values: &BTreeMap<String, Vec<&str>>) -> Option<String> {
    let each = values.iter().map(|(value, on)| format!("{value} on {}", on.join(", ")));
    (values.len() > 1).then(|| Vec::from_iter(each).join("; "))
}
