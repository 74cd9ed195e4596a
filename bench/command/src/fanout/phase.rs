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

use anyhow::{Result, ensure};
use cli_support::output::progress;
use client::async_client::{Client, Pull};
use common::StreamId;

use super::lagging::Lagging;
use super::{FanoutArgs, PATIENCE};
use crate::accounts::{Costs, Observers};
use crate::open_loop::{Board, Seen};
use crate::schedule::{Pacer, Schedule};

/// How often it is looked whether the last record has come.
const LOOK: Duration = Duration::from_millis(1);

/// What a phase has shown.
pub(super) struct Measured {
    pub(super) seen: Seen,
    pub(super) costs: Costs,
    /// Of the lagging consumer, while it was measured.
    pub(super) lagging_bytes: u64,
    /// From its start.
    pub(super) passes: u64,
}

/// Follows a share of the streams through all phases.
pub(super) async fn consume(mut pull: Pull, board: Rc<RefCell<Board>>) {
    loop {
        if let Err(failure) = Board::receive(&board, &mut pull).await {
            return board.borrow_mut().fail(failure);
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
        *board.borrow_mut() = Board::open(self.number, schedule)?.by_second();
        let (appended, sampled) =
            tokio::join!(self.append_all(schedule, board), self.sample(schedule, lagging));
        appended?;
        let (costs, lagging_bytes) = sampled?;
        let seen = board.borrow_mut().take_seen();
        Ok(Measured { seen, costs, lagging_bytes, passes: lagging.map_or(0, Lagging::passes) })
    }

    async fn append_all(&self, schedule: Schedule, board: &Rc<RefCell<Board>>) -> Result<()> {
        let bar = progress("appending", schedule.total);
        let pacer = Pacer::start(&schedule)?;
        let mut issued = 0;
        while issued < schedule.total {
            pacer.tick().await?;
            while issued < schedule.due_by(Instant::now()) {
                let stream = self.streams[issued as usize % self.streams.len()];
                Board::append(board, self.writer, stream, issued, self.args.size).await;
                issued += 1;
            }
            board.borrow_mut().take_failure()?;
            board.borrow().check_rate()?;
            bar.set_position(issued);
        }
        let last = Instant::now();
        loop {
            let open = board.borrow().unacknowledged();
            let missing = board.borrow().undelivered();
            board.borrow_mut().take_failure()?;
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
