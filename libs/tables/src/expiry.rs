//! Deletes expired rows. One node runs this; a second one at the same time only wastes work.
//!
//! Each delete conflicts with a new write of its row, and with a change of the table's setting.

use core::time::Duration;
use std::collections::BTreeMap;

use bytes::Bytes;
use client::{Transaction, conflict_key};
use common::ages::VersionAges;
use common::catalog::{Catalog, expiry_name};
use common::internal::Selector;
use common::message::{Row, RowQuery};
use common::{Knobs, StreamId};
use millrace_client::{Code, Database, Error, Result, Table};

/// A table is scanned so many times within the age at which its rows expire.
const SCANS_PER_AGE: u32 = 4;
const PAGE_ROWS_MAX: u64 = 4096;
/// Of one table in one pass, so that a large table does not delay the others.
const PASS_PAGES_MAX: u32 = 16;
/// A page that conflicts more often is left to the next scan.
const ATTEMPTS_MAX: u32 = 8;
const RETRY_DELAY: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub struct Expirer {
    /// By the stream of the table's setting.
    scans: BTreeMap<StreamId, Progress>,
    /// When the scans that have failed are tried again.
    retry_at: BTreeMap<StreamId, Duration>,
    has_more: bool,
}

#[derive(Debug)]
struct Progress {
    began: Duration,
    /// `None` once the scan has ended.
    rest: Option<RowQuery>,
}

struct Scan<'a> {
    db: &'a Database,
    table: Table,
    /// The stream of the setting.
    setting: StreamId,
    ages: &'a VersionAges,
}

impl Expirer {
    /// Scans the next part of the tables that are due, and returns those that failed.
    pub async fn pass(
        &mut self,
        db: &Database,
        ages: &VersionAges,
    ) -> Result<Vec<(String, Error)>> {
        let list = |catalog: &Catalog| {
            let entry = |id| {
                Some((catalog.find_internal(&expiry_name(id))?, (id, catalog.name(id)?.to_owned())))
            };
            BTreeMap::from_iter(catalog.tables().filter_map(entry))
        };
        let tables = list(&db.session().look_up(vec![Selector::all_expiries()]).await?);
        let mut failed = Vec::new();
        self.scans.retain(|setting, _| tables.contains_key(setting));
        self.retry_at.retain(|_, at| *at > db.clock().now());
        for (setting, (id, name)) in tables {
            if self.retry_at.contains_key(&setting) {
                continue;
            }
            let scanned = async {
                let (table, now) = (db.existing_table(&name).await?, db.clock().now());
                let Some(age) = db.row_expiry(&table).await? else { return Ok(()) };
                let start = || Progress { began: now, rest: Some(all_rows(db.knobs())) };
                let progress = self.scans.entry(setting).or_insert_with(start);
                if progress.rest.is_none() && now >= progress.began + age / SCANS_PER_AGE {
                    *progress = start();
                }
                if table.stream().id() == id {
                    Scan { db, table, setting, ages }.run(&mut progress.rest).await?;
                    self.has_more |= progress.rest.is_some();
                }
                Ok(())
            };
            if let Err(error) = scanned.await {
                self.retry_at.insert(setting, db.clock().now() + RETRY_DELAY);
                failed.push((name, error));
            }
            db.forget_table(id);
        }
        Ok(failed)
    }

    /// Whether a pass since the last call has left a scan unfinished.
    pub fn take_has_more(&mut self) -> bool {
        core::mem::take(&mut self.has_more)
    }
}

impl Scan<'_> {
    async fn run(&self, rest: &mut Option<RowQuery>) -> Result<()> {
        for _ in 0..PASS_PAGES_MAX {
            let Some(query) = rest else { break };
            match self.delete_in_page(query).await? {
                Some(last) => query.continue_after(&last),
                None => *rest = None,
            }
        }
        Ok(())
    }

    /// Returns the page's last row, if the scan continues.
    async fn delete_in_page(&self, query: &RowQuery) -> Result<Option<Row>> {
        let (Self { db, table, .. }, mut last) = (self, None);
        for _ in 0..ATTEMPTS_MAX {
            let read = db.run(async |tx| {
                Ok((tx.stored_rows(table, query).await?, tx.read_version().await?))
            });
            let (page, version) = read.await?;
            last = page.rows.last().filter(|_| page.has_more).cloned();
            // After the read version, so that the commit conflicts with any later setting.
            let Some(age) = db.row_expiry(table).await? else { return Ok(None) };
            let (expired_through, id) = (self.ages.older_than(age), table.stream().id());
            let mut transaction = Transaction::new();
            for row in page.rows.into_iter().filter(|row| row.position.version <= expired_through) {
                transaction.read_point(&conflict_key(id, &row.key)).delete(id, row.key);
            }
            if transaction.is_empty() {
                break;
            }
            transaction.read_version(version).read_point(&conflict_key(self.setting, b""));
            match db.session().commit(transaction).await {
                Ok(_) => break,
                Err(error) if matches!(error.code(), Code::Conflict | Code::TooOld) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(last)
    }
}

fn all_rows(knobs: &Knobs) -> RowQuery {
    let mut query = RowQuery::range(Bytes::new(), None);
    query.rows_max = PAGE_ROWS_MAX.min(knobs.transaction_ranges_max / 4).max(1);
    query.bytes_max = knobs.transaction_bytes_max / 16;
    query
}
