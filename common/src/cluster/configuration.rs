//! The part of a cluster's configuration that can change while it serves. The register keeps it, and each
//! epoch's plan repeats it.
//!
//! Clients see only the old placement until an epoch switches to the target of a [`PlacementChange`].
//!
//! ```text
//! new slot, *prepared*    builds a log of its future streams ----------.
//! *receiver*              serves, and copies the streams that it gains --+--> switch --> logs drop the
//! any other slot          serves --------------------------------------'               streams they lost
//! ```
//!
//! A leader of 0.2.0 prepares receivers too, by rebuilding their logs one at a time.
//!
//! # Invariants
//! - I18: a log server answers for a stream only if it has the stream without a gap. A log whose last epoch
//!   is below [`Configuration::obsolete_before`] is discarded before it catches up.

use core::cmp::Reverse;

use bytes::Bytes;
use rkyv::rancor::{Error, Source};
use rkyv::{Archive, Deserialize, Serialize};

use super::extension::{self, Extension, Tag};
use super::feature::{Feature, FeatureLevel};
use super::record::ClusterRecord;
use super::slots::{Placement, Slot, SlotId, weight};
use crate::{Endpoint, Epoch, NodeId, StreamId};

/// The maximum number of proxies in an epoch, and of resolvers.
pub const ROLE_COUNT_MAX: u8 = 64;

/// The settings that were changed while the cluster ran. The default is a cluster as its file describes it.
#[derive(Clone, Default, PartialEq, Eq, Hash, Debug, Archive, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Configuration {
    /// The failure domain of every slot; empty if no two slots share one.
    pub domains: Vec<Slot>,
    /// Whether placements follow the labels of the nodes.
    pub is_spread: bool,
    /// The last epoch in which a log server may have lost streams; zero if there was none.
    pub changed_in: Epoch,
    /// Slots whose logs from before an epoch lack streams of the slot.
    pub rebuilt: Vec<(SlotId, Epoch)>,
    /// The change in progress.
    pub change: Option<PlacementChange>,
    /// Only in the plan of an epoch that switches.
    pub previous: Option<Sources>,
    /// Overrides the number in the cluster file.
    pub proxy_count: Option<u8>,
    /// Overrides the number in the cluster file.
    pub resolver_count: Option<u8>,
    /// A checksum of the cluster file's values at the last change, to detect later edits of the file.
    pub file_checksum: Option<u32>,
    /// No commit is acknowledged on fewer replicas (I20).
    #[rkyv(with = rkyv::with::Skip)]
    pub min_replicas: Option<u8>,
    #[doc(hidden)]
    #[rkyv(with = rkyv::with::Skip)]
    #[rkyv(attr(doc(hidden)))]
    pub record: Option<ClusterRecord>,
    /// They serve and compact tables in place of the log servers. Ascending.
    #[doc(hidden)]
    #[rkyv(with = rkyv::with::Skip)]
    #[rkyv(attr(doc(hidden)))]
    pub table_servers: Vec<NodeId>,
    /// Stored only above [`FeatureLevel::STORED_MIN`], which a record implies.
    #[rkyv(with = rkyv::with::Skip)]
    pub(crate) level: Option<FeatureLevel>,
    /// The fields of later releases.
    #[rkyv(with = rkyv::with::Skip)]
    pub(crate) unknown: Extension,
}

/// A move to another placement.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Archive, Serialize, Deserialize)]
pub struct PlacementChange {
    /// The placement after the switch.
    pub target: Placement,
    /// [`Configuration::is_spread`] after the switch.
    pub is_spread: bool,
    /// Slots that also hold their streams of `target`, and from which epoch on.
    pub prepared: Vec<(SlotId, Epoch)>,
    /// Whether a rebuild by 0.2.0 may leave streams with a single replica.
    pub allows_single_replica: bool,
}

/// Log servers to copy from, and their placement.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Archive, Serialize, Deserialize)]
pub struct Sources {
    /// The log servers that have every version through the recovery version.
    pub whole: Vec<Endpoint>,
    /// The other log servers of that placement.
    pub others: Vec<NodeId>,
    /// Replicas of each stream.
    pub replication: u8,
    /// As [`Configuration::domains`].
    pub domains: Vec<Slot>,
}

/// An operator's request. It modifies the change in progress, if there is one; repeating it has no effect.
#[derive(Clone, Default, PartialEq, Eq, Hash, Debug, Archive, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Reconfiguration {
    /// Nodes that become log servers.
    pub add: Vec<NodeId>,
    /// Log servers that become standbys.
    pub remove: Vec<NodeId>,
    /// Replicas of each stream.
    pub replication: Option<u8>,
    /// Whether the replicas of a stream must be in different failure domains.
    pub spread: Option<bool>,
    /// The number of proxies.
    pub proxy_count: Option<u8>,
    /// The number of resolvers.
    pub resolver_count: Option<u8>,
    /// See [`PlacementChange::allows_single_replica`].
    pub allows_single_replica: bool,
    /// Abandons the change in progress first.
    pub cancels: bool,
    /// See [`Configuration::min_replicas`]. It is the payload of its message.
    #[rkyv(with = rkyv::with::Skip)]
    pub min_replicas: Option<u8>,
    /// The nodes that serve tables. With none, each table's log servers do.
    #[rkyv(with = rkyv::with::Skip)]
    #[rkyv(attr(doc(hidden)))]
    pub table_servers: Option<Vec<NodeId>>,
}

impl Configuration {
    pub(crate) const DEFAULT: Self = Self {
        domains: Vec::new(),
        is_spread: false,
        changed_in: Epoch::ZERO,
        rebuilt: Vec::new(),
        change: None,
        previous: None,
        proxy_count: None,
        resolver_count: None,
        file_checksum: None,
        min_replicas: None,
        record: None,
        table_servers: Vec::new(),
        level: None,
        unknown: Extension::new(),
    };

    /// `None` until all members have run a release that stores it.
    #[doc(hidden)]
    #[must_use]
    pub fn feature_level(&self) -> Option<FeatureLevel> {
        self.level.or(self.record.as_ref().map(|_| FeatureLevel::STORED_MIN))
    }

    #[doc(hidden)]
    #[must_use]
    pub fn has(&self, feature: Feature) -> bool {
        self.feature_level().is_some_and(|level| level.has(feature))
    }

    #[doc(hidden)]
    pub fn raise_feature_level(&mut self, level: FeatureLevel) {
        self.level = self.level.max((level > FeatureLevel::STORED_MIN).then_some(level));
    }

    /// The configured table servers, best first. Adding one changes at most one of the first two.
    #[doc(hidden)]
    #[must_use]
    pub fn table_servers_of(&self, table: StreamId) -> Vec<NodeId> {
        let mut nodes = self.table_servers.clone();
        nodes.sort_by_key(|node| Reverse(weight(table, SlotId(node.0))));
        nodes
    }

    /// The minimum in force at this replication: at most the replication, and 1 without the setting.
    #[must_use]
    pub fn replicas_needed(&self, replication: u8) -> u8 {
        self.min_replicas.unwrap_or(1).min(replication)
    }

    /// How many failure domains may lack a log server during a rebuild for `change`, including the domain of
    /// the rebuilt server.
    #[must_use]
    pub fn rebuild_missing_max(&self, change: &PlacementChange, replication: u8) -> usize {
        let spare = replication - self.replicas_needed(replication);
        change.missing_max(replication).min(usize::from(spare))
    }

    /// Whether the change in progress has prepared `slot_id`, or is preparing it.
    #[must_use]
    pub fn is_prepared(&self, slot_id: SlotId) -> bool {
        self.change.as_ref().is_some_and(|change| epoch_of(&change.prepared, slot_id).is_some())
    }

    /// Whether `slot_id` is prepared, and will hold `stream` after the switch.
    #[must_use]
    pub fn will_hold(&self, slot_id: SlotId, stream: StreamId) -> bool {
        self.is_prepared(slot_id)
            && self.change.as_ref().is_some_and(|change| change.target.holds(slot_id, stream))
    }

    /// The slots of `current` that gain streams in the change in progress, and are not prepared.
    pub fn receivers<'a>(&'a self, current: &'a Placement) -> impl Iterator<Item = SlotId> + 'a {
        current.slot_ids().filter(|slot_id| {
            let gains = |change: &PlacementChange| current.gains(*slot_id, &change.target);
            self.change.as_ref().is_some_and(gains) && !self.is_prepared(*slot_id)
        })
    }

    /// The epoch below which a log of `node` is of no use for `slot_id` (I18).
    #[must_use]
    pub fn obsolete_before(&self, node: NodeId, slot_id: SlotId) -> Epoch {
        let prepared = self.change.as_ref().and_then(|change| epoch_of(&change.prepared, slot_id));
        // A replacement node may have been a log server in a slot of its own.
        let rebuilt = [slot_id, SlotId(node.0)].map(|slot_id| epoch_of(&self.rebuilt, slot_id));
        let mut assigned = self.record.iter().flat_map(|record| &record.assigned_in);
        let assigned = assigned.find(|(other, _)| *other == node).map(|(_, epoch)| *epoch);
        rebuilt.into_iter().chain([prepared, assigned]).flatten().max().unwrap_or_default()
    }

    /// Begins a change from `current` to `target` in `epoch`. New slots are prepared from the start.
    pub fn begin_change(&mut self, current: &Placement, mut change: PlacementChange, epoch: Epoch) {
        self.cancel_change(current, epoch);
        let new = change.target.slot_ids().filter(|slot_id| !current.contains(*slot_id));
        change.prepared = new.map(|slot_id| (slot_id, epoch)).collect();
        self.change = Some(change);
    }

    /// Abandons the change in progress, if there is one.
    pub fn cancel_change(&mut self, current: &Placement, epoch: Epoch) {
        let Some(change) = self.change.take() else { return };
        self.changed_in = epoch;
        for slot_id in change.target.slot_ids().filter(|slot_id| !current.contains(*slot_id)) {
            self.note_rebuilt(slot_id, epoch);
        }
    }

    /// Makes the target the placement of `epoch`.
    ///
    /// # Panics
    /// Without a change in progress.
    pub fn complete_change(&mut self, current: &Placement, epoch: Epoch) {
        let mut changed = Vec::from_iter(self.receivers(current));
        let change = self.change.take().expect("a change is in progress");
        changed.extend(current.slot_ids().filter(|slot_id| !change.target.contains(*slot_id)));
        let changed = changed.into_iter().map(|slot_id| (slot_id, epoch));
        for (slot_id, since) in changed.chain(change.prepared) {
            self.note_rebuilt(slot_id, since);
        }
        (self.domains, self.is_spread) = (change.target.shared_domains(), change.is_spread);
        self.changed_in = epoch;
    }

    /// Makes the logs of `slot_id` from before `epoch` obsolete.
    pub fn note_rebuilt(&mut self, slot_id: SlotId, epoch: Epoch) {
        self.rebuilt.retain(|(other, _)| *other != slot_id);
        self.rebuilt.push((slot_id, epoch));
    }

    /// The bytes that follow a message body or a register value.
    pub(crate) fn encode(&self) -> Bytes {
        let mut bytes = rkyv::to_bytes::<Error>(self).expect("plain data encodes").to_vec();
        self.extension().append_to(&mut bytes);
        bytes.into()
    }

    /// The highest value that a field of the extension requires, or `base` without any.
    pub(crate) fn requires(&self, base: u16, of_tag: fn(Tag) -> u16) -> u16 {
        self.extension().tags().map(of_tag).fold(base, u16::max)
    }

    /// The fields that the frozen encoding skips.
    fn extension(&self) -> Extension {
        let encode = |record| rkyv::to_bytes::<Error>(record).expect("plain data encodes").to_vec();
        let table_servers = Some(encode_nodes(&self.table_servers)).filter(|of| !of.is_empty());
        self.unknown
            .clone()
            .with_data(extension::TABLE_SERVERS, table_servers.map(Bytes::from))
            .with_number(extension::MIN_REPLICAS, self.min_replicas.map(u32::from))
            .with_number(extension::FEATURE_LEVEL, self.level.map(|level| level.0))
            .with_data(extension::RECORD, self.record.as_ref().map(encode).map(Bytes::from))
    }

    /// Empty input decodes to the default.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, Error> {
        if bytes.is_empty() {
            return Ok(Self::DEFAULT);
        }
        let (bytes, mut unknown) =
            Extension::split(bytes).map_err(|why| Error::new(std::io::Error::other(why)))?;
        let min_replicas = unknown.take_number(extension::MIN_REPLICAS);
        let min_replicas = min_replicas.map(u8::try_from).transpose().map_err(Error::new)?;
        let level = unknown.take_number(extension::FEATURE_LEVEL).map(FeatureLevel);
        let record = unknown.take_data(extension::RECORD);
        let record = record.map(|data| rkyv::from_bytes::<_, Error>(&data)).transpose()?;
        let table_servers = unknown.take_data(extension::TABLE_SERVERS).unwrap_or_default();
        let configuration = Self {
            table_servers: decode_nodes(&table_servers)?,
            min_replicas,
            record,
            level,
            unknown,
            ..rkyv::from_bytes::<Self, Error>(bytes)?
        };
        let mut counts = [configuration.proxy_count, configuration.resolver_count].into_iter();
        let is_valid = counts.all(|count| (1..=ROLE_COUNT_MAX).contains(&count.unwrap_or(1)))
            && min_replicas != Some(0)
            && configuration.change.as_ref().is_none_or(|change| change.target.is_valid());
        if !is_valid {
            return Err(Error::new(std::io::Error::other("a count is out of range")));
        }
        Ok(configuration)
    }
}

impl PlacementChange {
    /// How many failure domains may lack a log server during a rebuild, including that of the rebuilt server.
    #[must_use]
    pub fn missing_max(&self, replication: u8) -> usize {
        usize::from(replication).saturating_sub(if self.allows_single_replica { 1 } else { 2 })
    }
}

impl Reconfiguration {
    /// Whether the request affects the placement.
    #[must_use]
    pub const fn concerns_placement(&self) -> bool {
        !self.add.is_empty()
            || !self.remove.is_empty()
            || self.replication.is_some()
            || self.spread.is_some()
            || self.allows_single_replica
    }

    /// The fields that the frozen encoding skips: `min_replicas` as one byte or none. With table servers,
    /// their ids and two zeros precede it.
    pub(crate) fn encode_payload(&self) -> Bytes {
        let nodes = self.table_servers.iter().flat_map(|nodes| [encode_nodes(nodes), vec![0, 0]]);
        nodes.flatten().chain(self.min_replicas).collect()
    }

    pub(crate) fn decode_payload(&mut self, payload: &[u8]) -> Result<(), Error> {
        let (nodes, rest) = payload.split_at(payload.len() - payload.len() % size_of::<u64>());
        let (has_nodes, minimum) = match rest {
            [0, 0, minimum @ ..] => (true, minimum),
            minimum => (false, minimum),
        };
        if minimum.len() > 1 || !(has_nodes || nodes.is_empty()) {
            return Err(Error::new(std::io::Error::other("the payload is malformed")));
        }
        self.min_replicas = minimum.first().copied();
        self.table_servers = has_nodes.then(|| decode_nodes(nodes)).transpose()?;
        Ok(())
    }
}

fn encode_nodes(nodes: &[NodeId]) -> Vec<u8> {
    nodes.iter().flat_map(|node| node.0.to_le_bytes()).collect()
}

fn decode_nodes(bytes: &[u8]) -> Result<Vec<NodeId>, Error> {
    match bytes.as_chunks() {
        (ids, []) => Ok(ids.iter().map(|id| NodeId(u64::from_le_bytes(*id))).collect()),
        _ => Err(Error::new(std::io::Error::other("a list of nodes is malformed"))),
    }
}

fn epoch_of(list: &[(SlotId, Epoch)], slot_id: SlotId) -> Option<Epoch> {
    list.iter().find(|(other, _)| *other == slot_id).map(|(_, epoch)| *epoch)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn placement(seats: &[u64], replication: u8) -> Placement {
        Placement::new(seats.iter().map(|slot_id| (SlotId(*slot_id), None::<()>)), replication)
    }

    fn change_to(target: Placement) -> PlacementChange {
        let prepared = Vec::new();
        PlacementChange { target, is_spread: false, prepared, allows_single_replica: false }
    }

    #[test]
    fn logs_become_obsolete_when_their_slot_gains_streams_or_ends() {
        let obsolete = |of: &Configuration| {
            [1, 2, 3, 4].map(|node| of.obsolete_before(NodeId(node), SlotId(node)).0)
        };
        let (current, mut configuration) = (placement(&[1, 2], 2), Configuration::default());
        configuration.begin_change(&current, change_to(placement(&[1, 2, 4], 2)), Epoch(5));
        assert_eq!(obsolete(&configuration), [0, 0, 0, 5]);
        configuration.begin_change(&current, change_to(placement(&[1, 3], 2)), Epoch(7));
        assert_eq!(obsolete(&configuration), [0, 0, 7, 7], "n4 copied for nothing");
        configuration.complete_change(&current, Epoch(9));
        assert_eq!(obsolete(&configuration), [0, 9, 7, 7]);
        assert_eq!(configuration.obsolete_before(NodeId(2), SlotId(3)), Epoch(9));
        assert_eq!(Configuration::decode(&configuration.encode()).unwrap(), configuration);
    }
}
