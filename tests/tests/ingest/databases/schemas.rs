//! The schemas and marks of captured streams (I35).

use std::collections::BTreeSet;

use millrace_client::{Code, Config, Database, PullOptions};

use super::rig::{Rig, insert};
use crate::ingest::harness::parse_row;

pub(super) fn all(rig: &mut Rig) {
    finished_versions_have_whole_transactions(rig);
    embedded_schemas_survive_a_migration(rig);
}

fn finished_versions_have_whole_transactions(rig: &mut Rig) {
    rig.begin("typed", "rows");
    rig.create("t", 20);
    rig.once(&["--typed"]);
    rig.sql(&format!("BEGIN; {} COMMIT", insert("t", 20..1520, 1000)));
    rig.once(&[]);
    assert_eq!(rig.states("transaction"), ["begin", "end"]);
    rig.sql("DELETE FROM t WHERE id >= 10");
    rig.sql("ALTER TABLE t ADD added int DEFAULT 7");
    rig.sql("INSERT INTO t (id) VALUES (-1)");
    rig.once(&[]);
    tests::run(async {
        let db = Database::connect(Config::local(rig.harness.node.directory())).await.unwrap();
        let table = db.table(&format!("{}/{}", rig.name, rig.stream("t"))).await.unwrap();
        let mut pull = db.pull(&[table.stream()], PullOptions::new().annotate()).await.unwrap();
        let (mut keys, mut width, mut states) = (BTreeSet::new(), 0, Vec::new());
        while let Some(batch) = pull.next_batch().await.unwrap() {
            width = batch.schemas.into_iter().next().map_or(width, |of| of.1.columns.len());
            for record in batch.records.into_iter().map(|of| of.record) {
                keys.remove(&record.key);
                keys.extend((!record.value.is_empty()).then_some(record.key));
            }
            states.extend(
                (!batch.is_unfinished && !batch.may_be_partial).then_some((keys.len(), width)),
            );
        }
        assert!(
            states.iter().all(|of| [(20, 3), (1520, 3), (10, 3), (11, 4)].contains(of)),
            "{states:?}"
        );
        assert_eq!(states.last(), Some(&(11, 4)));
        let foreign = db.run(async |tx| tx.delete(&table, "[1]")).await;
        assert_eq!(foreign.unwrap_err().code(), Code::SchemaMismatch);
    });
    let change = if rig.verb == "mysql" { "MODIFY id" } else { "ALTER id TYPE" };
    rig.sql(&format!("ALTER TABLE t {change} varchar(9)"));
    rig.assert_fails(&[], 3, &["schema_mismatch", "cannot change from bigint"]);
}

fn embedded_schemas_survive_a_migration(rig: &mut Rig) {
    rig.begin("connect", "debezium");
    rig.create("t", 2);
    rig.format = "debezium-schema";
    rig.once(&[]);
    rig.sql("ALTER TABLE t ADD added int DEFAULT 7");
    rig.sql("UPDATE t SET n = 1 WHERE id = 0");
    assert_eq!(rig.once(&[]), [2, 0]);
    assert_eq!(rig.once(&["--resnapshot"]), [0, 0]);
    let records = rig.records("t");
    assert_eq!(BTreeSet::from_iter(records.iter().map(|of| &of.key)).len(), 2);
    let has_column = records.iter().map(|of| parse_row(&of.value)["schema"].contains("added"));
    assert_eq!(Vec::from_iter(has_column), [false, false, true, true]);
    rig.format = "debezium";
    rig.assert_fails(&[], 3, &["debezium-schema"]);
}
