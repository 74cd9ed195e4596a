//! Hands the parts of a subscription's batches to their tables.

use std::collections::{BTreeMap, BTreeSet};

use common::catalog::Kind;
use common::internal::Selector;

use super::options::TableReaderOptions;
use super::store::Store;
use super::table::{EVENT_BYTES, Events, Table};
use crate::{
    Batch, Code, Database, Error, Result, Start, Stream, StreamId, SubscribeOptions, Subscription,
    Version,
};

pub(super) struct Tables {
    db: Database,
    has_consumer: bool,
    /// By name.
    all: Vec<Table>,
    by_id: BTreeMap<StreamId, usize>,
    store: Store,
    /// The tables that may have events before the next commit.
    changed: BTreeSet<usize>,
    /// Those that have yet to apply the last batch.
    busy: Vec<usize>,
    /// The version of that batch.
    version: Version,
    is_unfinished: bool,
    /// Of the records since the tables last reported their changes.
    unreported_bytes: usize,
    pub(super) events: Events,
}

impl Tables {
    /// The caller lacks the tables that are `new`.
    pub(super) fn new(
        db: &Database,
        subscription: &Subscription,
        new: &BTreeSet<StreamId>,
        options: &TableReaderOptions,
    ) -> Self {
        let origin = &subscription.origin;
        let mut all = Vec::from_iter(subscription.streams().iter().map(|of| {
            let start = (origin.schemas.get(&of.id).cloned(), origin.checkpoints[&of.id]);
            Table::new(of, start, new.contains(&of.id), options)
        }));
        all.sort_by(|a, b| a.name.cmp(&b.name));
        Self {
            db: db.clone(),
            has_consumer: options.consumer.is_some(),
            by_id: all.iter().enumerate().map(|(index, of)| (of.id, index)).collect(),
            changed: (0..all.len()).collect(),
            all,
            store: Store::new(db),
            busy: Vec::new(),
            version: Version::ZERO,
            is_unfinished: false,
            unreported_bytes: 0,
            events: Events::new(),
        }
    }

    pub(super) const fn is_busy(&self) -> bool {
        !self.busy.is_empty()
    }

    pub(super) fn has_lost_table(&self) -> bool {
        self.changed.iter().any(|index| self.all[*index].is_lost())
    }

    /// Takes a batch, and returns whether it is more than a watermark.
    pub(super) async fn queue(&mut self, mut batch: Batch) -> Result<bool> {
        let mut has_news = !batch.records.is_empty();
        if !batch.reset.is_empty() || !batch.created.is_empty() {
            Box::pin(self.reset(&batch)).await?;
            has_news = true;
        }
        self.version = batch.version;
        self.is_unfinished = batch.is_unfinished;
        batch.records.sort_by_key(|record| record.stream);
        while let Some(id) = batch.records.last().map(|of| of.stream) {
            let first = batch.records.partition_point(|of| of.stream < id);
            self.all[self.by_id[&id]].queue(batch.records.split_off(first), &mut self.store)?;
            self.busy.push(self.by_id[&id]);
        }
        for (id, schema) in batch.schemas {
            let Some(&index) = self.by_id.get(&id) else { continue };
            has_news |= self.all[index].set_schema(batch.version, schema, &mut self.events);
            self.busy.push(index);
        }
        self.changed.extend(&self.busy);
        Ok(has_news)
    }

    /// Applies some of the batch.
    pub(super) async fn advance(&mut self) -> Result<()> {
        let Some(&index) = self.busy.last() else { return Ok(()) };
        if self.all[index].needs_rows() {
            Box::pin(self.load_or_lose(index)).await?;
        }
        if self.all[index].advance(&mut self.store, &mut self.unreported_bytes)? {
            self.busy.pop();
        }
        if self.unreported_bytes >= EVENT_BYTES {
            self.flush();
        }
        Ok(())
    }

    /// Reports some of what precedes a commit, and returns whether nothing was left.
    pub(super) fn finish(&mut self) -> Result<bool> {
        self.unreported_bytes = 0;
        let Some(&index) = self.changed.first() else { return Ok(true) };
        if self.all[index].finish(&mut self.store, &mut self.events)? {
            self.changed.remove(&index);
        }
        Ok(false)
    }

    fn flush(&mut self) {
        for &index in &self.changed {
            if self.is_unfinished && self.all[index].reload_if_ahead_of_schema() {
                self.busy.push(index);
            }
            self.all[index].flush(&mut self.events);
        }
        self.unreported_bytes = 0;
    }

    async fn reset(&mut self, batch: &Batch) -> Result<()> {
        for name in &batch.reset {
            let index = self.index_of(name);
            self.all[index].reset(&mut self.store)?;
            self.changed.insert(index);
        }
        // The subscription may go back, and repeat schemas.
        self.flush();
        while self.is_busy() {
            self.advance().await?;
        }
        self.all.iter_mut().for_each(|of| of.known_through = of.known_through.max(self.version));
        for (id, name) in &batch.created {
            let index = self.index_of(name);
            let catalog = self.db.look_up(vec![Selector::Id(*id)]).await?;
            let stream = Stream::new(&self.db, *id, name, Kind::Table).with_schema_in(&catalog);
            self.by_id.remove(&self.all[index].id);
            self.by_id.insert(*id, index);
            self.all[index].replace(&stream);
        }
        Ok(())
    }

    async fn load_or_lose(&mut self, index: usize) -> Result<()> {
        let mut loaded = self.load(index).await;
        // A compaction by hand trims at once, to a newer snapshot that has the same rows.
        if loaded.as_ref().is_err_and(|error| error.code() == Code::Trimmed) {
            self.store.clear(&self.all[index].name)?;
            loaded = self.load(index).await;
        }
        let error = match loaded {
            Err(error) if self.has_consumer => error,
            loaded => return loaded,
        };
        let table = &mut self.all[index];
        let is_gone = !self.db.look_up(vec![Selector::Id(table.id)]).await?.contains(table.id);
        if !is_gone && error.code() != Code::AbandonedVersion {
            return Err(error);
        }
        table.lose();
        Ok(())
    }

    /// Stores a table's rows from before its queued records, which a consumer's cursor retains (I45).
    async fn load(&mut self, index: usize) -> Result<()> {
        let table = &mut self.all[index];
        let version = table.version_before_backlog(self.version);
        let stream = self.db.find(&table.name).await?;
        if stream.id != table.id {
            return Err(Error::new(
                Code::UnknownStream,
                format!("table {:?} was deleted", table.name),
            ));
        }
        let options = SubscribeOptions::new().start(Start::After(version)).with_rows();
        let options = options.watermarks(core::time::Duration::ZERO);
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
        let found = self.all.binary_search_by(|of| (*of.name).cmp(name));
        found.expect("a subscription without a prefix has only its listed names")
    }
}
