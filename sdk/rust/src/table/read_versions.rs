//! The read versions of open transactions. Tables keep old values back to the lowest of them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use common::Version;

use crate::lock;

#[derive(Clone, Default)]
pub(crate) struct ReadVersions(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    counts: BTreeMap<Version, usize>,
    latest: Version,
}

/// Keeps a version readable until it is dropped.
pub(crate) struct ReadVersionGuard(ReadVersions, Version);

impl ReadVersions {
    pub(crate) fn hold(&self, version: Version) -> ReadVersionGuard {
        let mut state = lock(&self.0);
        *state.counts.entry(version).or_default() += 1;
        state.latest = state.latest.max(version);
        ReadVersionGuard(self.clone(), version)
    }

    /// For a transaction whose read version is still on its way.
    pub(crate) fn hold_latest(&self) -> ReadVersionGuard {
        let latest = lock(&self.0).latest;
        self.hold(latest)
    }

    /// The versions from the lowest to the latest.
    pub(crate) fn span(&self) -> u64 {
        let lowest = self.lowest();
        lock(&self.0).latest.0.saturating_sub(lowest.0)
    }

    pub(crate) fn lowest(&self) -> Version {
        lock(&self.0).counts.keys().next().copied().unwrap_or(Version::MAX)
    }
}

impl Drop for ReadVersionGuard {
    fn drop(&mut self) {
        let Self(versions, version) = self;
        let counts = &mut lock(&versions.0).counts;
        if let Some(count @ 2..) = counts.remove(version) {
            counts.insert(*version, count - 1);
        }
    }
}
