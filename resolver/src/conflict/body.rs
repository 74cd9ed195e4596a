//! What stands in a tier: the points of one batch as they lie in the log, or a run.
//!
//! Both answer the same questions. What is packed takes next to no memory, a run answers faster.

use std::sync::Arc;

use super::head::Encoding;
use super::keylog::KeyLog;
use super::packed::Packed;
use super::run::{Kind, Query, Run};
use super::window::Seq;

/// What one batch or several in a row wrote.
#[derive(Clone, Debug)]
pub(super) enum Body {
    Packed(Packed),
    Run(Box<Run>),
}

impl Body {
    /// A question to a run costs about as much as merging so many entries.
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

    /// What a question pays for: merging a run, or making one of what is packed.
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
