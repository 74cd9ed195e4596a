//! Keeps the versions of paged scans readable in the gateway's loaded tables.

use core::time::Duration;
use std::collections::BTreeMap;

use millrace_client::{Database, Version};

const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Shorter scans, and queries with a limit, need only the usual history.
const HELD_AFTER: Duration = Duration::from_secs(2);

/// By their versions, in whole seconds.
#[derive(Default)]
pub(crate) struct PagedScans(BTreeMap<Version, Scan>);

struct Scan {
    began: Duration,
    read_at: Duration,
    hold: Option<Box<dyn Send>>,
}

impl PagedScans {
    /// A page at this version has further rows.
    pub(crate) fn note_page(&mut self, db: &Database, version: Version) {
        let second = Version(version.0 - version.0 % db.knobs().versions_per_second);
        let now = db.clock().now();
        let scan = self.0.entry(second).or_insert(Scan { began: now, read_at: now, hold: None });
        scan.read_at = now;
        if now > scan.began + HELD_AFTER {
            scan.hold.get_or_insert_with(|| db.hold_version(second));
        }
    }

    pub(crate) fn expire(&mut self, now: Duration) {
        self.0.retain(|_, scan| now < scan.read_at + PAUSE_MAX);
    }
}
