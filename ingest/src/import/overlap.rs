//! Looks a new file's rows up in the target stream. Positions alone do not reveal an excerpt of an imported
//! file, or rows that two unsorted exports share.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use client::{Client, Delivered};
use common::{Code, Refusal, StreamId};

use super::rows::{Row, record_fingerprint};
use crate::streams::find_stored;

/// Of a longer file, only the rows with the lowest fingerprints are looked up, which is a random choice.
const SAMPLE_ROWS_MAX: usize = 1 << 18;

/// The rows to look up.
#[derive(Default)]
pub(super) struct Sample {
    /// The first line of each row, by the upper half of its fingerprint.
    lines: BTreeMap<u64, u64>,
    /// The earliest and the latest event time of the file.
    times_us: Option<(i64, i64)>,
}

impl Sample {
    pub(super) fn push(&mut self, row: &Row<'_>, fingerprint: u128) {
        if let Some(us) = row.time_us() {
            let (first, last) = self.times_us.unwrap_or((us, us));
            self.times_us = Some((first.min(us), last.max(us)));
        }
        let key = upper_half(row.stored_fingerprint().unwrap_or(fingerprint));
        let is_full = self.lines.len() >= SAMPLE_ROWS_MAX;
        if is_full && self.lines.last_key_value().is_some_and(|(last, _)| *last < key) {
            return;
        }
        self.lines.entry(key).or_insert(row.line);
        if self.lines.len() > SAMPLE_ROWS_MAX {
            self.lines.pop_last();
        }
    }

    pub(super) const fn has_times(&self) -> bool {
        self.times_us.is_some()
    }

    /// Reads the stream within the file's event times, or all of it if the file has none.
    pub(super) async fn check_absent(&self, client: &Client, stream: StreamId) -> Result<()> {
        let compare = |Delivered { record, offset, .. }: &Delivered| {
            let fingerprint = record_fingerprint(&record.value, record.event_time_us);
            self.lines.get(&upper_half(fingerprint)).map(|line| (*line, offset.0))
        };
        if let Some((line, offset)) = find_stored(client, stream, self.times_us, compare).await? {
            let detail = format!(
                "the row in line {line} is already in the stream, at offset {offset}. Remove the imported \
                 rows from the file, or accept duplicates with --allow-overlap"
            );
            bail!(Refusal::new(Code::InputChanged, detail));
        }
        Ok(())
    }
}

const fn upper_half(fingerprint: u128) -> u64 {
    (fingerprint >> 64) as u64
}
