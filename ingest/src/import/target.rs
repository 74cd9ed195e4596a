//! Checks that an import suits its target stream and the records that are already there.

use anyhow::{Result, bail};
use client::Client;
use common::catalog::Kind;
use common::record::Record;
use common::{Code, Filter, Refusal, StreamId, TimeKind, TimeRange};

use super::Import;
use crate::streams::target_kind;

pub(super) async fn check_kind(client: &Client, stream: StreamId, import: &Import) -> Result<()> {
    if target_kind(client, stream).await? == Kind::Table && !import.puts {
        let detail = "the stream is a table, which takes only keyed rows; give --key and --put";
        bail!(Refusal::new(Code::WrongKind, detail));
    }
    Ok(())
}

/// Refuses a file whose first row is in the stream. Positions alone do not reveal an excerpt of an imported
/// file. Only the time index makes this lookup cheap, so a row without an event time passes.
pub(super) async fn check_absent(client: &Client, stream: StreamId, first: &Record) -> Result<()> {
    let Some(time_us) = first.event_time_us else { return Ok(()) };
    let instant = TimeRange::new(TimeKind::Event, Some(time_us), Some(time_us + 1));
    let mut slice =
        client.handle().slice_after_snapshot(stream, Filter::new().within(instant)).await?;
    while let Some(batches) = slice.next().await? {
        for batch in batches {
            if let Some(found) = batch.records()?.iter().find(|it| it.record.value == first.value) {
                let detail = format!(
                    "the first row is already in the stream, at offset {}. Remove the imported rows from the \
                     file, or accept duplicates with --allow-overlap",
                    found.offset.0
                );
                bail!(Refusal::new(Code::InputChanged, detail));
            }
        }
    }
    Ok(())
}
