//! Creating streams and tables with or without columns, and `millrace stream schema` and `finish`.

use anyhow::Result;
use clap::Args;
use cli_support::escape;
use cli_support::stream_argument::StreamArgument;
use common::catalog::Kind;
use common::internal::{Properties, Selector};
use millrace_client::gateway::new_typed;
use millrace_client::{Database, Limits, Schema, Stream};
use serde_json::json;

use super::connect::ConnectArgs;
use super::exit::Exit;
use super::output::Output;

#[derive(Args, Debug)]
pub(crate) struct CreateArgs {
    /// The name, from the characters A-Za-z0-9._/-
    name: String,
    /// Makes it typed, as in 'id bigint primary key, total decimal(10,2) not null'. Only a table has a key.
    #[arg(long, value_name = "LIST")]
    columns: Option<Schema>,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  millrace stream schema orders --dir ./data")]
pub(crate) struct SchemaArgs {
    /// The name of a stream or table.
    name: String,
    /// Replaces the columns. Those of a typed stream may only grow, and others are not enforced.
    #[arg(long, value_name = "LIST")]
    columns: Option<Schema>,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Args, Debug)]
#[command(
    after_help = "Example:\n  millrace stream finish totals --writer flink/totals --dir ./data"
)]
pub(crate) struct FinishArgs {
    /// The name of a stream or table.
    name: String,
    /// The writer, as `stream schema` shows it.
    #[arg(long)]
    writer: String,
    #[command(flatten)]
    connect: ConnectArgs,
}

pub(super) async fn create(args: &CreateArgs, kind: Kind, output: Output) -> Result<()> {
    let (name, client) = (&args.name, args.connect.open().await?);
    let stream = match &args.columns {
        Some(schema) => client.handle().create_with_schema(new_typed(name, kind, schema)?).await?,
        None => client.handle().create_of_kind(name.clone(), kind).await?,
    };
    if StreamArgument::parse(name).id.is_some_and(|id| id != stream && !id.is_system()) {
        tracing::warn!(
            "{name} looks like a stream id; write name:{name} where a command takes both"
        );
    }
    output.print(&json!({"name": name, "stream": stream.0}), || format!("{name} is {stream}"))
}

pub(super) async fn show(args: &SchemaArgs, output: Output) -> Result<Exit> {
    let (name, (db, stream)) = (&args.name, open(&args.connect, &args.name).await?);
    if let Some(schema) = &args.columns {
        db.set_schema(&stream, schema).await?;
    }
    let Some(Properties { schema, writers }) = properties(&db, &stream).await? else {
        output.say(&format!("{name} has no schema"));
        return Ok(Exit::No);
    };
    output.print(
        &json!({"name": name, "schema": schema, "unfinished_writers": writers}),
        || {
            let mode = if schema.is_typed { "typed" } else { "not enforced" };
            let mut lines =
                vec![schema.to_string(), format!("revision {}, {mode}", schema.revision)];
            lines.extend(schema.source.iter().map(|source| format!("source: {source}")));
            lines.extend(writers.iter().map(|writer| format!("unfinished writer: {writer}")));
            Vec::from_iter(lines.iter().map(|line| escape::bytes(line.as_bytes()))).join("\n")
        },
    )?;
    Ok(Exit::Done)
}

pub(super) async fn finish(args: &FinishArgs, output: Output) -> Result<Exit> {
    let FinishArgs { name, writer, connect } = args;
    let (db, stream) = open(connect, name).await?;
    if !properties(&db, &stream).await?.is_some_and(|of| of.writers.contains(writer)) {
        output.say(&format!("{name} has no unfinished writer {writer:?}"));
        return Ok(Exit::No);
    }
    db.run(async |tx| tx.set_unfinished(writer, &[&stream], false).await).await?;
    output.print(&json!({"name": name, "writer": writer}), || {
        format!("{name} no longer waits for {writer:?}")
    })?;
    Ok(Exit::Done)
}

async fn open(connect: &ConnectArgs, name: &str) -> Result<(Database, Stream)> {
    let db = Database::on_client(connect.open().await?, Limits::default()).await?;
    Ok(db.find(name).await.map(|stream| (db, stream))?)
}

async fn properties(db: &Database, stream: &Stream) -> Result<Option<Properties>> {
    let catalog = db.session().look_up(vec![Selector::Id(stream.id())]).await?;
    Ok(catalog.properties(stream.id()).cloned())
}
