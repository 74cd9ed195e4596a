//! Refuses the records that do not fit a typed stream, whichever client sent them (I34).
//!
//! A stream is typed from its creation, keeps its source, and its declared schema only grows. So a lagging
//! view admits no wrong record, and only a refusal has to wait for a current one.

use common::catalog::Catalog;
use common::record::borrowed_records;
use common::schema::{Schema, source_key};
use common::{Code, KeyRange, Refusal};

use crate::batch::Transaction;

pub(crate) fn check(catalog: &Catalog, transaction: &Transaction) -> Result<(), Refusal> {
    let Transaction { request, definitions, .. } = transaction;
    let is_from_source = |schema: &Schema| {
        let key = schema.source.as_deref().map(source_key);
        key.is_some_and(|key| request.writes.iter().any(|range| range == KeyRange::point(&key)))
    };
    for entry in definitions {
        let name = entry.name.as_deref();
        catalog.check_properties(entry).map_err(|refusal| in_stream(name, refusal))?;
        let Some(old) = entry.properties.as_ref().and_then(|of| of.previous.as_ref()) else {
            continue;
        };
        if old.is_typed && old.source.is_some() && !is_from_source(old) {
            let refusal = Refusal::new(Code::SchemaMismatch, "only its source changes its schema");
            return Err(in_stream(name, refusal));
        }
    }
    let mut end = 0;
    for section in &request.sections {
        let (stream, start) = (section.stream, end);
        end += section.bytes as usize;
        let declared = || {
            definitions.iter().find(|of| of.stream == stream)?.properties.as_ref()?.schema.as_ref()
        };
        let Some(schema) = declared().or(catalog.schema(stream)).filter(|of| of.is_typed) else {
            continue;
        };
        // A source's rows may be ahead of its schema, until the snapshot that follows DDL.
        if is_from_source(schema) {
            continue;
        }
        let encoded = request.payload.slice(start, end - start).expect("the request is validated");
        let checked = borrowed_records(&encoded)
            .flatten()
            .try_for_each(|record| schema.check_record(&record));
        checked.map_err(|refusal| in_stream(catalog.name(stream), refusal))?;
    }
    Ok(())
}

fn in_stream(name: Option<&str>, refusal: Refusal) -> Refusal {
    Refusal::new(
        refusal.code(),
        format!("{}: {}", name.unwrap_or("the new stream"), refusal.detail),
    )
}
