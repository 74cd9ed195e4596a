//! Reads the output of PostgreSQL's wal2json plugin, format versions 1 and 2.
//!
//! A row's key is the JSON array of its primary key's values, and its value is the JSON object of its
//! columns. Changes to a table without a primary key become appends. [`client::row`] defines the headers.

mod assembler;
mod message;
mod multiline;

use std::io::BufRead;

use anyhow::{Context, Result};
use common::record::{Op, Record};
use serde_json::{Map, Value};

pub(crate) use self::assembler::{Assembler, Boundary, next_boundary};
use crate::change::Row;
use crate::encode::Encoders;
use crate::lines::Lines;

/// A record and its stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Change {
    /// The stream's name, normally `schema.table`.
    pub table: String,
    /// The record. Its values are exact.
    pub record: Record,
    /// The new row's columns, parsed for convenience. A number that is not a 64-bit integer is rounded to
    /// `f64` here, or becomes a string if it is out of range.
    pub columns: Map<String, Value>,
}

/// A transaction of the upstream, as records.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SourceTransaction {
    /// Its number in the capture, from 1, counting empty transactions.
    pub ordinal: u64,
    /// The upstream's transaction id, or 0 if the capture has none.
    pub xid: u64,
    /// Its changes, in order.
    pub changes: Vec<Change>,
}

/// Iterates over the transactions of a capture. Unlike [`crate::capture::ingest`], it neither skips
/// repeated transactions nor looks up rows by an index replica identity.
pub struct Transactions<R> {
    lines: Lines<R>,
    assembler: Assembler,
    encoders: Encoders,
    ordinal: u64,
}

impl<R: BufRead> Transactions<R> {
    /// Reads from the start of a capture.
    pub fn new(reader: R) -> Self {
        let (assembler, encoders) = (Assembler::new(None, usize::MAX), Encoders::new(true));
        Self { lines: Lines::new(reader, None), assembler, encoders, ordinal: 0 }
    }

    fn next_transaction(&mut self) -> Result<Option<SourceTransaction>> {
        let Some(transaction) = self.assembler.next_transaction(&mut self.lines)? else {
            return self.assembler.finish().map(|()| None);
        };
        let origin = || transaction.origin.clone();
        let mut changes = Vec::new();
        for change in &transaction.changes {
            let encoder = self.encoders.of(&change.table).with_context(origin)?;
            for record in encoder.encode(change).with_context(origin)? {
                let columns =
                    if record.op == Op::Delete { Map::new() } else { parsed(&change.new) };
                changes.push(Change { table: encoder.stream.clone(), record, columns });
            }
        }
        self.ordinal += 1;
        Ok(Some(SourceTransaction { ordinal: self.ordinal, xid: transaction.xid, changes }))
    }
}

impl<R: BufRead> Iterator for Transactions<R> {
    type Item = Result<SourceTransaction>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_transaction().transpose()
    }
}

fn parsed(row: &Row) -> Map<String, Value> {
    let parse = |json: &str| serde_json::from_str(json).unwrap_or_else(|_| Value::from(json));
    row.columns().into_iter().map(|(name, value)| (name, parse(value.get()))).collect()
}

#[cfg(test)]
mod tests {
    use common::record::Op;

    use super::message::timestamp_us;
    use super::*;

    fn read(text: &str) -> Result<Vec<SourceTransaction>> {
        Transactions::new(text.as_bytes()).collect()
    }

    const UPDATE: &str = concat!(
        r#"{"action":"U","schema":"public","table":"t","#,
        r#""columns":[{"name":"id","value":2},{"name":"x","value":null}],"#,
        r#""identity":[{"name":"id","value":1}],"pk":[{"name":"id"}]}"#
    );

    #[test]
    fn a_changed_key_is_a_delete_and_a_put() {
        let text =
            format!("{{\"action\":\"B\",\"xid\":7}}\n{UPDATE}\n{{\"action\":\"C\",\"xid\":7}}\n");
        let all = read(&text).unwrap();
        assert_eq!((all.len(), all[0].ordinal, all[0].xid), (1, 1, 7));
        let changes = &all[0].changes;
        assert_eq!(changes[0].record, Record::delete("[1]"));
        let headers = vec![("partial".into(), "columns".into()), ("old_key".into(), "[1]".into())];
        assert_eq!(
            changes[1].record,
            Record { headers, ..Record::put("[2]", r#"{"id":2,"x":null}"#) }
        );
        assert_eq!(changes[1].table, "public.t");
    }

    #[test]
    fn tables_without_a_key_are_event_streams() {
        let text = r#"{"action":"B"}
{"action":"I","schema":"public","table":"h","columns":[{"name":"delta","value":5}],"pk":[]}
{"action":"C"}"#;
        let record = &read(text).unwrap()[0].changes[0].record;
        assert_eq!((record.op, &record.value[..]), (Op::Append, &br#"{"delta":5}"#[..]));
    }

    #[test]
    fn damage_is_named_with_its_line() {
        let cut = format!("{{\"action\":\"B\",\"xid\":7}}\n{UPDATE}\n");
        assert!(format!("{:#}", read(&cut).unwrap_err()).contains("xid 7 has no end"));
        assert!(
            format!("{:#}", read("{\"action\":\"B\"}\nnonsense").unwrap_err()).contains("line 2")
        );
        assert!(read("{\"action\":\"C\"}").is_err());
    }

    #[test]
    fn an_interrupted_transaction_in_chunks_must_be_repeated() {
        let begin =
            |number: u32| format!("{{\"xid\":{number},\"nextlsn\":\"0/{number}\",\"change\":[\n");
        let row = r#"{"kind":"insert","table":"t","columnnames":["a"],"columnvalues":["} \" {"]}"#;
        let whole = |number| format!("{}{row}\n,{row}\n]}}\n", begin(number));
        let cut = format!("{}{row}\n", begin(7));
        let all = read(&format!("{cut}{}", whole(7))).unwrap();
        assert_eq!((all.len(), all[0].changes.len()), (1, 2));
        assert_eq!(all[0].changes[1].record.value, r#"{"a":"} \" {"}"#);
        for (text, cause) in [(format!("{cut}{}", whole(8)), "has no commit"), (cut, "has no end")]
        {
            assert!(format!("{:#}", read(&text).unwrap_err()).contains(cause), "{text}");
        }
    }

    #[test]
    fn timestamps_of_the_capture_are_read() {
        assert_eq!(timestamp_us("1970-01-01 00:00:00+00"), Some(0));
        assert_eq!(timestamp_us("2026-11-30 13:30:20.941638+00"), Some(1_796_045_420_941_638));
        assert_eq!(timestamp_us("2000-03-01 01:00:00.5+01"), Some(951_868_800_500_000));
        assert_eq!(timestamp_us("1970-01-01 00:00:00-03:30"), Some(12_600_000_000));
        assert_eq!(timestamp_us("1970-01-01T00:00:01Z"), Some(1_000_000));
        assert_eq!(timestamp_us("yesterday"), None);
    }
}
