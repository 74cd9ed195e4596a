//! Rows with a TTL, and pulls of single keys.

use std::time::{Duration, Instant};

use millrace_client::{PullOptions, Record};
use serde_json::json;

use super::api::{call, pull, values, with_table};
use super::*;

#[test]
fn a_row_expires_by_the_ttl_of_its_last_put_also_from_a_snapshot() {
    with_table(async |node, db, table| {
        let short = Duration::from_secs(2);
        let first = db.run(async |tx| {
            ["kept", "renewed", "short"]
                .iter()
                .try_for_each(|key| tx.put_with_ttl(&table, key, "", short))?;
            tx.put(&table, "kept", "")
        });
        first.await.unwrap();
        node.cli(&["table", "put", "t", "renewed", "", "--ttl", "1h"]);
        node.client().await.compact_stream(table.stream().id()).await.unwrap();
        node.kill();
        node.start_again();
        let last = json!({"writes": [{"table": "t", "key": "last", "value": "", "ttl_ms": 2000}]});
        assert_eq!(call(node, "transact", last)["committed"], true);
        while rows(&db, &table).await.split(' ').any(|row| ["last=", "short="].contains(&row)) {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        assert_eq!(rows(&db, &table).await, "kept= renewed=");
    });
}

#[test]
fn consumers_see_the_ttl_as_a_header_and_the_expiry_as_a_delete() {
    with_table(async |node, db, table| {
        let mut pull = db.pull(&[table.stream()], PullOptions::new().follow()).await.unwrap();
        db.run(async |tx| tx.put_with_ttl(&table, "k", "v", Duration::from_micros(1500)))
            .await
            .unwrap();
        let headers = vec![("millrace.ttl_ms".into(), "2".into())];
        for expected in [Record { headers, ..Record::put("k", "v") }, Record::delete("k")] {
            assert_eq!(pull.next_batch().await.unwrap().unwrap().records[0].record, expected);
        }
        let client = node.client().await;
        let marker = format!("__ttl/{}", table.stream().id().0);
        let has_marker =
            async || client.handle().catalog(Clone::clone).await.unwrap().find(&marker).is_some();
        assert!(has_marker().await);
        db.delete(table.stream()).await.unwrap();
        assert!(!has_marker().await);
    });
}

#[test]
fn a_pull_selects_a_key_or_a_prefix() {
    with_table(async |node, db, table| {
        for key in ["a", "b", "b/1", "c"] {
            put(&db, &table, key, key).await;
        }
        for (field, expected) in [("key", &["b"][..]), ("key_prefix", &["b", "b/1"])] {
            let responses = pull(node, json!({"streams": ["t"], field: "b"}));
            assert_eq!(values(&responses), expected);
            assert_eq!(responses.last().unwrap()["done"], true);
        }
    });
}

#[test]
fn rows_expire_on_a_node_that_restarts_more_often_than_their_age() {
    const AGE: Duration = Duration::from_secs(2);
    for has_ttl in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let mut node = Node::start(directory.path(), tests::SMALL_FILES);
        run(async {
            let db = connect(&node).await;
            let table = db.table("t").await.unwrap();
            let began = Instant::now();
            if has_ttl {
                db.run(async |tx| tx.put_with_ttl(&table, "k", "v", AGE)).await.unwrap();
            } else {
                db.expire_rows(&table, Some(AGE)).await.unwrap();
                put(&db, &table, "k", "v").await;
            }
            while !rows(&db, &table).await.is_empty() {
                assert!(began.elapsed() < HANG, "the row does not expire");
                node.kill();
                node.start_again();
                tokio::time::sleep(AGE / 3).await;
            }
            assert!(began.elapsed() > AGE, "I32: the row has expired early");
        });
    }
}
