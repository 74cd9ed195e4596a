//! Compares what must be equal on all nodes. A node whose release does not report a value is left out.

use std::collections::{BTreeMap, BTreeSet};

use status::{Level, Status};

use super::problems::Problems;

/// It is logged even while another problem decides the verdict.
pub const POLICY_DIFFERS: &str = "policy_differs";
/// Commit times come from the leader's clock, so a failover shifts them by the offset.
const CLOCK_OFFSET_MS_MAX: u64 = 2000;

impl Problems<'_> {
    pub(super) fn check_settings(&mut self) {
        let policies = self.differences(|node| {
            Some(node.permissions.as_ref()?.as_ref().map_or("none", |given| &given.policy))
        });
        if let Some(each) = policies {
            let what = format!("the nodes' policies differ: {each}");
            self.add(
                Level::Warning,
                POLICY_DIFFERS,
                what,
                "Give every node the same --policy file.",
            );
        }
        for name in BTreeSet::from_iter(self.cluster.live().flat_map(|node| node.settings.keys())) {
            if let Some(each) = self.differences(|node| Some(node.settings.get(name)?)) {
                let action =
                    "Give every node the same value or file. A CA file includes its revocations.";
                self.add(
                    Level::Warning,
                    "settings_differ",
                    format!("{name} differs: {each}"),
                    action,
                );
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

    /// Each value with its nodes, if there are several.
    fn differences(&self, value: impl Fn(&Status) -> Option<&str>) -> Option<String> {
        let mut nodes = BTreeMap::<_, Vec<&str>>::new();
        for node in self.cluster.live() {
            if let Some(value) = value(node) {
                nodes.entry(value).or_default().push(&node.node);
            }
        }
        let each = nodes.iter().map(|(value, on)| format!("{value} on {}", on.join(", ")));
        (nodes.len() > 1).then(|| Vec::from_iter(each).join("; "))
    }
}
