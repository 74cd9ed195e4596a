//! Transitions and sizes of a transaction's row.

use std::collections::BTreeMap;

use common::{Knobs, StreamId};

use crate::fetch::Range;
use crate::state::rows::{Producer, ProducerRow, Status, TransactionRow};
use crate::state::{State, Stored};

/// What a partition, group or offset adds to a commit at most, beside its name and metadata.
const ENTRY_BYTES: usize = 128;

impl TransactionRow {
    /// Whether its staged batches and pending offsets are still needed.
    pub(crate) const fn is_unfinished(&self) -> bool {
        matches!(self.status, Status::Ongoing | Status::Committing)
    }

    /// Whether its producer has yet to end it.
    pub(crate) const fn is_open(&self) -> bool {
        matches!(self.status, Status::Ongoing | Status::OverLimit)
    }

    pub(crate) const fn closed(&self, status: Status) -> Self {
        Self { status, partitions: BTreeMap::new(), groups: BTreeMap::new(), ..*self }
    }

    pub(crate) fn staged_bytes(&self, state: &State) -> u64 {
        self.producer_rows(state).map(|stored| stored.row.staged.bytes).sum()
    }

    /// Of the partitions that have staged batches.
    pub(super) fn producer_rows<'a>(
        &self,
        state: &'a State,
    ) -> impl Iterator<Item = &'a Stored<ProducerRow>> {
        let rows = self
            .partitions
            .keys()
            .filter_map(|stream| state.producers.get(&(*stream, self.producer.id)));
        rows.filter(|stored| stored.row.staged.begun == self.begun)
    }

    /// A topic that is created again has other streams.
    pub(super) fn has_deleted_partition(&self, state: &State) -> bool {
        self.partitions.keys().any(|stream| !state.catalog.contains(StreamId(*stream)))
    }

    pub(super) fn add_partition(&mut self, range: &Range) {
        self.partitions.entry(range.state.stream.0).or_insert(range.end.0);
    }

    /// Under the next epoch. The id stays, because the staged batches are stored under it.
    pub(super) fn bumped(self) -> Self {
        let producer = Producer { epoch: self.producer.epoch.saturating_add(1), ..self.producer };
        Self { producer, previous: Some(self.producer), ..self }
    }

    /// No producer gets the last epoch.
    pub(super) const fn is_exhausted(&self) -> bool {
        self.producer.epoch == i16::MAX
    }

    /// Aborted, under an epoch that the producer gets only by an abort in version 2.
    pub(super) fn fenced(&self) -> Self {
        Self { previous: Some(self.producer.timed_out()), ..self.closed(Status::Aborted).bumped() }
    }

    /// `None` once the epochs are used up; the last is kept for a timeout. As in Kafka, an abort takes one.
    pub(super) fn next_producer(&self) -> Option<Producer> {
        let epoch =
            self.producer.epoch.saturating_add(1 + i16::from(self.status == Status::Ongoing));
        (epoch < i16::MAX).then_some(Producer { epoch, ..self.producer })
    }

    /// The last commit may append to every partition, and writes every offset.
    pub(super) fn fits_one_commit(&self, knobs: &Knobs) -> bool {
        let (mut count, mut bytes) = (self.partitions.len(), 0);
        for (group, offsets) in &self.groups {
            count += 1 + offsets.len();
            bytes += group.len()
                + offsets.values().map(|of| group.len() + of.metadata.len()).sum::<usize>();
        }
        (count as u64) < knobs.pull_streams_max.min(knobs.transaction_ranges_max / 4)
            && (bytes + count * ENTRY_BYTES) as u64 <= knobs.transaction_bytes_max / 8
    }
}

impl Producer {
    /// Its form in [`TransactionRow::previous`] after a timeout, which no InitProducerId matches.
    pub(super) const fn timed_out(self) -> Self {
        Self { id: !self.id, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_epoch_can_still_be_fenced() {
        let at = |epoch| TransactionRow {
            producer: Producer { id: 1, epoch },
            ..TransactionRow::default()
        };
        let last = at(i16::MAX - 1);
        assert_eq!(at(i16::MAX - 2).next_producer(), Some(last.producer));
        assert_ne!(last.fenced().producer, last.producer);
        assert_eq!([last.next_producer(), last.fenced().next_producer()], [None; 2]);
    }

    #[test]
    fn partitions_are_limited() {
        let with = |count| TransactionRow {
            partitions: (0..count).zip(0..).collect(),
            ..TransactionRow::default()
        };
        assert_eq!(
            [9999, 10_000].map(|count| with(count).fits_one_commit(&Knobs::default())),
            [true, false]
        );
    }
}
