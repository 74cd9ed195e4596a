//! Each node's options, and its log's copy of the register.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use common::internal::{FeatureLevel, Setting, Settings};
use common::register::RegisterState;
use common::{NodeId, Peer};
use node::internal::Identity;

pub(crate) const GRACE_MS: u64 = 3_600_000;
/// The first node holds the feature level for this many of its starts, in the runs in which it does.
const HOLDING_STARTS: u64 = 2;

#[derive(Debug)]
pub(crate) struct Identities {
    /// The domain of the addresses in the cluster file.
    pub(crate) site: &'static str,
    pub(crate) holds_feature_level: bool,
    /// The node whose grace period is not [`GRACE_MS`].
    pub(crate) other_grace_ms: Option<(NodeId, u64)>,
    files: BTreeMap<NodeId, CopyFile>,
}

/// The file `log/cluster`, which is replaced atomically.
#[derive(Clone, Debug, Default)]
pub(crate) struct CopyFile(Arc<Mutex<Option<RegisterState>>>);

impl Identities {
    pub(crate) const fn new() -> Self {
        let files = BTreeMap::new();
        Self { site: "production", holds_feature_level: false, other_grace_ms: None, files }
    }

    /// `defined` are the nodes of the cluster file.
    pub(crate) fn at_start(&mut self, me: Peer, defined: &[NodeId]) -> Identity {
        let listed = defined.iter().filter(|_| defined.contains(&me.node));
        let file = listed.map(|node| (*node, format!("{node}.{}:1", self.site))).collect();
        let holds =
            self.holds_feature_level && me.node.0 == 1 && me.incarnation.0 <= HOLDING_STARTS;
        let level = if holds { FeatureLevel::STORED_MIN } else { FeatureLevel::CURRENT };
        let other = self.other_grace_ms.filter(|(node, _)| *node == me.node);
        let grace_ms = other.map_or(GRACE_MS, |(_, ms)| ms);
        let settings = Settings::from_iter([(Setting::ArchivePurgeIntervalMs, grace_ms)]);
        Identity::new(file, level, settings, self.file(me.node).read())
    }

    pub(crate) fn file(&mut self, node: NodeId) -> CopyFile {
        self.files.entry(node).or_default().clone()
    }
}

impl CopyFile {
    pub(crate) fn read(&self) -> Option<RegisterState> {
        self.0.lock().expect("a run has one thread").clone()
    }

    pub(crate) fn write(&self, copy: Option<RegisterState>) {
        *self.0.lock().expect("a run has one thread") = copy;
    }
}
