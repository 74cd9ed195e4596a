//! `millrace pull --reverse`.

use anyhow::Result;
use cli_support::stream_argument::StreamArgument;
use client::Client;
use client::snapshot::check_pull_is_whole;
use common::Offset;
use millrace_client::ReadOptions;

use super::{Failure, Output, Printer, PullArgs, warn_of_trims};
use crate::cli::stream::open_stream;

const PAGE_RECORDS_MAX: u64 = 10_000;

pub(super) async fn print(client: Client, args: &PullArgs, output: Output) -> Result<()> {
    let [name] = &args.streams[..] else {
        let what = format!("--reverse takes one stream, not {}", args.streams.len());
        return Err(Failure::usage(what).into());
    };
    let (db, stream) = open_stream(&client, name).await?;
    let names = [(stream.id(), StreamArgument::shown(name))].into();
    let mut printer = Printer::new(client, args, &names, output);
    let mut offset = args.offset.map(Offset);
    while !printer.is_at_limit() {
        let limit = PAGE_RECORDS_MAX.min(args.limit.unwrap_or(u64::MAX) - printer.count);
        let options = offset.into_iter().fold(ReadOptions::new(), ReadOptions::offset);
        let page = db.read_stream(&stream, options.reverse().limit(limit)).await?;
        let last = page.records.last().filter(|_| page.has_more).map(|record| record.offset);
        page.records.into_iter().try_for_each(|record| printer.print_or_hold(record))?;
        let Some(last) = last else { break };
        offset = Some(Offset(last.0 - 1));
    }
    if !printer.is_at_limit() {
        // Missing records cause an error or a warning.
        let (client, ids) = (&printer.client, [stream.id()]);
        let states = client.describe_streams(ids).await?;
        client.handle().check_not_deleted(ids.into()).await?;
        check_pull_is_whole(client.handle(), &states[0]).await?;
        warn_of_trims(args, &names, &states);
    }
    Ok(())
}
