//! A strict consumer of both formats: it fails on a repeated, missing or reordered change.

use std::collections::BTreeMap;

use bytes::Bytes;
use client::row;
use common::record::{Op, Record};

use crate::ingest::harness::{Folded, Row, parse_row};

/// The sorted rows of a stream, as a SQL client prints them, without NULLs.
pub(super) fn rows(stream: Folded, format: &str) -> Vec<Row> {
    let rows = if format == "debezium" {
        fold_envelopes(&stream.records)
    } else {
        assert_no_repeats(&stream.records);
        stream.rows
    };
    let as_text = |row: Row| {
        let columns = without_nulls(row).into_iter();
        columns.map(|(name, json)| (name, serde_json::from_str(&json).unwrap_or(json))).collect()
    };
    let mut rows: Vec<Row> = rows.into_iter().map(as_text).collect();
    rows.sort();
    rows
}

/// A missing column counts as NULL.
fn without_nulls(mut row: Row) -> Row {
    row.retain(|_, json| json != "null");
    row
}

/// The tests never update a row to its own value.
fn assert_no_repeats(records: &[Record]) {
    let mut rows = BTreeMap::new();
    for record in records {
        match record.op {
            Op::Put => {
                assert_ne!(rows.insert(&record.key, &record.value), Some(&record.value), "twice")
            }
            Op::Delete => assert!(rows.remove(&record.key).is_some(), "no row for {record:?}"),
            Op::Append if row::is_truncate(record) => rows.clear(),
            Op::Append => {}
        }
    }
}

fn fold_envelopes(records: &[Record]) -> Vec<Row> {
    let mut rows: BTreeMap<Bytes, Vec<Row>> = BTreeMap::new();
    for record in records {
        if record.op == Op::Delete {
            assert_eq!(rows.remove(&record.key), Some(vec![]), "a tombstone follows a delete");
            continue;
        }
        let envelope = parse_row(&record.value);
        let [before, after] = ["before", "after"].map(|side| {
            let json = Some(Bytes::from(envelope[side].clone())).filter(|json| json != "null")?;
            Some((parse_row(&json), if record.key.is_empty() { json } else { record.key.clone() }))
        });
        let kind = (envelope["op"].trim_matches('"'), before.is_some(), after.is_some());
        assert!(
            matches!(kind, ("r" | "c", false, true) | ("u", true, true) | ("d", true, false)),
            "{kind:?}"
        );
        if let Some((before, identity)) = before {
            let stored = rows.get_mut(&identity).and_then(Vec::pop).expect("the old row exists");
            assert_eq!(
                without_nulls(before),
                without_nulls(stored),
                "the stream holds the old row"
            );
        }
        if let Some((after, identity)) = after {
            let copies = rows.entry(identity).or_default();
            assert!(record.key.is_empty() || copies.is_empty(), "twice: {record:?}");
            copies.push(after);
        }
    }
    rows.into_values().flatten().collect()
}
