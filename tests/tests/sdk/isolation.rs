//! Anomalies against each kind of native writer. The Kafka tests cover producers.

use millrace_client::{RunOptions, Transaction};

use super::*;

#[derive(Clone, Copy, Debug)]
enum Writer {
    Sdk,
    LowLevelPut,
    TablePut,
    Append,
    Script,
}

impl Writer {
    async fn put(self, node: &Node, table: &Table, key: &str, value: &str) {
        let name = table.name();
        match self {
            Self::Sdk => {
                let db = connect(node).await;
                put(&db, &db.table(name).await.unwrap(), key, value).await;
            }
            Self::LowLevelPut => {
                let mut transaction = client::Transaction::new();
                transaction.put(table.stream().id(), key.to_owned(), value.to_owned());
                node.client().await.commit(transaction).await.unwrap();
            }
            Self::TablePut => drop(node.cli(&["table", "put", name, key, value])),
            Self::Append => drop(node.cli(&["append", name, "--key", key, value])),
            Self::Script => {
                let args = ["txn", "--dir", node.directory().to_str().unwrap()];
                let _ = tests::millrace_with_stdin(&args, &format!("put {name} {key} {value}"))
                    .with_code(0);
            }
        }
    }
}

/// On the rows `a=1 b=1`, each writer commits between the reads and the commit of `body`.
fn check_race(
    (key, value): (&str, &str),
    expected: &str,
    body: impl AsyncFn(&Transaction, &Table) -> Result<()>,
) {
    with_node(async |node, db| {
        for writer in
            [Writer::Sdk, Writer::LowLevelPut, Writer::TablePut, Writer::Append, Writer::Script]
        {
            let table = db.table(&format!("{writer:?}")).await.unwrap();
            put(&db, &table, "a", "1").await;
            put(&db, &table, "b", "1").await;
            let mut attempts = db.attempts(RunOptions::new());
            let mut result = body(&attempts.begin().await.unwrap(), &table).await;
            writer.put(node, &table, key, value).await;
            while attempts.finish(result).await.unwrap().is_none() {
                result = body(&attempts.begin().await.unwrap(), &table).await;
            }
            assert_eq!(rows(&db, &table).await, expected, "{writer:?}");
        }
    });
}

#[test]
fn a_lost_update_is_refused() {
    check_race(("a", "10"), "a=11 b=1", async |tx, table| {
        tx.put(table, "a", (number(tx.get(table, "a").await?) + 1).to_string())
    });
}

#[test]
fn write_skew_is_refused() {
    check_race(("b", "0"), "a=1 b=0", async |tx, table| {
        let on_call = number(tx.get(table, "a").await?) + number(tx.get(table, "b").await?);
        if on_call == 2 { tx.put(table, "a", "0") } else { Ok(()) }
    });
}

#[test]
fn a_phantom_is_refused() {
    check_race(("aa", "1"), "a=1 aa=1 b=1 count=3", async |tx, table| {
        tx.put(table, "count", tx.scan(table, Range::between("a", "c")).await?.len().to_string())
    });
}

#[test]
fn snapshot_reads_and_rows_beyond_a_limit_do_not_conflict() {
    with_node(async |_, db| {
        let table = db.table("t").await.unwrap();
        put(&db, &table, "a", "1").await;
        // Every attempt is raced, so a conflict would repeat until the timeout.
        let raced = db.run(async |tx| {
            tx.scan(&table, Range::all().limit(1)).await?;
            let before = tx.snapshot().get(&table, "b").await?;
            put(&db, &table, "b", "2").await;
            assert_eq!(rows(&db, &table).await, "a=1 b=2");
            assert_eq!(tx.snapshot().get(&table, "b").await?, before);
            tx.put(&table, "c", "3")
        });
        raced.await.unwrap();
        assert_eq!(rows(&db, &table).await, "a=1 b=2 c=3");
    });
}
