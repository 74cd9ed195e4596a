//! Refuses changes that their streams already have, as after a source was removed or renamed.
//!
//! Equal records with the same commit timestamp are the same change. A capture normally starts after the
//! stored changes, and then costs one lookup for each table. Otherwise its changes are compared with a window
//! of the stored ones, which moves with their timestamps.
//!
//! Without timestamps, equal records may be different changes. So only a new source is checked, and only its
//! first change against the first record of the stream.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Mutex;

use anyhow::{Result, bail};
use client::{Client, Delivered};
use common::record::Record;
use common::{Code, Refusal, StreamId};

use crate::fingerprint::fingerprint;
use crate::streams::find_stored;

/// Stored changes in memory, for each table.
const WINDOW_CHANGES_MAX: usize = 1 << 14;

pub(crate) struct OverlapCheck {
    is_new_source: bool,
    checked_without_time: BTreeSet<StreamId>,
    tables: BTreeMap<StreamId, StoredChanges>,
}

/// What a table's stream had when this run first wrote to it.
struct StoredChanges {
    /// No change was later.
    latest_us: i64,
    window: Window,
}

/// The stored changes in a range of timestamps.
struct Window {
    times_us: RangeInclusive<i64>,
    changes: BTreeSet<Change>,
    /// The latest timestamp that was read, also beyond the limit.
    latest_us: i64,
}

/// A timestamp and a fingerprint.
type Change = (i64, u64);

impl OverlapCheck {
    pub(crate) const fn new(is_new_source: bool) -> Self {
        Self { is_new_source, checked_without_time: BTreeSet::new(), tables: BTreeMap::new() }
    }

    pub(crate) async fn check(
        &mut self,
        client: &Client,
        stream: StreamId,
        record: &Record,
    ) -> Result<()> {
        let is_stored = match record.event_time_us {
            Some(time_us) => self.is_stored(client, stream, time_us, record).await?,
            None if self.is_new_source && self.checked_without_time.insert(stream) => {
                let first = |first: &Delivered| {
                    Some(
                        first.record.event_time_us.is_none()
                            && digest(&first.record) == digest(record),
                    )
                };
                find_stored(client, stream, None, first).await? == Some(true)
            }
            None => false,
        };
        if is_stored {
            let detail = "its stream already has this change, from another or a removed source. Use that \
                          --source or a new --prefix, or accept duplicates with --allow-overlap";
            bail!(Refusal::new(Code::SourceMismatch, detail));
        }
        Ok(())
    }

    async fn is_stored(
        &mut self,
        client: &Client,
        stream: StreamId,
        time_us: i64,
        record: &Record,
    ) -> Result<bool> {
        let StoredChanges { latest_us, window } = match self.tables.entry(stream) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let window = Window::read(client, stream, time_us..=i64::MAX).await?;
                entry.insert(StoredChanges { latest_us: window.latest_us, window })
            }
        };
        if time_us > *latest_us {
            return Ok(false);
        }
        if !window.times_us.contains(&time_us) {
            // A bounded range lets the time index skip most of the stream.
            let span_us = window.times_us.end().saturating_sub(*window.times_us.start());
            let last_us = time_us.saturating_add(span_us.saturating_add(1).saturating_mul(2));
            *window = Window::read(client, stream, time_us..=last_us.min(*latest_us)).await?;
        }
        Ok(window.changes.contains(&(time_us, digest(record))))
    }
}

impl Window {
    async fn read(
        client: &Client,
        stream: StreamId,
        times_us: RangeInclusive<i64>,
    ) -> Result<Self> {
        let (first_us, last_us) = (*times_us.start(), *times_us.end());
        let latest_us = first_us.saturating_sub(1);
        let window = Mutex::new(Self { times_us, changes: BTreeSet::new(), latest_us });
        let insert = |stored: &Delivered| {
            window.lock().expect("no holder panics").insert(&stored.record);
            None::<()>
        };
        find_stored(client, stream, Some((first_us, last_us)), insert).await?;
        Ok(window.into_inner().expect("no holder panics"))
    }

    /// At the limit, the window ends earlier. It keeps some changes of its last timestamp, which is enough:
    /// a transaction is repeated whole.
    fn insert(&mut self, record: &Record) {
        let Some(time_us) = record.event_time_us else { return };
        self.latest_us = self.latest_us.max(time_us);
        if self.times_us.contains(&time_us) {
            self.changes.insert((time_us, digest(record)));
        }
        if self.changes.len() > WINDOW_CHANGES_MAX {
            self.changes.pop_last();
            let (last_us, _) = self.changes.last().expect("the limit is not zero");
            self.times_us = *self.times_us.start()..=*last_us;
        }
    }
}

fn digest(record: &Record) -> u64 {
    fingerprint([&[record.op as u8][..], &record.key, &record.value]) as u64
}
