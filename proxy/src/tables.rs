//! The rules that a stream's kind puts on a transaction, whichever client sent it.
//!
//! - Every record written to a table gets a write range, so it conflicts with the table's readers (I17).
//! - Only Millrace trims tables and internal streams: any other trim would remove live rows.
//! - Internal streams refuse plain appends. This guards against mistakes; it is not access control.
//!
//! A kind is fixed at creation, so a proxy that knows a stream knows its kind.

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
        request.writes = match request.writes.is_empty() {
            true => missing,
            false => Ranges::from_ranges(request.writes.iter().chain(missing.iter())),
        };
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
    let begins = request.writes.iter().filter(|range| !range.is_empty()).map(|range| range.begin);
    let mut declared = Vec::from_iter(begins);
    declared.sort_unstable();
    let (mut points, mut lengths, mut whole_tables) = (Vec::new(), Vec::new(), Vec::new());
    let mut room = knobs.transaction_ranges_max as usize;
    for (table, encoded) in sections(request).filter(|(stream, _)| is_table(*stream)) {
        let (encoded, prefix) = (encoded(), conflict_key(table, b""));
        let Some(keys) = written_keys(knobs, table, &encoded, room)? else {
            whole_tables.push((prefix, conflict_key_end(table)));
            continue;
        };
        room -= keys.len();
        for key in keys {
            let start = points.len();
            points.extend_from_slice(&prefix);
            points.extend_from_slice(key);
            match declared.binary_search(&&points[start..]) {
                Ok(_) => points.truncate(start),
                Err(_) => lengths.push(points.len() - start),
            }
        }
    }
    let mut rest = &points[..];
    let points = lengths.iter().map(|length| {
        KeyRange::point(rest.split_off(..*length).expect("the lengths are those of the points"))
    });
    let whole_tables =
        whole_tables.iter().map(|(begin, end)| KeyRange { begin, end: RangeEnd::Before(end) });
    Ok(Ranges::from_ranges(points.chain(whole_tables)))
}

/// The distinct keys of a table's records, ascending. `None` for a truncate, or for over `count_max` keys: a
/// bulk load costs the resolvers one range instead of being refused.
fn written_keys<'a>(
    knobs: &Knobs,
    table: StreamId,
    encoded: &'a [u8],
    count_max: usize,
) -> Result<Option<Vec<&'a [u8]>>, Refusal> {
    let distinct = |mut keys: Vec<&'a [u8]>| {
        keys.sort_unstable();
        keys.dedup();
        (keys.len() <= count_max).then_some(keys)
    };
    let mut keys = Some(Vec::new());
    for record in borrowed_records(encoded).flatten() {
        check_record(knobs, table, &record)?;
        match &mut keys {
            _ if record.op == Op::Append => keys = None,
            Some(some) => some.push(record.key),
            None => {}
        }
        if let Some(many) = keys.take_if(|keys| keys.len() > 2 * count_max) {
            keys = distinct(many);
        }
    }
    Ok(keys.and_then(distinct))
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
