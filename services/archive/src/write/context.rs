//! The settings and handles that all parts of an archiver share.

use core::time::Duration;
use std::rc::Rc;

use client::handle::SessionHandle;

use crate::{Reader, Runtime};

/// The longest pause between two looks at the cluster, for each request that describes its streams.
const POLL_MAX: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) session: SessionHandle,
    pub(crate) reader: Reader,
    pub(crate) runtime: Rc<dyn Runtime>,
    pub(crate) settings: Settings,
}

/// How an archiver works.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Settings {
    /// The time between two commits while no span fills up.
    pub interval: Duration,
    /// The grace period. Trimmed records can be restored for this long, and are deleted within three.
    pub purge_interval: Duration,
    /// The size at which a span is closed. Its objects have about this size together.
    pub object_bytes: u64,
    /// How many small spans are merged into one.
    pub merge_count: usize,
    /// The most streams in one request to the cluster.
    pub streams_max: usize,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            interval: Duration::from_mins(1),
            purge_interval: Duration::from_hours(1),
            object_bytes: 64 << 20,
            merge_count: 64,
            streams_max: 10_000,
        }
    }
}

impl Settings {
    /// How often the cluster, or the bucket's newest manifest, is looked at.
    #[must_use]
    pub fn poll_interval(&self) -> Duration {
        POLL_MAX.min(self.interval / 4)
    }
}
