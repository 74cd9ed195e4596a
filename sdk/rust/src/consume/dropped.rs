//! The tables that were dropped while a subscription by prefix was stopped, and whose records it still gets.
//!
//! They have no cursors: the purge keeps their records until the subscription's position has passed them.
//! The subscription reports each deletion at its version, as it would have while running.

use std::collections::{BTreeMap, BTreeSet};

use common::catalog::{Entry, Kind};
use common::internal::is_dropped;

use super::annotations::Annotations;
use super::follower::Starts;
use crate::stream::Deleted;
use crate::{Database, Result, Stream, StreamId, Version};

#[derive(Default)]
pub(super) struct Dropped {
    tables: BTreeMap<StreamId, DroppedTable>,
    /// Also has the tables whose deletions the subscription has passed.
    marked: BTreeSet<StreamId>,
    /// The streams that were created in the versions of the deletions, with those.
    creations: BTreeMap<StreamId, Version>,
}

/// A deleted table that still has its records after `start`.
pub(super) struct Candidate {
    pub(super) start: Version,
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
        let starts = Starts::from_iter(starts.filter(|(id, start)| *start < deletions[id]));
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
