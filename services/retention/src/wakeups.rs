//! Remembers what would make each stream due, so that a retention pass looks only at those to which that has
//! happened: a change in the ledger, a new record, or the expiry of the oldest one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Result;
use client::PullFrom;
use client::handle::Reader;
use client::internal::take_ledger_changes;
use common::ages::VersionAges;
use common::{LogBug, StreamId, Version};

use crate::context::Context;

const WATCH_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct Wakeups {
    /// Whether it has seen every stream of the ledger.
    is_complete: bool,
    /// The streams for the next pass. Each stays until [`Wakeups::sleep`].
    awake: BTreeSet<StreamId>,
    expiries: BTreeMap<StreamId, (Version, u64)>,
    /// Its inverse, by age limit.
    by_expiry: BTreeMap<u64, BTreeSet<(Version, StreamId)>>,
    for_records: BTreeSet<StreamId>,
    /// Finds the streams with records after its version.
    watch: Option<(Reader, Version)>,
}

/// What wakes a stream, beside a change of its entries.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) struct Wakeup {
    /// This version has reached this age, in ms.
    pub(crate) expiry: Option<(Version, u64)>,
    pub(crate) on_record: bool,
}

impl Wakeups {
    /// The streams that may be due, given the ledger and the records through `committed`.
    pub(crate) async fn awake(
        &mut self,
        cx: Context<'_>,
        committed: Version,
        ages: &VersionAges,
    ) -> Result<Vec<StreamId>> {
        let changed = take_ledger_changes(cx.session).await?;
        if let Some(changed) = changed.filter(|_| self.is_complete) {
            self.awake.extend(changed);
        } else {
            self.is_complete = false;
            self.awake.extend(self.expiries.keys().chain(&self.for_records));
            self.awake.extend(cx.session.ledger(|ledger| ledger.streams()).await?.1);
            self.is_complete = true;
        }
        for (age_ms, streams) in &self.by_expiry {
            let expired = ..=(ages.older_than(Duration::from_millis(*age_ms)), StreamId(u64::MAX));
            self.awake.extend(streams.range(expired).map(|(_, stream)| stream));
        }
        match cx.timeout(WATCH_TIMEOUT, self.written(cx, committed)).await {
            Ok(Some(_)) if cx.has_bug(LogBug::WritesUnnoticed) => {}
            Ok(Some(written)) => {
                self.awake.extend(written.into_iter().filter(|id| self.for_records.contains(id)));
            }
            Ok(None) | Err(_) => self.awake.extend(&self.for_records),
        }
        Ok(self.awake.iter().copied().collect())
    }

    /// The streams that may have got records since the last call, through `committed`; `None` if any may.
    async fn written(&mut self, cx: Context<'_>, committed: Version) -> Option<Vec<StreamId>> {
        let watch = self.watch.take().filter(|(_, after)| *after <= committed);
        if self.for_records.len() < cx.settings.watched_min {
            return None;
        }
        let Some((mut reader, after)) = watch else {
            let from = PullFrom::after(vec![StreamId::CATALOG], committed).changes(String::new());
            self.watch = Some((cx.session.reader(from).await.ok()?, committed));
            return None;
        };
        while after < committed && reader.next(committed).await.ok()?.through < committed {}
        let written = reader.changes(after).await.ok()?;
        self.watch = Some((reader, committed));
        written
    }

    /// The stream is not due, as of a version at or after the last `committed`.
    pub(crate) fn sleep(&mut self, stream: StreamId, wakeup: Wakeup) {
        self.awake.remove(&stream);
        if let Some((version, age_ms)) = self.expiries.remove(&stream)
            && let Some(streams) = self.by_expiry.get_mut(&age_ms)
            && streams.remove(&(version, stream))
            && streams.is_empty()
        {
            self.by_expiry.remove(&age_ms);
        }
        self.for_records.remove(&stream);
        self.for_records.extend(wakeup.on_record.then_some(stream));
        if let Some((version, age_ms)) = wakeup.expiry {
            self.by_expiry.entry(age_ms).or_default().insert((version, stream));
            self.expiries.insert(stream, (version, age_ms));
        }
    }
}
