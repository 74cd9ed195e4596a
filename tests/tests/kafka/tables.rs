//! Tables as topics, beside native transactions.

use std::cell::RefCell;

use common::Knobs;
use common::record::Record;
use kafka::message;
use kafka::wire::string;
use kafka_protocol::ResponseError as Kafka;
use kafka_protocol::messages::CreatePartitionsRequest;
use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use millrace_client::{Config, Database, Range};
use tempfile::TempDir;
use tests::{Node, SMALL_FILES, TINY_FILES, run};

use crate::kafka::transaction::{HOUR_MS, Open};
use crate::kafka::wire::{Wire, batch};

const MODES: [Mode; 3] = [Mode::Plain, Mode::Idempotent, Mode::Transactional];

#[derive(Clone, Copy, Debug)]
enum Mode {
    Plain,
    Idempotent,
    Transactional,
}

/// Writes the table `t` in each mode.
struct Producer {
    wire: Wire,
    open: Open,
    sequences: [i32; MODES.len()],
}

/// Each native transaction gets a Kafka write between its first attempt's read and its commit.
#[test]
fn kafka_writes_cause_no_lost_update_write_skew_or_phantom() {
    let (_directory, node, producer) = start(SMALL_FILES);
    let (producer, pending) = (RefCell::new(producer), RefCell::new(None));
    run(async {
        let db = Database::connect(Config::local(node.directory())).await.unwrap();
        let table = db.table("t").await.unwrap();
        for mode in MODES {
            let interfere = || {
                if let Some(record) = pending.take() {
                    producer.borrow_mut().write(mode, record).unwrap();
                }
            };
            let reset = db.run(async |tx| {
                tx.delete_range(&table, Range::all()).await?;
                ["list", "primary", "standby"].iter().try_for_each(|key| tx.put(&table, key, "a"))
            });
            reset.await.unwrap();

            pending.replace(Some(Record::put("list", "ab")));
            let extend = db.run(async |tx| {
                let list = tx.get(&table, "list").await?.unwrap();
                interfere();
                tx.put(&table, "list", [&list[..], b"c"].concat())
            });
            extend.await.unwrap();

            pending.replace(Some(Record::delete("standby")));
            let retire = db.run(async |tx| {
                let has_standby = tx.get(&table, "standby").await?.is_some();
                interfere();
                if has_standby { tx.delete(&table, "primary") } else { Ok(()) }
            });
            retire.await.unwrap();

            pending.replace(Some(Record::put("seat/1", "kafka")));
            let book = db.run(async |tx| {
                let is_free = tx.scan(&table, Range::prefix("seat/")).await?.is_empty();
                interfere();
                if is_free { tx.put(&table, "seat/2", "native") } else { Ok(()) }
            });
            book.await.unwrap();

            let rows = db.run(async |tx| tx.scan(&table, Range::all()).await).await.unwrap();
            let expected = [("list", "abc"), ("primary", "a"), ("seat/1", "kafka")];
            assert_eq!(rows, expected.map(|(key, value)| (key.into(), value.into())), "{mode:?}");
        }
    });
}

#[test]
fn a_record_that_a_table_cannot_hold_is_refused_at_produce() {
    let (_directory, _node, mut producer) = start(TINY_FILES);
    let key = |spare| vec![7; Knobs::default().key_bytes_max as usize - spare];
    let truncate = Record { headers: vec![("action".into(), "T".into())], ..Record::append("{}") };
    for (offset, mode) in (0..).zip(MODES) {
        for (record, error) in [
            (Record::append("v"), Kafka::InvalidRecord),
            (truncate.clone(), Kafka::InvalidRecord),
            (Record::delete(key(8)), Kafka::InvalidRecord),
            (Record::put("k", vec![7; 65_000]), Kafka::MessageTooLarge),
        ] {
            assert_eq!(producer.write(mode, record), Err(error.code()), "{mode:?}");
        }
        assert_eq!(producer.write(mode, Record::put(key(9), "v")), Ok(offset), "{mode:?}");
    }
}

#[test]
fn a_consumer_reads_the_snapshot_of_a_table_and_then_its_tail() {
    let (_directory, node, mut producer) = start(SMALL_FILES);
    let put = Record::put;
    let records = [put("a", "1"), put("b", "2"), put("a", "3"), Record::delete("b"), put("a", "4")];
    for (offset, record) in (0..).zip(&records) {
        assert_eq!(producer.write(MODES[offset as usize % 3], record.clone()), Ok(offset));
        if offset == 3 {
            node.cli(&["stream", "compact", "t"]);
        }
    }
    assert_eq!(producer.wire.read_all("t"), Vec::from_iter((0..).zip(records).skip(2)));
}

#[test]
fn a_fetch_continues_in_a_newer_snapshot() {
    let (_directory, node, Producer { mut wire, .. }) = start(SMALL_FILES);
    wire.produce("t", batch(&[Record::put("a", "1")], None)).unwrap();
    node.cli(&["stream", "compact", "t"]);
    assert_eq!(wire.read_all("t").len(), 1);
    // The cursor keeps the table's first offset, so nothing tells the gateway of the new snapshot.
    node.cli(&["cursor", "create", "t", "engine", "--newest"]);
    wire.produce("t", batch(&[Record::put("a", "2")], None)).unwrap();
    node.cli(&["stream", "compact", "t"]);
    // Release 0.4.0 frees the old snapshot in spite of the cursor.
    run(async {
        let client = node.client().await;
        let (session, table) = (client.handle(), client.find_stream("t").await.unwrap().unwrap());
        let latest = client::snapshot::Snapshot::latest(session, table).await.unwrap().unwrap();
        let (store, before) = latest.position().unwrap();
        session.trim_up_to(store, before).await.unwrap();
    });
    assert_eq!(wire.read_all("t"), [(1, Record::put("a", "2"))]);
}

#[test]
fn a_table_keeps_its_retention_and_its_one_partition() {
    let (_directory, node, Producer { mut wire, .. }) = start(SMALL_FILES);
    let refused = Kafka::PolicyViolation.code();
    node.cli(&["cursor", "create", "t", "engine"]);
    // Without a row of its own, and with one.
    for _ in 0..2 {
        let names = ["cleanup.policy", "retention.ms", "retention.bytes", "delete.retention.ms"];
        assert_eq!(names.map(|name| wire.config("t", name)), ["compact", "-1", "-1", "3600000"]);
        for (name, value) in names.into_iter().zip(["compact,delete", "1", "1", "1"]) {
            assert_eq!(wire.try_set_config("t", name, value), refused, "{name}");
        }
        assert_eq!(wire.delete_records("t", -1), Err(refused));
        let topics = vec![message!(CreatePartitionsTopic { name: string("t"), count: 2 })];
        let grown = wire.call(&message!(CreatePartitionsRequest { topics }));
        assert_eq!(grown.results[0].error_code, refused);
        wire.set_config("t", "max.message.bytes", "5000");
        wire.set_config("t", "cleanup.policy", "compact");
    }
    assert_eq!(wire.config("t", "max.message.bytes"), "5000");
}

#[test]
fn a_typed_table_takes_only_its_rows_in_each_mode() {
    let (_directory, node, mut producer) =
        start_with(SMALL_FILES, &["--columns", "k int primary key"]);
    for mode in MODES {
        let wrong = producer.write(mode, Record::put("[1]", r#"{"k":2}"#));
        assert_eq!(wrong, Err(Kafka::InvalidRecord.code()), "{mode:?}");
        producer.write(mode, Record::put("[ 1 ]", r#"{"k":1}"#)).unwrap();
    }
    node.cli(&["stream", "create", "events", "--columns", "k int"]);
    let topics = vec![message!(CreatePartitionsTopic { name: string("events"), count: 2 })];
    let grown = producer.wire.call(&message!(CreatePartitionsRequest { topics }));
    assert_eq!(grown.results[0].error_code, Kafka::PolicyViolation.code());
    let keys = producer.wire.read_all("t").into_iter().map(|(_, record)| record.key);
    assert_eq!(Vec::from_iter(keys), ["[1]"; MODES.len()]);
    assert_eq!(node.cli(&["table", "get", "t", "[1]"]).one_json()["value"], r#"{"k":1}"#);
}

#[test]
fn an_import_of_keys_warns_that_it_fills_one_partition_of_several() {
    let (directory, node, _) = crate::kafka::start(SMALL_FILES);
    let file = directory.path().join("rows.jsonl");
    std::fs::write(&file, "{\"k\":\"a\"}\n").unwrap();
    let import =
        || node.cli(&["import", file.to_str().unwrap(), "--stream=t", "--key=k", "--dry-run"]);
    assert!(!import().stderr.contains("partition 0"));
    node.cli(&["stream", "create", "t/1"]);
    assert!(import().stderr.contains("partition 0"));
}

fn start(options: &[&str]) -> (TempDir, Node, Producer) {
    start_with(options, &[])
}

fn start_with(options: &[&str], table_options: &[&str]) -> (TempDir, Node, Producer) {
    let (directory, node, mut wire) = crate::kafka::start(options);
    node.cli(&["stream", "delete", "t"]);
    node.cli(&[&["table", "create", "t"], table_options].concat());
    let open = Open::begin(&mut wire, HOUR_MS);
    assert_eq!(open.end(&mut wire, false), 0);
    (directory, node, Producer { wire, open, sequences: Default::default() })
}

impl Producer {
    fn write(&mut self, mode: Mode, record: Record) -> Result<i64, i16> {
        let Self { wire, open, sequences } = self;
        let sequence = &mut sequences[mode as usize];
        let result = match mode {
            Mode::Plain => wire.produce("t", batch(&[record], None)),
            Mode::Idempotent => wire.produce("t", batch(&[record], Some(*sequence))),
            Mode::Transactional => {
                open.add_partition(wire);
                let result = open.produce(wire, *sequence, record);
                assert_eq!(open.end(wire, true), 0);
                result
            }
        };
        result.inspect(|_| *sequence += 1)
    }
}
