//! Commits each statement atomically across tables, and at most once under its id.

use anyhow::{Context, Result, bail};
use millrace_client::{Database, RunOptions, Stream};

use super::{Change, ENGINE, open_streams};
use crate::console::Console;

const USAGE: &str = "expected flush, or ID insert|delete orders|payments CUSTOMER AMOUNT; ...";

pub(crate) async fn run(db: Database, console: Console) -> Result<()> {
    let streams = open_streams(&db).await?;
    let handle = async |request: &[&str]| match request {
        ["flush"] => {
            db.wait_applied(ENGINE, &streams.each_ref(), db.latest_version().await?).await?;
            Ok("ok".into())
        }
        [id, statement @ ..] => commit(&db, &streams, id.parse().context(USAGE)?, statement).await,
        [] => bail!(USAGE),
    };
    console.serve(handle).await
}

async fn commit(db: &Database, streams: &[Stream], id: u128, statement: &[&str]) -> Result<String> {
    let changes = statement.split(|word| *word == ";").map(|words| parse(streams, words));
    let changes = changes.collect::<Result<Vec<_>>>()?;
    let options = RunOptions::new().idempotency_id(id.to_be_bytes());
    let committed = db.run_with(options, async |tx| {
        changes.iter().try_for_each(|(stream, change)| tx.append(stream, change))
    });
    let committed = committed.await?;
    let note = if committed.is_repeat { " (a repeat; nothing was stored)" } else { "" };
    Ok(format!("committed at {}{note}", committed.version.0))
}

fn parse<'a>(streams: &'a [Stream], words: &[&str]) -> Result<(&'a Stream, Vec<u8>)> {
    let [verb, table, customer, amount] = *words else { bail!(USAGE) };
    let stream = streams.iter().find(|stream| stream.name() == table).context(USAGE)?;
    let (customer, amount) = (customer.to_owned(), amount.parse()?);
    let change = match verb {
        "insert" => Change::Insert { customer, amount },
        "delete" => Change::Delete { customer, amount },
        _ => bail!(USAGE),
    };
    Ok((stream, serde_json::to_vec(&change)?))
}
