//! Decides at which of a subscription's versions a table reader commits.

use core::time::Duration;
use std::sync::{Arc, Mutex};

use futures_util::FutureExt;

use super::options::TableReaderOptions;
use super::tables::Tables;
use super::{TableEvent, TablePosition};
use crate::consume::decoded_bytes;
use crate::{Batch, Database, Result, Subscription, Version, lock};

/// A reader that merges versions commits at least this often.
const MERGE_TIME_MAX: Duration = Duration::from_secs(1);

pub(super) struct Committer {
    db: Database,
    subscription: Subscription,
    options: TableReaderOptions,
    tables: Tables,
    selection: u64,
    /// The version of the last batch.
    position: Version,
    is_partial: bool,
    is_unfinished: bool,
    /// Whether a batch since the last commit was more than a watermark.
    has_news: bool,
    /// It commits at or after this version even without news.
    target: Version,
    has_reached_target: bool,
    /// Nor does it commit before, so that the rows after a reset are not of the distant past.
    pub(super) skips_to_target: bool,
    /// The tables are reporting their events before a commit at `position`.
    is_committing: bool,
    /// The batch after that commit.
    next_batch: Option<Batch>,
    merge_until: Duration,
    pub(super) commits: Arc<Mutex<Commits>>,
}

/// The commits that a reader has returned.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Commits {
    /// The first since the subscription's last reset, which may have moved its cursors back.
    pub(super) first: Option<Version>,
    pub(super) last: Version,
    /// A reader that stops has returned its last.
    pub(super) is_complete: bool,
    /// Of the version whose events it is returning.
    pub(super) held_bytes: usize,
}

impl Committer {
    /// `latest` has a version from before the subscription.
    pub(super) fn new(
        db: &Database,
        (subscription, tables): (Subscription, Tables),
        options: TableReaderOptions,
        latest: TablePosition,
    ) -> Self {
        Self {
            db: db.clone(),
            tables,
            selection: latest.selection,
            position: Version::ZERO,
            is_partial: true,
            is_unfinished: subscription.begins_unfinished(),
            has_news: false,
            target: options.at.unwrap_or(latest.version),
            has_reached_target: false,
            skips_to_target: options.starts_empty(),
            is_committing: false,
            next_batch: None,
            merge_until: Duration::ZERO,
            commits: Arc::default(),
            subscription,
            options,
        }
    }

    pub(super) async fn next(&mut self) -> Result<Option<TableEvent>> {
        loop {
            if let Some(event) = self.tables.events.pop_front() {
                return Ok(Some(event));
            }
            if self.tables.is_busy() {
                self.tables.advance().await?;
                if !self.tables.is_busy() {
                    lock(&self.commits).held_bytes = 0;
                }
            } else if self.is_committing {
                if self.tables.finish()? {
                    return Ok(Some(self.commit()));
                }
            } else if lock(&self.commits).is_complete {
                return Ok(None);
            } else if let Some(batch) = self.next_batch().await? {
                self.take(batch).await?;
            } else {
                self.is_committing = true;
            }
        }
    }

    /// `None` if a commit comes first.
    async fn next_batch(&mut self) -> Result<Option<Batch>> {
        if let Some(batch) = self.next_batch.take() {
            return Ok(Some(batch));
        }
        if !self.may_commit() {
            return self.subscription.next_batch().await.map(Some);
        }
        let is_at_target = !self.has_reached_target && self.position >= self.target;
        let merges =
            self.options.merges && !is_at_target && self.db.0.clock.now() < self.merge_until;
        merges.then(|| self.subscription.next_batch().now_or_never()).flatten().transpose()
    }

    fn may_commit(&self) -> bool {
        let is_due = match self.position >= self.target {
            true => self.has_news || !self.has_reached_target,
            false => self.has_news && !self.skips_to_target,
        };
        is_due && !self.is_partial && !self.is_unfinished && !self.tables.has_lost_table()
    }

    async fn take(&mut self, batch: Batch) -> Result<()> {
        // The version that the caller has asked for need not have a batch.
        let is_past_asked = self.options.at.is_some_and(|at| at < batch.version);
        if is_past_asked && !self.has_reached_target && !self.is_unfinished {
            self.position = self.position.max(self.target);
            self.next_batch = Some(batch);
            self.is_committing = true;
            return Ok(());
        }
        if !self.has_news {
            self.merge_until = self.db.deadline(MERGE_TIME_MAX);
        }
        if !batch.reset.is_empty() || !batch.created.is_empty() {
            lock(&self.commits).first = None;
            self.target = self.db.latest_version().await?;
            self.has_reached_target = false;
            self.skips_to_target = true;
        }
        self.position = batch.version;
        self.is_partial = batch.may_be_partial;
        self.is_unfinished = batch.is_unfinished;
        lock(&self.commits).held_bytes = decoded_bytes(&batch.records);
        self.has_news |= self.tables.queue(batch).await?;
        Ok(())
    }

    fn commit(&mut self) -> TableEvent {
        self.is_committing = false;
        self.has_news = false;
        self.has_reached_target = self.position >= self.target;
        let commits = &mut *lock(&self.commits);
        commits.first.get_or_insert(self.position);
        commits.last = self.position;
        commits.is_complete = self.options.stops && self.has_reached_target;
        TableEvent::Commit(TablePosition { version: self.position, selection: self.selection })
    }
}
