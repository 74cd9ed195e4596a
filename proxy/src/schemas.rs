//! Refuses the records that do not fit a typed stream, whichever client sent them (I34).
//!
//! A stream is typed from its creation, keeps its source, and its declared schema only grows. So a lagging
//! view admits no wrong record, and only a refusal has to wait for a current one. A new key is the exception,
//! and is [announced](crate::deletions) like a deletion.

use std::sync::Arc;

use bytes::Bytes;
use common::catalog::{Catalog, Entry};
use common::internal::PropertyChange;
use common::message::CommitRequest;
use common::record::{Op, borrowed_records};
use common::schema::{Schema, source_key};
use common::table::{is_truncate, tombstones_key};
use common::{Code, KeyRange, Refusal, StreamId};

use crate::batch::Transaction;

pub(crate) fn check(catalog: &Catalog, transaction: &Transaction) -> Result<(), Refusal> {
    let Transaction { request, definitions, .. } = transaction;
    for entry in definitions {
        let name = entry.name.as_deref();
        let checked = match changes_key(entry) && begins_with_truncate(request, entry.stream) {
            true => catalog.check_key_change(entry),
            false => catalog.check_properties(entry),
        };
        checked.map_err(|refusal| in_stream(name, refusal))?;
        let Some(old) = entry.properties.as_ref().and_then(|of| of.previous.as_ref()) else {
            continue;
        };
        if old.is_typed && old.source.is_some() && !is_from_source(request, old) {
            let refusal = Refusal::new(Code::SchemaMismatch, "only its source changes its schema");
            return Err(in_stream(name, refusal));
        }
    }
    check_records(catalog, transaction)
}

pub(crate) fn check_records(catalog: &Catalog, transaction: &Transaction) -> Result<(), Refusal> {
    let Transaction { request, definitions, prepared, .. } = transaction;
    for (section, stream, schema, encoded) in typed_sections(catalog, request, definitions) {
        let are_tombstones = || {
            schema.source.is_none()
                && !schema.key.is_empty()
                && declares(request, &tombstones_key(stream))
                && borrowed_records(&encoded()).flatten().all(|record| record.op == Op::Delete)
        };
        let known = prepared.as_ref().and_then(|of| of.verdict(section, schema));
        if let Err(refusal) = known.unwrap_or_else(|| check_section(schema, &encoded()))
            && !are_tombstones()
        {
            return Err(in_stream(catalog.name(stream), refusal));
        }
    }
    Ok(())
}

/// The sections whose records must fit a schema, with their indexes.
pub(crate) fn typed_sections<'a>(
    catalog: &'a Catalog,
    request: &'a CommitRequest,
    definitions: &'a [Entry],
) -> impl Iterator<Item = (usize, StreamId, &'a Arc<Schema>, impl Fn() -> Bytes)> {
    sections(request).enumerate().filter_map(|(section, (stream, encoded))| {
        let declared = || {
            definitions.iter().find(|of| of.stream == stream)?.properties.as_ref()?.schema.as_ref()
        };
        let schema = declared().or(catalog.schema(stream)).filter(|of| of.is_typed)?;
        // A source's rows may be ahead of its schema, until the snapshot that follows DDL.
        (!is_from_source(request, schema)).then_some((section, stream, schema, encoded))
    })
}

pub(crate) fn check_section(schema: &Schema, encoded: &[u8]) -> Result<(), Refusal> {
    borrowed_records(encoded).flatten().try_for_each(|record| schema.check_record(&record))
}

pub(crate) fn changes_key(entry: &Entry) -> bool {
    entry.properties.as_ref().is_some_and(PropertyChange::changes_key)
}

fn begins_with_truncate(request: &CommitRequest, table: StreamId) -> bool {
    sections(request).find(|(stream, _)| *stream == table).is_some_and(|(_, encoded)| {
        borrowed_records(&encoded()).flatten().next().is_some_and(|first| is_truncate(&first))
    })
}

fn is_from_source(request: &CommitRequest, schema: &Schema) -> bool {
    schema.source.as_deref().is_some_and(|source| declares(request, &source_key(source)))
}

fn declares(request: &CommitRequest, key: &[u8]) -> bool {
    request.writes.iter().any(|range| range == KeyRange::point(key))
}

/// Slicing a payload may copy it, so each section's records come on demand.
pub(crate) fn sections(
    request: &CommitRequest,
) -> impl Iterator<Item = (StreamId, impl Fn() -> Bytes)> {
    request.sections.iter().scan(0, move |end, section| {
        let (start, bytes) = (*end, section.bytes as usize);
        *end += bytes;
        let encoded =
            move || request.payload.slice(start, bytes).expect("the request is validated");
        Some((section.stream, encoded))
    })
}

fn in_stream(name: Option<&str>, refusal: Refusal) -> Refusal {
    Refusal::new(
        refusal.code(),
        format!("{}: {}", name.unwrap_or("the new stream"), refusal.detail),
    )
}
