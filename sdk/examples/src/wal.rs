//! A write-ahead log in the shape of GreptimeDB's `LogStore`.
//!
//! Each region has its own stream, so a replay reads no other region's entries. An entry's id is its offset
//! plus one, because `LogStore` uses zero for "no entry".

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail};
use futures_util::{TryStreamExt, stream};
use millrace_client::{Bytes, Database, Offset, PullOptions, RunOptions, Stream};
use tokio::sync::Mutex;

use crate::console::Console;

const USAGE: &str =
    "expected append REGION=DATA ..., read|obsolete REGION ID, or latest|delete REGION";

type RegionId = u64;
type EntryId = u64;

struct LogStore {
    db: Database,
    streams: Mutex<BTreeMap<RegionId, Stream>>,
}

pub(crate) async fn run(db: Database, console: Console) -> Result<()> {
    let store = LogStore { db, streams: Mutex::default() };
    console.serve(async |request| handle(&store, request).await).await
}

impl LogStore {
    /// Appends to all regions atomically, and returns the last id of each.
    async fn append_batch(
        &self,
        entries: &[(RegionId, &[u8])],
    ) -> Result<BTreeMap<RegionId, EntryId>> {
        let mut streams = BTreeMap::new();
        for (region, _) in entries {
            streams.insert(region, self.namespace(*region).await?);
        }
        let append = self.db.run_with(RunOptions::new(), async |tx| {
            entries.iter().try_for_each(|(region, data)| tx.append(&streams[region], data))
        });
        let (committed, mut last_ids) = (append.await?, BTreeMap::new());
        for (region, _) in entries {
            let first =
                committed.offset(&streams[region]).context("committed, but the ids are unknown")?;
            *last_ids.entry(*region).or_insert(first.0) += 1;
        }
        Ok(last_ids)
    }

    /// The entries from `id` (inclusive) to the end of the log at the time of the call.
    async fn read(
        &self,
        region: RegionId,
        id: EntryId,
    ) -> Result<impl stream::Stream<Item = millrace_client::Result<(EntryId, Bytes)>>> {
        let options = PullOptions::new().offset(Offset(id.saturating_sub(1)));
        let batches = self.db.pull(&[&self.namespace(region).await?], options).await?;
        let records = batches.map_ok(|batch| stream::iter(batch.records.into_iter().map(Ok)));
        Ok(records.try_flatten().map_ok(|entry| (entry.offset.0 + 1, entry.record.value)))
    }

    /// Allows the entries through `id` (inclusive) to be deleted.
    async fn obsolete(&self, region: RegionId, id: EntryId) -> Result<()> {
        Ok(self.db.trim(&self.namespace(region).await?, Offset(id)).await?)
    }

    async fn latest_entry_id(&self, region: RegionId) -> Result<EntryId> {
        Ok(self.db.offsets(&self.namespace(region).await?).await?.end.0)
    }

    async fn delete_namespace(&self, region: RegionId) -> Result<()> {
        self.db.delete(&self.namespace(region).await?).await?;
        self.streams.lock().await.remove(&region);
        Ok(())
    }

    /// Creates the region's stream on first use.
    async fn namespace(&self, region: RegionId) -> Result<Stream> {
        if let Some(stream) = self.streams.lock().await.get(&region) {
            return Ok(stream.clone());
        }
        let stream = self.db.stream(&format!("region-{region}")).await?;
        self.streams.lock().await.insert(region, stream.clone());
        Ok(stream)
    }
}

async fn handle(store: &LogStore, request: &[&str]) -> Result<String> {
    match request {
        ["append", words @ ..] => {
            let mut entries = Vec::new();
            for word in words {
                let (region, data) = word.split_once('=').context(USAGE)?;
                entries.push((region.parse()?, data.as_bytes()));
            }
            Ok(format!("{:?}", store.append_batch(&entries).await?))
        }
        ["read", region, id] => {
            let entries = store.read(region.parse()?, id.parse()?).await?;
            let entries = entries.map_ok(|(id, data)| format!("{id}={}", data.escape_ascii()));
            Ok(format!("[{}]", entries.try_collect::<Vec<_>>().await?.join(" ")))
        }
        ["obsolete", region, id] => {
            store.obsolete(region.parse()?, id.parse()?).await.map(|()| "ok".into())
        }
        ["latest", region] => Ok(store.latest_entry_id(region.parse()?).await?.to_string()),
        ["delete", region] => store.delete_namespace(region.parse()?).await.map(|()| "ok".into()),
        _ => bail!(USAGE),
    }
}
