//! The state of a deletion of streams.

use std::collections::BTreeMap;

use common::catalog::Entry;
use common::{Endpoint, Epoch, StreamId};

/// The progress of one call.
#[derive(Clone, Debug, Default)]
pub(in crate::session) struct Deletion {
    pub(in crate::session) streams: Vec<StreamId>,
    /// Whether `streams` may be internal.
    pub(super) is_managed: bool,
    /// Not empty once the catalog has been read.
    pub(super) entries: Vec<Entry>,
    pub(in crate::session) is_committed: bool,
    /// Whether the open commit is a probe.
    pub(in crate::session) is_probing: bool,
    /// Where the probe was last sent.
    pub(super) target: Option<(Endpoint, Epoch)>,
    /// The proxies that have responded in this round.
    pub(super) probed: BTreeMap<Endpoint, Epoch>,
}

impl Deletion {
    pub(super) fn has_probed(&self, proxy: &Endpoint, epoch: Epoch) -> bool {
        self.probed.get(proxy) == Some(&epoch)
    }
}
