//! A node to ingest into, generated captures, and a consumer that folds streams into rows.

use std::collections::BTreeMap;
use std::fs;

use client::{Client, View, row};
use common::catalog::Kind;
use common::record::{Op, Record};
use common::{Code, StreamId};
use serde_json::json;
use serde_json::value::RawValue;
use tempfile::TempDir;
use tests::{Ended, Node, SMALL_FILES, run};

use crate::durability::fixtures::NODE_DIRECTORY;

pub(crate) const CASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/data/wal2json");

/// The JSON text of each column.
pub(crate) type Row = BTreeMap<String, String>;

pub(crate) struct Harness {
    pub(crate) node: Node,
    directory: TempDir,
}

/// A stream's records, and its rows in sorted order.
#[derive(Default)]
pub(crate) struct Folded {
    pub(crate) records: Vec<Record>,
    pub(crate) rows: Vec<Row>,
}

impl Harness {
    pub(crate) fn start() -> Self {
        Self::with_options(SMALL_FILES)
    }

    pub(crate) fn with_options(options: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        Self { node: Node::start(&directory.path().join("node"), options), directory }
    }

    /// Starts on the data of a fixture.
    pub(crate) fn open(directory: TempDir) -> Self {
        Self { node: Node::start(&directory.path().join(NODE_DIRECTORY), SMALL_FILES), directory }
    }

    pub(crate) fn with_client<T>(&self, act: impl AsyncFnOnce(&Client) -> T) -> T {
        run(async {
            let client = self.node.client().await;
            let result = act(&client).await;
            client.close().await;
            result
        })
    }

    pub(crate) fn create(&self, name: &str, kind: Kind) -> StreamId {
        self.with_client(async |client| {
            client.handle().create_of_kind(name.into(), kind).await.unwrap()
        })
    }

    /// Asserts that the stream can be neither trimmed nor deleted.
    pub(crate) fn assert_protected(&self, name: &str) {
        self.with_client(async |client| {
            let stream = client.find_stream(name).await.unwrap().unwrap();
            let trim = client.trim(stream, client.read_version().await.unwrap()).await;
            assert_eq!(trim.unwrap_err().code(), Code::SystemStream);
            assert_eq!(client.delete_stream(stream).await.unwrap_err().code(), Code::SystemStream);
        });
    }

    /// Writes a file and returns its path.
    pub(crate) fn file(&self, name: &str, content: impl AsRef<[u8]>) -> String {
        let path = self.directory.path().join(name);
        fs::write(&path, content).unwrap();
        path.to_str().unwrap().to_owned()
    }

    /// Ingests into streams with the prefix `SOURCE/`.
    pub(crate) fn ingest(&self, source: &str, files: &[impl AsRef<str>]) -> Ended {
        let prefix = format!("{source}/");
        let mut args = vec!["ingest", "wal2json", "--source", source, "--prefix", &prefix];
        args.extend(files.iter().map(AsRef::as_ref));
        self.node.try_cli(&args)
    }

    pub(crate) fn ingest_text(&self, source: &str, capture: impl AsRef<[u8]>) -> Ended {
        self.ingest(source, &[self.file("capture.jsonl", capture)])
    }

    /// The streams of a source, by name without the prefix.
    pub(crate) fn tables(&self, source: &str) -> BTreeMap<String, Folded> {
        self.with_client(async |client| {
            let mut tables = BTreeMap::new();
            for (name, stream) in client.list_streams().await.unwrap() {
                let Some(name) = name.strip_prefix(&format!("{source}/")) else { continue };
                let until = client.read_version().await.unwrap();
                let trimmed = client.describe_streams([stream]).await.unwrap()[0].trimmed_through;
                let mut pull = client.pull([stream], trimmed).await.unwrap();
                let (mut view, mut records) = (View::new(), Vec::new());
                while view.through() < until {
                    let pulled = pull.next_until(until).await.unwrap();
                    view.follow(&pulled.batches, pulled.through).unwrap();
                    let found = pulled.batches.iter().flat_map(|batch| batch.records().unwrap());
                    records.extend(found.map(|delivered| delivered.record));
                }
                let mut rows = fold_keyless(&records);
                let keyed = view.scan(stream, b"", None, view.through()).unwrap();
                rows.extend(keyed.map(|(_, value)| parse_row(&value)));
                rows.sort();
                tables.insert(name.to_owned(), Folded { records, rows });
            }
            tables
        })
    }

    /// The numbers of the generated transactions in the log, in order.
    pub(crate) fn numbers(&self, source: &str) -> Vec<u64> {
        let records = self.tables(source).remove("public.t").unwrap_or_default().records;
        records.iter().map(|record| parse_row(&record.value)["n"].parse().unwrap()).collect()
    }
}

/// A transaction of three lines for each number, which is also its xid, LSN and only value.
pub(crate) fn capture(numbers: impl IntoIterator<Item = u64>) -> String {
    let lines = numbers.into_iter().flat_map(|n| {
        let lsn = format!("0/{n:X}");
        [
            json!({"action": "B", "xid": n, "nextlsn": lsn}),
            json!({"action": "I", "lsn": lsn, "schema": "public", "table": "t", "pk": [],
                "columns": [{"name": "n", "value": n}]}),
            json!({"action": "C", "xid": n, "nextlsn": lsn}),
        ]
    });
    lines.map(|line| line.to_string() + "\n").collect()
}

#[track_caller]
pub(crate) fn assert_committed(ended: Ended, count: u64) {
    assert_eq!(ended.with_code(0).one_json()["committed"], count);
}

#[track_caller]
pub(crate) fn assert_refused(ended: Ended, line: u64, cause: &str) {
    let stderr = ended.with_code(3).stderr;
    assert!(
        stderr.contains(&format!(".jsonl, line {line}:")) && stderr.contains(cause),
        "{stderr}"
    );
}

#[track_caller]
pub(crate) fn assert_warned(ended: Ended, warning: &str, times: usize) {
    let stderr = ended.with_code(0).stderr;
    assert_eq!(stderr.matches(warning).count(), times, "{stderr}");
}

pub(crate) fn parse_row(json: &[u8]) -> Row {
    let columns: BTreeMap<String, &RawValue> = serde_json::from_slice(json).unwrap();
    columns.into_iter().map(|(name, value)| (name, value.get().to_owned())).collect()
}

fn fold_keyless(records: &[Record]) -> Vec<Row> {
    fn remove(rows: &mut Vec<Row>, identity: &[u8]) -> Row {
        let identity = parse_row(identity);
        let matches = |row: &Row| identity.iter().all(|(name, value)| row[name] == *value);
        rows.swap_remove(rows.iter().position(matches).unwrap())
    }
    let mut rows = Vec::new();
    // Debezium's envelopes have no headers.
    for record in
        records.iter().filter(|record| record.op == Op::Append && !record.headers.is_empty())
    {
        match &row::header(record, row::ACTION).unwrap()[..] {
            b"T" => rows.clear(),
            b"I" => rows.push(parse_row(&record.value)),
            b"D" => drop(remove(&mut rows, &record.value)),
            _ => {
                let old = remove(&mut rows, row::header(record, row::OLD).unwrap());
                let kept = old.into_iter().filter(|_| row::is_partial(record));
                rows.push(kept.chain(parse_row(&record.value)).collect());
            }
        }
    }
    rows
}
