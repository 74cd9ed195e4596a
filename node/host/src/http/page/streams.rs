//! The lists of streams and of their consumers.

use std::collections::BTreeMap;
use std::sync::Arc;

use cli_support::escape;
use client::PullFrom;
use client::async_client::Client;
use common::catalog::{Catalog, Kind};
use common::message::StreamState;
use common::retention::Cursor;
use common::{Filter, StreamId, Version};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Call, Failure};
use crate::access::Grants;
use crate::health::Overview;

/// Rows of each list. `total` tells how many there are, and a prefix finds the others.
const ROWS_MAX: usize = 100;
/// Cursors whose lag one request measures at the same time.
const LAG_READS_MAX: usize = 4;

#[derive(Deserialize)]
struct Parameters {
    /// Of the names of streams and groups.
    #[serde(default)]
    prefix: String,
}

/// What the request asks for and its sender may see.
struct Selection {
    prefix: String,
    /// `None` without a policy.
    grants: Option<Arc<Grants>>,
}

impl Selection {
    fn new(call: &Call) -> Result<Self, Failure> {
        let Parameters { prefix } = call.query()?;
        Ok(Self { prefix, grants: call.grants.clone() })
    }

    fn has_stream(&self, name: &str) -> bool {
        name.starts_with(&self.prefix) && self.grants.as_ref().is_none_or(|of| of.describes(name))
    }

    fn has_group(&self, name: &str) -> bool {
        name.starts_with(&self.prefix)
            && self.grants.as_ref().is_none_or(|of| of.describes_group(name))
    }
}

/// `GET /api/streams`.
pub(super) async fn list(call: Call) -> Result<Value, Failure> {
    let selection = Selection::new(&call)?;
    call.page.read(|client| read_streams(client, selection)).await
}

/// `GET /api/consumers`.
pub(super) async fn consumers(call: Call) -> Result<Value, Failure> {
    let selection = Selection::new(&call)?;
    let groups = groups(&call.page.snapshot()?.cluster, &selection);
    let mut consumers = call.page.read(|client| read_cursors(client, selection)).await?;
    consumers["groups"] = groups;
    Ok(consumers)
}

async fn read_streams(client: Client, selection: Selection) -> Result<Value, Failure> {
    let mut streams = select(&client, selection).await?;
    let total = streams.len();
    streams.truncate(ROWS_MAX);
    let states = describe(&client, streams.iter().map(|stream| stream.id).collect()).await?;
    let rows = streams.iter().zip(states).map(|(stream, state)| {
        json!({
            "name": stream.name,
            "kind": stream.kind.name(),
            "first_offset": state.first_offset.0,
            "next_offset": state.next_offset.0,
            "bytes": state.bytes,
        })
    });
    Ok(json!({"streams": rows.collect::<Vec<_>>(), "total": total}))
}

/// The cursors that are furthest back.
async fn read_cursors(client: Client, selection: Selection) -> Result<Value, Failure> {
    let ledger = client.list_retention().await?;
    let streams = select(&client, selection).await?;
    let names: BTreeMap<_, _> = streams.iter().map(|stream| (stream.id, &stream.name)).collect();
    let mut cursors: Vec<(StreamId, &String, &Cursor)> = Vec::new();
    for (stream, retention) in ledger.iter().filter(|(stream, _)| names.contains_key(stream)) {
        cursors.extend(retention.cursors.iter().map(|(name, cursor)| (*stream, name, cursor)));
    }
    let total = cursors.len();
    cursors.sort_by_key(|(_, _, cursor)| cursor.through);
    cursors.truncate(ROWS_MAX);
    let (mut lags, mut rows) = (tokio::task::JoinSet::new(), Vec::new());
    for (stream, name, cursor) in cursors {
        if lags.len() == LAG_READS_MAX
            && let Some(Ok(row)) = lags.join_next().await
        {
            rows.push(row);
        }
        let overdue_ms = cursor.overdue_ms(crate::clock::wall());
        let mut row = json!({"stream": names[&stream], "cursor": name, "overdue_ms": overdue_ms});
        let (client, through) = (client.clone(), cursor.through);
        lags.spawn(async move {
            row["lag"] = json!(lag(&client, stream, through).await?);
            Ok::<_, Failure>(row)
        });
    }
    let mut rows = rows.into_iter().chain(lags.join_all().await).collect::<Result<Vec<_>, _>>()?;
    rows.sort_by_cached_key(|row| (std::cmp::Reverse(row["lag"].as_u64()), row.to_string()));
    Ok(json!({"cursors": rows, "total": total}))
}

/// The number of records after `through`.
async fn lag(client: &Client, stream: StreamId, through: Version) -> Result<u64, Failure> {
    let Some(state) = describe(client, vec![stream]).await?.pop() else { return Ok(0) };
    if state.last_version <= through {
        return Ok(0);
    }
    if through <= state.trimmed_through {
        return Ok(state.next_offset.0.saturating_sub(state.first_offset.0));
    }
    // No request maps a version to an offset, so the next block is pulled. The filter leaves its records out.
    let filter = Filter::new().has_header("\0");
    let next = PullFrom::after(vec![stream], through).filter(filter).bytes_max(1);
    let mut pull = client.pull_from(next).await?;
    loop {
        let pulled = pull.next_until(state.last_version).await?;
        if let Some(block) = pulled.batches.iter().flat_map(|batch| &batch.blocks).next() {
            return Ok(state.next_offset.0.saturating_sub(block.base_offset.0));
        }
        if pulled.through >= state.last_version {
            return Ok(0);
        }
    }
}

/// The groups with the highest lag, over all gateways.
fn groups(cluster: &Overview, selection: &Selection) -> Value {
    let gateways = cluster.live().filter_map(|node| node.kafka.as_ref());
    let all = gateways.flat_map(|kafka| &kafka.groups);
    let mut groups: Vec<_> = all.filter(|group| selection.has_group(&group.group)).collect();
    groups.sort_by_key(|group| (std::cmp::Reverse(group.lag), &group.group));
    let rows = groups.into_iter().take(ROWS_MAX).map(|group| {
        let name = escape::bytes(group.group.as_bytes());
        json!({"group": name, "members": group.members, "lag": group.lag})
    });
    rows.collect()
}

struct Stream {
    name: String,
    id: StreamId,
    kind: Kind,
}

/// Users' streams, by name.
async fn select(client: &Client, selection: Selection) -> Result<Vec<Stream>, Failure> {
    let select = move |catalog: &Catalog| {
        let named = catalog.iter().filter(|(name, _)| selection.has_stream(name));
        let streams = named.filter_map(|(name, id)| {
            let kind = catalog.kind(id).filter(|kind| *kind != Kind::Internal)?;
            Some(Stream { name: name.to_owned(), id, kind })
        });
        streams.collect()
    };
    Ok(client.handle().catalog(select).await?)
}

async fn describe(client: &Client, streams: Vec<StreamId>) -> Result<Vec<StreamState>, Failure> {
    if streams.is_empty() {
        return Ok(Vec::new());
    }
    Ok(client.describe_streams(streams).await?)
}
