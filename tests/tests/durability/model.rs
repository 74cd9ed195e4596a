//! The expected contents of the log, built from requests and their acknowledgements, never from a pull.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::durability::deployment::{Deployment, Failure, assert_error};

/// Streams that are never trimmed. With two replicas, every node holds some of them.
pub(crate) const KEPT: &[&str] = &["events", "rows", "audit"];
/// A stream of large records. Trimming it leaves segments to compact.
pub(crate) const BULK: &str = "bulk";
pub(crate) const ALL: &[&str] = &["events", "rows", "audit", BULK];

/// Upgrade fixtures store this as JSON, so a new field needs a default.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Model {
    streams: BTreeMap<String, Stream>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Stream {
    id: u64,
    next_offset: u64,
    trimmed_through: u64,
    policy_bytes: u64,
    cursors: BTreeMap<String, u64>,
    /// The records after the trim.
    records: Vec<Record>,
}

/// A record, with the field names of `pull -o json`.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) version: u64,
    index: u64,
    pub(crate) offset: u64,
    op: String,
    key: String,
    value: String,
    headers: Vec<(String, String)>,
}

impl Record {
    /// The record for which `append` printed this acknowledgement.
    pub(crate) fn appended(value: &str, ack: &Value) -> Self {
        let [version, index, offset] = ["version", "index", "offset"].map(|key| number(ack, key));
        Self { version, index, offset, op: "append".into(), value: value.into(), ..Self::default() }
    }
}

impl Model {
    /// Creates the streams.
    pub(crate) fn create(nodes: &mut Deployment) -> Self {
        let create = |name: &&str| {
            let id = number(&nodes.cli(&["stream", "create", name]).unwrap()[0], "stream");
            ((*name).to_owned(), Stream { id, ..Stream::default() })
        };
        Self { streams: ALL.iter().map(create).collect() }
    }

    fn stream(&mut self, name: &str) -> &mut Stream {
        self.streams.get_mut(name).unwrap()
    }

    /// Commits `count` transactions with one record for each stream, and returns the last version.
    /// Asserts that each record gets the next offset of its stream.
    pub(crate) fn write(
        &mut self,
        nodes: &mut Deployment,
        names: &[&str],
        count: u64,
    ) -> Result<u64, Failure> {
        let (mut script, mut records) = (String::new(), Vec::new());
        for round in 0..count {
            for name in names {
                let Stream { id, next_offset, .. } = self.stream(name);
                let record = generate(name, *next_offset + round);
                script += &format!("{} s{id} {} {}\n", record.op, record.key, record.value);
                records.push(record);
            }
            script += "commit\n";
        }
        let acks = nodes.run(nodes.command(&["txn"]), &script)?.json();
        assert_eq!(acks.len() as u64, count, "acknowledgements");
        for (ack, records) in acks.iter().zip(records.chunks(names.len())) {
            let (version, index) = (number(ack, "version"), number(ack, "index"));
            let offsets = ack["offsets"].as_array().unwrap();
            for (name, record) in names.iter().zip(records) {
                let stream = self.stream(name);
                let offset = &offsets.iter().find(|pair| pair[0] == stream.id).unwrap()[1];
                // A commit whose outcome was looked up after a failover may not report its offsets.
                let expected = record.offset;
                assert!(
                    offset.is_null() || *offset == expected,
                    "{name}: {ack}, expected {expected}"
                );
                stream.push(Record { version, index, ..record.clone() });
            }
        }
        Ok(number(acks.last().unwrap(), "version"))
    }

    /// Appends a record with a header, which `txn` cannot express.
    pub(crate) fn write_with_header(&mut self, nodes: &mut Deployment, name: &str) {
        let acks = nodes.cli(&["append", name, "tagged", "--header", "kind=test"]).unwrap();
        let headers = vec![("kind".to_owned(), "test".to_owned())];
        self.stream(name).push(Record { headers, ..Record::appended("tagged", &acks[0]) });
    }

    /// Trims all but the last `keep` records.
    pub(crate) fn trim(&mut self, nodes: &mut Deployment, name: &str, keep: usize) {
        let stream = self.stream(name);
        let trimmed = stream.records.len() - keep;
        stream.trimmed_through = stream.records[trimmed - 1].version;
        stream.records.drain(..trimmed);
        let through = stream.trimmed_through.to_string();
        nodes.cli(&["stream", "trim", name, "--through", &through]).unwrap();
    }

    /// Advances a cursor to the stream's last record; creates it first, without a lease, if it is new.
    pub(crate) fn advance_cursor(&mut self, nodes: &mut Deployment, name: &str, cursor: &str) {
        let stream = self.stream(name);
        if stream.policy_bytes == 0 {
            // Without a policy, the nodes would trim the stream to its lowest cursor.
            stream.policy_bytes = 1 << 40;
            let bytes = stream.policy_bytes.to_string();
            nodes.cli(&["stream", "retain", name, "--bytes", &bytes]).unwrap();
        }
        let through = stream.records.last().unwrap().version;
        if stream.cursors.insert(cursor.to_owned(), through).is_none() {
            nodes.cli(&["cursor", "create", name, cursor, "--lease", "0s"]).unwrap();
        }
        nodes.cli(&["cursor", "advance", name, cursor, &through.to_string()]).unwrap();
    }

    pub(crate) fn has_trims_and_cursors(&self) -> bool {
        self.streams.values().any(|stream| stream.trimmed_through > 0)
            && self.streams.values().any(|stream| !stream.cursors.is_empty())
    }

    pub(crate) fn last_version(&self) -> u64 {
        let records = self.streams.values().flat_map(|stream| &stream.records);
        records.map(|record| record.version).max().unwrap()
    }

    /// Asserts that every successful read of records, cursors and policies is exact.
    /// Returns the first failure only after all reads, so that an error cannot hide a short pull.
    pub(crate) fn check(&self, nodes: &mut Deployment) -> Result<(), Failure> {
        let mut result = Ok(());
        for (name, stream) in &self.streams {
            let pulled = pull(nodes, name, stream.trimmed_through);
            result =
                result.and(pulled.map(|pulled| assert_records(name, &pulled, &stream.records)));
        }
        result.and(self.check_cursors(nodes))
    }

    fn check_cursors(&self, nodes: &mut Deployment) -> Result<(), Failure> {
        let listed = nodes.cli(&["cursor", "list"])?;
        for (name, stream) in &self.streams {
            let none = json!({"cursors": [], "policy_bytes": 0, "floor": 0});
            let found = listed.iter().find(|line| line["stream"] == stream.id).unwrap_or(&none);
            let cursors = found["cursors"].as_array().unwrap().iter().map(|cursor| {
                assert_eq!(cursor["lease_ms"], 0, "{cursor}");
                (cursor["cursor"].as_str().unwrap().to_owned(), number(cursor, "through"))
            });
            assert_eq!(cursors.collect::<BTreeMap<_, _>>(), stream.cursors, "cursors of {name}");
            assert_eq!(found["policy_bytes"], stream.policy_bytes, "policy of {name}");
            assert_eq!(found["floor"], stream.trimmed_through, "floor of {name}");
        }
        Ok(())
    }

    /// [`Self::check`] without failures, plus the catalog and each stream's trim and offset range.
    pub(crate) fn assert_exact(&self, nodes: &mut Deployment) {
        self.check(nodes).unwrap();
        let catalog = nodes.cli(&["stream", "list"]).unwrap();
        for (name, stream) in &self.streams {
            assert!(catalog.iter().any(|line| line["name"] == *name), "{name} is not listed");
            let found = nodes.cli(&["stream", "describe", name]).unwrap().remove(0);
            for (key, expected) in [
                ("stream", stream.id),
                ("first_offset", stream.records[0].offset),
                ("next_offset", stream.next_offset),
                ("trimmed_through", stream.trimmed_through),
                ("last_version", stream.records.last().unwrap().version),
            ] {
                assert_eq!(found[key], expected, "{key} of {name}");
            }
            if stream.trimmed_through > 0 {
                assert_error(pull(nodes, name, 0).map(drop), "trimmed");
            }
        }
    }

    /// Asserts that these records were acknowledged exactly as they are, and in this order.
    pub(crate) fn assert_genuine(&self, name: &str, pulled: &[Record]) {
        let stream = &self.streams[name];
        let mut acknowledged = stream.records.iter();
        for record in pulled {
            // If a trim was lost, earlier records reappear.
            let is_genuine = match record.version <= stream.trimmed_through {
                true => record.value == generate(name, record.offset).value,
                false => acknowledged.any(|expected| expected == record),
            };
            assert!(is_genuine, "{name}: never acknowledged: {}", brief(record));
        }
    }
}

impl Stream {
    fn push(&mut self, record: Record) {
        assert_eq!(record.offset, self.next_offset, "offset in s{}", self.id);
        let previous = self.records.last().map_or(0, |last| last.version);
        assert!(previous < record.version, "v{} was committed after v{previous}", record.version);
        self.next_offset += 1;
        self.records.push(record);
    }
}

/// The records of a stream after a version.
pub(crate) fn pull(nodes: &mut Deployment, name: &str, from: u64) -> Result<Vec<Record>, Failure> {
    nodes.cli(&["pull", name, "--from", &from.to_string()]).map(records)
}

pub(crate) fn records(lines: Vec<Value>) -> Vec<Record> {
    lines.into_iter().map(|line| serde_json::from_value(line).unwrap()).collect()
}

pub(crate) fn assert_records(name: &str, pulled: &[Record], expected: &[Record]) {
    let (found, wanted) = (pulled.len(), expected.len());
    assert!(found == wanted, "{name}: a successful pull returned {found} of {wanted} records");
    for (found, wanted) in pulled.iter().zip(expected) {
        assert!(found == wanted, "{name}: pulled {}, expected {}", brief(found), brief(wanted));
    }
}

fn brief(record: &Record) -> String {
    format!("{:.160}", format!("{record:?}"))
}

fn number(json: &Value, key: &str) -> u64 {
    json[key].as_u64().unwrap_or_else(|| panic!("no {key} in {json}"))
}

/// The record to write at an offset. LZ4 compresses all but those of [`BULK`].
fn generate(name: &str, offset: u64) -> Record {
    let filler = if name == BULK { noise(18_000) } else { noise(300).repeat(10) };
    let (key, value) = (format!("key-{}", offset % 7), format!("{name}-{offset}-{filler}"));
    let (op, key, value) = match name {
        "rows" if offset == 4 => ("delete", key, String::new()),
        "rows" => ("put", key, value),
        _ => ("append", String::new(), value),
    };
    Record { offset, op: op.to_owned(), key, value, ..Record::default() }
}

/// Pseudo-random letters. They are the same on every call, which keeps the compressed fixtures small.
fn noise(bytes: u32) -> String {
    let letter = |at: u32| char::from(b'a' + (crc32c::crc32c(&at.to_le_bytes()) % 26) as u8);
    (0..bytes).map(letter).collect()
}
