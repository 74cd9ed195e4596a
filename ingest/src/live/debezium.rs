//! Debezium's JSON envelope, without a schema.

use common::record::Record;
use serde_json::json;

use super::checkpoint::{Header, Point};
use super::database::Origin;
use super::metrics::now_us;
use super::values::Json;
use crate::change::TableName;
use crate::keyed::{Image, KeyedChange};

/// Writes the envelopes of one table.
pub(super) struct Envelopes {
    /// The constant fields of `source`, without the closing brace.
    source: String,
}

impl Envelopes {
    pub(super) fn new(name: &str, origin: &Origin, table: &TableName) -> Self {
        let source = json!({
            "connector": origin.connector,
            "name": name,
            "db": origin.database,
            "schema": table.schema,
            "table": table.name,
        });
        let mut source = source.to_string();
        source.pop();
        Self { source }
    }

    /// The records of a change, which comes from a snapshot if it has no transaction.
    pub(super) fn records(&self, change: KeyedChange, transaction: Option<&Header>) -> Vec<Record> {
        let record = |op, before, after| self.record(op, before, after, transaction);
        // The tombstone lets compaction drop the key.
        let tombstone = |old: &Image| old.key.clone().map(Record::delete);
        let delete = |old| [record("d", Some(old), None)].into_iter().chain(tombstone(old));
        match &change {
            KeyedChange::Insert(new) if transaction.is_none() => vec![record("r", None, Some(new))],
            KeyedChange::Insert(new) => vec![record("c", None, Some(new))],
            KeyedChange::Update { old: Some(old), new, .. } if old.key != new.key => {
                delete(old).chain([record("c", None, Some(new))]).collect()
            }
            KeyedChange::Update { old, new, .. } => vec![record("u", old.as_ref(), Some(new))],
            KeyedChange::Delete(old) => delete(old).collect(),
            KeyedChange::Truncate => vec![record("t", None, None)],
        }
    }

    fn record(
        &self,
        op: &str,
        before: Option<&Image>,
        after: Option<&Image>,
        transaction: Option<&Header>,
    ) -> Record {
        let [old, new] = [before, after].map(|row| row.map_or(&b"null"[..], |row| &row.json));
        let mut out = Json(Vec::with_capacity(old.len() + new.len() + self.source.len() + 192));
        for part in [br#"{"before":"#, old, br#","after":"#, new, br#","source":"#] {
            out.raw(part);
        }
        out.raw(&self.source);
        match transaction {
            None => {}
            Some(Header { from: Point::Lsn(lsn), id, .. }) => {
                out.display(format_args!(r#","txId":{id},"lsn":{}"#, lsn.0));
            }
            Some(Header { id, .. }) => out.display(format_args!(r#","gtid":"{id}""#)),
        }
        let (now_ms, is_snapshot) = (now_us() / 1000, transaction.is_none());
        let time_ms = transaction.map_or(now_ms, |header| header.time_us / 1000);
        out.display(format_args!(
            r#","snapshot":"{is_snapshot}","ts_ms":{time_ms}}},"op":"{op}","ts_ms":{now_ms}}}"#
        ));
        match after.or(before).and_then(|row| row.key.clone()) {
            Some(key) => Record::put(key, out.0),
            None => Record::append(out.0),
        }
    }
}
