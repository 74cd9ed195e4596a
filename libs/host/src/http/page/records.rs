//! The latest records of a stream.

use std::collections::VecDeque;
use std::sync::Arc;

use axum::Json;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::HeaderMap;
use cli_support::escape;
use client::async_client::Client;
use client::{PullFrom, RecordRun};
use common::catalog::{Catalog, Kind, NAME_BYTES_MAX};
use common::message::Place;
use common::record::RecordRef;
use common::{Code, Offset};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Failure, Page};

const RECORDS_MAX: u64 = 20;
/// Of a key, a value, or a header's name or value; the rest is cut off.
const FIELD_BYTES_MAX: usize = 512;
const HEADERS_MAX: usize = 8;
/// Fewer records are shown if they are large. The last version is read whatever its size.
const READ_BYTES_MAX: u64 = 1 << 20;

#[derive(Deserialize)]
pub(super) struct Selection {
    stream: String,
}

/// `GET /api/records`.
pub(super) async fn latest(
    State(page): State<Arc<Page>>,
    headers: HeaderMap,
    query: Result<Query<Selection>, QueryRejection>,
) -> Result<Json<Value>, Failure> {
    page.exposure.check(&headers)?;
    let Query(Selection { stream }) = query?;
    if stream.len() > NAME_BYTES_MAX {
        let detail = format!("stream has {} bytes; the limit is {NAME_BYTES_MAX}", stream.len());
        return Err(Failure::of(Code::BadName, detail));
    }
    Ok(Json(page.read(|client| read(client, stream)).await?))
}

/// Newest first.
async fn read(client: Client, name: String) -> Result<Value, Failure> {
    let wanted = name.clone();
    // By name only, and no internal streams: they hold the data of other streams and of Kafka groups.
    let find = move |catalog: &Catalog| {
        catalog.find(&wanted).filter(|stream| catalog.kind(*stream) != Some(Kind::Internal))
    };
    let unknown = || Failure::of(Code::UnknownStream, format!("there is no stream {name:?}"));
    let stream = client.handle().catalog(find).await?.ok_or_else(unknown)?;
    let committed = client.read_version().await?;
    let state = client.describe_at([stream], committed).await?.pop().ok_or_else(unknown)?;
    let first = Offset(state.next_offset.0.saturating_sub(RECORDS_MAX)).max(state.first_offset);
    let mut records = VecDeque::new();
    if first < state.next_offset {
        let (by_count, _) = client.locate(stream, Place::Offset(first)).await?;
        let (by_size, _) = client.locate(stream, Place::Bytes(READ_BYTES_MAX)).await?;
        // The stream may have grown since it was described.
        let mut through = by_count.max(by_size.min(state.last_version.minus_saturating(1)));
        let from = PullFrom::after(vec![stream], through).bytes_max(READ_BYTES_MAX);
        let mut pull = client.pull_from(from).await?;
        while through < state.last_version {
            let pulled = pull.next_until(state.last_version).await?;
            through = pulled.through;
            let runs = pulled.batches.iter().flat_map(|batch| batch.runs());
            for run in runs.filter(|run| run.end_offset() > first && run.offset < state.next_offset)
            {
                for record in run.records() {
                    let (offset, record) = record?;
                    if offset >= first {
                        records.push_front(render(&run, offset, &record));
                    }
                }
            }
        }
    }
    Ok(json!({"stream": name, "records": records}))
}

fn render(run: &RecordRun, offset: Offset, record: &RecordRef<'_>) -> Value {
    let headers = record.headers().take(HEADERS_MAX).map(|(name, value)| [text(name), text(value)]);
    json!({
        "offset": offset.0,
        "version": run.position.version.0,
        "commit_time_us": run.commit_time.0,
        "op": record.op.name(),
        "key": text(record.key),
        "key_bytes": record.key.len(),
        "value": text(record.value),
        "value_bytes": record.value.len(),
        "headers": headers.collect::<Vec<_>>(),
        "header_count": record.headers().count(),
    })
}

/// Shows control characters and invalid UTF-8 as `\xNN`, like `millrace pull`.
fn text(bytes: &[u8]) -> String {
    match bytes.get(..FIELD_BYTES_MAX).filter(|shown| shown.len() < bytes.len()) {
        Some(shown) => escape::bytes(shown) + "…",
        None => escape::bytes(bytes),
    }
}
