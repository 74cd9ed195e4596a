//! Debezium's JSON envelope.

use common::record::Record;
use serde_json::json;

use super::database::{BinlogPosition, Origin};
use super::values::Json;
use crate::change::TableName;
use crate::checkpoint::{Header, Point};
use crate::keyed::{Image, KeyedChange};
use crate::lsn::Lsn;
use crate::runtime::now_us;

/// Writes the envelopes of one table.
pub(super) struct Envelopes {
    /// The constant fields of `source`, without the closing brace.
    source: String,
    is_postgres: bool,
}

/// Where a change stands in the database's log.
#[derive(Clone, Copy)]
pub(super) struct Logged<'a> {
    pub(super) header: &'a Header,
    /// Among its transaction's changes of the same table.
    pub(super) index: u64,
    pub(super) binlog: &'a BinlogPosition,
}

impl Envelopes {
    pub(super) fn new(name: &str, origin: &Origin, table: &TableName) -> Self {
        let source = json!({
            "version": env!("CARGO_PKG_VERSION"),
            "connector": origin.connector,
            "name": name,
            "db": origin.database,
            "schema": table.schema,
            "table": table.name,
        });
        let mut source = source.to_string();
        source.pop();
        Self { source, is_postgres: origin.connector == "postgresql" }
    }

    /// The records of a change, which comes from a snapshot if it has no transaction.
    pub(super) fn records(
        &self,
        change: KeyedChange,
        transaction: Option<Logged<'_>>,
    ) -> Vec<Record> {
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
        transaction: Option<Logged<'_>>,
    ) -> Record {
        let [old, new] = [before, after].map(|row| row.map_or(&b"null"[..], |row| &row.json));
        let mut out = Json(Vec::with_capacity(old.len() + new.len() + self.source.len() + 384));
        for part in [br#"{"before":"#, old, br#","after":"#, new, br#","source":"#] {
            out.raw(part);
        }
        out.raw(&self.source);
        self.write_position(transaction, &mut out);
        let (now_us, is_snapshot) = (now_us(), transaction.is_none());
        out.display(format_args!(r#","snapshot":"{is_snapshot}""#));
        write_time(transaction.map_or(now_us, |logged| logged.header.time_us), &mut out);
        out.display(format_args!(r#"}},"transaction":null,"op":"{op}""#));
        write_time(now_us, &mut out);
        out.raw("}");
        match after.or(before).and_then(|row| row.key.clone()) {
            Some(key) => Record::put(key, out.0),
            None => Record::append(out.0),
        }
    }

    fn write_position(&self, logged: Option<Logged<'_>>, out: &mut Json) {
        match logged {
            None if self.is_postgres => {
                out.raw(r#","txId":null,"lsn":null,"sequence":null,"xmin":null"#)
            }
            None => out.raw(r#","server_id":0,"gtid":null,"file":"","pos":0,"row":0"#),
            Some(Logged {
                header: Header { from: Point::Lsn(Lsn(lsn)), id, .. }, index, ..
            }) => {
                out.display(format_args!(r#","txId":{id},"lsn":{lsn},"xmin":null"#));
                out.display(format_args!(r#","sequence":"[\"{lsn}\",\"{index}\"]""#));
            }
            Some(Logged { header: Header { id, .. }, index, binlog }) => {
                let BinlogPosition { server_id, file, offset } = binlog;
                out.display(format_args!(
                    r#","server_id":{server_id},"gtid":"{id}","file":{file}"#
                ));
                out.display(format_args!(r#","pos":{offset},"row":{index}"#));
            }
        }
        if !self.is_postgres {
            out.raw(r#","sequence":null,"thread":null,"query":null"#);
        }
    }
}

fn write_time(us: i64, out: &mut Json) {
    let (ms, ns) = (us / 1000, us.saturating_mul(1000));
    out.display(format_args!(r#","ts_ms":{ms},"ts_us":{us},"ts_ns":{ns}"#));
}
