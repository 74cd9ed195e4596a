//! Rows that a table has lost at once never stay with a Kafka consumer in silence (I42, I43).

use std::collections::BTreeSet;

use bytes::Bytes;
use common::record::Record;
use kafka::message;
use kafka::wire::string;
use kafka_protocol::ResponseError as Kafka;
use kafka_protocol::messages::offset_delete_request::{
    OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::{OffsetDeleteRequest, OffsetFetchRequest};
use kafka_protocol::records::RecordBatchDecoder;
use millrace_client::{Config, Database};
use tempfile::TempDir;
use tests::{Node, SMALL_FILES, run, wait_until};

use crate::kafka::transaction::{HOUR_MS, Open};
use crate::kafka::wire::{Wire, batch, fetch_request};

/// Reads the table `t` as a compacted topic.
#[derive(Clone, Default)]
pub(crate) struct Consumer {
    pub(crate) position: i64,
    keys: BTreeSet<Bytes>,
    tombstone_count: usize,
}

#[test]
fn each_truncated_row_gets_one_tombstone_unless_it_is_written_again() {
    let (_directory, node, mut wire) = start(&[]);
    let keys = Vec::from_iter((0..2500).map(|number| format!("k{number}")));
    let records = Vec::from_iter(keys.iter().map(|key| Record::put(key.clone(), "v")));
    // A fetch brings the gateway's catalog up to date.
    Consumer::default().read(&mut wire).unwrap();
    for some in records.chunks(500) {
        wire.produce("t", batch(some, None)).unwrap();
    }
    let mut running = Consumer::default();
    assert_eq!(running.read(&mut wire).unwrap().len(), keys.len());

    reload(&node, &["k7", "gone"]);
    reload(&node, &["k7", "new"]);
    for mut consumer in [running, Consumer::default()] {
        assert_eq!(consumer.read(&mut wire).unwrap(), ["k7", "new"]);
        assert_eq!(consumer.tombstone_count, keys.len());
    }
    assert_eq!(node.cli(&["table", "scan", "t"]).stdout.lines().count(), 2);
}

#[test]
fn compaction_writes_the_tombstones_for_a_stopped_consumer() {
    let (_directory, node, mut wire) = start(&[]);
    reload(&node, &["a", "b"]);
    let mut stopped = Consumer::default();
    assert_eq!(stopped.read(&mut wire).unwrap(), ["a", "b"]);
    node.cli(&["stream", "compact", "t"]);
    reload(&node, &["b", "c"]);
    for _ in 0..2 {
        node.cli(&["stream", "compact", "t"]);
        let mut resumed = stopped.clone();
        assert_eq!(resumed.read(&mut wire).unwrap(), ["b", "c"]);
        assert_eq!(resumed.tombstone_count, 1);
    }
}

#[test]
fn without_kafka_consumers_a_truncate_stays_one_record() {
    let (_directory, node, mut wire) = start(&[]);
    node.cli(&["cursor", "create", "t", "engine"]);
    reload(&node, &["a"]);
    reload(&node, &["b"]);
    node.cli(&["stream", "compact", "t"]);
    assert_eq!(node.cli(&["pull", "t", "--from=0"]).stdout.lines().count(), 4);
    // The cursor has kept the truncated row in the log, where the first consumer finds it.
    assert_eq!(Consumer::default().read(&mut wire).unwrap(), ["b"]);
}

#[test]
fn a_new_key_deletes_the_old_keys_and_aborts_a_transaction_that_has_them() {
    let (_directory, node, mut wire) = start(&["--columns", "a int primary key, b text"]);
    node.cli(&["table", "put", "t", "[1]", r#"{"a":1,"b":"x"}"#]);
    let mut consumer = Consumer::default();
    assert_eq!(consumer.read(&mut wire).unwrap(), ["[1]"]);
    let open = Open::begin(&mut wire, HOUR_MS);
    open.produce(&mut wire, 0, Record::put("[2]", r#"{"a":2,"b":"y"}"#)).unwrap();
    run(async {
        let db = Database::connect(Config::local(node.directory())).await.unwrap();
        let (old, schema) =
            (db.table("t").await.unwrap(), "a int, b text primary key".parse().unwrap());
        let change = db.run(async |tx| {
            tx.put(&tx.change_key(&old, &schema).await?, r#"["x"]"#, r#"{"a":1,"b":"x"}"#)
        });
        change.await.unwrap();
    });
    assert_eq!(consumer.read(&mut wire).unwrap(), [r#"["x"]"#]);
    assert_ne!(open.end(&mut wire, true), 0);
    assert_eq!(open.end(&mut wire, false), 0);
}

#[test]
fn a_record_for_a_new_key_is_valid_as_soon_as_the_change_is_acknowledged() {
    let keys = [("a int primary key, b text", "[1]"), ("a int, b text primary key", r#"["x"]"#)];
    let (_directory, node, mut wire) = start(&["--columns", keys[0].0]);
    run(async {
        let db = Database::connect(Config::local(node.directory())).await.unwrap();
        for (columns, key) in keys.iter().cycle().skip(1).take(200) {
            let records = batch(&[Record::put(*key, r#"{"a":1,"b":"x"}"#)], None);
            let (old, schema) = (db.table("t").await.unwrap(), columns.parse().unwrap());
            db.run(async |tx| tx.change_key(&old, &schema).await.map(drop)).await.unwrap();
            // Producers retry that error.
            while let Err(code) = wire.produce("t", records.clone()) {
                assert_eq!(code, Kafka::UnknownTopicOrPartition.code());
            }
        }
    });
}

#[test]
fn no_offset_of_a_replaced_table_is_valid_in_the_new_one() {
    let (_directory, node, mut wire) = start(&[]);
    let refused = Err(Kafka::PolicyViolation.code());
    let mut earlier = Vec::new();
    for key in ["first", "second", "third"] {
        reload(&node, &[key, "x", "y"]);
        for consumer in &earlier {
            assert_eq!(Consumer::clone(consumer).read(&mut wire), refused);
        }
        if let Some(&Consumer { position: old_offset, .. }) = earlier.last() {
            let mut of_group =
                Consumer { position: committed_offset(&mut wire), ..Consumer::default() };
            assert_eq!(of_group.read(&mut wire), refused);
            // The truncate and three rows.
            assert_eq!(group_lag(&node), (4, true));
            assert_eq!(wire.commit_offset("t", old_offset), 0);
            assert_eq!(group_lag(&node), (4, true));
        }
        let mut consumer = Consumer::default();
        assert_eq!(consumer.read(&mut wire).unwrap(), [key, "x", "y"]);
        assert!(consumer.position < 1 << 53);
        wait_until(|| wire.commit_offset("t", consumer.position) == 0);
        assert_eq!(committed_offset(&mut wire), consumer.position);
        assert_eq!(group_lag(&node), (0, false));
        earlier.push(consumer);
        node.cli(&["stream", "delete", "t", "--force"]);
        node.cli(&["table", "create", "t"]);
    }
    assert!(node.stderr().contains("kafka_table_reset"));

    let partitions = vec![OffsetDeleteRequestPartition::default()];
    let topics = vec![message!(OffsetDeleteRequestTopic { name: string("t"), partitions })];
    wire.call(&message!(OffsetDeleteRequest { group_id: string("g"), topics }));
    assert_eq!(committed_offset(&mut wire), -1);
}

impl Consumer {
    /// Fetches to the high watermark. Returns its keys, or the first error that clients do not retry.
    pub(crate) fn read(&mut self, wire: &mut Wire) -> Result<Vec<String>, i16> {
        let mut error_code = 0;
        wait_until(|| {
            loop {
                let mut request = fetch_request("t", self.position);
                request.topics[0].partitions[0].partition_max_bytes = i32::MAX;
                let data = wire.call(&request).responses.remove(0).partitions.remove(0);
                error_code = data.error_code;
                if error_code != 0 || self.position == data.high_watermark {
                    return error_code != Kafka::NotLeaderOrFollower.code();
                }
                let batches = RecordBatchDecoder::decode_all(&mut data.records.unwrap()).unwrap();
                for record in batches.into_iter().flat_map(|batch| batch.records) {
                    self.position = record.offset + 1;
                    match (record.key, record.value) {
                        (Some(key), Some(_)) => drop(self.keys.insert(key)),
                        (Some(key), None) => {
                            self.keys.remove(&key);
                            self.tombstone_count += 1;
                        }
                        (None, _) => {}
                    }
                }
            }
        });
        let keys = self.keys.iter().map(|key| String::from_utf8_lossy(key).into_owned());
        if error_code == 0 { Ok(keys.collect()) } else { Err(error_code) }
    }
}

/// Of the group `g`, or -1.
pub(crate) fn committed_offset(wire: &mut Wire) -> i64 {
    let topic = message!(OffsetFetchRequestTopic { name: string("t"), partition_indexes: vec![0] });
    let request = message!(OffsetFetchRequest { group_id: string("g"), topics: Some(vec![topic]) });
    wire.call(&request).topics[0].partitions[0].committed_offset
}

fn start(table_options: &[&str]) -> (TempDir, Node, Wire) {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(directory.path(), &[&["--kafka", "127.0.0.1:0"], SMALL_FILES].concat());
    node.cli(&[&["table", "create", "t"], table_options].concat());
    let wire = Wire::connect(&node);
    (directory, node, wire)
}

/// Truncates the table and writes these keys, in one commit.
fn reload(node: &Node, keys: &[&str]) {
    run(async {
        let db = Database::connect(Config::local(node.directory())).await.unwrap();
        let table = db.table("t").await.unwrap();
        let reload = db.run(async |tx| {
            tx.truncate(&table)?;
            keys.iter().try_for_each(|key| tx.put(&table, key, "v"))
        });
        reload.await.unwrap();
    });
}

/// Of the only group in its only partition, and whether it is refused there.
pub(crate) fn group_lag(node: &Node) -> (u64, bool) {
    let group = node.cli(&["kafka", "groups"]).one_json();
    (group["lag"].as_u64().unwrap(), group["partitions"][0]["refused"].as_bool().unwrap())
}
