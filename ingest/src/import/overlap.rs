//! Looks a file's new rows up in the target stream. Positions alone do not reveal an excerpt of an imported
//! file, or rows that two unsorted exports share.
//!
//! Memory is bounded by dividing the rows into partitions by fingerprint. Each reads the file and the stream.

use std::collections::HashMap;
use std::sync::Arc;

use anyhow::{Result, bail};
use client::{Client, Delivered};
use common::{Code, Refusal, StreamId};
use tokio::task::spawn_blocking;

use super::ledger;
use super::plan::Plan;
use super::rows::record_fingerprint;
use crate::ingester::retry;
use crate::streams::find_stored;

/// The average size of a partition. Its table takes 136 MiB.
const PARTITION_ROWS_MAX: u64 = 7_000_000;

/// The rows whose fingerprints leave the remainder `index` when divided by `count`.
#[derive(Clone, Copy)]
pub(super) struct Partition {
    pub(super) index: u64,
    pub(super) count: u64,
}

/// The rows of a partition that are still to be imported.
pub(super) struct NewRows {
    partition: Partition,
    /// The first line of each row, by key.
    pub(super) lines: HashMap<u64, u64>,
    /// The earliest and the latest event time.
    pub(super) times_us: Option<(i64, i64)>,
}

pub(super) async fn check(client: &Client, stream: StreamId, plan: &Arc<Plan>) -> Result<()> {
    if !may_overlap(client, stream, plan).await? {
        return Ok(());
    }
    let count = plan.whole.rows.div_ceil(PARTITION_ROWS_MAX);
    for index in 0..count {
        let read = Arc::clone(plan);
        let rows =
            spawn_blocking(move || NewRows::read(&read, Partition { index, count })).await??;
        let Some((line, offset)) = rows.find_in(client, stream).await? else { continue };
        retry(|| ledger::check_unchanged(client, stream, plan)).await?;
        let detail = format!(
            "the row in line {line} is already in the stream, at offset {offset}. Remove the imported rows \
             from the file, or accept duplicates with --allow-overlap"
        );
        bail!(Refusal::new(Code::InputChanged, detail));
    }
    Ok(())
}

async fn may_overlap(client: &Client, stream: StreamId, plan: &Plan) -> Result<bool> {
    let imported_rows = plan.start.prefix.rows;
    // Without event times or other imports, the whole stream would be read for nothing.
    let has_other_imports = plan.earlier.len() > usize::from(imported_rows > 0);
    if imported_rows == plan.whole.rows || !(plan.import.event_time.is_some() || has_other_imports)
    {
        return Ok(false);
    }
    let states = retry(|| async { Ok(client.describe_streams([stream]).await?) }).await?;
    Ok(states.iter().any(|state| state.next_offset.0 > imported_rows))
}

impl NewRows {
    /// Leaves out repeats of the file's own imported rows, because a file may have equal rows.
    pub(super) fn read(plan: &Plan, partition: Partition) -> Result<Self> {
        let mut rows = Self { partition, lines: HashMap::new(), times_us: None };
        let (mut row_count, mut last_imported_line) = (0, 0);
        plan.read_rows(|row| {
            row_count += 1;
            if row_count <= plan.start.prefix.rows {
                last_imported_line = row.line;
            } else if let Some(us) = row.time_us() {
                let (first, last) = rows.times_us.unwrap_or((us, us));
                rows.times_us = Some((first.min(us), last.max(us)));
            }
            if let Some(key) = partition.key(row.stored_fingerprint()) {
                rows.lines.entry(key).or_insert(row.line);
            }
            Ok(())
        })
        .map_err(|error| {
            Refusal::new(Code::InputChanged, format!("{error:#}; run the import again"))
        })?;
        rows.lines.retain(|_, line| *line > last_imported_line);
        Ok(rows)
    }

    /// The line and the offset of a stored row. Reads the stream within the event times, or else all of it.
    async fn find_in(&self, client: &Client, stream: StreamId) -> Result<Option<(u64, u64)>> {
        let compare = |Delivered { record, offset, .. }: &Delivered| {
            let key =
                self.partition.key(record_fingerprint(&record.value, record.event_time_us))?;
            self.lines.get(&key).map(|line| (*line, offset.0))
        };
        find_stored(client, stream, self.times_us, compare).await
    }
}

impl Partition {
    /// The upper half of a fingerprint that belongs here.
    fn key(self, fingerprint: u128) -> Option<u64> {
        (fingerprint as u64 % self.count == self.index).then_some((fingerprint >> 64) as u64)
    }
}
