//! Refuses changes that their streams already have, as after a source was removed or renamed.
//!
//! Equal records with the same commit timestamp are the same change. A capture normally starts after the
//! stored changes, and then costs one lookup for each table. Otherwise its changes are compared with a window
//! of the stored ones, which moves with their timestamps.
//!
//! Trimmed changes cannot be compared, and without timestamps equal records may be different changes. Then a
//! run's first change of each table is judged by the positions of the other [`Sources`].

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use anyhow::{Result, bail};
use client::{Client, Delivered, row};
use common::message::StreamState;
use common::record::Record;
use common::{Code, Offset, Refusal, StreamId};

use crate::fingerprint::fingerprint;
use crate::import;
use crate::position::Position;
use crate::retry::retry;
use crate::sources::{Coverage, Sources};
use crate::streams::{describe, find_stored};

/// Stored changes in memory, for each table.
const WINDOW_CHANGES_MAX: usize = 1 << 14;
const ALREADY_STORED: &str = "its stream already has this change, from another or a removed \
                              source. Leave out what is stored";

pub(crate) struct OverlapCheck {
    sources: Sources,
    tables: BTreeMap<StreamId, StoredChanges>,
}

/// What a table's stream had when this run first wrote to it.
struct StoredChanges {
    state: StreamState,
    /// No stored change has a later timestamp. Exact once a window has been read.
    latest_us: i64,
    window: Option<Window>,
}

/// The stored changes in a range of timestamps.
struct Window {
    times_us: RangeInclusive<i64>,
    changes: BTreeSet<Change>,
}

/// A timestamp and a digest.
type Change = (i64, u64);

impl OverlapCheck {
    pub(crate) const fn new(sources: Sources) -> Self {
        Self { sources, tables: BTreeMap::new() }
    }

    /// `position` is that of the records' transaction.
    pub(crate) async fn check(
        &mut self,
        client: &Client,
        stream: StreamId,
        records: &[Record],
        position: &Position,
    ) -> Result<()> {
        for record in records {
            let stored = match self.tables.entry(stream) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => {
                    let state = retry(|| describe(client, stream)).await?;
                    if self.sources.may_end_with_others(&state) {
                        check_first(client, &mut self.sources, &state, record, position).await?;
                    }
                    entry.insert(StoredChanges { state, latest_us: i64::MAX, window: None })
                }
            };
            if stored.contains(client, record).await? {
                bail!(refusal(ALREADY_STORED));
            }
        }
        Ok(())
    }
}

/// Refuses a run's first change of a table if it may be among the stored ones that cannot be compared.
async fn check_first(
    client: &Client,
    sources: &mut Sources,
    state: &StreamState,
    first: &Record,
    position: &Position,
) -> Result<()> {
    if import::imported_rows(client, state.stream).await? >= state.next_offset.0 {
        return Ok(());
    }
    // Imported rows can have any event time.
    let time_of_change = |Delivered { record, .. }: &Delivered| {
        row::header(record, import::BACKFILL.0).is_none().then_some(record.event_time_us)
    };
    let oldest_us = find_stored(client, state.stream, None, time_of_change).await?.flatten();
    let times_us = first.event_time_us.zip(oldest_us);
    let is_trimmed = state.first_offset > Offset::ZERO;
    if times_us.is_some_and(|(first_us, oldest_us)| !is_trimmed || first_us >= oldest_us) {
        return Ok(());
    }
    let cause = match sources.coverage(client, state, position).await? {
        Coverage::Covered(source) => {
            format!("the source {source:?} has passed this transaction. Continue that source")
        }
        Coverage::Unknown(source) if is_trimmed => format!(
            "the source {source:?} may have stored this change in the trimmed part of its stream. Leave \
             out what is stored"
        ),
        Coverage::Unknown(_) if has_equal(client, state.stream, first).await? => {
            ALREADY_STORED.to_owned()
        }
        Coverage::Unknown(_) | Coverage::New => return Ok(()),
    };
    bail!(refusal(&cause))
}

async fn has_equal(client: &Client, stream: StreamId, record: &Record) -> Result<bool> {
    let wanted = digest(record);
    let is_equal = |found: &Delivered| (digest(&found.record) == wanted).then_some(());
    Ok(find_stored(client, stream, None, is_equal).await?.is_some())
}

impl StoredChanges {
    async fn contains(&mut self, client: &Client, record: &Record) -> Result<bool> {
        let time_us = record.event_time_us.filter(|time_us| *time_us <= self.latest_us);
        let Some(time_us) = time_us else { return Ok(false) };
        let change = (time_us, digest(record));
        let last_us = match &self.window {
            Some(window) if window.times_us.contains(&time_us) => {
                return Ok(window.changes.contains(&change));
            }
            // A bounded range lets the time index skip most of the stream.
            Some(window) => time_us.saturating_add(window.span_us().saturating_mul(2)),
            None => i64::MAX,
        };
        let mut window = Window { times_us: time_us..=last_us, changes: BTreeSet::new() };
        let mut latest_us = time_us.saturating_sub(1);
        let visit = |Delivered { record, offset, .. }: &Delivered| {
            let stored_us = record.event_time_us.filter(|_| *offset < self.state.next_offset)?;
            let stored = (stored_us, digest(record));
            latest_us = latest_us.max(stored_us);
            window.insert(stored);
            (stored == change).then_some(())
        };
        if find_stored(client, self.state.stream, Some((time_us, last_us)), visit).await?.is_some()
        {
            return Ok(true);
        }
        if self.window.replace(window).is_none() {
            self.latest_us = latest_us;
        }
        Ok(false)
    }
}

impl Window {
    /// At the limit, the window ends earlier. Of a timestamp that exceeds the limit alone it keeps some
    /// changes, which is enough: a transaction is repeated whole.
    fn insert(&mut self, change: Change) {
        if self.times_us.contains(&change.0) {
            self.changes.insert(change);
        }
        if self.changes.len() > WINDOW_CHANGES_MAX
            && let Some((dropped_us, _)) = self.changes.pop_last()
        {
            let (first_us, last_us) = (*self.times_us.start(), *self.times_us.end());
            self.times_us = first_us..=dropped_us.saturating_sub(1).clamp(first_us, last_us);
        }
    }

    const fn span_us(&self) -> i64 {
        self.times_us.end().saturating_sub(*self.times_us.start()).saturating_add(1)
    }
}

fn digest(record: &Record) -> u64 {
    fingerprint([&[record.op as u8][..], &record.key, &record.value]) as u64
}

fn refusal(cause_and_remedy: &str) -> Refusal {
    let detail = format!(
        "{cause_and_remedy}, or use a new --prefix. If the input is new, or duplicates are acceptable, give \
         --allow-overlap"
    );
    Refusal::new(Code::SourceMismatch, detail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_window_has_every_change_of_its_last_timestamp() {
        let mut window = Window { times_us: 1..=i64::MAX, changes: BTreeSet::new() };
        let edge_us = WINDOW_CHANGES_MAX as i64;
        (1..=edge_us).for_each(|time_us| window.insert((time_us, 0)));
        assert_eq!(window.times_us, 1..=i64::MAX);
        window.insert((edge_us, 1));
        assert_eq!(window.times_us, 1..=edge_us - 1);
        (1..=WINDOW_CHANGES_MAX as u64).for_each(|digest| window.insert((1, digest)));
        assert_eq!((window.times_us, window.changes.len()), (1..=1, WINDOW_CHANGES_MAX));
    }
}
