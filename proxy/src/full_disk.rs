//! The transactions that a full disk still admits. They are small, and without them nothing could be trimmed.

use common::catalog::{Catalog, Entry, KAFKA_STATE, Kind};
use common::internal::NewStream;
use common::message::CommitRequest;
use common::record::{Record, records};
use common::retention::{CHANGES_MAX, is_managed, managed_bytes_max};
use common::{Knobs, StreamId};

use crate::catalog::RECORDS_MAX;

/// While a disk is full, a proxy admits this many times [`managed_bytes_max`] of [`metered_bytes`].
const METERED_FACTOR: u64 = 4;
/// Covers what the log stores for a section beside its records.
const SECTION_OVERHEAD_BYTES: u64 = 512;

/// Whether a request, not yet validated, only deletes streams with their cursors, changes retention, or
/// writes managed records to internal streams. `used_bytes` were metered since the disk became full.
pub(crate) fn makes_room(
    knobs: &Knobs,
    catalog: &Catalog,
    used_bytes: u64,
    request: &CommitRequest,
) -> bool {
    if let Some(new) = NewStream::from_request(request) {
        return new.to_entry().is_last_cursor();
    }
    let (mut end, mut managed_bytes, bytes_max) = (0, 0, managed_bytes_max(knobs.segment_bytes));
    let metered = metered_bytes(catalog, request);
    if metered > (METERED_FACTOR * bytes_max).saturating_sub(used_bytes) {
        return false;
    }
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
            StreamId::CATALOG => all(|record| {
                Entry::from_record(record)
                    .is_ok_and(|entry| entry.is_deletion() || entry.is_last_cursor())
            }),
            stream => {
                managed_bytes += u64::from(section.bytes);
                managed_bytes <= bytes_max
                    && catalog.kind(stream) == Some(Kind::Internal)
                    && all(is_managed)
            }
        }
    });
    is_admitted && !request.sections.is_empty()
}

/// Leaves out the Kafka gateways' state: only nodes write it, within a limit of their own.
pub(crate) fn metered_bytes(catalog: &Catalog, request: &CommitRequest) -> u64 {
    let metered = request.sections.iter().filter(|of| match of.stream {
        // The checkpoints of thousands of streams could use up the reserve.
        StreamId::RETENTION => of.record_count as usize > CHANGES_MAX,
        stream => !stream.is_system() && catalog.name(stream) != Some(KAFKA_STATE),
    });
    metered.map(|of| u64::from(of.bytes) + SECTION_OVERHEAD_BYTES).sum()
}

#[cfg(test)]
mod tests {
    use common::RequestId;
    use common::message::{CommitKind, SectionEntry};
    use common::retention::managed;

    use super::*;

    #[test]
    fn only_managed_records_of_internal_streams_are_admitted_and_metered() {
        let mut catalog = Catalog::default();
        for (name, kind) in
            [("plain", Kind::Plain), ("internal", Kind::Internal), (KAFKA_STATE, Kind::Internal)]
        {
            catalog.apply(&catalog.creation_of_kind(name, catalog.next_id(), kind)).unwrap();
        }
        let admits = |name, record: &Record, used_bytes| {
            let (mut request, mut encoded) =
                (CommitRequest::empty(CommitKind::User, RequestId(1)), bytes::BytesMut::new());
            record.encode(&mut encoded);
            request.sections.push(SectionEntry {
                stream: catalog.find(name).unwrap(),
                record_count: 1,
                bytes: encoded.len() as u32,
            });
            request.payload = encoded.freeze().into();
            makes_room(&Knobs::default(), &catalog, used_bytes, &request)
        };
        let [small, large] = [1, 1 << 20].map(|bytes| managed(Record::append(vec![0; bytes])));
        assert!(admits("internal", &small, 0) && admits(KAFKA_STATE, &small, 4 << 20));
        assert!(!admits("internal", &small, 4 << 20) && !admits("plain", &small, 0));
        assert!(!admits(KAFKA_STATE, &large, 0) && !admits(KAFKA_STATE, &Record::append("v"), 0));
    }

    #[test]
    fn only_a_bulk_checkpoint_is_metered() {
        let admitted =
            [(256, 4 << 20), (257, 0), (257, 4 << 20)].map(|(record_count, used_bytes)| {
                let mut request = CommitRequest::empty(CommitKind::User, RequestId(1));
                request.sections.push(SectionEntry {
                    stream: StreamId::RETENTION,
                    record_count,
                    bytes: 1 << 14,
                });
                makes_room(&Knobs::default(), &Catalog::default(), used_bytes, &request)
            });
        assert_eq!(admitted, [true, true, false]);
    }
}
