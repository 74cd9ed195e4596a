//! Runs each request as one transaction on the tables `a` and `b`.

use std::collections::BTreeMap;

use anyhow::Result;
use millrace_client::{Database, Error, Range, Table, Transaction};

use crate::console::Console;

const USAGE: &str = "expected get TABLE KEY, put TABLE KEY VALUE, delete TABLE KEY, \
                     or scan|first|last|clear TABLE BEGIN END, where TABLE is a or b";

pub(crate) async fn run(db: Database, console: Console) -> Result<()> {
    let tables = BTreeMap::from([("a", db.table("a").await?), ("b", db.table("b").await?)]);
    let handle = async |request: &[&str]| {
        // The closure runs again after a conflict, so it collects its results from scratch.
        let results = db.run(async |tx| {
            let mut results = Vec::new();
            for step in request.split(|word| *word == ";") {
                let table = step.get(1).and_then(|name| tables.get(name));
                results.push(execute(&tx, table.ok_or_else(|| Error::abort(USAGE))?, step).await?);
            }
            Ok(results)
        });
        Ok(results.await?.join("; "))
    };
    console.serve(handle).await
}

async fn execute(tx: &Transaction, table: &Table, step: &[&str]) -> Result<String, Error> {
    let scan = async |range| {
        let rows = tx.scan(table, range).await?.into_iter();
        let rows =
            rows.map(|(key, value)| format!("{}={}", key.escape_ascii(), value.escape_ascii()));
        Ok(format!("[{}]", Vec::from_iter(rows).join(" ")))
    };
    match *step {
        ["get", _, key] => {
            let value = tx.get(table, key).await?;
            Ok(value.map_or("none".into(), |value| value.escape_ascii().to_string()))
        }
        ["put", _, key, value] => tx.put(table, key, value).map(|()| "ok".into()),
        ["delete", _, key] => tx.delete(table, key).map(|()| "ok".into()),
        ["scan", _, begin, end] => scan(Range::between(begin, end)).await,
        ["first", _, begin, end] => scan(Range::between(begin, end).limit(1)).await,
        ["last", _, begin, end] => scan(Range::between(begin, end).reverse().limit(1)).await,
        ["clear", _, begin, end] => {
            Ok(tx.delete_range(table, Range::between(begin, end)).await?.to_string())
        }
        _ => Err(Error::abort(USAGE)),
    }
}
