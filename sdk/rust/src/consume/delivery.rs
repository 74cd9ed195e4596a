//! Produces the batches of a pull or subscription: it merges snapshots into the log, adds new streams, and
//! reports watermarks. It runs inside a `futures::Stream`, so a cancelled read does not interrupt it.

use core::time::Duration;
use std::collections::{BTreeSet, VecDeque};

use common::catalog::{Entry, Kind};
use common::internal::KeyCodec;
use futures_util::{Stream, stream};

use super::annotations::Annotations;
use super::changes::Changes;
use super::cursors::Cursors;
use super::dropped::PastChange;
use super::follower::Follower;
use super::hold::Hold;
use super::positions::Positions;
use super::prefix::created_under;
use super::reset::check_catalog_record;
use super::snapshots::Snapshots;
use super::version_budget::Charge;
use super::{Batch, OnDeletion};
use crate::{Code, Error, Filter, Offset, Result, StreamId, Version, WallTime};

pub(super) struct Delivery {
    cursors: Cursors,
    follower: Follower,
    /// Until the snapshots are opened.
    positions: Option<Positions>,
    snapshots: Snapshots,
    annotations: Option<Annotations>,
    /// See [`Reset::deletions`](super::reset::Reset::deletions).
    resets: BTreeSet<(Version, String)>,
    past_changes: BTreeSet<(Version, PastChange)>,
    /// Those among its streams.
    tables: BTreeSet<StreamId>,
    /// Its first table needs [`Cursors::check_new_streams`].
    is_admission_due: bool,
    /// The earliest deletion of a table that was [dropped](crate::Database::dropped_tables) at the start.
    dropped: Option<(Version, StreamId)>,
    hold: Option<Hold>,
    /// The rest of one pull.
    pulled: VecDeque<Batch>,
    /// The version and commit time of the last batch.
    last: (Version, WallTime),
    /// The last batch was partial, and an empty one must follow unless the streams have more records.
    owes_whole_batch: bool,
    /// The last version of a pull that does not follow.
    end: Option<Version>,
    /// The consumer's position when it began. Without streams, delivery starts later, at the listing.
    opened: Version,
    prefix: Option<String>,
    watermarks: Option<Duration>,
    /// Ends the delivery at that version, after the queued batches.
    failure: Option<(Error, Version)>,
}

impl Delivery {
    /// Delivers the versions after `after`. With a prefix, annotations or followed tables, `positions`
    /// includes the catalog. It [holds](Hold) its tables through `end_of_scan`.
    pub(super) fn new(
        cursors: Cursors,
        streams: &[&crate::Stream],
        positions: Positions,
        annotations: Option<Annotations>,
        (after, end_of_scan): (Version, Version),
    ) -> Self {
        let follower = Follower::new(&cursors.db, streams, &positions);
        let tables = BTreeSet::from_iter(streams.iter().filter(|of| of.is_table()).map(|of| of.id));
        let starts = tables.iter().map(|id| (*id, positions.starts[id]));
        let hold =
            (after < end_of_scan).then(|| Hold::new(&cursors.db, starts.collect(), end_of_scan));
        Self {
            follower: follower.with_deletions(cursors.on_deletion),
            cursors,
            positions: Some(positions),
            snapshots: Snapshots::default(),
            annotations,
            resets: BTreeSet::new(),
            past_changes: BTreeSet::new(),
            tables,
            is_admission_due: false,
            dropped: streams.iter().filter_map(|of| Some((of.dropped_at?, of.id))).min(),
            hold,
            pulled: VecDeque::new(),
            last: (after, WallTime(0)),
            owes_whole_batch: false,
            end: None,
            opened: after,
            prefix: None,
            watermarks: None,
            failure: None,
        }
    }

    pub(super) fn with_past_changes(self, past_changes: BTreeSet<(Version, PastChange)>) -> Self {
        Self { past_changes, ..self }
    }

    pub(super) fn with_admission_due(self, is_admission_due: bool) -> Self {
        Self { is_admission_due, ..self }
    }

    /// The first version may have records before `first_offset`, which it leaves out.
    pub(super) fn with_filter(self, filter: Filter, first_offset: Offset) -> Self {
        Self { follower: self.follower.with_filter(filter, first_offset), ..self }
    }

    /// A prefix comes with the streams that are listed beside it.
    pub(super) fn into_subscription(
        mut self,
        checkpoint: Version,
        resets: BTreeSet<(Version, String)>,
        prefix: Option<(String, BTreeSet<StreamId>)>,
        watermarks: Option<Duration>,
    ) -> impl Stream<Item = Result<Batch>> + use<> {
        self.opened = self.opened.min(checkpoint);
        self.owes_whole_batch =
            self.annotations.is_some() && self.last.0 < self.follower.whole_after;
        self.resets = resets;
        self.prefix = prefix.as_ref().map(|(prefix, _)| prefix.clone());
        self.watermarks = watermarks;
        let changes = prefix.map(|(prefix, listed)| Changes::new(prefix, listed));
        self.follower = self.follower.with_changes(changes);
        stream::try_unfold(Box::new(self), |mut delivery| async move {
            let mut batch = delivery.next().await?;
            delivery.annotate(&mut batch);
            delivery.owes_whole_batch = batch.may_be_partial && delivery.annotations.is_some();
            Ok(Some((batch, delivery)))
        })
    }

    /// Each of its batches has records or changes an annotation.
    pub(super) fn into_pull(
        mut self,
        end: Option<Version>,
    ) -> impl Stream<Item = Result<Batch>> + use<> {
        self.end = end;
        stream::try_unfold(Box::new(self), move |mut delivery| async move {
            while end.is_none_or(|end| delivery.last.0 < end) {
                let mut batch = delivery.next().await?;
                let annotated = delivery.annotations.as_ref().and_then(Annotations::next_version);
                if !batch.records.is_empty() || annotated.is_some_and(|at| at <= batch.version) {
                    delivery.annotate(&mut batch);
                    return Ok(Some((batch, delivery)));
                }
            }
            Ok(None)
        })
    }

    async fn next(&mut self) -> Result<Batch> {
        let batch = self.find_next().await?;
        self.last = (batch.version, batch.commit_time);
        if let Some(hold) = self.hold.as_mut().filter(|of| of.is_due(batch.version)) {
            Box::pin(hold.update(batch.version)).await;
        }
        Ok(batch)
    }

    fn annotate(&mut self, batch: &mut Batch) {
        for (version, change) in self.past_changes.extract_if(.., |(at, _)| *at <= batch.version) {
            match change {
                PastChange::Created(stream, name) => batch.created.push((stream, name)),
                PastChange::Deleted(table) => {
                    self.tables.remove(&table);
                    self.follower.note_deletion(table, version);
                    batch.deleted.push(table);
                }
            }
        }
        self.annotations.iter_mut().for_each(|of| of.annotate(batch));
        self.last.1 = batch.commit_time;
        while self.resets.first().is_some_and(|(version, _)| *version <= batch.version) {
            let name = self.resets.pop_first().map(|(_, name)| name);
            batch.reset.extend(name.filter(|name| !batch.reset.contains(name)));
        }
    }

    async fn find_next(&mut self) -> Result<Batch> {
        if let Some(positions) = self.positions.take() {
            self.snapshots = Snapshots::open(&self.cursors.db, &positions).await?;
        }
        let annotated = self.annotations.as_ref().and_then(Annotations::next_version);
        let reset = self.resets.first().map(|(version, _)| *version);
        let changed = self.past_changes.first().map(|(version, _)| *version);
        let due = [annotated, reset, changed, self.end].into_iter().flatten().min();
        if let Some(version) = self.snapshots.next_version() {
            let mut batch = self.next_through(version.min(due.unwrap_or(version))).await?;
            let charge = Charge::new(&self.cursors.db, self.follower.charge.as_ref());
            self.snapshots.fill(charge, &mut batch).await?;
            self.follower.typed.show_keys(&mut batch.records);
            batch.records.retain(|of| self.follower.selects(of, batch.commit_time));
            return Ok(batch);
        }
        if let Some(version) = due {
            let batch = self.next_through(version).await?;
            return Ok(Batch {
                may_be_partial: batch.version <= self.follower.whole_after,
                ..batch
            });
        }
        loop {
            let is_owed = core::mem::take(&mut self.owes_whole_batch) && self.pulled.is_empty();
            let deadline = self.watermarks.map(|interval| self.cursors.db.deadline(interval));
            if !is_owed && let Some(batch) = self.next_until(deadline).await? {
                return Ok(batch);
            }
            match self.cursors.db.0.session.read_version().await {
                Ok(latest) if latest > self.last.0 => return self.next_through(latest).await,
                Err(error) if !error.is_retryable() => return Err(error.into()),
                Err(_) => self.owes_whole_batch = is_owed,
                Ok(_) => {}
            }
        }
    }

    /// The log's next batch through `version`, or else an empty one at that version.
    async fn next_through(&mut self, version: Version) -> Result<Batch> {
        while self.pulled.is_empty() && self.follower.through < version {
            self.check_failure()?;
            let batches = self.follower.next(Some(version)).await?;
            self.accept(batches).await?;
        }
        if self.pulled.is_empty() && self.failure.as_ref().is_some_and(|(_, at)| *at <= version) {
            self.check_failure()?;
        }
        let next = self.pulled.pop_front_if(|batch| batch.version <= version);
        Ok(next.unwrap_or_else(|| Batch::new(version, self.last.1)))
    }

    /// The log's next batch, if it arrives before `deadline`.
    async fn next_until(&mut self, deadline: Option<Duration>) -> Result<Option<Batch>> {
        while self.pulled.is_empty() {
            self.check_failure()?;
            let next = self.follower.next(None);
            let batches = match deadline {
                Some(deadline) => self.cursors.db.until(deadline, "records", next).await.ok(),
                None => Some(next.await),
            };
            let Some(batches) = batches else { break };
            self.accept(batches?).await?;
        }
        Ok(self.pulled.pop_front())
    }

    fn check_failure(&self) -> Result<()> {
        self.failure.as_ref().map_or(Ok(()), |(error, _)| Err(error.clone()))
    }

    /// A pull ends at the deletion of its own streams, but a round leaves out the idle ones.
    fn fail_at_deletion(&mut self, stream: StreamId, version: Version) {
        let detail = format!("stream {stream} was deleted at {version}");
        self.failure.get_or_insert((Error::new(Code::UnknownStream, detail), version));
    }

    /// Queues the batches up to the first one that creates a stream that is not read yet. That version is
    /// pulled again once the stream has a cursor, so no checkpoint passes a stream without one.
    async fn accept(&mut self, mut batches: Vec<Batch>) -> Result<()> {
        if let Some((version, table)) = self.dropped.filter(|of| of.0 <= self.follower.through) {
            batches.retain(|batch| batch.version < version);
            self.fail_at_deletion(table, version);
        }
        if !self.follower.reads(StreamId::CATALOG) {
            self.pulled = batches.into();
            return Ok(());
        }
        let mut new = Vec::new();
        for mut batch in batches {
            let mut described = Vec::new();
            for found in batch.records.extract_if(.., |found| found.stream == StreamId::CATALOG) {
                let entry = Entry::from_record(&found.record).map_err(client::Error::from)?;
                let on_deletion = self.cursors.on_deletion;
                if new.is_empty()
                    && let Err(error) = check_catalog_record(
                        (&found.record, &entry),
                        batch.version,
                        &self.tables,
                        on_deletion,
                    )
                {
                    self.failure.get_or_insert((error, batch.version));
                    return Ok(());
                }
                if entry.is_deletion() && new.is_empty() && self.follower.reads(entry.stream) {
                    match on_deletion {
                        OnDeletion::Fail => self.fail_at_deletion(entry.stream, batch.version),
                        OnDeletion::Continue => {
                            self.tables.remove(&entry.stream);
                            batch.deleted.push(entry.stream);
                        }
                    }
                }
                if let Some(name) =
                    self.prefix.as_ref().and_then(|prefix| created_under(&entry, prefix))
                {
                    let schema = entry.properties.as_ref().and_then(|of| of.schema.as_ref());
                    let typed = schema.filter(|of| KeyCodec::new(entry.kind, Some(of)).is_typed());
                    self.follower.typed.0.extend(typed.map(|of| (entry.stream, of.clone())));
                    self.tables.extend((entry.kind == Kind::Table).then_some(entry.stream));
                    if !self.follower.reads(entry.stream) {
                        new.push((entry.stream, batch.version.minus_saturating(1)));
                    }
                    batch.created.push((entry.stream, name.to_owned()));
                    if !self.cursors.on_reset.checks(entry.kind) {
                        batch.reset.push(name.to_owned());
                    }
                }
                if self.annotations.is_some()
                    && entry.properties.is_some()
                    && self.follower.reads(entry.stream)
                {
                    described.push(entry);
                }
            }
            let changes_streams =
                !batch.created.is_empty() || !batch.deleted.is_empty() || !described.is_empty();
            if new.is_empty() && (changes_streams || !batch.records.is_empty()) {
                self.follower.check_not_deleted(&batch)?;
                batch.deleted.iter().for_each(|id| self.follower.note_deletion(*id, batch.version));
                if let Some(annotations) = &mut self.annotations {
                    described
                        .into_iter()
                        .for_each(|of| annotations.add(batch.version, batch.commit_time, of));
                }
                self.pulled.push_back(batch);
            }
        }
        if let Some(&(_, before)) = new.first() {
            let streams = Vec::from_iter(new.into_iter().map(|(stream, _)| stream));
            if self.is_admission_due && !self.tables.is_empty() {
                self.is_admission_due = !Box::pin(self.cursors.check_new_streams(&streams)).await?;
            }
            self.cursors.add(&streams, self.opened, before).await?;
            // A deletion in the same version comes again.
            self.failure.take_if(|(_, version)| *version > before);
            self.follower.rewind_with(&streams, before);
        }
        Ok(())
    }
}
