//! Nodes of earlier releases with the state of ingest sources, stored in `tests/data/sources`.

use super::postgres::rig;
use super::rig::Rig;
use crate::durability::fixtures::{store_node, stored_nodes};
use crate::ingest::harness::{Harness, assert_committed, assert_refused};
use crate::ingest::resume::{compact_history, numbered_files};

const KIND: &str = "sources";

#[test]
fn a_stored_summary_of_gaps_refuses_only_earlier_input() {
    for data in stored_nodes(KIND) {
        let harness = Harness::open(data);
        let files = numbered_files(&harness);
        assert_refused(harness.ingest("s", &files[1..]), 1, "no longer knows");
        assert_committed(harness.ingest("s", &files[11..]), 1);
        assert_eq!(harness.numbers("s"), Vec::from_iter([1].into_iter().chain(3..=31)));
    }
}

#[test]
#[cfg_attr(not(feature = "postgres"), ignore = "needs PostgreSQL")]
fn a_stored_source_keeps_embedding_schemas() {
    for data in stored_nodes(KIND) {
        let mut rig = rig_with_table();
        rig.harness = Harness::open(data);
        rig.assert_fails(&["--resnapshot"], 3, &["source_mismatch", "debezium-schema"]);
        rig.format = "debezium-schema";
        rig.sql("UPDATE t SET n = 7 WHERE id = 0");
        // The server is another one. Only the row that differs is written, under its stored key.
        assert_eq!(rig.once(&["--resnapshot"]), [1, 0]);
        let records = rig.records("t");
        assert_eq!((records.len(), &records[2].key), (3, &records[0].key));
    }
}

#[test]
#[ignore = "writes to tests/data; run by scripts/upgrade-fixture"]
fn create() {
    let mut rig = rig_with_table();
    rig.format = "debezium-schema";
    assert_eq!(rig.once(&[]), [2, 0]);
    compact_history(&rig.harness, &numbered_files(&rig.harness));
    store_node(&mut rig.harness.node, KIND, &[]);
}

fn rig_with_table() -> Rig {
    let mut rig = rig();
    rig.begin("stored", "debezium");
    rig.create("t", 2);
    rig
}
