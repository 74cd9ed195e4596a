//! The callers of the load mode.
//!
//! | process | calls |
//! |---|---|
//! | the first | transactions at the size limit, of many short rows or of a few long records |
//! | the second | slow transactions that scan a table and change one row |
//! | the others | blind puts into that table, and appends to a stream, until the first two have finished |

use core::cell::{Cell, RefCell};
use core::time::Duration;

use common::Time;
use common::table::write_cost;
use futures_util::future::join;
use millrace_client::{Database, Limits, Range, Result, Stream, Table};

use super::{Application, Phase};
use crate::costs::BULK_TABLE;
use crate::workload::FIRST_CLIENT;

const LARGE_CALLS: usize = 2;
const ROW_BYTES: u64 = 100;
const CONTENDED_ROWS: u64 = 20;

/// What the callers have seen.
#[derive(Debug, Default)]
pub(crate) struct Load {
    pub(crate) failure: RefCell<Option<String>>,
    pub(crate) longest_append: Cell<Duration>,
    /// The large commits of rows: when each began and ended, and the least that it cost.
    row_commits: RefCell<Vec<(Time, Time, u64)>>,
    finished_count: Cell<u8>,
}

impl Load {
    /// The cost of the first, and the time from its start to the end of the second.
    pub(crate) fn cost_between_row_commits(&self) -> Option<(u64, Duration)> {
        let [(began, _, cost), (_, ended, _), ..] = self.row_commits.borrow()[..] else {
            return None;
        };
        Some((cost, ended.since(began)))
    }
}

struct Targets {
    db: Database,
    bulk: Table,
    contended: Table,
    events: Stream,
}

impl Application {
    pub(super) async fn run_load(&self, load: &Load) {
        let open = self.retrying(async || self.open_targets().await).await;
        self.reach(Phase::Opened);
        while !self.workload.have_all_reached(Phase::Opened) {
            self.pause(5).await;
        }
        self.executor.sleep(self.workload.tick * 10).await;
        let (caller, result) = match self.node.0 - FIRST_CLIENT {
            0 => ("a large commit", self.commit_at_limit(&open, load).await),
            1 => ("a scan", self.scan_and_update(&open).await),
            _ => {
                let puts = self.while_loaded(load, async || self.put_blindly(&open).await);
                let appends = self.while_loaded(load, async || self.append(&open, load).await);
                let (puts, appends) = join(puts, appends).await;
                ("a small commit", puts.and(appends))
            }
        };
        if let Err(error) = result {
            load.failure.borrow_mut().get_or_insert(format!("{caller} has failed: {error}"));
        }
        load.finished_count.update(|count| count + 1);
        self.reach(Phase::Written);
    }

    async fn open_targets(&self) -> Result<Targets> {
        let clock = self.executor.clock.clone();
        let db = Database::on_session(self.session.clone(), clock, Limits::default()).await?;
        let (bulk, contended) = (db.table(BULK_TABLE).await?, db.table("contended").await?);
        Ok(Targets { events: db.stream("events").await?, db, bulk, contended })
    }

    async fn commit_at_limit(
        &self,
        Targets { db, bulk, events, .. }: &Targets,
        load: &Load,
    ) -> Result<()> {
        let bytes = self.session.with(|_, cx| cx.knobs.transaction_bytes_max).await? * 9 / 10;
        for _ in 0..LARGE_CALLS {
            let has_rows = self.below(3) > 0;
            // Random bytes do not shrink on their way.
            let value = |bytes| Vec::from_iter((0..bytes).map(|_| self.below(256) as u8));
            let (count, value) =
                if has_rows { (bytes / ROW_BYTES, value(60)) } else { (10, value(bytes / 10)) };
            let began = self.executor.now();
            db.run(async |tx| {
                (0..count).try_for_each(|row| match has_rows {
                    true => tx.put(bulk, row.to_be_bytes(), &value),
                    false => tx.append(events, &value),
                })
            })
            .await?;
            if has_rows {
                let cost = write_cost(count, count * value.len() as u64);
                load.row_commits.borrow_mut().push((began, self.executor.now(), cost));
            }
            self.count("load.large_commits");
            self.pause(100).await;
        }
        Ok(())
    }

    async fn scan_and_update(&self, Targets { db, contended, .. }: &Targets) -> Result<()> {
        for _ in 0..LARGE_CALLS {
            let takes = self.workload.tick * 20 + self.ticks(60);
            db.run(async |tx| {
                let rows = tx.scan(contended, Range::all()).await?;
                self.executor.sleep(takes).await;
                tx.put(contended, "count", rows.len().to_be_bytes())
            })
            .await?;
            self.count("load.scans");
        }
        Ok(())
    }

    async fn put_blindly(&self, Targets { db, contended, .. }: &Targets) -> Result<()> {
        let key = self.below(CONTENDED_ROWS).to_be_bytes();
        db.run(async |tx| tx.put(contended, key, "x")).await
    }

    async fn append(&self, Targets { db, events, .. }: &Targets, load: &Load) -> Result<()> {
        let began = self.executor.now();
        db.append(events, "x").await?;
        load.longest_append.update(|longest| longest.max(self.executor.now().since(began)));
        Ok(())
    }

    async fn while_loaded(&self, load: &Load, call: impl AsyncFn() -> Result<()>) -> Result<()> {
        while load.finished_count.get() < 2 {
            call().await?;
            self.pause(10).await;
        }
        Ok(())
    }
}
