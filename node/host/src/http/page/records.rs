//! The records of a stream: the latest, or those from an offset, a version or a time on.

use std::collections::VecDeque;

use cli_support::escape;
use client::async_client::Client;
use client::{PullFrom, RecordRun};
use common::catalog::{Catalog, Kind, NAME_BYTES_MAX};
use common::internal::Selector;
use common::message::{Place, StreamState};
use common::record::RecordRef;
use common::{Code, Offset, StreamId, Version, WallTime};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Call, Failure};

const RECORDS_MAX: usize = 20;
/// Of a key, a value, or a header's name or value; the rest is cut off.
const FIELD_BYTES_MAX: usize = 512;
const HEADERS_MAX: usize = 8;
/// Fewer records are shown if they are large. One version is read whatever its size.
pub(super) const READ_BYTES_MAX: u64 = 1 << 20;

#[derive(Deserialize)]
struct Selection {
    stream: String,
    offset: Option<u64>,
    version: Option<u64>,
    time_ms: Option<u64>,
}

/// `GET /api/records`.
pub(super) async fn list(call: Call) -> Result<Value, Failure> {
    let selection = call.query()?;
    call.page.read(|client| read(client, selection)).await
}

/// By name only, and no internal streams: they hold the data of other streams and of Kafka groups.
pub(super) async fn find(
    client: &Client,
    name: &str,
) -> Result<(StreamId, Kind, Catalog), Failure> {
    if name.len() > NAME_BYTES_MAX {
        let detail = format!("stream has {} bytes; the limit is {NAME_BYTES_MAX}", name.len());
        return Err(Failure::of(Code::BadName, detail));
    }
    let find = |catalog: Catalog| {
        let stream = catalog.find(name)?;
        Some((stream, catalog.kind(stream).filter(|kind| *kind != Kind::Internal)?, catalog))
    };
    let unknown = || Failure::of(Code::UnknownStream, format!("there is no stream {name:?}"));
    find(client.handle().look_up(vec![Selector::Name(name.to_owned())]).await?).ok_or_else(unknown)
}

/// Newest first.
async fn read(client: Client, selection: Selection) -> Result<Value, Failure> {
    let (stream, kind, catalog) = find(&client, &selection.stream).await?;
    let state = client.describe_at([stream], client.read_version().await?).await?.remove(0);
    let (after, first) = seek(&client, &state, &selection).await?;
    let (mut through, mut bytes, mut records) = (after, 0, VecDeque::new());
    let from = PullFrom::after(vec![stream], through).bytes_max(READ_BYTES_MAX);
    let mut pull = client.pull_from(from).await?;
    // The latest records are bounded by where they start.
    let is_latest = selection.offset.or(selection.version).or(selection.time_ms).is_none();
    while through < state.last_version
        && records.len() < RECORDS_MAX
        && (is_latest || bytes < READ_BYTES_MAX)
    {
        let pulled = pull.next_until(state.last_version).await?;
        through = pulled.through;
        let runs = pulled.batches.iter().flat_map(|batch| batch.runs());
        for run in runs.filter(|run| run.end_offset() > first && run.offset < state.next_offset) {
            bytes += run.encoded.len() as u64;
            for record in run.records() {
                let (offset, record) = record?;
                if offset >= first && records.len() < RECORDS_MAX {
                    records.push_front(render(&catalog, &run, offset, &record));
                }
            }
        }
    }
    Ok(json!({
        "stream": selection.stream,
        "kind": kind.name(),
        "columns": columns(&catalog, stream),
        "first_offset": state.first_offset.0,
        "next_offset": state.next_offset.0,
        "records": records,
    }))
}

/// The version to pull after, and the lowest offset to show.
async fn seek(
    client: &Client,
    state: &StreamState,
    selection: &Selection,
) -> Result<(Version, Offset), Failure> {
    let locate = |place| client.locate(state.stream, place);
    let (mut after, first) = match (selection.offset, selection.version, selection.time_ms) {
        (None, None, None) => {
            let (by_size, _) = locate(Place::Bytes(READ_BYTES_MAX)).await?;
            // The stream may have grown since it was described.
            (
                by_size.min(state.last_version.minus_saturating(1)),
                state.next_offset.0.saturating_sub(RECORDS_MAX as u64),
            )
        }
        (Some(offset), None, None) => (Version::ZERO, offset),
        (None, Some(version), None) => (Version(version).minus_saturating(1), 0),
        (None, None, Some(ms)) => {
            (locate(Place::Time(WallTime(ms.saturating_mul(1000)))).await?.0, 0)
        }
        _ => {
            let detail = "give only one of offset, version and time_ms".to_owned();
            return Err(Failure::of(Code::Malformed, detail));
        }
    };
    let first = Offset(first).max(state.first_offset);
    after = after.max(if first < state.next_offset {
        locate(Place::Offset(first)).await?.0
    } else {
        state.last_version
    });
    Ok((after.min(state.last_version).max(state.trimmed_through), first))
}

pub(super) fn render(
    catalog: &Catalog,
    run: &RecordRun,
    offset: Offset,
    record: &RecordRef<'_>,
) -> Value {
    let headers = record.headers().take(HEADERS_MAX).map(|(name, value)| [text(name), text(value)]);
    json!({
        "offset": offset.0,
        "version": run.position.version.0,
        "index": run.position.index,
        "commit_time_us": run.commit_time.0,
        "op": record.op.name(),
        "key": key_text(catalog, run.stream, record.key),
        "key_bytes": record.key.len(),
        "value": text(record.value),
        "value_bytes": record.value.len(),
        "headers": headers.collect::<Vec<_>>(),
        "header_count": record.headers().count(),
    })
}

pub(super) fn columns(catalog: &Catalog, stream: StreamId) -> Option<String> {
    catalog.schema(stream).map(|schema| escape::bytes(schema.to_string().as_bytes()))
}

pub(super) fn key_text(catalog: &Catalog, stream: StreamId, key: &[u8]) -> String {
    text(catalog.codec(stream).show_if_typed(key).as_deref().unwrap_or(key))
}

/// Shows control characters and invalid UTF-8 as `\xNN`, like `millrace pull`.
pub(super) fn text(bytes: &[u8]) -> String {
    match bytes.get(..FIELD_BYTES_MAX).filter(|shown| shown.len() < bytes.len()) {
        Some(shown) => escape::bytes(shown) + "…",
        None => escape::bytes(bytes),
    }
}
