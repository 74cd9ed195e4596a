//! The records of one commit, in all streams that the caller may read.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::PullFrom;
use client::async_client::Client;
use common::Version;
use common::catalog::{Catalog, Kind};
use serde::Deserialize;
use serde_json::{Value, json};

use super::records::render;
use super::{Call, Failure};
use crate::access::Grants;

/// Of a response, and of one stream in a transaction. `total` counts the others too.
const RECORDS_MAX: usize = 200;
const RUN_RECORDS_MAX: usize = 20;

#[derive(Deserialize)]
struct Selection {
    version: u64,
    /// Of a transaction in the version. Default: all.
    index: Option<u16>,
}

/// `GET /api/commit`.
pub(super) async fn show(call: Call) -> Result<Value, Failure> {
    let selection = call.query()?;
    let streams_max = call.page.cluster.knobs().pull_streams_max as usize;
    call.page.read(|client| read(client, selection, call.grants, streams_max)).await
}

async fn read(
    client: Client,
    selection: Selection,
    grants: Option<Arc<Grants>>,
    streams_max: usize,
) -> Result<Value, Failure> {
    let readable = move |catalog: &Catalog| {
        let all = catalog
            .iter()
            .filter(|(_, id)| catalog.kind(*id).is_some_and(|kind| kind != Kind::Internal));
        let allowed =
            all.filter(|(name, _)| grants.as_ref().is_none_or(|grants| grants.reads(name)));
        BTreeMap::from_iter(allowed.map(|(name, id)| (id, name.to_owned())))
    };
    let catalog = client.handle().catalog(Catalog::clone).await?;
    let (names, version) = (readable(&catalog), Version(selection.version));
    let latest = client.read_version().await?;
    let (mut records, mut total, mut trimmed_streams) = (Vec::new(), 0, 0);
    for streams in Vec::from_iter(names.keys().copied()).chunks(streams_max) {
        let mut states = client.describe_at(streams.to_vec(), latest).await?;
        states.retain(|state| state.last_version >= version);
        trimmed_streams += states.extract_if(.., |state| state.trimmed_through >= version).count();
        if states.is_empty() {
            continue;
        }
        let streams = Vec::from_iter(states.iter().map(|state| state.stream));
        let from = PullFrom::after(streams, version.minus_saturating(1)).bytes_max(1);
        let pulled = client.handle().reader(from).await?.next(version).await?;
        let runs = pulled
            .batches
            .iter()
            .filter(|batch| batch.version == version)
            .flat_map(|batch| batch.runs());
        for run in
            runs.filter(|run| selection.index.is_none_or(|index| index == run.position.index))
        {
            total += run.end_offset().0 - run.offset.0;
            for record in run.records().take(RUN_RECORDS_MAX.min(RECORDS_MAX - records.len())) {
                let (offset, record) = record?;
                records.push_mut(render(&catalog, &run, offset, &record))["stream"] =
                    json!(names[&run.stream]);
            }
        }
    }
    Ok(json!({"records": records, "total": total, "trimmed_streams": trimmed_streams}))
}
