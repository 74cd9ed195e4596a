//! The feature level: the oldest release that may run in a cluster, and the features that depend on it.
//!
//! A feature that an older node could not store or enforce gets an entry in [`Feature`]. The encoding of a
//! single message follows the protocol of its link instead.

use core::fmt;

use rkyv::{Archive, Deserialize, Serialize};

use crate::{Code, Refusal};

/// The protocol of each level, from 1. A release adds at most one.
const PROTOCOLS: [u16; 5] = [1, 3, 9, 16, 17];

const _: () = assert!(FeatureLevel::CURRENT.protocol() == crate::wire::PROTOCOL);

/// Level N has the features of release 0.N.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Archive, Serialize, Deserialize,
)]
pub struct FeatureLevel(pub u32);

/// Something that every node of a cluster must support before it is used.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Feature {
    Reconfiguration,
    MinReplicas,
    Compression,
    Evictions,
    CatalogLookups,
    PrefixSubscriptions,
    KafkaBlocks,
    NextOffset,
    RowTtl,
    Schemas,
    StreamChanges,
    /// Finished replacements are forgotten, and their nodes can take a placement slot again.
    NodeReuse,
    /// A commit may read the conflict keys of streams' names and ids, and of cursors.
    CatalogReads,
    /// Schemas keep the types and collations that captured columns have in their database.
    SourceTypes,
    /// A table that is truncated may get another key in the same commit.
    KeyChanges,
    /// A table's Kafka offsets lie above those of the earlier tables of its name.
    TableOffsets,
    /// Table servers can be configured, and compact their tables.
    TableServers,
}

impl FeatureLevel {
    /// That of this build.
    pub const CURRENT: Self = Self(PROTOCOLS.len() as u32);
    /// The first level whose nodes can keep a cluster record in the register.
    pub const STORED_MIN: Self = Self(4);

    /// The highest level that a peer with this protocol supports.
    #[must_use]
    pub fn of_protocol(protocol: u16) -> Self {
        Self(PROTOCOLS.partition_point(|needed| *needed <= protocol) as u32)
    }

    /// The protocol that its nodes have at least.
    #[must_use]
    pub const fn protocol(self) -> u16 {
        let index = self.0.saturating_sub(1) as usize;
        if index < PROTOCOLS.len() { PROTOCOLS[index] } else { u16::MAX }
    }

    #[must_use]
    pub fn has(self, feature: Feature) -> bool {
        self >= feature.entry().0
    }

    /// Fails with `unsupported` unless this level has the feature.
    pub fn require(self, feature: Feature) -> Result<(), Refusal> {
        if self.has(feature) {
            return Ok(());
        }
        let (needed, name) = feature.entry();
        let detail = format!(
            "{name} needs feature level {needed}, and the cluster has {self}; upgrade all nodes first"
        );
        Err(Refusal::new(Code::Unsupported, detail))
    }
}

impl Feature {
    const fn entry(self) -> (FeatureLevel, &'static str) {
        let (level, name) = match self {
            Self::Reconfiguration => (2, "a change of the configuration"),
            Self::MinReplicas => (3, "min_replicas"),
            Self::Compression => (3, "compression"),
            Self::Evictions => (3, "eviction to an archive"),
            Self::CatalogLookups => (4, "a lookup in the catalog"),
            Self::PrefixSubscriptions => (4, "a subscription by prefix"),
            Self::KafkaBlocks => (4, "storing Kafka's batches"),
            Self::NextOffset => (4, "reading a stream's next offset"),
            Self::RowTtl => (4, "a row's TTL"),
            Self::Schemas => (4, "a schema"),
            Self::StreamChanges => (4, "changing a stream in a transaction"),
            Self::NodeReuse => (5, "reusing a replaced node"),
            Self::CatalogReads => (5, "checking a table's definition at the commit"),
            Self::SourceTypes => (5, "a column's source type"),
            Self::KeyChanges => (5, "changing a table's key"),
            Self::TableOffsets => (5, "shifting a table's Kafka offsets"),
            Self::TableServers => (5, "choosing the table servers"),
        };
        (FeatureLevel(level), name)
    }
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_protocol_between_two_releases_counts_as_the_earlier_one() {
        let levels = [1, 2, 3, 9, 15, 16, 17].map(|protocol| FeatureLevel::of_protocol(protocol).0);
        assert_eq!(levels, [1, 1, 2, 3, 3, 4, 5]);
        assert_eq!(FeatureLevel::of_protocol(u16::MAX), FeatureLevel::CURRENT);
        assert_eq!(FeatureLevel(4).require(Feature::Schemas), Ok(()));
        let refusal = FeatureLevel(3).require(Feature::Schemas).unwrap_err();
        assert_eq!(refusal.code(), Code::Unsupported);
    }
}
