//! The contents of a tier: an unindexed run (`Packed`), which is one batch's points in the log, or a run.
//!
//! Both serve the same lookups. An unindexed run takes almost no memory, and a run is faster to search.

use std::sync::Arc;

use super::head::Encoding;
use super::keylog::KeyLog;
use super::packed::Packed;
use super::run::{Kind, Query, Run};
use super::window::Seq;

/// The writes of one batch, or of consecutive batches.
#[derive(Clone, Debug)]
pub(super) enum Body {
    Packed(Packed),
    Run(Box<Run>),
}

impl Body {
    /// One lookup in a run costs about as much as merging this many entries.
    pub(super) const ENTRIES_PER_REQUEST: usize = 4;

    pub(super) const fn low(&self) -> Seq {
        match self {
            Self::Packed(packed) => packed.seq,
            Self::Run(run) => run.low,
        }
    }

    pub(super) const fn high(&self) -> Seq {
        match self {
            Self::Packed(packed) => packed.seq,
            Self::Run(run) => run.high,
        }
    }

    pub(super) const fn encoding(&self) -> &Arc<Encoding> {
        match self {
            Self::Packed(packed) => &packed.encoding,
            Self::Run(run) => &run.encoding,
        }
    }

    /// The credit that one lookup earns towards merging a run or indexing an unindexed one, in entries.
    pub(super) const fn entries_per_request(&self) -> usize {
        match self {
            Self::Packed(_) => 4 * Self::ENTRIES_PER_REQUEST,
            Self::Run(_) => Self::ENTRIES_PER_REQUEST,
        }
    }

    pub(super) fn len(&self) -> usize {
        match self {
            Self::Packed(packed) => packed.len(),
            Self::Run(run) => run.len(),
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let more = match self {
            Self::Packed(packed) => packed.memory_bytes(),
            Self::Run(run) => run.memory_bytes(),
        };
        size_of::<Self>() + more
    }

    pub(super) fn meet(
        &self,
        kind: Kind,
        log: &KeyLog,
        queries: &[&Query<'_>],
        met: impl FnMut(u32),
    ) {
        match self {
            Self::Packed(packed) => packed.meet(log, queries, met),
            Self::Run(run) => run.meet(kind, log, queries, met),
        }
    }

    pub(super) fn run(&self) -> Option<&Run> {
        match self {
            Self::Packed(_) => None,
            Self::Run(run) => Some(run),
        }
    }
}
