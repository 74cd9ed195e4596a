//! Decides whether a register or a peer belongs to this node's cluster (I36).
//!
//! | the node finds | it |
//! |---|---|
//! | a register with another cluster's id | halts with `foreign_log` |
//! | a register that has all leader candidates at other addresses | halts with `cluster_copy` |
//! | a register that has this node at another address | does not lead until a leader has recorded the move |
//! | a peer with another cluster's id | ignores its messages. Without a register, it halts if that peer leads |
//!
//! A node that has served is not the stranger. Instead of halting, it treats the register as unavailable.

use std::collections::BTreeMap;

use common::internal::{
    ClusterId, ClusterRecord, FeatureLevel, NodeProfile, Settings, register_copy,
};
use common::joined::JoinedNodes;
use common::membership::SlotMap;
use common::message::EpochPlan;
use common::register::RegisterState;
use common::{Halt, Incarnation, InjectedBug, InjectedBugs, Message, NodeId, Peer};

/// What a node's options and its log say about its cluster.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The addresses in its cluster file. Empty for a standalone node, and for one that has joined.
    file: BTreeMap<NodeId, String>,
    level: FeatureLevel,
    settings: Settings,
    /// See [`register_copy`].
    copy: Option<RegisterState>,
    /// The ids that peers have stated.
    peers: BTreeMap<NodeId, (Incarnation, ClusterId)>,
    pub(crate) has_served: bool,
    /// Why the last value of the register was not used.
    pub(crate) register_refusal: Option<String>,
}

/// Whether a node may use a value of the register.
#[derive(Clone, Debug)]
#[must_use]
pub(crate) enum Ownership {
    Own,
    /// With the address at which the register has this node.
    Moved(String),
    Refused(Halt),
}

impl Identity {
    /// `level` is the highest that this node allows, and `copy` the last one that it has stored.
    #[must_use]
    pub const fn new(
        file: BTreeMap<NodeId, String>,
        level: FeatureLevel,
        settings: Settings,
        copy: Option<RegisterState>,
    ) -> Self {
        let peers = BTreeMap::new();
        Self { file, level, settings, copy, peers, has_served: false, register_refusal: None }
    }

    /// `None` until the cluster has stored one.
    #[must_use]
    pub fn feature_level(&self) -> Option<FeatureLevel> {
        self.copy.as_ref()?.membership.seats.configuration().feature_level()
    }

    /// A longer value of this node applies before the cluster has stored it.
    #[must_use]
    pub fn settings_in_force(&self) -> Settings {
        let stored = self.record().map(|record| &record.settings);
        Settings::longest(stored.into_iter().chain([&self.settings]))
    }

    pub(crate) fn id(&self) -> Option<ClusterId> {
        self.record().map(|record| record.id)
    }

    /// Lets a joining node check the cluster's id while no epoch serves.
    pub(crate) fn for_clients(&self) -> Option<SlotMap> {
        Some(self.copy.as_ref()?.membership.seats.for_clients())
    }

    pub(crate) fn profile(&self, me: NodeId) -> NodeProfile {
        NodeProfile {
            cluster: self.id(),
            level: self.level,
            address: self.file.get(&me).cloned(),
            settings: self.settings.clone(),
        }
    }

    /// Takes a published plan. Returns the copy to store, if more than the epoch has changed.
    pub(crate) fn adopt(
        &mut self,
        plan: &EpochPlan,
        joined: &JoinedNodes,
    ) -> Option<&RegisterState> {
        self.has_served = true;
        let new = register_copy(plan, joined)?;
        let is_known = self.copy.as_ref().is_some_and(|old| {
            old.epoch > new.epoch
                || (old.membership == new.membership && old.placement() == new.placement())
        });
        (!is_known).then(|| &*self.copy.insert(new))
    }

    /// The cluster of a message's sender, if this or an earlier message has stated it.
    pub(crate) fn cluster_of(&mut self, from: Peer, message: &Message) -> Option<ClusterId> {
        if let Some(id) = stated_id(message) {
            self.peers.insert(from.node, (from.incarnation, id));
        }
        let (incarnation, id) = self.peers.get(&from.node)?;
        (*incarnation == from.incarnation).then_some(*id)
    }

    pub(crate) fn forget_peer(&mut self, peer: Peer) {
        self.peers.retain(|node, known| (*node, known.0) != (peer.node, peer.incarnation));
    }

    /// Whether `node` may be in a cluster file.
    pub(crate) fn may_be_file_node(&self, node: NodeId) -> bool {
        self.file.contains_key(&node)
            || self.record().is_none_or(|record| record.node(node).is_some())
    }

    pub(crate) fn judge_register(
        &self,
        me: NodeId,
        candidates: &[NodeId],
        register: &RegisterState,
        bugs: InjectedBugs,
    ) -> Ownership {
        // A copy that was given an empty register is recognised by its own log.
        let in_log = self.record().filter(|_| register.generations.is_empty());
        let Some(record) = register.record().or(in_log) else { return Ownership::Own };
        if let Some(own) = self.id().filter(|own| *own != record.id) {
            return match bugs.is_active(InjectedBug::ForeignLogAccepted) {
                true => Ownership::Own,
                false => Ownership::Refused(foreign_register(own, record)),
            };
        }
        if let Err(halt) = check_feature_level(register) {
            return Ownership::Refused(halt);
        }
        if self.file.is_empty() {
            return judge_joined(me, register, record);
        }
        let has_stayed = |node: &NodeId| {
            self.file.get(node).is_some_and(|address| record.address_of(*node) == Some(address))
        };
        match record.address_of(me) {
            _ if has_stayed(&me) || bugs.is_active(InjectedBug::CopyAccepted) => Ownership::Own,
            None if self.file.keys().any(has_stayed) => Ownership::Own,
            Some(old) if candidates.iter().any(has_stayed) => Ownership::Moved(old.to_owned()),
            _ => Ownership::Refused(cluster_copy(record)),
        }
    }

    pub(crate) fn report(&self) -> status::Identity {
        let stored = self.record().into_iter().flat_map(|record| record.settings.by_name());
        status::Identity {
            cluster_id: self.id().map(|id| id.to_string()),
            is_fork: self.record().is_some_and(|record| record.forked_from.is_some()),
            feature_level: self.feature_level().map(|level| level.0.into()),
            feature_level_max: self.level.0.into(),
            feature_level_waits_for: Vec::new(),
            settings: stored.map(|(name, value)| (name.to_owned(), value)).collect(),
            register_refusal: self.register_refusal.clone(),
        }
    }

    fn record(&self) -> Option<&ClusterRecord> {
        self.copy.as_ref()?.record()
    }
}

/// Refuses a register, or a log's copy, whose feature level this release lacks.
pub fn check_feature_level(state: &RegisterState) -> Result<(), Halt> {
    let level = state.membership.seats.configuration().feature_level();
    let Some(level) = level.filter(|level| *level > FeatureLevel::CURRENT) else { return Ok(()) };
    let detail = format!(
        "the cluster has feature level {level}, and this release supports {}; upgrade this node",
        FeatureLevel::CURRENT
    );
    Err(Halt { reason: "unknown_format", detail })
}

fn stated_id(message: &Message) -> Option<ClusterId> {
    let plan = match message {
        Message::NodeHeartbeat(heartbeat) => return heartbeat.cluster,
        Message::NodeView(node) => return node.profile.cluster,
        // Not `Recruit`: the first plan's id is drawn again unless that plan is published.
        Message::Serve(serve) => &serve.plan,
        Message::CatchUp(catch_up) => &catch_up.plan,
        _ => return None,
    };
    plan.seats.configuration().record.as_ref().map(|record| record.id)
}

fn judge_joined(me: NodeId, register: &RegisterState, record: &ClusterRecord) -> Ownership {
    let is_known = record.node(me).is_some() || register.placed().contains(&me);
    if is_known || !register.membership.joined.may_have_forgotten(me) {
        return Ownership::Own;
    }
    let detail = format!("{me} was removed; join again with an empty directory");
    Ownership::Refused(Halt { reason: "node_removed", detail })
}

fn foreign_register(own: ClusterId, record: &ClusterRecord) -> Halt {
    let detail = format!(
        "the log belongs to cluster {own}, and the register to cluster {}; check the volume \
         and the register's URL",
        record.id
    );
    Halt { reason: "foreign_log", detail }
}

fn cluster_copy(record: &ClusterRecord) -> Halt {
    let detail = format!(
        "cluster {} is at {}, and this cluster file has other addresses. Another cluster needs its \
         own register, and `millrace cluster fork` if its disks are copies. If the cluster itself \
         has moved, run `millrace cluster move`",
        record.id,
        record.addresses()
    );
    Halt { reason: "cluster_copy", detail }
}
