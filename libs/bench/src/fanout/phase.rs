//! One phase: commits in an open loop, and what all consumers make of them.
//!
//! ```text
//!  Phase::run --append k, at its time--> stream k mod streams --> consume, one for each share
//!       |                                                             |
//!       '--- Board: which records of this phase are still missing <---'
//! ```
//!
//! The board is of the phase that runs; a phase ends when every record was acknowledged and delivered, so
//! that none is taken for one of the next phase's.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use cli_support::output::progress;
use client::Transaction;
use client::async_client::{Client, Pull};
use common::StreamId;

use super::lagging::Lagging;
use super::{FanoutArgs, PATIENCE};
use crate::Latencies;
use crate::accounts::{Costs, Observers};
use crate::schedule::{OPEN_MAX, Pacer, Schedule, stamp, stamped};

/// How often it is looked whether the last record has come.
const LOOK: Duration = Duration::from_millis(1);

/// What is known of the phase that runs.
#[derive(Default)]
pub(super) struct Board {
    number: u64,
    schedule: Option<Schedule>,
    is_there: Vec<bool>,
    missing: u64,
    open: u64,
    seen: Seen,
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

/// What a phase has shown.
pub(super) struct Measured {
    pub(super) seen: Seen,
    pub(super) costs: Costs,
    /// Of the lagging consumer, while it was measured.
    pub(super) lagging_bytes: u64,
    /// From its start.
    pub(super) passes: u64,
}

impl Seen {
    fn committed(&mut self, second: usize, latency: Duration) {
        self.commit.record(latency);
        if self.commit_by_second.len() <= second {
            self.commit_by_second.resize_with(second + 1, Latencies::default);
        }
        self.commit_by_second[second].record(latency);
    }
}

impl Board {
    fn open(number: u64, schedule: Schedule) -> Result<Self> {
        let is_there = vec![false; usize::try_from(schedule.total)?];
        let (schedule, missing) = (Some(schedule), schedule.total);
        Ok(Self { number, schedule, is_there, missing, ..Self::default() })
    }

    fn fail(&mut self, failure: anyhow::Error) {
        self.failure.get_or_insert(failure);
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

/// Follows a share of the streams through all phases.
pub(super) async fn consume(mut pull: Pull, board: Rc<RefCell<Board>>) {
    loop {
        let pulled = pull.next().await;
        let now = Instant::now();
        let mut board = board.borrow_mut();
        let delivered = pulled.map_err(anyhow::Error::from).and_then(|pulled| {
            for block in pulled.batches.iter().flat_map(|batch| &batch.blocks) {
                for delivered in block.records()? {
                    board.deliver(&delivered.record.value, now)?;
                }
            }
            Ok(())
        });
        if let Err(failure) = delivered {
            return board.fail(failure);
        }
    }
}

/// A phase that is going to be run.
pub(super) struct Phase<'a> {
    pub(super) args: &'a FanoutArgs,
    /// From 1; what a record's value begins with.
    pub(super) number: u64,
    pub(super) streams: &'a [StreamId],
    pub(super) writer: &'a Client,
    pub(super) observers: &'a Observers,
}

impl Phase<'_> {
    pub(super) async fn run(
        &self,
        board: &Rc<RefCell<Board>>,
        lagging: Option<&Lagging>,
    ) -> Result<Measured> {
        let FanoutArgs { rate, warm_up_seconds, seconds, .. } = *self.args;
        let schedule = Schedule::new(rate, warm_up_seconds, seconds);
        let schedule = Schedule { begin: schedule.begin + schedule.interval, ..schedule };
        *board.borrow_mut() = Board::open(self.number, schedule)?;
        let (appended, sampled) =
            tokio::join!(self.append_all(schedule, board), self.sample(schedule, lagging));
        appended?;
        let (costs, lagging_bytes) = sampled?;
        let seen = std::mem::take(&mut board.borrow_mut().seen);
        Ok(Measured { seen, costs, lagging_bytes, passes: lagging.map_or(0, Lagging::passes) })
    }

    async fn append_all(&self, schedule: Schedule, board: &Rc<RefCell<Board>>) -> Result<()> {
        let bar = progress("appending", schedule.total);
        let pacer = Pacer::start(&schedule)?;
        let mut issued = 0;
        while issued < schedule.total {
            pacer.tick().await?;
            while issued < schedule.due_by(Instant::now()) {
                self.append(issued, schedule, board).await;
                issued += 1;
            }
            if let Some(failure) = board.borrow_mut().failure.take() {
                return Err(failure);
            }
            if board.borrow().open > OPEN_MAX {
                bail!(
                    "--rate is too high for the node: the limit of {OPEN_MAX} open commits is \
                    reached"
                );
            }
            bar.set_position(issued);
        }
        let last = Instant::now();
        loop {
            let Board { open, missing, .. } = *board.borrow();
            if let Some(failure) = board.borrow_mut().failure.take() {
                return Err(failure);
            }
            if (open, missing) == (0, 0) {
                break;
            }
            ensure!(
                last.elapsed() < PATIENCE,
                "after {PATIENCE:?}, {missing} records are undelivered and {open} unacknowledged"
            );
            tokio::time::sleep(LOOK).await;
        }
        bar.finish_and_clear();
        Ok(())
    }

    /// Calls, and leaves the verdict to a task of its own.
    async fn append(&self, record: u64, schedule: Schedule, board: &Rc<RefCell<Board>>) {
        let place = usize::try_from(record).expect("the board has a place for it");
        let stream = self.streams[place % self.streams.len()];
        let mut transaction = Transaction::new();
        transaction.append(stream, stamped(self.number, record, self.args.size));
        let (due, is_measured) = (schedule.due(record), record >= schedule.first_measured);
        {
            let mut board = board.borrow_mut();
            board.open += 1;
            if is_measured {
                board.seen.call.record(due.elapsed());
            }
        }
        let verdict = self.writer.submit(transaction).await;
        let board = Rc::clone(board);
        tokio::task::spawn_local(async move {
            let outcome = verdict.await;
            let mut board = board.borrow_mut();
            board.open -= 1;
            match outcome {
                Ok(_) if is_measured => {
                    board.seen.committed(schedule.second(record), due.elapsed())
                }
                Ok(_) => {}
                Err(error) => board.fail(error.into()),
            }
        });
    }

    /// What the measured time has cost, and what the lagging consumer has got in it.
    async fn sample(&self, schedule: Schedule, lagging: Option<&Lagging>) -> Result<(Costs, u64)> {
        let bytes = || lagging.map_or(0, Lagging::bytes);
        tokio::time::sleep_until(schedule.due(schedule.first_measured).into()).await;
        let before = (self.observers.read().await?, bytes());
        tokio::time::sleep_until(schedule.due(schedule.total).into()).await;
        let after = (self.observers.read().await?, bytes());
        Ok((after.0.since(&before.0)?, after.1 - before.1))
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
