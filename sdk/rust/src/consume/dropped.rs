//! The tables that were dropped while a consumer was stopped, and whose records it still gets.
//!
//! For a subscription by prefix, the purge keeps their records until its position has passed them, and only
//! its [`Separate`](super::prefix::Separate) cursors. Any other consumer keeps its cursor, and lists the
//! table. Both meet each deletion at its version, as they would have while running.

use std::collections::{BTreeMap, BTreeSet};

use client::internal::{cursors_in_deleted_tables, last_cursors_catalog};
use common::catalog::{Entry, Kind};
use common::internal::{LedgerReplica, LedgerScope, is_dropped};
use common::retention::Retention;

use super::annotations::Annotations;
use super::cursors::Cursors;
use super::follower::Starts;
use super::positions::Positions;
use super::prefix::Progress;
use crate::stream::Deleted;
use crate::{Code, Database, Result, Stream, StreamId, Version};

#[derive(Default)]
pub(super) struct Dropped {
    tables: BTreeMap<StreamId, DroppedTable>,
    /// Also has the tables whose deletions the subscription has passed.
    marked: BTreeSet<StreamId>,
    /// The streams that were created in the versions of the deletions, with those.
    creations: BTreeMap<StreamId, Version>,
}

/// A deleted table that still has its records after `start`, or a snapshot of them.
pub(super) struct Candidate {
    pub(super) start: Version,
    /// Of a prefix. Once it has reached the deletion, the table's own cursor no longer counts.
    pub(super) main: Version,
    /// An earlier deletion does not concern the subscription.
    pub(super) deleted_after: Version,
}

struct DroppedTable {
    /// With its last schema.
    stream: Stream,
    start: Version,
    deletion: Version,
}

/// A change from before the listing, which the subscription's own pull of the catalog does not have.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PastChange {
    Deleted(StreamId),
    /// The next stream with a dropped table's name. It may be reported before its creation.
    Created(StreamId, String),
}

impl Database {
    /// The [dropped](crate::Transaction::delete_table) tables in which a consumer has unread records. A
    /// subscription that lists one gets them, and then fails with [`Code::UnknownStream`] at the deletion.
    pub async fn dropped_tables(&self, consumer: &str) -> Result<Vec<Stream>> {
        self.dropped_tables_after(consumer, Version::ZERO).await
    }

    /// Finds the streams that a consumer resumes after a version. A dropped table stands for its name, unless
    /// the consumer has begun the next one.
    #[doc(hidden)]
    pub async fn find_for_consumer(
        &self,
        consumer: &str,
        names: &[String],
        after: Version,
    ) -> Result<Vec<Stream>> {
        let mut begun = BTreeSet::new();
        match self.find_readable(names).await {
            Ok(live) => {
                let successors = live.iter().filter(|of| of.is_table() && of.may_be_successor);
                let successors = Vec::from_iter(successors.map(Stream::id));
                if successors.is_empty() {
                    return Ok(live);
                }
                let stored = Cursors::new(self, consumer, successors.into_iter())?.stored().await?;
                let is_begun =
                    |of: &&Stream| stored.get(&of.id).is_none_or(|of| of.position.is_some());
                if live.iter().all(|of| is_begun(&of)) {
                    return Ok(live);
                }
                begun.extend(live.iter().filter(is_begun).map(|of| of.name.clone()));
            }
            Err(error) if error.code() == Code::UnknownStream => {}
            Err(error) => return Err(error),
        }
        let mut dropped = self.dropped_tables_after(consumer, after).await?;
        dropped.retain(|table| !begun.contains(&table.name));
        // Of several with one name, the oldest comes first.
        let mut by_name =
            BTreeMap::from_iter(dropped.into_iter().rev().map(|of| (of.name.clone(), of)));
        let others = names.iter().filter(|name| !by_name.contains_key(name.as_str()));
        let live = self.find_readable(&Vec::from_iter(others.cloned())).await?;
        by_name.extend(live.into_iter().map(|of| (of.name.clone(), of)));
        Ok(names.iter().map(|name| by_name[name.as_str()].clone()).collect())
    }

    /// The dropped tables that have records after one of these cursors, and after a version.
    #[doc(hidden)]
    pub async fn dropped_among(
        &self,
        ledger: &[(StreamId, Retention)],
        after: Version,
    ) -> Result<Vec<Stream>> {
        let catalog = self.retrying(|| last_cursors_catalog(&self.0.session, ledger)).await?;
        let mut starts = Starts::new();
        for (id, _, cursor) in cursors_in_deleted_tables(&catalog, ledger) {
            let lowest = starts.entry(id).or_insert(Version::MAX);
            *lowest = cursor.through.max(after).min(*lowest);
        }
        if starts.is_empty() {
            return Ok(Vec::new());
        }
        let ids = Vec::from_iter(starts.keys().copied());
        let states = self.describe_all(&ids, self.latest_version().await?).await?;
        let unread = states.iter().filter(|of| of.last_version > starts[&of.stream]);
        let candidate = |id| Candidate {
            start: starts[&id],
            main: Version::ZERO,
            deleted_after: Version::ZERO,
        };
        let candidates = unread.map(|of| (of.stream, candidate(of.stream))).collect();
        let deleted = ids.iter().filter_map(|id| Some((*id, Deleted::find(&catalog, *id)?)));
        let dropped = Box::pin(Dropped::find(self, candidates, &deleted.collect())).await?;
        let tables =
            dropped.tables.into_values().map(|DroppedTable { mut stream, deletion, .. }| {
                stream.dropped_at = Some(deletion);
                stream.may_be_successor = false;
                stream
            });
        Ok(tables.collect())
    }

    async fn dropped_tables_after(&self, consumer: &str, after: Version) -> Result<Vec<Stream>> {
        let name = consumer.to_owned();
        let select = move |ledger: &LedgerReplica| ledger.positions([&*name], &BTreeSet::new());
        let read = || self.0.session.ledger_of(LedgerScope::consumer(consumer), select.clone());
        let (_, ledger) = self.retrying(read).await?;
        self.dropped_among(&ledger, after).await
    }
}

impl Dropped {
    /// The candidates that were dropped without force.
    pub(super) async fn find(
        db: &Database,
        candidates: BTreeMap<StreamId, Candidate>,
        deleted: &BTreeMap<StreamId, Deleted>,
    ) -> Result<Self> {
        let ids = Vec::from_iter(candidates.keys().copied());
        let deletions = db.retrying(|| db.0.session.deletions(ids.clone())).await?;
        let (mut marked, creations) =
            read_catalog(db, deletions.values().copied().collect()).await?;
        marked.retain(|id| {
            candidates.get(id).is_some_and(|of| Some(&of.deleted_after) < deletions.get(id))
        });
        let starts = marked.iter().map(|id| (*id, candidates[id].start));
        let starts = Starts::from_iter(
            starts.filter(|(id, start)| candidates[id].main.max(*start) < deletions[id]),
        );
        let Some(last) = starts.keys().map(|id| deletions[id]).max() else {
            return Ok(Self { marked, ..Self::default() });
        };
        let ids = starts.keys().copied().collect();
        let mut schemas = Annotations::open(db, ids, last, last).await?.schemas();
        let tables = starts.into_iter().map(|(id, start)| {
            let mut stream = Stream::new(db, id, &deleted[&id].name, Kind::Table);
            stream.schema = schemas.remove(&id);
            (id, DroppedTable { stream, start, deletion: deletions[&id] })
        });
        Ok(Self { tables: tables.collect(), marked, creations })
    }

    /// Whether the consumer has got all of the table's records, or will.
    pub(super) fn contains(&self, table: StreamId) -> bool {
        self.marked.contains(&table)
    }

    pub(super) fn streams(&self) -> impl Iterator<Item = &Stream> {
        self.tables.values().map(|table| &table.stream)
    }

    pub(super) fn starts(&self) -> impl Iterator<Item = (StreamId, Version)> {
        self.tables.iter().map(|(id, table)| (*id, table.start))
    }

    /// The tables that have no cursors of their own begin at the subscription's position.
    pub(super) fn add_starts(&self, positions: &mut Positions, progress: &Progress) {
        for (id, start) in self.starts() {
            if !(progress.separate.contains(&id) && positions.starts.contains_key(&id)) {
                positions.starts.insert(id, start);
                positions.snapshots.remove(&id);
            }
        }
    }

    /// The changes through the version of the listing. `all` has the subscription's streams.
    pub(super) fn changes(
        &self,
        all: &[&Stream],
        listed_at: Version,
    ) -> BTreeSet<(Version, PastChange)> {
        let names = BTreeSet::from_iter(self.streams().map(Stream::name));
        let named = all.iter().filter(|of| names.contains(of.name()));
        let named = BTreeSet::from_iter(named.map(|of| (of.name(), of.id)));
        let mut changes = BTreeSet::new();
        for DroppedTable { stream, deletion, .. } in
            self.tables.values().filter(|of| of.deletion <= listed_at)
        {
            changes.insert((*deletion, PastChange::Deleted(stream.id)));
            let next = named.range((stream.name(), stream.id.plus(1))..).next();
            if let Some((name, id)) = next.filter(|(name, _)| *name == stream.name()) {
                // In a version with both, the API could not tell whose records have that name.
                let version = self.creations.get(id).copied().unwrap_or(deletion.plus(1));
                changes.insert((version, PastChange::Created(*id, (*name).to_owned())));
            }
        }
        changes
    }
}

/// The tables that these versions have dropped without force, and the streams that they have created.
async fn read_catalog(
    db: &Database,
    versions: BTreeSet<Version>,
) -> Result<(BTreeSet<StreamId>, BTreeMap<StreamId, Version>)> {
    let (mut marked, mut creations) = (BTreeSet::new(), BTreeMap::new());
    for version in versions {
        for run in db.retrying(|| db.0.session.runs_at(StreamId::CATALOG, version)).await? {
            for record in run.records() {
                let record = record?.1.share(&run.encoded);
                let entry = Entry::from_record(&record).map_err(client::Error::from)?;
                marked.extend(is_dropped(&record).then_some(entry.stream));
                creations.extend(entry.is_creation().then_some((entry.stream, version)));
            }
        }
    }
    Ok((marked, creations))
}
