//! The session's copy of the ledger.

use std::collections::BTreeMap;

use common::internal::LedgerReplica;
use common::message::StreamState;
use common::{Cx, StreamId, Time, Version, WallTime};

use crate::Error;
use crate::session::cluster::Cluster;
use crate::session::ids::PullerId;
use crate::session::results::Pulled;

/// Where a session finds the ledger's entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::session) enum Source {
    /// In its own copy, as long as that is small.
    #[default]
    SmallCopy,
    Nodes,
    /// A call has needed all of it, or no node could serve a lookup.
    Copy,
}

/// The ledger through some version.
#[derive(Clone, Debug, Default)]
pub(in crate::session) struct RetentionFollower {
    pub(in crate::session) source: Source,
    pub(super) ledger: LedgerReplica,
    pub(super) through: Version,
    /// Whether the ledger's trim position, where reading starts, is known.
    pub(super) has_begun: bool,
    /// Whether it has been read through a read version since, and so has every entry.
    pub(super) is_complete: bool,
    /// How many times reading has started.
    pub(super) begun: u64,
    pub(super) puller: Option<PullerId>,
    /// For each stream, the trim that all replicas are known to have persisted.
    pub(super) trimmed: BTreeMap<StreamId, Version>,
    /// When the session heard of the epoch that serves.
    pub(in crate::session) serves_since: (WallTime, Time),
}

impl RetentionFollower {
    /// Starts the copy at a replica's trim position, unless it has begun or is too large.
    pub(super) fn begin(&mut self, cx: &Cx<'_>, cluster: &Cluster, state: &StreamState) -> bool {
        let record_count = state.next_offset.0 - state.first_offset.0;
        if self.has_begun
            || self.source == Source::Nodes
            || self.switch_to_lookups(cx, cluster, record_count)
        {
            return false;
        }
        self.has_begun = true;
        self.begun += 1;
        self.through = state.trimmed_through;
        true
    }

    /// Returns whether lookups now replace a copy of so many records.
    pub(super) fn switch_to_lookups(
        &mut self,
        cx: &Cx<'_>,
        cluster: &Cluster,
        record_count: u64,
    ) -> bool {
        let is_too_large = self.source == Source::SmallCopy
            && record_count > cx.knobs.ledger_records_max
            && cluster.serves_prefixes();
        if is_too_large {
            self.source = Source::Nodes;
        }
        is_too_large
    }

    pub(super) fn apply(&mut self, pulled: &Pulled) -> Result<(), Error> {
        for batch in &pulled.batches {
            for delivered in batch.records()? {
                let stream =
                    self.ledger.apply(batch.version, batch.commit_time, &delivered.record)?;
                if !self.ledger.contains(stream) {
                    self.trimmed.remove(&stream);
                }
            }
        }
        assert!(pulled.through >= self.through, "the ledger goes backwards");
        self.through = pulled.through;
        Ok(())
    }

    pub(super) fn complete_through(&self, version: Version) -> Option<&LedgerReplica> {
        (self.is_complete && self.through >= version).then_some(&self.ledger)
    }

    /// Records that all replicas of the stream have persisted the trim.
    pub(in crate::session) fn note_trimmed(&mut self, stream: StreamId, through: Version) {
        if self.source == Source::Nodes {
            return;
        }
        let known = self.trimmed.entry(stream).or_default();
        *known = through.max(*known);
        if stream == StreamId::RETENTION && *known <= self.through {
            self.ledger.history.forget_through(*known);
        }
    }

    /// Returns the puller to close.
    pub(super) fn drop_copy(&mut self) -> Option<PullerId> {
        let Self { source, begun, puller, trimmed, serves_since, .. } = core::mem::take(self);
        *self = Self { source, begun, trimmed, serves_since, ..Self::default() };
        puller
    }
}
