//! Tells a reader its streams' schemas, and which versions lie inside a change of several commits (I35).
//!
//! ```text
//!  the reader's start ........ `joined` ......... the lookup ......>
//!  |<-- changes from one scan -->|<-- changes from the reader's own pull of the catalog
//! ```
//!
//! The state at the start is that of the lookup, with the changes since the start undone. The lookup has
//! nothing of a deleted stream, so its changes are replayed from the first.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use client::PullFrom;
use common::catalog::Entry;
use common::internal::{PROPERTIES_HEADER, PropertyChange, Selector};

use super::Batch;
use crate::{Database, Filter, Result, Schema, StreamId, Version, WallTime};

#[derive(Default)]
pub(super) struct Annotations {
    /// Those that no batch has reported.
    schemas: BTreeMap<StreamId, Arc<Schema>>,
    writers: BTreeSet<(StreamId, String)>,
    /// After the last batch, in commit order.
    changes: VecDeque<Change>,
}

struct Change {
    version: Version,
    commit_time: WallTime,
    stream: StreamId,
    properties: PropertyChange,
}

impl Annotations {
    /// The state at `after`. The caller [adds](Self::add) the changes after `joined`, a committed version.
    pub(super) async fn open(
        db: &Database,
        mut streams: BTreeSet<StreamId>,
        after: Version,
        joined: Version,
    ) -> Result<Self> {
        let (session, mut all) = (&db.0.session, Self::default());
        if streams.is_empty() {
            return Ok(all);
        }
        let look_up =
            || session.look_up_with_version(streams.iter().copied().map(Selector::Id).collect());
        let (looked_up, catalog) = db.retrying(look_up).await?;
        streams.retain(|id| catalog.properties(*id).is_some() || catalog.is_deleted(*id));
        for (id, of) in streams.iter().filter_map(|id| Some((*id, catalog.properties(*id)?))) {
            all.schemas.insert(id, of.schema.clone());
            all.writers.extend(of.writers.iter().map(|writer| (id, writer.clone())));
        }
        if !streams.is_empty() {
            let has_deleted = streams.iter().any(|id| catalog.is_deleted(*id));
            let first = if has_deleted { Version::ZERO } else { after };
            all.scan(db, &streams, first, looked_up.max(joined)).await?;
        }
        let mut changes = core::mem::take(&mut all.changes);
        while let Some(change) = changes.pop_front_if(|of| of.version <= after) {
            if catalog.is_deleted(change.stream) {
                all.apply(change);
            }
        }
        changes.iter().rev().for_each(|change| all.undo(change));
        changes.retain(|change| change.version <= joined);
        Ok(Self { changes, ..all })
    }

    /// Those that no batch has reported.
    pub(super) fn schemas(&self) -> BTreeMap<StreamId, Arc<Schema>> {
        self.schemas.clone()
    }

    pub(super) fn is_unfinished(&self) -> bool {
        !self.writers.is_empty()
    }

    /// Takes a catalog entry of one of the reader's streams.
    pub(super) fn add(&mut self, version: Version, commit_time: WallTime, entry: Entry) {
        if let Entry { stream, properties: Some(properties), .. } = entry {
            self.changes.push_back(Change { version, commit_time, stream, properties });
        }
    }

    /// The next version that needs a batch, even without records.
    pub(super) fn next_version(&self) -> Option<Version> {
        self.changes.front().map(|change| change.version)
    }

    pub(super) fn annotate(&mut self, batch: &mut Batch) {
        while let Some(change) = self.changes.pop_front_if(|of| of.version <= batch.version) {
            if change.version == batch.version {
                batch.commit_time = change.commit_time;
            }
            self.apply(change);
        }
        if !batch.deleted.is_empty() {
            self.writers.retain(|(stream, _)| !batch.deleted.contains(stream));
        }
        batch.schemas = core::mem::take(&mut self.schemas).into_iter().collect();
        batch.is_unfinished = self.is_unfinished();
    }

    async fn scan(
        &mut self,
        db: &Database,
        streams: &BTreeSet<StreamId>,
        mut after: Version,
        through: Version,
    ) -> Result<()> {
        let filter = Filter::new().has_header(PROPERTIES_HEADER);
        let mut reader =
            db.0.session
                .reader(PullFrom::after(vec![StreamId::CATALOG], after).filter(filter))
                .await?;
        while after < through {
            let deadline = db.deadline(db.0.limits.timeout);
            let pulled = db.until(deadline, "the catalog", reader.next(through)).await??;
            for batch in &pulled.batches {
                for found in batch.records()? {
                    let entry = Entry::from_record(&found.record).map_err(client::Error::from)?;
                    if streams.contains(&entry.stream) {
                        self.add(batch.version, batch.commit_time, entry);
                    }
                }
            }
            after = pulled.through;
        }
        Ok(())
    }

    fn apply(&mut self, Change { stream, properties, .. }: Change) {
        self.schemas.extend(properties.schema.map(|schema| (stream, schema)));
        if let Some((writer, begins)) = properties.writer {
            self.set_writer(stream, writer, begins);
        }
    }

    fn undo(&mut self, Change { stream, properties, .. }: &Change) {
        if properties.schema.is_some() {
            self.schemas.remove(stream);
            self.schemas.extend(properties.previous.clone().map(|schema| (*stream, schema)));
        }
        if let Some((writer, begins)) = &properties.writer {
            self.set_writer(*stream, writer.clone(), !begins);
        }
    }

    fn set_writer(&mut self, stream: StreamId, writer: String, is_unfinished: bool) {
        if is_unfinished {
            self.writers.insert((stream, writer));
        } else {
            self.writers.remove(&(stream, writer));
        }
    }
}
