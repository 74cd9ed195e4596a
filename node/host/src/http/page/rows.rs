//! The rows of a table, from a node that serves it.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine};
use client::async_client::Client;
use common::Code;
use common::catalog::Kind;
use common::message::{ReadRows, RowQuery};
use serde::Deserialize;
use serde_json::{Value, json};

use super::records::{READ_BYTES_MAX, columns, find, key_text, text};
use super::{Call, Failure};

const ROWS_MAX: u64 = 20;

#[derive(Deserialize)]
struct Selection {
    stream: String,
    /// The lowest key.
    #[serde(default)]
    key: String,
    /// From the previous response. It replaces `key`.
    next: Option<String>,
}

/// `GET /api/rows`.
pub(super) async fn list(call: Call) -> Result<Value, Failure> {
    let selection = call.query()?;
    call.page.read(|client| read(client, selection)).await
}

async fn read(
    client: Client,
    Selection { stream, key, next }: Selection,
) -> Result<Value, Failure> {
    let (table, Kind::Table, catalog) = find(&client, &stream).await? else {
        return Err(Failure::of(Code::WrongKind, format!("{stream:?} is not a table")));
    };
    let begin = next.map_or(Ok(key.into_bytes()), |next| BASE64.decode(next));
    let begin = begin.map_err(|error| Failure::of(Code::Malformed, format!("next: {error}")))?;
    let begin = catalog.codec(table).store_bound(begin.into()).map_err(client::Error::from)?;
    let (mut query, version) =
        (RowQuery::range(bytes::Bytes::from(begin), None), client.read_version().await?);
    (query.rows_max, query.bytes_max) = (ROWS_MAX, READ_BYTES_MAX);
    let page = client.handle().read_rows(ReadRows::new(table, version, query.clone())).await?;
    let next = page.rows.last().filter(|_| page.has_more).map(|last| {
        query.continue_after(last);
        BASE64.encode(query.begin)
    });
    let rows = page.rows.iter().map(|row| {
        json!({
            "key": key_text(&catalog, table, &row.key),
            "key_bytes": row.key.len(),
            "value": text(&row.value),
            "value_bytes": row.value.len(),
            "version": row.position.version.0,
            "index": row.position.index,
        })
    });
    Ok(json!({
        "stream": stream,
        "columns": columns(&catalog, table),
        "version": version.0,
        "rows": Vec::from_iter(rows),
        "next": next,
    }))
}
