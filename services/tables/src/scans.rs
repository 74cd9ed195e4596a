//! Keeps the versions of paged scans readable, for as long as their pages are being read.
//!
//! The engine's writes stop at each such version, so that a snapshot of the engine has exactly its rows.

use core::time::Duration;
use std::collections::BTreeMap;

use common::Version;
use common::message::Rows;

use crate::{Engine, Snapshot};

/// Of one table. Beyond it, those go first that may be single queries with a limit.
const SCANS_MAX: usize = 128;
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// A snapshot keeps up to one more copy of the table on disk.
const DURATION_MAX: Duration = Duration::from_hours(1);
/// A page that is so many versions old continues a scan.
const CONTINUED_VERSIONS: u64 = 1_000_000;
/// A smaller first page is probably the head of a queue.
const LARGE_PAGE_ROWS: usize = 100;

#[derive(Default)]
pub(crate) struct PagedScans(BTreeMap<Version, Scan>);

#[derive(Default)]
struct Scan {
    began: Duration,
    read_at: Duration,
    is_continued: bool,
    has_large_page: bool,
    /// `None` until the engine moves past the version.
    snapshot: Option<Box<dyn Snapshot>>,
}

impl PagedScans {
    /// `page` was just read at a version, while the table was at `latest`.
    pub(crate) fn note_page(&mut self, page: &Rows, at: Version, latest: Version, now: Duration) {
        if !page.has_more {
            return;
        }
        let scan = self.0.entry(at).or_insert_with(|| Scan { began: now, ..Scan::default() });
        scan.read_at = now;
        scan.is_continued = at < latest.minus_saturating(CONTINUED_VERSIONS);
        scan.has_large_page |= page.rows.len() >= LARGE_PAGE_ROWS;
        if self.0.len() > SCANS_MAX {
            let least = self.0.iter().min_by_key(|(_, scan)| {
                (scan.is_continued, scan.is_continued || scan.has_large_page, scan.read_at)
            });
            self.0.remove(&least.map_or(at, |(at, _)| *at));
        }
    }

    pub(crate) fn snapshot(&self, at: Version) -> Option<&dyn Snapshot> {
        self.0.get(&at)?.snapshot.as_deref()
    }

    /// The engine is ready, and has all changes before `next`. Returns the last version that its next write
    /// may include.
    pub(crate) fn prepare_write(&mut self, engine: &dyn Engine, next: Version) -> Version {
        for (_, scan) in self.0.range_mut(..next) {
            scan.snapshot.get_or_insert_with(|| engine.snapshot());
        }
        self.0.range(next..).next().map_or(Version::MAX, |(at, _)| *at)
    }

    pub(crate) fn expire(&mut self, now: Duration) {
        self.0.retain(|_, scan| now < (scan.read_at + PAUSE_MAX).min(scan.began + DURATION_MAX));
    }
}
