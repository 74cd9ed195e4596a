//! Compacts this node's share of the tables. A large one does not delay the others.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use client::internal::{CompactionShare, LogSpace, TemporaryDirectory};
use client::snapshot::{self, Compaction, TableCompactor};
use client::{Client, Error};
use common::ages::VersionAges;
use common::internal::Selector;
use common::{Offset, StreamId};
use futures_util::FutureExt;
use status::LaggingTable;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinHandle;

use super::config::Config;
use super::groups::Groups;

/// Opening a busy table reads its snapshot and the writes of about this long.
const PASS_INTERVAL: Duration = Duration::from_secs(1);
/// A compaction that reads more takes about a second or longer.
const LARGE_BYTES: u64 = 16 << 20;
/// These take minutes, and have a queue of their own: a small table can be large after a burst of writes.
const HUGE_BYTES: u64 = 256 << 20;
/// Beyond the log's reserve.
const TEMPORARY_FREE_BYTES_MIN: u64 = 1 << 30;
/// So that one slow compaction does not stop a table's writers.
const RATE_MIN: u64 = 8 << 20;
/// In a status.
const FULL_TABLES_MAX: usize = 1000;

/// With the measured ages. `None` while retention is paused.
pub(super) type Assignment = Option<(CompactionShare, Arc<VersionAges>)>;

/// Passes between the compaction and the nodes' statuses.
#[derive(Clone, Default)]
pub(super) struct SharedSpace {
    pub(super) logs: watch::Sender<LogSpace>,
    pub(super) full_tables: watch::Sender<Vec<u64>>,
    pub(super) lagging_tables: watch::Sender<Vec<LaggingTable>>,
}

/// These run beside the passes, so that small tables do not wait for them.
#[derive(Default)]
struct LargeCompactions {
    tasks: BTreeMap<StreamId, Task>,
    /// One large and one huge at a time, which bounds the memory for keys.
    running: [Rc<Mutex<()>>; 2],
    /// The input [cost](common::table::write_cost) that the last one took in a second.
    cost_per_second: Option<u64>,
}

struct Task {
    /// Returns how long it has run.
    handle: JoinHandle<Result<Duration, Error>>,
    offered_at: Instant,
    /// Set after the pass that has offered it.
    input_cost: Option<u64>,
}

pub(super) async fn compact(
    client: Client,
    groups: Rc<Groups>,
    duty: watch::Receiver<Assignment>,
    space: SharedSpace,
    mut compactor: TableCompactor,
) {
    let mut large = LargeCompactions::default();
    let mut knew_groups = true;
    loop {
        tokio::time::sleep(PASS_INTERVAL).await;
        let Some((share, ages)) = duty.borrow().clone() else {
            large.retain(|_| false);
            space.lagging_tables.send_replace(Vec::new());
            space.full_tables.send_replace(Vec::new());
            continue;
        };
        // The retention pass reports an unavailable cluster.
        let Ok(catalog) = client.handle().look_up(vec![Selector::Tables]).await else { continue };
        if catalog.tables().next().is_none() {
            space.lagging_tables.send_replace(Vec::new());
            space.full_tables.send_replace(Vec::new());
            continue;
        }
        let lowest = groups.lowest(&client).await;
        // While the groups are unknown, all deletes stay.
        if let (Err(error), true) = (&lowest, std::mem::replace(&mut knew_groups, lowest.is_ok())) {
            tracing::warn!("tables keep all deletes for now: {error}");
        }
        let offset =
            |table| lowest.as_ref().map_or(Some(Offset::ZERO), |of| of.get(&table).copied());
        let defer = |table, bytes, settings: &Compaction| {
            let (client, settings) = (client.clone(), settings.clone());
            large.offer(table, bytes, async move {
                snapshot::compact(client.handle(), table, &settings).await.map(drop)
            })
        };
        compactor.share = Some(share);
        compactor.space.clone_from(&space.logs.borrow());
        let failed = compactor.pass_deferring(client.handle(), &ages, offset, defer).await;
        large.retain(|table| compactor.input_cost(table).is_some());
        space.lagging_tables.send_replace(large.lagging(|table| compactor.input_cost(table)));
        let full = compactor.full_tables().take(FULL_TABLES_MAX).map(|table| table.0);
        space.full_tables.send_replace(full.collect());
        for (table, error) in failed.unwrap_or_default() {
            tracing::warn!(code = "compaction_failed", stream = %table, "{error}");
        }
    }
}

pub(super) fn temporary_directory(config: &Config) -> TemporaryDirectory {
    TemporaryDirectory {
        path: config.directory.clone(),
        reserve_bytes: config.disk.reserve_free_bytes.saturating_add(TEMPORARY_FREE_BYTES_MIN),
        free_bytes: |file| {
            let space = rustix::fs::fstatvfs(file)?;
            Ok(space.f_bavail.saturating_mul(space.f_frsize))
        },
    }
}

impl LargeCompactions {
    /// Returns whether the table is compacted here, or the error of its last compaction.
    fn offer(
        &mut self,
        table: StreamId,
        bytes: u64,
        compaction: impl Future<Output = Result<(), Error>> + 'static,
    ) -> Result<bool, Error> {
        if let Some(task) = self.tasks.get_mut(&table) {
            if let Some(ended) = (&mut task.handle).now_or_never() {
                let cost = self.tasks.remove(&table).and_then(|task| task.input_cost);
                let took = ended.expect("a compaction does not panic")?;
                let rate = cost.map(|cost| (cost as f64 / took.as_secs_f64()) as u64);
                self.cost_per_second = rate.or(self.cost_per_second);
            }
            // The next pass sees whether the table is still due.
            return Ok(true);
        }
        if bytes > LARGE_BYTES {
            let running = self.running[usize::from(bytes > HUGE_BYTES)].clone();
            let handle = tokio::task::spawn_local(async move {
                let _only = running.lock().await;
                let began = Instant::now();
                compaction.await.map(|()| began.elapsed())
            });
            self.tasks.insert(table, Task { handle, offered_at: Instant::now(), input_cost: None });
        }
        Ok(bytes > LARGE_BYTES)
    }

    /// The tables that have grown by half their compaction's input since it was due. At half its speed, their
    /// writers add at most as much again, so the next compaction has no more new records than this one.
    fn lagging(&mut self, input_cost: impl Fn(StreamId) -> Option<u64>) -> Vec<LaggingTable> {
        let unfinished = self.tasks.iter_mut().filter(|(_, task)| !task.handle.is_finished());
        let lagging = unfinished.filter_map(|(table, task)| {
            let now = input_cost(*table)?;
            let first = *task.input_cost.get_or_insert(now);
            let rate_max = (self.cost_per_second? / 2).max(RATE_MIN);
            let lag_ms = task.offered_at.elapsed().as_millis() as u64;
            let has_grown = now.saturating_sub(first) > HUGE_BYTES.max(first / 2);
            has_grown.then(|| LaggingTable {
                stream: table.0,
                cause: "compaction".into(),
                lag_ms,
                rate_max,
            })
        });
        lagging.collect()
    }

    /// The others would conflict with those of the node that has taken over.
    fn retain(&mut self, is_own: impl Fn(StreamId) -> bool) {
        let others = self.tasks.extract_if(.., |table, _| !is_own(*table));
        others.for_each(|(_, task)| task.handle.abort());
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    #[tokio::test]
    async fn large_compactions_take_turns_and_report_their_errors() {
        let test = async {
            let (mut large, [first, second, small]) =
                (LargeCompactions::default(), [17, 18, 19].map(StreamId));
            let (end, ended) = tokio::sync::oneshot::channel();
            let error = Error::new(common::Code::DiskFull, "");
            assert_eq!(large.offer(first, u64::MAX, async { ended.await.unwrap() }), Ok(true));
            assert_eq!(large.offer(second, u64::MAX, ready(Err(error.clone()))), Ok(true));
            tokio::task::yield_now().await;
            assert_eq!(large.offer(small, LARGE_BYTES, pending()), Ok(false));
            assert_eq!(large.offer(second, 0, pending()), Ok(true));
            end.send(Ok(())).unwrap();
            drop(large.running[1].lock().await);
            assert_eq!(large.offer(second, 0, pending()), Err(error));
        };
        tokio::task::LocalSet::new().run_until(test).await;
    }

    #[tokio::test]
    async fn only_a_table_that_outgrows_its_compaction_is_throttled() {
        let test = async {
            let mut large = LargeCompactions {
                cost_per_second: Some(100 << 20),
                ..LargeCompactions::default()
            };
            assert_eq!(large.offer(StreamId(17), u64::MAX, pending()), Ok(true));
            let rates = [1000, 1500, 1501].map(|mebibytes| {
                large.lagging(|_| Some(mebibytes << 20)).pop().map(|of| of.rate_max >> 20)
            });
            assert_eq!(rates, [None, None, Some(50)]);
        };
        tokio::task::LocalSet::new().run_until(test).await;
    }
}
