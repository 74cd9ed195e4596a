//! `millrace cursor`, `stream retain` and `stream locate`: what is kept for whom, and where something is.

pub(super) mod preview;

use std::collections::BTreeMap;

use anyhow::Result;
use clap::{Args, Subcommand, ValueEnum};
use cli_support::units::{self, parse_bytes, parse_duration_ms};
use client::async_client::Client;
use client::{CursorStart, NewCursor};
use common::catalog::PREFIX_STREAMS;
use common::message::Place;
use common::retention::{Cursor, Expiry, Policy};
use common::{Code, Offset, StreamId, Version, WallTime};
use futures_util::{StreamExt, TryStreamExt, stream};
use millrace_client::{Database, Limits, Stream};
use serde_json::{Value, json};

use super::cluster::reused_offsets::check_offset;
use super::confirm::Confirmation;
use super::connect::{ConnectArgs, block_on, find_stream};
use super::exit::{Exit, Failure};
use super::loss::ago;
use super::output::Output;
use super::stream::{find_to_describe, name_of};
use super::text::duration_ms;
use crate::host::wall;

/// Streams per request: the lowest `pull_streams_max` that a node can have.
const DESCRIBED_MAX: usize = 16;
const DESCRIPTIONS_IN_FLIGHT: usize = 32;

/// What to do with cursors.
#[derive(Subcommand, Debug)]
pub(crate) enum CursorVerb {
    /// Creates a cursor; like a replication slot, it retains the records after its position.
    #[command(
        after_help = "Example:\n  millrace cursor create orders engine --lease 60s --dir ./data"
    )]
    Create {
        /// Stream name, or an id such as `s17`.
        stream: String,
        /// Cursor name, from the characters A-Za-z0-9._/-
        name: String,
        /// Starts after this version (default: at the snapshot or the oldest record).
        #[arg(long, value_name = "VERSION", conflicts_with = "newest")]
        from: Option<u64>,
        /// Starts after the latest committed version.
        #[arg(long)]
        newest: bool,
        /// Expires if not advanced for this long, such as 90s, 10m, 6h or 7d; 0s never expires.
        #[arg(long, value_name = "TIME", value_parser = parse_duration_ms, default_value = "1d")]
        lease: u64,
        /// Action when the lease expires.
        #[arg(long, value_enum, default_value_t = OnExpiry::Hold)]
        on_expiry: OnExpiry,
        #[command(flatten)]
        confirmation: Confirmation,
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// Marks all records through a version as consumed. On `__prefix/PREFIX`, it does so for all streams of
    /// that prefix.
    #[command(
        after_help = "Example:\n  millrace cursor advance orders engine 20000017 --dir ./data"
    )]
    Advance {
        /// Stream name, or an id such as `s17`.
        stream: String,
        /// Cursor name.
        name: String,
        /// Last consumed version.
        through: u64,
        #[command(flatten)]
        confirmation: Confirmation,
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// Drops a cursor and releases the records that it retains. On `__prefix/PREFIX`, it drops all cursors
    /// of that subscription.
    #[command(after_help = "Example:\n  millrace cursor drop orders engine --dir ./data")]
    Drop {
        /// Stream name, or an id such as `s17`.
        stream: String,
        /// Cursor name.
        name: String,
        #[command(flatten)]
        confirmation: Confirmation,
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// Lists cursors, overdue leases, retention policies and trim positions.
    #[command(after_help = "Example:\n  millrace cursor list --dir ./data -o json")]
    List {
        #[command(flatten)]
        connect: ConnectArgs,
    },
}

/// What happens to a cursor whose lease is over.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OnExpiry {
    /// Keeps the records and reports the cursor as overdue.
    Hold,
    /// Drops the cursor.
    Drop,
}

/// How long a stream's data stays.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  \
        millrace stream retain orders --age 7d --bytes 10GB --dir ./data\n\n\
        Omit both --age and --bytes to remove the policy; then only cursors and trims release data.\n\
        A policy never deletes records that a cursor still needs. \
        `millrace cursor list` shows the policies.")]
pub(crate) struct RetainArgs {
    /// Stream name, or an id such as `s17`.
    name: String,
    /// Trims records older than this, such as 90s, 10m, 6h or 7d.
    #[arg(long, value_name = "TIME", value_parser = parse_duration_ms, default_value = "0s")]
    age: u64,
    /// Trims the oldest records while at least this much remains: bytes, or a size such as 10GB.
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes, default_value_t = 0)]
    bytes: u64,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    connect: ConnectArgs,
}

/// Where in a stream something is: the version to pull from.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  millrace stream locate orders --ago 1h --dir ./data\n  \
    millrace stream locate orders --offset 1000000 --dir ./data")]
pub(crate) struct LocateArgs {
    /// Stream name, or an id such as `s17`.
    name: String,
    #[command(flatten)]
    place: PlaceArgs,
    #[command(flatten)]
    connect: ConnectArgs,
}

/// One of these.
#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
struct PlaceArgs {
    /// Starts at this commit time, in microseconds since 1970.
    #[arg(long, value_name = "US")]
    time_us: Option<u64>,
    /// Starts this long ago, such as 90s, 10m, 6h or 7d.
    #[arg(long, value_name = "TIME", value_parser = parse_duration_ms)]
    ago: Option<u64>,
    /// Starts at this offset.
    #[arg(long, value_name = "OFFSET")]
    offset: Option<u64>,
    /// Starts at least this far before the end: bytes, or a size such as 10MB.
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    bytes: Option<u64>,
}

/// Runs `cursor`.
///
/// # Errors
/// Why not.
pub(crate) fn cursor(verb: &CursorVerb, output: Output) -> Result<Exit> {
    block_on(async {
        match verb {
            CursorVerb::Create {
                stream,
                name,
                from,
                newest,
                lease,
                on_expiry,
                confirmation,
                connect,
            } => {
                let client = connect.open().await?;
                let start = match from {
                    Some(version) => CursorStart::Behind(Version(*version)),
                    None if *newest => CursorStart::Newest,
                    None => CursorStart::Oldest,
                };
                let expiry = match on_expiry {
                    OnExpiry::Hold => Expiry::Hold,
                    OnExpiry::Drop => Expiry::Drop,
                };
                let new = NewCursor {
                    stream: find_stream(&client, stream).await?,
                    name: name.clone(),
                    start,
                    lease_ms: *lease,
                    expiry,
                };
                confirmation.ask(preview::create(&client, &new)).await?;
                let cursor = database(&client).await?.create_cursor(new).await?;
                print_cursor(stream, name, &cursor, output)?;
                client.close().await;
            }
            CursorVerb::Advance { stream, name, through, confirmation, connect } => {
                let client = connect.open().await?;
                let (db, through) = (database(&client).await?, Version(*through));
                let (id, _) = find_consumed(&db, &client, stream, name).await?;
                confirmation.ask(preview::advance(&client, id, name, through)).await?;
                let stored_name = name_of(&client, id).await?.unwrap_or_default();
                let cursor = match stored_name.strip_prefix(PREFIX_STREAMS) {
                    Some(prefix) => advance_prefix(&db, (id, prefix), name, through).await?,
                    None => db.advance_cursor(name, id, through).await?,
                };
                print_cursor(stream, name, &cursor, output)?;
                client.close().await;
            }
            CursorVerb::Drop { stream, name, confirmation, connect } => {
                let client = connect.open().await?;
                let db = database(&client).await?;
                let (id, _) = find_consumed(&db, &client, stream, name).await?;
                confirmation.ask(preview::drop(&client, id, name)).await?;
                db.drop_cursor(name, id).await?;
                let json = json!({"stream": stream, "dropped": name});
                output.print(&json, || format!("{name} of {stream} is dropped"))?;
                client.close().await;
            }
            CursorVerb::List { connect } => list(&connect.open().await?, output).await?,
        }
        Ok(Exit::Done)
    })
}

/// Returns the main cursor.
async fn advance_prefix(
    db: &Database,
    (main, prefix): (StreamId, &str),
    name: &str,
    through: Version,
) -> Result<Cursor> {
    db.advance_prefix(name, &[], prefix, through).await?;
    let unknown =
        || client::Error::new(Code::UnknownCursor, format!("{name:?} has no position there"));
    Ok(db.session().retention(main).await?.cursors.remove(name).ok_or_else(unknown)?)
}

fn print_cursor(stream: &str, name: &str, cursor: &Cursor, output: Output) -> Result<()> {
    let mut json = cursor_json(name, cursor, None);
    json["stream"] = json!(stream);
    output.print(&json, || format!("{name} of {stream} is at {}", cursor.through))
}

fn cursor_json(name: &str, cursor: &Cursor, overdue_ms: Option<u64>) -> Value {
    json!({
        "cursor": name,
        "through": cursor.through.0,
        "lease_ms": cursor.lease_ms,
        "on_expiry": cursor.expiry.name(),
        "renewed_us": cursor.renewed.0,
        "overdue_ms": overdue_ms,
    })
}

/// Each stream of which anything is said, with what its cursors hold.
async fn list(client: &Client, output: Output) -> Result<()> {
    let all = client.list_retention().await?;
    let names = client.list_streams().await?.into_iter();
    let mut names = BTreeMap::from_iter(names.map(|(name, id)| (id, name)));
    let deleted = all.iter().filter(|(id, of)| !names.contains_key(id) && !of.cursors.is_empty());
    let deleted = Vec::from_iter(deleted.cloned());
    let mut dropped = BTreeMap::new();
    if !deleted.is_empty() {
        let tables = database(client).await?.dropped_among(&deleted, Version::ZERO).await?;
        dropped.extend(tables.iter().map(|table| (table.id(), table.name().to_owned())));
    }
    // Another table may have the name by now.
    names.extend(dropped.keys().map(|id| (*id, id.to_string())));
    // A deleted stream keeps its floor in the ledger.
    let all = Vec::from_iter(all.into_iter().filter(|(stream, _)| names.contains_key(stream)));
    let describe = |some: &[(StreamId, _)]| {
        client.describe_streams(Vec::from_iter(some.iter().map(|(stream, _)| *stream)))
    };
    let states = stream::iter(all.chunks(DESCRIBED_MAX)).map(describe);
    let states = states.buffered(DESCRIPTIONS_IN_FLIGHT).try_concat().await?;
    let now = wall();
    for ((stream, retention), state) in all.into_iter().zip(states) {
        let (name, bytes) = (&names[&stream], state.bytes);
        let cursors: Vec<Value> = retention
            .cursors
            .iter()
            .map(|(name, cursor)| cursor_json(name, cursor, cursor.overdue_ms(now)))
            .collect();
        let mut json = json!({
            "stream": stream.0,
            "name": name,
            "floor": retention.floor.0,
            "age_ms": retention.policy.age_ms,
            "policy_bytes": retention.policy.bytes,
            "bytes": bytes,
            "cursors": cursors,
        });
        let mut shown = name.clone();
        if let Some(former) = dropped.get(&stream) {
            json["dropped_table"] = json!(former);
            shown = format!("{former} (dropped)");
        }
        output.print(&json, || {
            let mut line = format!("{stream} {shown}: {}", units::bytes(bytes));
            if retention.floor > Version::ZERO {
                line += &format!(", trimmed through {}", retention.floor);
            }
            if !retention.policy.is_none() {
                line += &format!(", {}", policy_text(retention.policy));
            }
            for (name, cursor) in &retention.cursors {
                line += &format!("\n  {name} at {}", cursor.through);
                if let Some(overdue_ms) = cursor.overdue_ms(now) {
                    line += &format!(
                        ", overdue for {}: {}",
                        duration_ms(overdue_ms),
                        cursor.expiry.name()
                    );
                }
            }
            line
        })?;
    }
    Ok(())
}

/// Runs `stream retain`.
///
/// # Errors
/// Why not.
pub(crate) async fn retain(args: &RetainArgs, output: Output) -> Result<()> {
    let client = args.connect.open().await?;
    let stream = find_stream(&client, &args.name).await?;
    let policy = Policy { age_ms: args.age, bytes: args.bytes };
    args.confirmation.ask(preview::set_policy(&client, stream, policy)).await?;
    client.set_policy(stream, policy).await?;
    let json = json!({"name": args.name, "age_ms": policy.age_ms, "bytes": policy.bytes});
    output.print(&json, || match policy.is_none() {
        true => format!("{} has no policy", args.name),
        false => format!("{} {}", args.name, policy_text(policy)),
    })?;
    client.close().await;
    Ok(())
}

fn policy_text(policy: Policy) -> String {
    let age = (policy.age_ms > 0).then(|| duration_ms(policy.age_ms));
    let size = (1..u64::MAX).contains(&policy.bytes).then(|| units::bytes(policy.bytes));
    match Vec::from_iter(age.into_iter().chain(size)).join(" and ") {
        limits if limits.is_empty() => "keeps everything".to_owned(),
        limits => format!("keeps at most {limits}"),
    }
}

/// Runs `stream locate`.
///
/// # Errors
/// Why not.
pub(crate) async fn locate(args: &LocateArgs, output: Output) -> Result<()> {
    let client = args.connect.open().await?;
    let stream = find_to_describe(&client, &args.name).await?;
    if let Some(offset) = args.place.offset {
        check_offset(&client, stream, Offset(offset)).await?;
    }
    let (version, offset) = client.locate(stream, args.place.place()?).await?;
    let json = json!({"name": args.name, "from": version.0, "offset": offset.0});
    let name = &args.name;
    output
        .print(&json, || format!("pull {name} --from {} begins at offset {}", version.0, offset.0))
}

impl PlaceArgs {
    fn place(&self) -> Result<Place> {
        Ok(match (self.time_us, self.ago, self.offset, self.bytes) {
            (Some(time), ..) => Place::Time(WallTime(time)),
            (_, Some(ago_ms), ..) => ago(ago_ms),
            (_, _, Some(offset), _) => Place::Offset(Offset(offset)),
            (_, _, _, Some(bytes)) => Place::Bytes(bytes),
            _ => {
                return Err(Failure::usage(
                    "one of --time-us, --ago, --offset or --bytes is required",
                )
                .into());
            }
        })
    }
}

/// The stream that `argument` names for a consumer, with its handle if that is a dropped table.
pub(super) async fn find_consumed(
    db: &Database,
    client: &Client,
    argument: &str,
    consumer: &str,
) -> Result<(StreamId, Option<Stream>)> {
    let found = find_stream(client, argument).await;
    let id = found.as_ref().ok().copied();
    if let Some(id) = id
        && name_of(client, id).await?.is_some()
        && client.handle().retention(id).await?.cursors.contains_key(consumer)
    {
        return Ok((id, None));
    }
    // Without the grant to look for them, the error is that of a missing stream or cursor.
    let dropped = match db.dropped_tables(consumer).await {
        Err(error) if error.code() == Code::PermissionDenied => Vec::new(),
        dropped => dropped?,
    };
    match dropped.into_iter().find(|table| table.name() == argument || Some(table.id()) == id) {
        Some(table) => Ok((table.id(), Some(table))),
        None => Ok((found?, None)),
    }
}

pub(super) async fn database(client: &Client) -> Result<Database> {
    Ok(Database::on_client(client.clone(), Limits::default()).await?)
}
