//! Typed tables, and annotated pulls.

use common::message::{ReadRows, RowQuery};
use millrace_client::PullOptions;
use serde_json::json;

use super::api::{call, pull, values};
use super::*;

const COLUMNS: &str = "k decimal primary key, n smallint";

#[test]
fn keys_sort_by_value_and_rows_must_fit_after_compaction_and_a_restart() {
    with_node(async |node, db| {
        let table = with_keys(&db, &["10", "9", "-1.5", "100", "10e32767"]).await;
        node.client().await.compact_stream(table.stream().id()).await.unwrap();
        node.kill();
        node.start_again();
        let scan = db.run(async |tx| {
            tx.put(&table, "[9.50]", r#"{"k":9.5}"#)?;
            tx.delete(&table, "[1e32768]")?;
            tx.scan(&table, Range::between("[-2]", "[100]")).await
        });
        let keys = Vec::from_iter(scan.await.unwrap().into_iter().map(|row| row.0));
        assert_eq!(keys, ["[-1.5]", "[9]", "[9.5]", "[10]"]);
        let error =
            db.run(async |tx| tx.put(&table, "[1]", r#"{"k":1,"n":40000}"#)).await.unwrap_err();
        assert_eq!(error.code(), Code::SchemaMismatch);
        assert!(error.to_string().contains(r#"column "n""#), "{error}");
        let read = ReadRows::new(
            table.stream().id(),
            db.latest_version().await.unwrap(),
            RowQuery::key(b"[9]"),
        );
        assert_eq!(db.session().read_rows(read).await.unwrap_err().code(), Code::Malformed);
        let narrower = "k decimal primary key".parse().unwrap();
        assert_eq!(code(db.set_schema(table.stream(), &narrower).await), Code::SchemaMismatch);
    });
}

#[test]
fn a_replay_has_each_mark_and_schema_at_its_version() {
    with_node(async |_, db| {
        let table = with_keys(&db, &["1"]).await;
        for is_unfinished in [true, true, false] {
            let part = db.run(async |tx| {
                tx.set_unfinished("w", &[table.stream()], is_unfinished).await?;
                tx.put(&table, "[1]", r#"{"k":1}"#)
            });
            part.await.unwrap();
        }
        db.set_schema(table.stream(), &format!("{COLUMNS}, m text").parse().unwrap())
            .await
            .unwrap();
        put(&db, &table, "[1]", r#"{"k":1,"m":""}"#).await;
        let mut pull = db.pull(&[table.stream()], PullOptions::new().annotate()).await.unwrap();
        let (mut revision, mut seen) = (0, Vec::new());
        while let Some(batch) = pull.next_batch().await.unwrap() {
            revision = batch.schemas.into_iter().next().map_or(revision, |of| of.1.revision);
            seen.extend(batch.records.iter().map(|_| (revision, batch.is_unfinished)));
        }
        assert_eq!(seen, [(1, false), (1, true), (1, true), (1, false), (2, false)]);
    });
}

#[test]
fn the_api_compares_keys_by_value() {
    with_node(async |node, db| {
        with_keys(&db, &["1", "10"]).await;
        for (prefix, count) in [("[]", 2), ("[1.0]", 1)] {
            assert_eq!(
                values(&pull(node, json!({"streams": ["t"], "key_prefix": prefix}))).len(),
                count
            );
        }
        let malformed = pull(node, json!({"streams": ["t"], "key": "1"}));
        assert_eq!(malformed[0]["error"]["code"], "schema_mismatch");
        let read = call(node, "read", json!({"reads": [{"table": "t", "key": "[ 1]"}]}));
        assert_eq!(read["results"][0]["rows"][0]["key"], "[1]");
        let commit = |key: &str| {
            let (version, ranges) = (&read["version"], &read["results"][0]["ranges"]);
            let writes = json!([{"table": "t", "key": key, "delete": true}]);
            call(
                node,
                "commit",
                json!({"read_version": version, "ranges": ranges, "writes": writes}),
            )
        };
        assert_eq!(commit("[1]")["error"]["code"], "malformed");
        assert_eq!(commit("[ 1]")["committed"], true);
        assert_eq!(commit("[10]")["committed"], false);
    });
}

#[test]
fn a_transaction_replaces_a_table_in_one_version() {
    with_node(async |node, db| {
        with_keys(&db, &["1"]).await;
        let options =
            millrace_client::SubscribeOptions::new().prefix("t").continue_after_deletions();
        let mut feed = db.subscribe_with("c", &[], options).await.unwrap();
        let schema = &"name text primary key".parse().unwrap();
        let taken = db.run(async |tx| tx.create_table("t", schema).await).await;
        assert_eq!(code(taken), Code::StreamExists);
        for _ in 0..2 {
            feed.next_batch().await.unwrap();
            let old = db.table("t").await.unwrap();
            let replace = db.run_with(millrace_client::RunOptions::new(), async |tx| {
                tx.delete_table(&old).await?;
                let new = tx.create_table("t", schema).await?;
                tx.put(&new, r#"["a"]"#, r#"{"name":"a"}"#).map(|()| new)
            });
            let replaced = replace.await.unwrap();
            let batch = feed.next_batch().await.unwrap();
            assert_eq!(
                (batch.version, &batch.deleted[..]),
                (replaced.version, &[old.stream().id()][..])
            );
            assert_eq!(batch.records[0].record.key, r#"["a"]"#);
            assert_eq!(
                code(db.run(async |tx| tx.truncate(&replaced.value)).await),
                Code::UnknownStream
            );
            put(&db, &db.table("t").await.unwrap(), r#"["b"]"#, r#"{"name":"b"}"#).await;
        }
        node.kill();
        node.start_again();
        let table = db.table("t").await.unwrap();
        assert_eq!(db.run(async |tx| tx.scan(&table, Range::all()).await).await.unwrap().len(), 2);
    });
}

#[test]
fn a_deletion_that_outlasts_a_restart_notices_a_new_column() {
    with_node(async |node, db| {
        let table = with_keys(&db, &[]).await;
        let mut attempts = db.attempts(millrace_client::RunOptions::new());
        attempts.begin().await.unwrap().delete_table(&table).await.unwrap();
        db.set_schema(table.stream(), &format!("{COLUMNS}, m text").parse().unwrap())
            .await
            .unwrap();
        node.kill();
        node.start_again();
        assert!(attempts.finish(Ok(())).await.unwrap().is_none());
        let again = attempts.begin().await.unwrap().delete_table(&table).await;
        assert_eq!(code(again), Code::SchemaMismatch);
    });
}

#[test]
fn compaction_drops_the_rows_before_a_truncate() {
    with_node(async |node, db| {
        let client = node.client().await;
        let table = with_keys(&db, &["1", "2"]).await;
        let id = table.stream().id();
        client.compact_stream(id).await.unwrap();
        db.run(async |tx| tx.truncate(&table)).await.unwrap();
        with_keys(&db, &["3", "4"]).await;
        client.compact_stream(id).await.unwrap();
        let snapshot = client::snapshot::Snapshot::latest(db.session(), id).await.unwrap().unwrap();
        assert_eq!(snapshot.record_count, 3, "the truncate and two rows");
        let rows = db.run(async |tx| tx.scan(&table, Range::all()).await).await.unwrap();
        assert_eq!(Vec::from_iter(rows.into_iter().map(|row| row.0)), ["[3]", "[4]"]);
    });
}

async fn with_keys(db: &Database, keys: &[&str]) -> Table {
    let table = db.typed_table("t", &COLUMNS.parse().unwrap()).await.unwrap();
    for key in keys {
        put(db, &table, &format!("[{key}]"), &format!(r#"{{"k":{key}}}"#)).await;
    }
    table
}
