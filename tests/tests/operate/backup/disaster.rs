//! A cluster under load is backed up, destroyed and restored.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use std::{fs, thread};

use client::{Client, Transaction};
use common::catalog::Kind;
use common::record::Record;
use common::retention::Policy;
use common::{StreamId, Version};
use kafka::message;
use kafka::wire::string;
use kafka_protocol::messages::OffsetFetchRequest;
use serde_json::Value;
use tests::{Cluster, Records, Roles, SMALL_FILES, Site, run, wait_until};

use super::{Scratch, append, version_of};
use crate::kafka::wire::{Wire, batch};

const ROWS: u64 = 7;
const COMMITS_BETWEEN_STEPS: u64 = 30;

#[test]
fn a_destroyed_cluster_is_restored_from_incremental_backups_taken_under_load() {
    let scratch = Scratch::new();
    let (mut cluster, mut wire) = start_cluster(&scratch);
    let _ = cluster.cli(&["stream", "create", "topic"]).with_code(0);
    for value in ["read", "unread"] {
        wire.produce("topic", batch(&[Record::append(value)], None)).unwrap();
    }
    assert_eq!(wire.commit_offset("topic", 1), 0);

    run(async {
        let client = cluster.client(&[1, 2, 3]).await;
        let mut streams = Vec::new();
        for name in ["orders", "payments", "audit", "clicks"] {
            streams.push(client.create_stream(name).await.unwrap());
        }
        let table = client.handle().create_of_kind("rows".to_owned(), Kind::Table).await.unwrap();
        let (kept, clicks) = (&streams[..3], streams[3]);
        client.set_policy(clicks, Policy { age_ms: 0, bytes: 1 }).await.unwrap();
        client.set_policy(kept[0], Policy::UNLIMITED).await.unwrap();
        let _ = cluster.cli(&["cursor", "create", "orders", "engine"]).with_code(0);
        let count = Rc::new(Cell::new(0));
        let load =
            tokio::task::spawn_local(load(client.clone(), streams.clone(), table, count.clone()));

        let (mut backups, mut consumed) = (Vec::new(), Version::ZERO);
        for step in 0..4 {
            wait_for_commits(&count).await;
            match step {
                1 => consumed = client.read_version().await.unwrap(),
                2 => cluster.kill(3),
                _ => while client.compact_stream(table).await.is_err() {},
            }
            client.advance_cursor(kept[0], "engine", consumed).await.unwrap();
            backups.push(back_up(&cluster, &scratch).await);
        }
        wait_for_commits(&count).await;
        load.abort();
        let (lost, highest) =
            (Records::of(&client, kept).await, client.read_version().await.unwrap());
        drop((cluster, wire));
        fs::remove_dir_all(scratch.path("cluster")).unwrap();

        assert!(backups.windows(2).all(|pair| pair[1]["after"] == pair[0]["version"]));
        assert_eq!(scratch.verify().with_code(0).json().len(), 4);
        let version = version_of(&backups[3]);
        assert_eq!(version_of(&scratch.try_restore("new", &[]).with_code(0).one_json()), version);
        let node = scratch.start("new", &["--kafka", "127.0.0.1:0", "--retention-seconds", "1"]);
        let client = node.client().await;
        let restored = Records::of(&client, kept).await;
        let expected = lost.all().partition_point(|found| found.position.version <= version);
        assert!(0 < expected && expected < lost.all().len());
        assert_eq!(restored.all(), &lost.all()[..expected]);

        let orders = restored.values(kept[0]);
        let rows = orders.iter().map(|it| ((it.parse::<u64>().unwrap() % ROWS).to_string(), *it));
        let scanned = node.cli(&["table", "scan", "rows"]).json();
        let text = |row: &'_ Value, field: &str| row[field].as_str().unwrap().to_owned();
        assert_eq!(
            BTreeMap::from_iter(scanned.iter().map(|row| (text(row, "key"), text(row, "value")))),
            rows.map(|(key, value)| (key, value.to_owned())).collect()
        );
        let clicks = client.describe_streams([clicks]).await.unwrap()[0];
        assert_eq!(clicks.next_offset.0, orders.len() as u64);

        let unread = restored.stream(kept[0]).filter(|found| found.position.version > consumed);
        let resumed = node.cli(&["pull", "orders", "--cursor", "engine"]).json();
        assert_eq!(
            Vec::from_iter(resumed.iter().map(|record| record["offset"].as_u64().unwrap())),
            Vec::from_iter(unread.map(|found| found.offset.0))
        );
        assert!(!resumed.is_empty() && resumed.len() < orders.len());

        let mut wire = Wire::connect(&node);
        wait_until(|| committed_offset(&mut wire) == Some(1));
        let new = wire.produce("topic", batch(&[Record::append("new")], None)).unwrap();
        assert_eq!(
            wire.read_all("topic")[1..],
            [(1, Record::append("unread")), (new, Record::append("new"))]
        );

        assert!(append(&client, kept[0], "new").await > highest);
        let after = Records::of(&client, kept).await;
        after.check_offsets();
        assert_eq!(after.values(kept[0]).len(), orders.len() + 1);
        node.stop();
        let _ = tests::millrace(&["inspect", "verify", &scratch.text("new")]).with_code(0);
    });
}

/// Three nodes with two replicas. The first has a Kafka gateway.
fn start_cluster(scratch: &Scratch) -> (Cluster, Wire) {
    let directory = scratch.path("cluster");
    fs::create_dir(&directory).unwrap();
    let mut site = Site::loopback(&directory, 3);
    let options = [SMALL_FILES, &["--retention-seconds", "1"]].concat();
    site.options = options.into_iter().map(str::to_owned).collect();
    let mut cluster = Cluster::at(&directory, Roles::all(3), site);
    let kafka = tests::free_address();
    let definition = cluster.definition();
    cluster.start_with(1, &["--cluster", definition.to_str().unwrap(), "--kafka", &kafka]);
    (2..=3).for_each(|id| cluster.start(id));
    (1..=3).for_each(|id| cluster.wait_until_serving(id));
    (cluster, Wire::connect_to(&kafka))
}

/// Each commit appends its number to every stream, and puts it into a row.
async fn load(client: Client, streams: Vec<StreamId>, table: StreamId, count: Rc<Cell<u64>>) {
    loop {
        let (mut transaction, number) = (Transaction::new(), count.get());
        for stream in &streams {
            transaction.append(*stream, number.to_string());
        }
        transaction.put(table, (number % ROWS).to_string(), number.to_string());
        match client.commit(transaction).await {
            Ok(_) => count.set(number + 1),
            Err(error) => assert!(error.is_retryable(), "{error}"),
        }
    }
}

async fn wait_for_commits(count: &Cell<u64>) {
    let end = count.get() + COMMITS_BETWEEN_STEPS;
    while count.get() < end {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Does not block the runtime, so the load continues.
async fn back_up(cluster: &Cluster, scratch: &Scratch) -> Value {
    let (target, directory) = (scratch.target(), cluster.definition().with_file_name(""));
    let backup = thread::spawn(move || {
        tests::millrace(&["backup", &target, "-o", "json", "--dir", directory.to_str().unwrap()])
    });
    while !backup.is_finished() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    backup.join().unwrap().with_code(0).one_json()
}

/// Of the group `g`; `None` while its coordinator is not ready.
pub(super) fn committed_offset(wire: &mut Wire) -> Option<i64> {
    let response = wire.call(&message!(OffsetFetchRequest { group_id: string("g"), topics: None }));
    Some(response.topics.first()?.partitions.first()?.committed_offset)
}
