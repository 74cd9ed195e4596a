//! The records of an open loop: sends them, checks that each is delivered once, and measures their latencies.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use client::Transaction;
use client::async_client::{Client, Pull};
use common::StreamId;

use crate::Latencies;
use crate::schedule::{OPEN_MAX, Schedule, stamp, stamped};

/// The state of one run. The default has no run, and ignores all records.
#[derive(Default)]
pub(super) struct Board {
    number: u64,
    schedule: Option<Schedule>,
    is_there: Vec<bool>,
    missing: u64,
    open: u64,
    seen: Seen,
    is_by_second: bool,
    failure: Option<anyhow::Error>,
}

/// Latencies from the time at which a record was due.
#[derive(Default)]
pub(super) struct Seen {
    pub(super) commit: Latencies,
    /// The same by the second in which they were due: a disk that stalls for 100 ms spoils one of them.
    pub(super) commit_by_second: Vec<Latencies>,
    pub(super) consumer: Latencies,
    /// How late the append was called.
    pub(super) call: Latencies,
}

impl Board {
    pub(super) fn open(number: u64, schedule: Schedule) -> Result<Self> {
        let is_there = vec![false; usize::try_from(schedule.total)?];
        let missing = schedule.total;
        Ok(Self { number, schedule: Some(schedule), is_there, missing, ..Self::default() })
    }

    /// Also fills [`Seen::commit_by_second`], which costs a histogram a second.
    pub(super) fn by_second(self) -> Self {
        Self { is_by_second: true, ..self }
    }

    /// Submits a record, and leaves the verdict to a task of its own.
    pub(super) async fn append(
        board: &Rc<RefCell<Self>>,
        client: &Client,
        stream: StreamId,
        record: u64,
        size: usize,
    ) {
        let schedule = board.borrow().schedule.expect("the board is open");
        let mut transaction = Transaction::new();
        transaction.append(stream, stamped(board.borrow().number, record, size));
        let due = schedule.due(record);
        let is_measured = record >= schedule.first_measured;
        if is_measured {
            board.borrow_mut().seen.call.record(due.elapsed());
        }
        board.borrow_mut().open += 1;
        let verdict = client.submit(transaction).await;
        let board = Rc::clone(board);
        tokio::task::spawn_local(async move {
            let outcome = verdict.await;
            let mut board = board.borrow_mut();
            board.open -= 1;
            match outcome {
                Ok(_) if is_measured => board.committed(schedule.second(record), due.elapsed()),
                Ok(_) => {}
                Err(error) => board.fail(error.into()),
            }
        });
    }

    /// Takes the records of a pull's next response.
    pub(super) async fn receive(board: &RefCell<Self>, pull: &mut Pull) -> Result<()> {
        let pulled = pull.next().await?;
        let now = Instant::now();
        for block in pulled.batches.iter().flat_map(|batch| &batch.blocks) {
            for delivered in block.records()? {
                board.borrow_mut().deliver(&delivered.record.value, now)?;
            }
        }
        Ok(())
    }

    pub(super) fn check_rate(&self) -> Result<()> {
        ensure!(
            self.open <= OPEN_MAX,
            "--rate is too high for the node: the limit of {OPEN_MAX} open commits is reached"
        );
        Ok(())
    }

    pub(super) const fn unacknowledged(&self) -> u64 {
        self.open
    }

    pub(super) const fn undelivered(&self) -> u64 {
        self.missing
    }

    pub(super) fn fail(&mut self, failure: anyhow::Error) {
        self.failure.get_or_insert(failure);
    }

    pub(super) fn take_failure(&mut self) -> Result<()> {
        self.failure.take().map_or(Ok(()), Err)
    }

    pub(super) fn take_seen(&mut self) -> Seen {
        std::mem::take(&mut self.seen)
    }

    fn committed(&mut self, second: usize, latency: Duration) {
        self.seen.commit.record(latency);
        if self.is_by_second {
            let seconds = &mut self.seen.commit_by_second;
            seconds.resize_with(seconds.len().max(second + 1), Latencies::default);
            seconds[second].record(latency);
        }
    }

    /// A consumer has this value, of whatever phase or bench.
    fn deliver(&mut self, value: &[u8], now: Instant) -> Result<()> {
        let Some((run, record)) = stamp(value) else { return Ok(()) };
        let Some(schedule) = self.schedule.filter(|_| run == self.number) else { return Ok(()) };
        let place = usize::try_from(record).ok().and_then(|place| self.is_there.get_mut(place));
        let Some(place) = place else { return Ok(()) };
        ensure!(!std::mem::replace(place, true), "record {record} was delivered twice");
        self.missing -= 1;
        if record >= schedule.first_measured {
            self.seen.consumer.record(now - schedule.due(record));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_record_of_the_phase_is_delivered_once_and_others_pass_by() {
        let schedule = Schedule::new(10, 0, 1);
        let mut board = Board::open(2, schedule).unwrap();
        let now = schedule.due(10);
        board.deliver(&stamped(1, 3, 16), now).unwrap();
        board.deliver(&stamped(2, 10, 16), now).unwrap();
        board.deliver(b"short", now).unwrap();
        assert_eq!((board.missing, board.seen.consumer.count()), (10, 0));
        board.deliver(&stamped(2, 3, 16), now).unwrap();
        assert_eq!((board.missing, board.seen.consumer.count()), (9, 1));
        assert!(board.deliver(&stamped(2, 3, 16), now).is_err(), "twice");
    }
}
