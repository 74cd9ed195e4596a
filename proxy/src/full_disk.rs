//! The transactions that a full disk still admits. They are small, and without them nothing could be trimmed.

use common::catalog::{Catalog, Entry, Kind};
use common::message::CommitRequest;
use common::record::{Record, records};
use common::retention::is_managed;
use common::{Knobs, StreamId};

use crate::catalog::RECORDS_MAX;

/// A transaction's managed records may take a segment's size divided by this.
const MANAGED_DIVISOR: u64 = 64;

/// Whether a request, not yet validated, only deletes streams, changes retention, or writes managed records
/// to internal streams. Their writers limit the total.
pub(crate) fn makes_room(knobs: &Knobs, catalog: &Catalog, request: &CommitRequest) -> bool {
    let (mut end, mut managed_bytes) = (0, 0);
    let is_admitted = request.sections.iter().all(|section| {
        let start = end;
        end += section.bytes as usize;
        let all = |test: fn(&Record) -> bool| {
            request.payload.slice(start, section.bytes as usize).is_some_and(|bytes| {
                records(&bytes).take(RECORDS_MAX).all(|record| record.as_ref().is_ok_and(test))
            })
        };
        match section.stream {
            StreamId::RETENTION => true,
            StreamId::CATALOG => {
                all(|record| Entry::from_record(record).is_ok_and(|entry| entry.is_deletion()))
            }
            stream => {
                managed_bytes += u64::from(section.bytes);
                managed_bytes <= knobs.segment_bytes / MANAGED_DIVISOR
                    && catalog.kind(stream) == Some(Kind::Internal)
                    && all(is_managed)
            }
        }
    });
    is_admitted && !request.sections.is_empty()
}
