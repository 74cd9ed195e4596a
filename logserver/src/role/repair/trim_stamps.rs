//! Remembers how far a follower has adopted each source's trims, so that a round brings only later ones.

use std::collections::BTreeMap;

use common::internal::TrimStamp;
use common::{Endpoint, NodeId};

/// Valid while the log keeps all that it has copied.
#[derive(Clone, Debug, Default)]
pub(super) struct TrimStamps {
    /// By the sources of a round, which decide the streams that each sends.
    adopted: BTreeMap<Vec<Endpoint>, BTreeMap<NodeId, TrimStamp>>,
    /// Of the current round.
    received: BTreeMap<NodeId, TrimStamp>,
    has_more: bool,
    /// The rounds in a row that had more.
    page_count: u32,
}

impl TrimStamps {
    pub(super) fn adopted(&self, sources: &[Endpoint], source: NodeId) -> TrimStamp {
        self.adopted.get(sources).and_then(|of| of.get(&source)).copied().unwrap_or_default()
    }

    pub(super) fn begin_round(&mut self) {
        self.received.clear();
        self.page_count = if self.has_more { self.page_count + 1 } else { 0 };
        self.has_more = false;
    }

    pub(super) fn receive(&mut self, source: NodeId, through: TrimStamp, has_more: bool) {
        self.received.insert(source, through);
        self.has_more |= has_more;
    }

    /// The round's trims are in the log.
    pub(super) fn adopt(&mut self, sources: &[Endpoint]) {
        self.adopted.entry(sources.to_vec()).or_default().append(&mut self.received);
    }

    /// It grows, so that steady trimming at a source cannot keep its blocks back.
    pub(super) fn page_size(&self, size_min: u64) -> u64 {
        size_min.saturating_mul(2_u64.saturating_pow(self.page_count))
    }

    /// Whether a source of the last round has further trims.
    pub(super) const fn has_more(&self) -> bool {
        self.has_more
    }
}
