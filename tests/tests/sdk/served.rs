//! Tables that the node serves, and rows that expire. `scripts/interop large_table` adds kills and damage.

use std::time::Duration;

use super::*;

/// It can hold no table, so a read fails unless the node serves it.
async fn remote(node: &Node) -> (Database, Table) {
    let mut config = Config::local(node.directory());
    (config.limits.timeout, config.limits.table_bytes_max) = (HANG, 10_000);
    let db = Database::connect(config).await.unwrap();
    let table = db.table("t").await.unwrap();
    db.run(async |tx| tx.put(&table, "~", vec![0; 20_000])).await.unwrap();
    (db, table)
}

#[test]
fn remote_reads_keep_their_version_and_conflict() {
    with_node(async |node, _| {
        let (db, table) = remote(node).await;
        put(&db, &table, "a1", "old").await;
        let seen = std::sync::Mutex::new(Vec::new());
        db.run(async |tx| {
            if tx.get(&table, "a2").await?.is_none() {
                put(&db, &table, "a1", "new").await;
                put(&db, &table, "a2", "new").await;
            }
            tx.put(&table, "a3", "own")?;
            let rows = tx.scan(&table, Range::prefix("a").reverse()).await?;
            seen.lock().unwrap().push(shown(&rows));
            Ok(())
        })
        .await
        .unwrap();
        assert_eq!(*seen.lock().unwrap(), ["a3=own a1=old", "a3=own a2=new a1=new"]);
    });
}

#[test]
fn deleting_a_table_ends_its_reads_and_removes_its_files() {
    with_node(async |node, _| {
        let (db, table) = remote(node).await;
        let get = async || db.run(async |tx| tx.get(&table, "k").await).await;
        assert_eq!(get().await.unwrap(), None);
        let files = node.directory().join(format!("tables/{}", table.stream().id().0));
        assert!(files.exists());
        node.cli(&["stream", "delete", "t"]);
        assert_eq!(code(get().await), Code::UnknownStream);
        tests::wait_until(|| !files.exists());
    });
}

#[test]
fn rows_expire_only_at_the_age_of_their_table() {
    with_node(async |node, db| {
        let mut tables = Vec::new();
        for (name, ages) in [
            ("never", ["--after=1s", "--never"]),
            ("later", ["--after=1s", "--after=1h"]),
            ("soon", ["--after=1h", "--after=1s"]),
        ] {
            let table = tables.push_mut(db.table(name).await.unwrap());
            for age in ages {
                node.cli(&["table", "expire", name, age]);
            }
            db.run(async |tx| (0..5000).try_for_each(|key| tx.put(table, key.to_string(), "")))
                .await
                .unwrap();
        }
        while !rows(&db, &tables[2]).await.is_empty() {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        for kept in &tables[..2] {
            assert_eq!(db.offsets(kept.stream()).await.unwrap().end.0, 5000);
        }
    });
}
