//! The ranges of objects that were read last, or are being read.

use core::ops::Range;
use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::future::{LocalBoxFuture, Shared};

use crate::Result;
use crate::format::manifest::Name;

/// A range counts with at least this size, which bounds their number.
const ENTRY_BYTES_MIN: u64 = 16 << 10;
/// Ranges can overlap. A lookup considers this many that start at or before the wanted bytes.
const CANDIDATES_MAX: usize = 4;

/// A read that any number of requests can wait for.
pub(super) type Download = Shared<LocalBoxFuture<'static, Result<Bytes>>>;

pub(super) struct Cache {
    /// By object and start.
    entries: BTreeMap<(Name, u64), Entry>,
    bytes: u64,
    bytes_max: u64,
    uses: u64,
}

struct Entry {
    download: Download,
    bytes: u64,
    last_use: u64,
}

impl Cache {
    pub(super) const fn new(bytes_max: u64) -> Self {
        Self { entries: BTreeMap::new(), bytes: 0, bytes_max, uses: 0 }
    }

    /// Raises the limit, unless the cache is turned off.
    pub(super) fn grow_to(&mut self, bytes_max: u64) {
        if self.bytes_max > 0 {
            self.bytes_max = self.bytes_max.max(bytes_max);
        }
    }

    /// A download that includes `range`, and where it starts.
    pub(super) fn get(&mut self, name: Name, range: &Range<u64>) -> Option<(u64, Download)> {
        let mut earlier =
            self.entries.range_mut((name, 0)..=(name, range.start)).rev().take(CANDIDATES_MAX);
        let ((_, start), entry) =
            earlier.find(|((_, start), entry)| start + entry.bytes >= range.end)?;
        self.uses += 1;
        entry.last_use = self.uses;
        Some((*start, entry.download.clone()))
    }

    pub(super) fn insert(&mut self, name: Name, range: &Range<u64>, download: Download) {
        self.uses += 1;
        let entry = Entry { download, bytes: range.end - range.start, last_use: self.uses };
        self.bytes += entry.charged_bytes();
        self.bytes -=
            self.entries.insert((name, range.start), entry).map_or(0, |old| old.charged_bytes());
        while self.bytes > self.bytes_max {
            let oldest = self.entries.iter().min_by_key(|(_, entry)| entry.last_use);
            let key = *oldest.expect("only entries are counted").0;
            self.bytes -= self.entries.remove(&key).map_or(0, |old| old.charged_bytes());
        }
    }

    /// Forgets an object of which a download has failed or is damaged.
    pub(super) fn remove(&mut self, name: Name) {
        let removed = self.entries.extract_if((name, 0)..=(name, u64::MAX), |_, _| true);
        self.bytes -= removed.map(|(_, entry)| entry.charged_bytes()).sum::<u64>();
    }
}

impl Entry {
    fn charged_bytes(&self) -> u64 {
        self.bytes.max(ENTRY_BYTES_MIN)
    }
}
