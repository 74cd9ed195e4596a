//! Hands a subscription's batches to the tables, and decides where their reader commits.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use common::catalog::Kind;
use common::internal::Selector;
use futures_util::FutureExt;

use super::TableEvent;
use super::options::TableReaderOptions;
use super::store::Store;
use super::table::{EVENT_BYTES, Events, Table};
use crate::{
    Batch, Code, Database, Delivered, Error, Result, Start, Stream, StreamId, SubscribeOptions,
    Subscription, Version, lock,
};

/// A reader that merges versions commits at least this often.
const MERGE_TIME_MAX: Duration = Duration::from_secs(1);

pub(super) struct Fold {
    db: Database,
    subscription: Subscription,
    options: TableReaderOptions,
    tables: Vec<Table>,
    by_id: BTreeMap<StreamId, usize>,
    store: Store,
    /// The tables that may have events before the next commit.
    changed: BTreeSet<usize>,
    events: Events,
    /// That of the last batch.
    position: Version,
    is_partial: bool,
    is_unfinished: bool,
    /// Whether a batch since the last commit had more than a watermark.
    has_news: bool,
    /// It commits at or after this version even without news.
    target: Version,
    has_reached_target: bool,
    /// Nor does it commit before: the rows after a reset are not of the distant past.
    skips_to_target: bool,
    /// The tables are reporting their events before a commit at `position`.
    is_committing: bool,
    merge_until: Duration,
    /// It follows that commit.
    next_batch: Option<Batch>,
    commits: Arc<Mutex<Commits>>,
}

/// Those that the reader has returned.
#[derive(Clone, Copy, Default)]
pub(super) struct Commits {
    /// The first since the subscription's last reset, which may have moved its cursors back.
    pub(super) first: Option<Version>,
    pub(super) last: Version,
    /// A reader that stops has returned its last.
    pub(super) is_complete: bool,
}

impl Fold {
    pub(super) fn new(
        db: &Database,
        subscription: Subscription,
        options: TableReaderOptions,
        latest: Version,
    ) -> Self {
        let mut schemas = BTreeMap::from_iter(subscription.first_schemas.iter().cloned());
        let streams = subscription.streams().iter();
        let mut tables =
            Vec::from_iter(streams.map(|of| Table::new(of, schemas.remove(&of.id), &options)));
        tables.sort_by(|a, b| a.name.cmp(&b.name));
        Self {
            db: db.clone(),
            by_id: tables.iter().enumerate().map(|(index, of)| (of.id, index)).collect(),
            changed: (0..tables.len()).collect(),
            tables,
            store: Store::default(),
            events: Events::new(),
            position: Version::ZERO,
            is_partial: true,
            is_unfinished: subscription.begins_unfinished(),
            has_news: false,
            target: options.at.unwrap_or(latest),
            has_reached_target: false,
            skips_to_target: options.starts_empty(),
            is_committing: false,
            merge_until: Duration::ZERO,
            next_batch: None,
            commits: Arc::default(),
            subscription,
            options,
        }
    }

    pub(super) fn commits(&self) -> Arc<Mutex<Commits>> {
        Arc::clone(&self.commits)
    }

    pub(super) async fn next(&mut self) -> Result<Option<TableEvent>> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Ok(Some(event));
            }
            if self.is_committing {
                match self.changed.first().copied() {
                    Some(index) => self.finish_table(index)?,
                    None => return Ok(Some(self.commit())),
                }
                continue;
            }
            if lock(&self.commits).is_complete {
                return Ok(None);
            }
            let Some(batch) = self.next_batch().await? else {
                self.is_committing = true;
                continue;
            };
            let is_past_exact_target = self.options.at.is_some_and(|at| at < batch.version);
            if is_past_exact_target && !self.has_reached_target && !self.is_unfinished {
                self.position = self.position.max(self.target);
                self.next_batch = Some(batch);
                self.is_committing = true;
            } else {
                self.apply(batch).await?;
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
        is_due && !self.is_partial && !self.is_unfinished
    }

    fn finish_table(&mut self, index: usize) -> Result<()> {
        if self.tables[index].finish(&mut self.store, &mut self.events)? {
            self.changed.remove(&index);
        }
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
        TableEvent::Commit(self.position)
    }

    async fn apply(&mut self, mut batch: Batch) -> Result<()> {
        if !self.has_news {
            self.merge_until = self.db.deadline(MERGE_TIME_MAX);
        }
        self.has_news |= !batch.records.is_empty();
        self.position = batch.version;
        self.is_partial = batch.may_be_partial;
        self.is_unfinished = batch.is_unfinished;
        if !batch.reset.is_empty() || !batch.created.is_empty() {
            Box::pin(self.apply_resets(&batch)).await?;
        }
        for (id, schema) in batch.schemas {
            let Some(&index) = self.by_id.get(&id) else { continue };
            let table = &mut self.tables[index];
            table.set_schema((batch.version, schema), &mut self.store, &mut self.events)?;
            self.has_news |= table.has_events();
            self.changed.insert(index);
        }
        batch.records.sort_by_key(|record| core::cmp::Reverse(record.stream));
        while let Some(id) = batch.records.last().map(|of| of.stream) {
            let records =
                batch.records.split_off(batch.records.partition_point(|of| of.stream > id));
            self.apply_records(self.by_id[&id], records).await?;
        }
        let changed = self.changed.iter().map(|index| self.tables[*index].pending_bytes());
        if changed.sum::<usize>() >= EVENT_BYTES {
            self.changed.iter().for_each(|index| self.tables[*index].flush(&mut self.events));
        }
        Ok(())
    }

    async fn apply_resets(&mut self, batch: &Batch) -> Result<()> {
        lock(&self.commits).first = None;
        self.has_news = true;
        for (id, name) in &batch.created {
            let index = self.index_of(name);
            let found = self.db.look_up(vec![Selector::Id(*id)]).await?;
            let stream = Stream::new(&self.db, *id, name, Kind::Table);
            self.by_id.remove(&self.tables[index].id);
            self.by_id.insert(*id, index);
            self.tables[index].replace(&stream.with_schema_in(&found));
        }
        for name in &batch.reset {
            let index = self.index_of(name);
            self.tables[index].reset(&mut self.store)?;
            self.changed.insert(index);
        }
        self.target = self.db.latest_version().await?;
        self.has_reached_target = false;
        self.skips_to_target = true;
        Ok(())
    }

    async fn apply_records(&mut self, index: usize, records: Vec<Delivered>) -> Result<()> {
        if self.tables[index].needs_rows(&records) {
            Box::pin(self.load(index, self.position.minus_saturating(1))).await?;
        }
        self.changed.insert(index);
        self.tables[index].apply(records, &mut self.store)
    }

    /// Stores a table's rows at a version, which a consumer's cursor retains (I45).
    async fn load(&mut self, index: usize, version: Version) -> Result<()> {
        let table = &mut self.tables[index];
        let stream = self.db.find(&table.name).await?;
        if stream.id != table.id {
            let detail = format!("table {:?} was replaced: open the reader again", table.name);
            return Err(Error::new(Code::UnknownStream, detail));
        }
        let options = SubscribeOptions::new().start(Start::After(version)).with_rows();
        let options = options.watermarks(Duration::ZERO);
        let (mut earlier, _) = self.db.subscribe_read_only(None, &[&stream], options).await?;
        table.load(Vec::new(), &mut self.store)?;
        loop {
            let batch = earlier.next_batch().await?;
            if batch.version > version {
                return Ok(());
            }
            table.load(batch.records, &mut self.store)?;
        }
    }

    fn index_of(&self, name: &str) -> usize {
        let found = self.tables.binary_search_by(|of| (*of.name).cmp(name));
        found.expect("a subscription without a prefix has only its listed names")
    }
}
