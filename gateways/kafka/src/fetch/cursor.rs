//! A reader's position in a partition, with the records that were pulled and not yet sent.

use core::cell::RefCell;
use core::ops::RangeInclusive;
use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};

use bytes::{Buf, Bytes};
use client::snapshot::Snapshot;
use client::{Block, PullFrom, RecordRun};
use common::internal::MemoryBudget;
use common::internal::{has_kafka_batches, kafka_batch, kafka_batches};
use common::message::Place;
use common::packed::raw_bytes;
use common::record::RecordRef;
use common::{Offset, StreamId, Time, Version};

use super::ranges::Range;
use crate::Gateway;
use crate::budget::{Budget, Reservation};
use crate::error::{Kafka, Result, fail};

/// Memory for all cursors between fetches. One that does not fit is looked up again.
const CACHE_BYTES_MAX: usize = 64 << 20;
const CACHE_LIFETIME: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Cursor {
    /// The next record to send is the first at or after this offset.
    pub(super) offset: Offset,
    runs: VecDeque<RecordRun>,
    /// They follow `runs`, and stay compressed until they are sent: many fetches may hold one at a time.
    blocks: VecDeque<Block>,
    /// The uncompressed size of what `runs` and `blocks` keep in memory.
    pub(super) held_bytes: usize,
    /// A pull after any of these versions continues where the records end. Partitions whose ranges overlap
    /// can share one pull.
    pub(super) resume: Option<RangeInclusive<Version>>,
}

/// Cursors by connection and stream.
pub(crate) struct Cursors {
    cached: RefCell<BTreeMap<(u64, StreamId), Cached>>,
    budget: Budget,
}

struct Cached {
    cursor: Cursor,
    used_at: Time,
    _reservation: Reservation,
}

impl Cursor {
    pub(super) fn at(offset: Offset) -> Self {
        Self { offset, ..Self::default() }
    }

    pub(super) fn has_records(&self) -> bool {
        !self.runs.is_empty() || !self.blocks.is_empty()
    }

    /// The partition has at least the records below this offset.
    pub(super) fn end(&self) -> Offset {
        let end = self.blocks.back().map(Block::end_offset);
        end.or(self.runs.back().map(RecordRun::end_offset)).unwrap_or(self.offset)
    }

    /// The producer's batch that starts at the cursor, with its version, if the log has kept it.
    pub(super) fn stored_batch(&self) -> Option<(Bytes, Version)> {
        let block = self.blocks.front()?;
        let mut skipped = self.offset.0.checked_sub(block.base_offset.0)?;
        for batch in kafka_batches(block.raw()?.0) {
            if skipped == 0 {
                return Some((batch, block.version));
            }
            skipped = skipped.checked_sub(kafka_batch::record_count(&batch))?;
        }
        None
    }

    /// The start of the first block after the cursor that has producers' batches.
    pub(super) fn next_stored_offset(&self) -> Option<Offset> {
        let mut later = self.blocks.iter().filter(|block| block.base_offset > self.offset);
        Some(
            later.find(|of| of.raw().is_some_and(|(body, _)| has_kafka_batches(body)))?.base_offset,
        )
    }

    /// Passes records to `take` until it refuses one, or the cursor has reached `until`.
    pub(super) fn drain_until(
        &mut self,
        until: Offset,
        mut take: impl FnMut(Offset, &RecordRun, &RecordRef<'_>) -> bool,
    ) -> Result<()> {
        while self.offset < until {
            let Some(run) = self.runs.front_mut() else {
                let Some(block) = self.blocks.pop_front() else { break };
                self.runs = block.into_runs()?.into();
                continue;
            };
            let (mut count, mut bytes) = (0, 0);
            for record in run.records() {
                let (offset, record) = record?;
                if self.offset >= until || (offset >= self.offset && !take(offset, run, &record)) {
                    break;
                }
                self.offset = self.offset.max(offset.plus(1));
                (count, bytes) = (count + 1, bytes + record.encoded.len());
            }
            if bytes < run.encoded.len() {
                run.encoded.advance(bytes);
                (run.offset, run.count) = (run.offset.plus(count.into()), run.count - count);
                return Ok(());
            }
            self.runs.pop_front();
        }
        self.release_if_empty();
        Ok(())
    }

    /// Drops the records below `offset`, without decompressing them.
    pub(super) fn skip_to(&mut self, offset: Offset) {
        assert!(self.offset <= offset, "a cursor at {} cannot go back to {offset}", self.offset);
        if offset > self.end() {
            self.resume = None;
        }
        self.offset = offset;
        while self.runs.pop_front_if(|run| run.end_offset() <= offset).is_some() {}
        while self.blocks.pop_front_if(|block| block.end_offset() <= offset).is_some() {}
        self.release_if_empty();
    }

    /// Sets [`Cursor::resume`] where that needs no request.
    pub(super) fn orient(&mut self, range: &Range) {
        let state = &range.state;
        let known_through = self.resume.as_ref().map_or(Version::ZERO, |resume| *resume.end());
        if self.end() == range.end {
            self.resume = Some(state.last_version..=range.version.max(known_through));
        } else if self.end() == state.first_offset && known_through <= state.trimmed_through {
            self.resume = Some(state.trimmed_through..=state.trimmed_through);
        } else if self.end() < state.first_offset {
            self.resume = None;
        }
    }

    fn release_if_empty(&mut self) {
        if !self.has_records() {
            (self.runs, self.blocks, self.held_bytes) = Default::default();
        }
    }

    fn push_block(&mut self, block: Block) {
        assert!(
            block.base_offset <= self.end(),
            "I12: a gap from {} to {}",
            self.end(),
            block.base_offset
        );
        if block.end_offset() > self.end() {
            let (body, _) = block.raw().expect("the pull is raw");
            self.held_bytes += raw_bytes(body) + size_of::<Block>();
            self.blocks.push_back(block);
        }
    }

    fn push(&mut self, run: RecordRun) {
        if run.end_offset() > self.end() {
            self.held_bytes += run.encoded.len() + size_of::<RecordRun>();
            self.runs.push_back(run);
        }
    }
}

impl Gateway {
    /// Gives an empty cursor records of the snapshot, or else the version to pull after.
    pub(super) async fn seek(&self, cursor: &mut Cursor, range: &Range) -> Result<()> {
        let stream = range.state.stream;
        if let Some(snapshot) =
            range.snapshot.as_ref().filter(|_| cursor.offset < range.state.first_offset)
        {
            let runs = self.ranges.read_snapshot(snapshot, cursor.offset).await?;
            runs.into_iter().for_each(|run| cursor.push(run));
        } else {
            let (version, _) = self.session.locate(stream, Place::Offset(cursor.offset)).await?;
            cursor.resume = Some(version..=version);
        }
        Ok(())
    }

    /// The first wanted record of a snapshot from `offset` on.
    pub(crate) async fn find_in_snapshot(
        &self,
        snapshot: &Snapshot,
        mut offset: Offset,
        is_wanted: impl Fn(&RecordRun) -> bool,
    ) -> Result<Option<RecordRun>> {
        loop {
            let runs = self
                .store
                .within_timeout(snapshot.read(&self.session, offset))
                .await
                .inspect_err(|_| self.ranges.forget(snapshot.stream))?;
            let Some(last) = runs.last() else { return Ok(None) };
            offset = last.end_offset();
            if let Some(found) = runs.into_iter().find(&is_wanted) {
                return Ok(Some(found));
            }
        }
    }

    /// Waits until one of the streams has records after the earliest of the cursors.
    pub(super) async fn pull(
        &self,
        mut cursors: BTreeMap<StreamId, &mut Cursor>,
        bytes_max: usize,
    ) -> Result<()> {
        let resume =
            |cursor: &Cursor| cursor.resume.clone().expect("the cursor is positioned").into_inner();
        let after = cursors.values().map(|cursor| resume(cursor).1).min().unwrap_or_default();
        let from =
            PullFrom::after(cursors.keys().copied().collect(), after).bytes_max(bytes_max as u64);
        let pulled = self.session.reader(from.raw()).await?.next(Version::ZERO).await?;
        for block in pulled.batches.into_iter().flat_map(|batch| batch.blocks) {
            let cursor = cursors.get_mut(&block.stream).expect("the session checks the streams");
            if block.base_offset > cursor.end() {
                return fail(
                    Kafka::NotLeaderOrFollower,
                    "the partition was trimmed during the fetch",
                );
            }
            let (first, last) = resume(cursor);
            cursor.resume = Some(first.max(block.version)..=last);
            cursor.push_block(block);
        }
        for cursor in cursors.values_mut() {
            let (first, last) = resume(cursor);
            cursor.resume = Some(first..=last.max(pulled.through));
        }
        Ok(())
    }
}

impl Cursors {
    pub(crate) fn new(memory: MemoryBudget) -> Self {
        Self { cached: RefCell::default(), budget: Budget::new(memory.share(CACHE_BYTES_MAX)) }
    }

    pub(super) fn take(&self, key: (u64, StreamId), offset: Offset) -> Cursor {
        let cached = self.cached.borrow_mut().remove(&key).map(|cached| cached.cursor);
        cached.filter(|cursor| cursor.offset == offset).unwrap_or_else(|| Cursor::at(offset))
    }

    pub(super) fn keep(&self, key: (u64, StreamId), cursor: Cursor, used_at: Time) {
        let bytes = 2 * size_of::<Cached>() + cursor.held_bytes;
        if bytes <= self.budget.free_bytes() {
            let _reservation = self.budget.reserve(bytes);
            self.cached.borrow_mut().insert(key, Cached { cursor, used_at, _reservation });
        }
    }

    pub(super) fn is_half_empty(&self) -> bool {
        self.budget.is_half_empty_with(0)
    }

    pub(crate) fn expire(&self, now: Time) {
        self.cached.borrow_mut().retain(|_, cached| now.since(cached.used_at) < CACHE_LIFETIME);
    }
}
