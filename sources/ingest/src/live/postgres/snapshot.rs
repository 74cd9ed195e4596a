//! Opens a snapshot without holding up the captured tables for long.
//!
//! A temporary slot gives a snapshot with an exact position, but first waits for every write transaction on
//! the server. No change can be stored meanwhile, because the log must not pass that position. So an attempt
//! gives up after a while, and changes flow until the transactions that it met have ended.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::Result;
use common::Code;

use super::connection::Connection;
use super::server::parse_point;
use crate::checkpoint::Point;
use crate::live::database::has_code;
use crate::live::socket::{REPORT_INTERVAL, reporting};

/// Doubled after each attempt, so that one succeeds even if long transactions always overlap.
const FIRST_PATIENCE: Duration = Duration::from_secs(2);
const DOUBLINGS_MAX: u32 = 16;
/// A prepared transaction has no process.
const RUNNING: &str = "SELECT transactionid, coalesce('process ' || pid, 'prepared') FROM pg_locks \
    WHERE locktype = 'transactionid' AND mode = 'ExclusiveLock' AND granted";

/// The write transactions that ran when the last attempt gave up.
#[derive(Default)]
pub(super) struct Blockers {
    xids: BTreeSet<String>,
    attempts: u32,
    reported_at: Option<Instant>,
}

impl Blockers {
    pub(super) async fn begin_snapshot(
        &mut self,
        connection: &mut Connection,
    ) -> Result<Option<Point>> {
        if self.are_running(connection).await? {
            return Ok(None);
        }
        let [slot] = connection.row("SELECT 'millrace_snapshot_' || pg_backend_pid()").await?;
        let patience_ms = FIRST_PATIENCE.as_millis() << self.attempts.min(DOUBLINGS_MAX);
        connection.execute("BEGIN READ ONLY ISOLATION LEVEL REPEATABLE READ").await?;
        connection.execute(&format!("SET LOCAL lock_timeout = {patience_ms}")).await?;
        let sql = format!("CREATE_REPLICATION_SLOT {slot} TEMPORARY LOGICAL pgoutput USE_SNAPSHOT");
        let what = "the server's running write transactions to end, which a snapshot needs";
        match reporting(what, connection.row(&sql)).await {
            Ok([_, lsn]) => {
                *self = Self::default();
                // The transaction keeps the snapshot.
                connection.execute(&format!("DROP_REPLICATION_SLOT {slot}")).await?;
                connection.execute("SET LOCAL lock_timeout = 0").await?;
                parse_point(lsn).map(Some)
            }
            Err(error) if has_code(&error, Code::Locked) => {
                // Reads to the end of the failed command.
                connection.next_row().await?;
                connection.execute("ROLLBACK").await?;
                self.xids = connection.query(RUNNING).await?.into_iter().map(|[xid]| xid).collect();
                self.attempts += 1;
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    pub(super) async fn are_running(&mut self, connection: &mut Connection) -> Result<bool> {
        if self.xids.is_empty() {
            return Ok(false);
        }
        let mut running = connection.query(RUNNING).await?;
        running.retain(|[xid, _]| self.xids.contains(xid));
        let Some([xid, owner]) = running.first() else {
            self.xids.clear();
            return Ok(false);
        };
        if self.reported_at.is_none_or(|at| at.elapsed() >= REPORT_INTERVAL) {
            self.reported_at = Some(Instant::now());
            tracing::warn!(
                "a snapshot waits for the write transaction {xid} ({owner}); tables that are synced continue"
            );
        }
        Ok(true)
    }
}
