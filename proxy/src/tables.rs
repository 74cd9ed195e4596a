//! The rules that a stream's kind puts on a transaction, whichever client sent it.
//!
//! - Every record written to a table gets a write range, so it conflicts with the table's readers (I17).
//! - Only Millrace trims tables and internal streams: any other trim would remove live rows.
//! - Internal streams refuse plain appends. This guards against mistakes; it is not access control.
//!
//! A kind is fixed at creation, so a proxy that knows a stream knows its kind.

use std::collections::BTreeSet;

use bytes::Bytes;
use common::catalog::{Catalog, Entry, Kind};
use common::internal::is_last_floor;
use common::message::CommitRequest;
use common::record::{Op, borrowed_records, records};
use common::retention::{Change, Policy, Subject, Value, is_managed};
use common::table::{check_record, conflict_key, conflict_key_end};
use common::{Code, Cx, KeyRange, Knobs, LogBug, RangeEnd, Ranges, Refusal, StreamId};

use crate::batch::Transaction;
use crate::schemas::sections;

/// Checks a validated transaction whose streams are all known, and adds the missing write ranges.
pub(crate) fn enforce(
    cx: &Cx<'_>,
    catalog: &Catalog,
    transaction: &mut Transaction,
) -> Result<(), Refusal> {
    let Transaction { request, definitions, prepared, .. } = transaction;
    let kind = |stream| kind_of(catalog, definitions, stream).unwrap_or_default();
    let mut has_tables = false;
    for (stream, encoded) in sections(request) {
        match kind(stream) {
            _ if stream == StreamId::RETENTION => check_retention(&encoded(), catalog, kind)?,
            Kind::Table => has_tables = true,
            // Millrace's own writers always declare a write range.
            Kind::Internal if request.writes.is_empty() => {
                let detail = format!("{stream} is an internal stream; only Millrace writes to it");
                return Err(Refusal::new(Code::SystemStream, detail));
            }
            _ => {}
        }
    }
    if !has_tables {
        return Ok(());
    }
    let known = prepared.as_ref().and_then(|of| of.table_writes.clone());
    let is_table = |stream| kind(stream) == Kind::Table;
    let missing = known.unwrap_or_else(|| missing_writes(cx.knobs, request, is_table))?;
    if !missing.is_empty() && !cx.knobs.plants.is_active_in_log(LogBug::TableWritesUndeclared) {
        request.writes = Ranges::from_ranges(request.writes.iter().chain(missing.iter()));
    }
    Ok(())
}

pub(crate) fn kind_of(catalog: &Catalog, definitions: &[Entry], stream: StreamId) -> Option<Kind> {
    let created =
        || Some(definitions.iter().find(|of| of.stream == stream && of.is_creation())?.kind);
    catalog.kind(stream).or_else(created)
}

/// Checks the rows of a validated request, and returns the write ranges that it lacks for them.
pub(crate) fn missing_writes(
    knobs: &Knobs,
    request: &CommitRequest,
    is_table: impl Fn(StreamId) -> bool,
) -> Result<Ranges, Refusal> {
    let mut writes = TableWrites::default();
    for (table, encoded) in sections(request).filter(|(stream, _)| is_table(*stream)) {
        writes.add(knobs, table, &encoded())?;
    }
    Ok(writes.without(&request.writes))
}

#[derive(Default)]
struct TableWrites {
    keys: BTreeSet<Vec<u8>>,
    whole_tables: Vec<(Vec<u8>, Vec<u8>)>,
}

impl TableWrites {
    fn add(&mut self, knobs: &Knobs, table: StreamId, encoded: &[u8]) -> Result<(), Refusal> {
        let mut writes_whole_table = false;
        for record in borrowed_records(encoded).flatten() {
            check_record(knobs, table, &record)?;
            // A bulk load costs the resolvers one range instead of being refused.
            writes_whole_table |=
                record.op == Op::Append || self.keys.len() as u64 >= knobs.transaction_ranges_max;
            if !writes_whole_table {
                self.keys.insert(conflict_key(table, record.key));
            }
        }
        if writes_whole_table {
            self.whole_tables.push((conflict_key(table, b""), conflict_key_end(table)));
        }
        Ok(())
    }

    fn without(mut self, declared: &Ranges) -> Ranges {
        if !self.keys.is_empty() {
            for range in declared.iter().filter(|range| !range.is_empty()) {
                self.keys.remove(range.begin);
            }
        }
        for (begin, end) in &self.whole_tables {
            self.keys.extract_if(begin.clone()..end.clone(), |_| true).for_each(drop);
        }
        if self.keys.is_empty() && self.whole_tables.is_empty() {
            return Ranges::default();
        }
        let keys = self.keys.iter().map(|key| KeyRange::point(key));
        let tables = self
            .whole_tables
            .iter()
            .map(|(begin, end)| KeyRange { begin, end: RangeEnd::Before(end) });
        Ranges::from_ranges(keys.chain(tables))
    }
}

fn check_retention(
    encoded: &Bytes,
    catalog: &Catalog,
    kind: impl Fn(StreamId) -> Kind,
) -> Result<(), Refusal> {
    for record in records(encoded).flatten() {
        let Change { stream, subject, value } = Change::from_record(&record)?;
        if is_last_floor(&record) && !catalog.is_deleted(stream) {
            return Err(Refusal::new(Code::Malformed, format!("{stream} is not deleted")));
        }
        let is_allowed = match (kind(stream), subject) {
            (Kind::Plain, _) | (_, Subject::Cursor(_)) => true,
            _ if value == Some(Value::Policy(Policy::UNLIMITED)) => true,
            (Kind::Table, Subject::Policy) => false,
            _ => is_managed(&record),
        };
        if !is_allowed {
            let detail = format!(
                "{stream} is {}; only Millrace trims it or sets its retention",
                kind(stream)
            );
            return Err(Refusal::new(Code::SystemStream, detail));
        }
    }
    Ok(())
}
