//! Tables with many deleted rows.

use std::collections::BTreeSet;

use common::Prng;
use serde_json::{Value, json};

use super::api::{call, with_table};
use super::*;

#[test]
fn scans_find_rows_that_are_put_among_many_deleted_ones() {
    with_table(async |node, db, table| {
        let mut config = Config::local(node.directory());
        config.limits.table_load_bytes_max = 0;
        let served = Database::connect(config).await.unwrap();
        let served_table = served.table("t").await.unwrap();
        let (mut prng, mut model) = (Prng::new(1), BTreeSet::new());
        let key = |number: u64| format!("{number:04}");
        db.run(async |tx| (0..2000).try_for_each(|number| tx.delete(&table, key(number))))
            .await
            .unwrap();
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        for round in 0..40 {
            let added = key(prng.below(2000));
            put(&db, &table, &added, "").await;
            model.insert(added);
            let (mut range, mut expected) = (Range::all(), Vec::from_iter(model.iter().cloned()));
            let is_reverse = round % 2 == 1;
            if is_reverse {
                range = range.reverse();
                expected.reverse();
            }
            let rows = served.run(async |tx| tx.scan(&served_table, range.clone()).await).await;
            assert_eq!(Vec::from_iter(rows.unwrap().into_iter().map(|(key, _)| key)), expected);
            let loaded =
                call(node, "read", json!({"reads": [{"table": "t", "reverse": is_reverse}]}));
            let rows = loaded["results"][0]["rows"].as_array().unwrap();
            assert!(rows.iter().map(|row| &row["key"]).eq(&expected));
        }
    });
}

#[test]
fn a_range_delete_spans_pages_and_precedes_the_other_writes() {
    with_table(async |node, db, table| {
        for key in ["a/1", "a/2", "a/3", "a/4", "a/5"] {
            put(&db, &table, key, &"x".repeat(600_000)).await;
        }
        put(&db, &table, "b", "").await;
        let write = |writes: Value| call(node, "transact", json!({"writes": writes}));
        assert_eq!(write(json!([{"table": "t", "delete": true}]))["error"]["code"], "malformed");
        let some = write(json!([{"table": "t", "delete": true, "end": "c", "limit": 3}]));
        let rest = write(json!([
            {"table": "t", "key": "a/5", "value": "new"},
            {"table": "t", "delete": true, "prefix": "a/"},
        ]));
        assert_eq!(json!([some["deleted_counts"], rest["deleted_counts"]]), json!([[3], [2]]));
        assert_eq!(rows(&db, &table).await, "a/5=new b=");
        assert_eq!(
            node.cli(&["table", "delete-range", "t", "--from", "b"]).one_json()["deleted"],
            1
        );
    });
}

#[test]
fn a_page_can_begin_or_end_after_a_longest_key() {
    with_table(async |node, db, table| {
        let keys = ["a", "b", "c"].map(|letter| letter.repeat(10_231));
        for key in &keys {
            put(&db, &table, key, &"x".repeat(1_500_000)).await;
        }
        let page = Range::between("", format!("{}\0", keys[1])).after(&keys[0]);
        let is_first = std::cell::Cell::new(true);
        let read = db.run(async |tx| {
            let rows = tx.scan(&table, page.clone()).await?;
            if is_first.replace(false) {
                put(&db, &table, &keys[1], &"y".repeat(1_500_000)).await;
            }
            tx.put(&table, "last", "")?;
            Ok(Vec::from_iter(rows.iter().map(|(_, value)| value[0])))
        });
        assert_eq!(read.await.unwrap(), b"y");
        let writes = json!([{"table": "t", "delete": true, "prefix": ""}]);
        assert_eq!(call(node, "transact", json!({"writes": writes}))["deleted_counts"], json!([4]));
    });
}
