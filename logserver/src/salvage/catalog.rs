//! Restores the catalog: a stream whose definition is lost gets a generated name, and keeps its id.

use std::collections::BTreeSet;

use bytes::{Bytes, BytesMut};
use common::StreamId;
use common::catalog::{Catalog, StreamDefinition};
use common::record::{Record, Section, decode_records, sections};
use common::retention::Change;

/// Ids reserved for lost definitions of streams that left no other trace.
const RESERVED_MAX: u64 = 1 << 20;

/// The definitions in a catalog block; `None` if one is invalid or contradicts `catalog`.
pub(super) fn definitions(catalog: &Catalog, body: &Bytes) -> Option<Vec<StreamDefinition>> {
    let is_new =
        |new: &StreamDefinition| catalog.find(&new.name).is_none() && !catalog.contains(new.stream);
    let decode = |record: &Record| StreamDefinition::from_record(record).ok().filter(is_new);
    records(body)?.iter().map(decode).collect()
}

/// The streams that the cursors and policies in a retention block refer to.
pub(super) fn retained_streams(body: &Bytes) -> Vec<StreamId> {
    let records = records(body).unwrap_or_default();
    records.iter().flat_map(Change::from_record).map(|change| change.stream).collect()
}

/// Defines the `seen` streams that lack a name, and at least `lost_count` streams in all.
pub(super) fn define_missing(
    catalog: &mut Catalog,
    seen: impl Iterator<Item = StreamId>,
    lost_count: u64,
) -> BTreeSet<StreamId> {
    let mut missing: BTreeSet<StreamId> = seen.filter(|id| !catalog.contains(*id)).collect();
    // Clients assign ids in order, so the other lost definitions had the lowest free ids.
    let mut free = (StreamId::FIRST_USER.0..).map(StreamId).filter(|id| !catalog.contains(*id));
    while (missing.len() as u64) < lost_count.min(RESERVED_MAX) {
        missing.extend(free.next());
    }
    for stream in missing.iter().copied() {
        let mut name = format!("recovered-{}", stream.0);
        let mut attempt = 1;
        while catalog.find(&name).is_some() {
            attempt += 1;
            name = format!("recovered-{}-{attempt}", stream.0);
        }
        catalog.define(StreamDefinition { name, stream });
    }
    missing
}

/// A catalog block with one definition.
pub(super) fn block(name: &str, stream: StreamId) -> Bytes {
    let mut record = BytesMut::new();
    StreamDefinition { name: name.to_owned(), stream }.to_record().encode(&mut record);
    [&Section::header(0, 1, record.len())[..], &record].concat().into()
}

fn records(body: &Bytes) -> Option<Vec<Record>> {
    let mut records = Vec::new();
    for section in sections(body).ok()? {
        records.extend(decode_records(&section.records).ok()?);
    }
    Some(records)
}
