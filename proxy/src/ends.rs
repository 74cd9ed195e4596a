//! Makes every append conflict with Kafka's conditional produce, which reads the stream's end.
//!
//! This costs one conflict key for each stream written, so it starts only when the catalog shows a gateway.

use common::message::CommitRequest;
use common::transaction::append_key;
use common::{KeyRange, Ranges};

/// Adds a write of the append key of each stream that gets records.
pub(crate) fn declare(request: &mut CommitRequest) {
    let mut keys =
        Vec::from_iter(request.sections.iter().map(|section| append_key(section.stream)));
    keys.dedup();
    if !keys.is_empty() {
        let ends = keys.iter().map(|key| KeyRange::point(key));
        request.writes = Ranges::from_ranges(request.writes.iter().chain(ends));
    }
}
