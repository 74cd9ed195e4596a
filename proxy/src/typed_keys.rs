//! Converts conflict ranges that give a typed table's keys as JSON to the stored form.
//!
//! The low-level client knows no schemas. No stored key starts with `[`, so such a range would never
//! conflict with a row (I17).

use bytes::Bytes;
use common::catalog::Catalog;
use common::message::CommitRequest;
use common::table::{conflict_key, stream_of_conflict_key};
use common::{KeyRange, Knobs, RangeEnd, Ranges, StreamId};

/// The tag and the stream id of a [`conflict_key`].
const PREFIX_BYTES: usize = 1 + size_of::<u64>();

/// Keeps the order of the ranges, because a conflict is reported by index.
pub(crate) fn convert(knobs: &Knobs, catalog: &Catalog, request: &mut CommitRequest) {
    for ranges in [&mut request.reads, &mut request.writes] {
        if ranges.iter().all(|range| stored(knobs, catalog, range).is_none()) {
            continue;
        }
        let converted = Vec::from_iter(ranges.iter().map(|range| stored(knobs, catalog, range)));
        let merged = ranges.iter().zip(&converted).map(|(range, converted)| match converted {
            Some((begin, Some(end))) => KeyRange { begin, end: RangeEnd::Before(end) },
            Some((key, None)) => KeyRange::point(key),
            None => range,
        });
        *ranges = Ranges::from_ranges(merged);
    }
}

/// Whether a range may belong to a typed table that a lagging catalog lacks.
pub(crate) fn has_unknown_table(catalog: &Catalog, request: &CommitRequest) -> bool {
    let ranges = request.reads.iter().chain(request.writes.iter());
    ranges.filter_map(|range| json_key(range.begin)).any(|(table, _)| !catalog.contains(table))
}

/// The begin and end, or `None` if the range stays. A bound that cannot be converted widens the range.
fn stored(
    knobs: &Knobs,
    catalog: &Catalog,
    range: KeyRange<'_>,
) -> Option<(Vec<u8>, Option<Vec<u8>>)> {
    let (table, _) = json_key(range.begin)?;
    let codec = Some(catalog.codec(table)).filter(|codec| codec.is_typed())?;
    let convert = |bound: &[u8]| {
        let (_, json) = json_key(bound).filter(|(stream, _)| *stream == table)?;
        let key = codec.store_bound(Bytes::copy_from_slice(json)).ok()?.conflict_key(table);
        (key.len() as u64 <= knobs.key_bytes_max).then_some(key)
    };
    let RangeEnd::Before(end) = range.end else { return Some((convert(range.begin)?, None)) };
    let first = conflict_key(table, b"");
    let stored_begin = convert(range.begin).unwrap_or_else(|| first.clone());
    // JSON sorts after every stored key.
    let stored_end = convert(end).unwrap_or_else(|| end.to_vec());
    Some(match stored_begin <= stored_end {
        true => (stored_begin, Some(stored_end)),
        false => (first, Some(end.to_vec())),
    })
}

fn json_key(key: &[u8]) -> Option<(StreamId, &[u8])> {
    let json = key.get(PREFIX_BYTES..).filter(|rest| rest.starts_with(b"["))?;
    // An application's own key may start with the same tag, but an id starts with a zero byte.
    let stream = stream_of_conflict_key(key).filter(|stream| stream.0.to_be_bytes()[0] == 0)?;
    Some((stream, json))
}
