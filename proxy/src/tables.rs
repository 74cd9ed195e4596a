//! The rules that a stream's kind puts on a transaction, whichever client sent it.
//!
//! - Every record written to a table gets a write range, so it conflicts with the table's readers (I17).
//! - Only Millrace trims tables and internal streams: any other trim would remove live rows.
//! - Internal streams refuse plain appends. This guards against mistakes; it is not access control.
//!
//! A kind is fixed at creation, so a proxy that knows a stream knows its kind.

use std::collections::BTreeSet;

use bytes::Bytes;
use common::catalog::{Catalog, Kind};
use common::internal::is_last_floor;
use common::record::{Op, borrowed_records, records};
use common::retention::{Change, Policy, Subject, Value, is_managed};
use common::table::{check_record, conflict_key, conflict_key_end};
use common::{Code, Cx, KeyRange, Knobs, LogBug, RangeEnd, Ranges, Refusal, StreamId};

use crate::batch::Transaction;

/// Checks a validated transaction whose streams are all known, and adds the missing write ranges.
pub(crate) fn enforce(
    cx: &Cx<'_>,
    catalog: &Catalog,
    transaction: &mut Transaction,
) -> Result<(), Refusal> {
    let Transaction { request, definitions, .. } = transaction;
    let kind = |stream| {
        let created = || Some(definitions.iter().find(|entry| entry.stream == stream)?.kind);
        catalog.kind(stream).or_else(created).unwrap_or_default()
    };
    let (mut start, mut writes) = (0, TableWrites::default());
    for section in &request.sections {
        let bytes = section.bytes as usize;
        let encoded = || request.payload.slice(start, bytes).expect("the request is validated");
        if section.stream == StreamId::RETENTION {
            check_retention(&encoded(), catalog, kind)?;
        } else if kind(section.stream) == Kind::Table {
            writes.add(cx.knobs, section.stream, &encoded())?;
        } else if kind(section.stream) == Kind::Internal && request.writes.is_empty() {
            // Millrace's own writers always declare a write range.
            let detail =
                format!("{} is an internal stream; only Millrace writes to it", section.stream);
            return Err(Refusal::new(Code::SystemStream, detail));
        }
        start += bytes;
    }
    if !cx.knobs.plants.is_active_in_log(LogBug::TableWritesUndeclared) {
        writes.merge_into(&mut request.writes);
    }
    Ok(())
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
            let key = conflict_key(table, record.key);
            check_record(knobs, table, &record)?;
            // A bulk load costs the resolvers one range instead of being refused.
            writes_whole_table |=
                record.op == Op::Append || self.keys.len() as u64 >= knobs.transaction_ranges_max;
            if !writes_whole_table {
                self.keys.insert(key);
            }
        }
        if writes_whole_table {
            self.whole_tables.push((conflict_key(table, b""), conflict_key_end(table)));
        }
        Ok(())
    }

    fn merge_into(mut self, declared: &mut Ranges) {
        if !self.keys.is_empty() {
            for range in declared.iter().filter(|range| !range.is_empty()) {
                self.keys.remove(range.begin);
            }
        }
        if self.keys.is_empty() && self.whole_tables.is_empty() {
            return;
        }
        let keys = self.keys.iter().map(|key| KeyRange::point(key));
        let tables = self
            .whole_tables
            .iter()
            .map(|(begin, end)| KeyRange { begin, end: RangeEnd::Before(end) });
        *declared = Ranges::from_ranges(declared.iter().chain(keys).chain(tables));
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
