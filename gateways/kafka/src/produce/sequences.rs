//! Idempotence: a producer's batches are accepted once each, in the order of their sequence numbers.

use crate::error::{Kafka, Result, fail};
use crate::records::Sequence;
use crate::state::Stored;
use crate::state::rows::{BatchRow, ProducerRow, Staged};

/// A producer has at most this many batches of a partition in flight.
const BATCHES_KEPT: usize = 5;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Admission {
    Append,
    Duplicate(BatchRow),
}

impl ProducerRow {
    /// The row to start the next commit from.
    pub(super) fn resume(stored: &Stored<Self>) -> Self {
        let mut row = stored.row.clone();
        row.written_at(stored.position);
        row
    }

    pub(super) fn written_at(&mut self, position: common::Position) {
        for batch in &mut self.batches {
            batch.position.get_or_insert((position.version.0, position.index));
        }
    }

    /// Records the batch if it is the next. The caller checks an unknown producer's first batch.
    pub(super) fn admit(
        &mut self,
        sequence: Sequence,
        count: u32,
        preceding: u32,
    ) -> Result<Admission> {
        let Sequence { epoch, first, .. } = sequence;
        let is_same = |batch: &&BatchRow| (batch.first_sequence, batch.count) == (first, count);
        if let Some(original) = self.batches.iter().find(is_same).filter(|_| epoch == self.epoch) {
            return Ok(Admission::Duplicate(*original));
        }
        let expected = match self.batches.last() {
            None => first,
            Some(_) if epoch < self.epoch => {
                return fail(
                    Kafka::InvalidProducerEpoch,
                    format!("epoch {epoch} is below {}", self.epoch),
                );
            }
            Some(_) if epoch > self.epoch => 0,
            Some(last) => last.next_sequence(),
        };
        if first != expected {
            return fail(
                Kafka::OutOfOrderSequenceNumber,
                format!("sequence {first} is not the expected {expected}"),
            );
        }
        let kept = if epoch == self.epoch { BATCHES_KEPT - 1 } else { 0 };
        self.batches.drain(..self.batches.len().saturating_sub(kept));
        self.batches.push(BatchRow {
            first_sequence: first,
            count,
            position: None,
            preceding,
            staged_offset: None,
        });
        self.epoch = epoch;
        Ok(Admission::Append)
    }

    /// Counts the batch just admitted towards a transaction that began with the partition at `end`. Returns
    /// the offset that it gets if nobody else appends.
    pub(super) fn count_staged(&mut self, begun: u64, end: u64, bytes: u64) -> u64 {
        let batch = self.batches.last_mut().expect("a batch was admitted");
        let before = if self.staged.begun == begun { self.staged } else { Staged::default() };
        self.staged = Staged {
            begun,
            count: before.count + u64::from(batch.count),
            bytes: before.bytes + bytes,
        };
        *batch.staged_offset.insert(end + before.count)
    }
}

impl BatchRow {
    pub(crate) const fn next_sequence(&self) -> i32 {
        self.first_sequence.wrapping_add_unsigned(self.count) & i32::MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admit(row: &mut ProducerRow, epoch: i16, first: i32) -> Result<bool, Kafka> {
        let admitted = row.admit(Sequence { producer_id: 1, epoch, first }, 2, 0);
        admitted.map(|admission| admission == Admission::Append).map_err(|failure| failure.error)
    }

    #[test]
    fn the_last_five_batches_are_recognised() {
        let mut row = ProducerRow::default();
        (0..6).for_each(|batch| assert_eq!(admit(&mut row, 0, 2 * batch), Ok(true)));
        (1..6).for_each(|batch| assert_eq!(admit(&mut row, 0, 2 * batch), Ok(false)));
        for first in [0, 11, 14] {
            assert_eq!(admit(&mut row, 0, first), Err(Kafka::OutOfOrderSequenceNumber));
        }
    }

    #[test]
    fn sequences_wrap_and_a_new_epoch_starts_at_zero() {
        let mut row = ProducerRow::default();
        assert_eq!([i32::MAX, 1].map(|first| admit(&mut row, 0, first)), [Ok(true); 2]);
        assert_eq!(admit(&mut row, 1, 3), Err(Kafka::OutOfOrderSequenceNumber));
        assert_eq!(admit(&mut row, 1, 0), Ok(true));
        assert_eq!(admit(&mut row, 0, 1), Err(Kafka::InvalidProducerEpoch));
    }
}
