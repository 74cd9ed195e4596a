//! Finds the holes that lost objects leave, and narrows a plan to intact blocks.

use std::collections::{BTreeMap, BTreeSet};

use common::archive::ArchivedBlock;
use common::catalog::Kind;
use common::internal::snapshot_format::Manifests;
use common::{Offset, StreamId, Version};

use super::RestoredCatalog;
use super::extents::{Extent, Plan};
use crate::capture::is_expiring;
use crate::format::manifest::{Position, Trim};

/// A first pass over the intact blocks of a source.
#[derive(Default)]
pub struct Survey {
    streams: BTreeMap<StreamId, Intact>,
    /// By snapshot stream.
    manifests: BTreeMap<StreamId, Manifests>,
    catalog: RestoredCatalog,
}

#[derive(Clone, Copy)]
struct Intact {
    /// The trim that removes the last hole.
    trim: Trim,
    /// The records in all holes.
    lost_count: u64,
    end: Position,
}

impl Survey {
    /// Takes the next intact block of its stream.
    pub fn note(&mut self, plan: &Plan, block: &ArchivedBlock) -> Result<(), String> {
        let ArchivedBlock { version, entry, .. } = *block;
        let Some(extent) =
            plan.streams.get(&entry.stream).filter(|extent| extent.contains(version))
        else {
            return Ok(());
        };
        let intact = self.streams.entry(entry.stream).or_insert_with(|| Intact::empty(extent));
        if entry.base_offset > intact.end.offset {
            intact.lose(version.minus_saturating(1), entry.base_offset, plan.version);
        }
        intact.end = Position { version, offset: block.end_offset(), bytes: 0 };
        if self.catalog.catalog.is_snapshot_stream(entry.stream) {
            self.manifests.entry(entry.stream).or_default().note(version, &block.body);
        }
        self.catalog.apply(block)
    }

    /// Changes the plan after the last block. No lost block is above `damaged_through`.
    pub fn narrow(mut self, plan: &mut Plan, damaged_through: Version) {
        let covered = self.fit_to_snapshots(plan);
        let mut losses = BTreeMap::new();
        for (stream, extent) in &mut plan.streams {
            let intact = self.intact(*stream, extent);
            losses.insert(*stream, intact.narrow(*stream, extent, damaged_through));
        }
        let lacks_names = losses.get(&StreamId::CATALOG).is_some_and(|losses| !losses.is_empty());
        for (stream, losses) in &mut losses {
            if self.catalog.knows(*stream) {
                continue;
            }
            if self.streams.contains_key(stream) || (lacks_names && !losses.is_empty()) {
                self.catalog.define(*stream);
                plan.streams.entry(*stream).and_modify(|extent| extent.is_nameless = true);
                losses.push("has lost its name".to_owned());
            } else {
                // It was created after the restored version.
                plan.streams.remove(stream);
                plan.losses.remove(stream);
            }
        }
        self.apply_snapshots(plan, &covered, &mut losses);
        for (stream, name) in self.catalog.catalog.all_streams() {
            losses
                .get(&stream)
                .into_iter()
                .flatten()
                .for_each(|what| plan.lose(stream, name, what));
        }
    }

    /// Ends a hole or a lost tail where the snapshot that has its records ends, so that readers of that
    /// snapshot can continue in the stream. Returns the streams that have such an intact snapshot.
    fn fit_to_snapshots(&mut self, plan: &Plan) -> BTreeSet<StreamId> {
        let mut covered = BTreeSet::new();
        for (&stream, extent) in &plan.streams {
            let catalog = &self.catalog.catalog;
            let store = catalog.snapshot_stream(stream).filter(|_| catalog.contains(stream));
            let Some((&store, stored)) = store.and_then(|id| plan.streams.get_key_value(&id))
            else {
                continue;
            };
            let manifests = self.manifests.remove(&store).unwrap_or_default();
            let trim = self.intact(store, stored).trim.through;
            let mut own = self.intact(stream, extent);
            if let Some(last) = manifests.beyond(catalog, (stream, own.end.offset), trim) {
                own.lose(last.through, last.end_offset, plan.version);
            }
            let covering =
                manifests.covering(catalog, stream, &(own.trim.first_offset..own.end.offset));
            if let Some(last) = covering.filter(|_| own.lost_count > 0) {
                own.trim.through = own.trim.through.min(last.through);
                self.streams.insert(stream, own);
            }
            let is_intact = covering.is_some_and(|last| last.is_intact(catalog.kind(stream), trim));
            covered.extend(is_intact.then_some(stream));
        }
        covered
    }

    /// Gives each `covered` stream the floor at which its snapshot is read, and reports the snapshots that
    /// make up for a loss, or are lost themselves.
    fn apply_snapshots(
        &self,
        plan: &mut Plan,
        covered: &BTreeSet<StreamId>,
        losses: &mut BTreeMap<StreamId, Vec<String>>,
    ) {
        let has_nameless = plan.streams.values().any(|extent| extent.is_nameless);
        let catalog = &self.catalog.catalog;
        for (_, stream) in
            catalog.iter().filter(|(_, id)| catalog.kind(*id) != Some(Kind::Internal))
        {
            let Some(extent) = plan.streams.get_mut(&stream) else { continue };
            let first = extent.trim.first_offset.0;
            let is_incomplete = |store| {
                plan.losses.contains_key(&store)
                    || losses.get(&store).is_some_and(|of| !of.is_empty())
            };
            let loss = if covered.contains(&stream) {
                extent.floor = extent.trim.through;
                let has_hole = self.streams.get(&stream).is_some_and(|of| of.lost_count > 0);
                has_hole.then(|| format!("its snapshot has the keys before offset {first}"))
            } else {
                let is_lost = catalog.may_have_lost_snapshot(stream, has_nameless, is_incomplete);
                extent.keys_in_snapshot().filter(|_| is_lost).map(|keys| format!("lacks {keys}"))
            };
            losses.entry(stream).or_default().extend(loss);
        }
    }

    fn intact(&self, stream: StreamId, extent: &Extent) -> Intact {
        self.streams.get(&stream).copied().unwrap_or_else(|| Intact::empty(extent))
    }
}

impl Intact {
    const fn empty(extent: &Extent) -> Self {
        Self { trim: extent.trim, lost_count: 0, end: extent.trim.position() }
    }

    /// The records from its end to `first_offset` are lost.
    fn lose(&mut self, through: Version, first_offset: Offset, noted_at: Version) {
        self.lost_count += first_offset.since(self.end.offset);
        self.trim = Trim { through, first_offset, noted_at };
        self.end = self.trim.position();
    }

    /// Returns what the stream lacks.
    fn narrow(
        self,
        stream: StreamId,
        extent: &mut Extent,
        damaged_through: Version,
    ) -> Vec<String> {
        let Self { trim, lost_count, end } = self;
        let lacks_end = match extent.end {
            Some(known) => (known.offset != end.offset).then_some("lacks its"),
            None => (end.version < damaged_through.min(extent.through)).then_some("may lack"),
        };
        let mut losses = Vec::new();
        extent.end = Some(end);
        // The catalog and the retention stream need all their earlier records.
        if lost_count > 0 && stream.is_system() && !is_expiring(stream) {
            extent.is_renumbered = true;
            extent.end = Some(Position { offset: Offset(end.offset.0 - lost_count), ..end });
            losses.push(format!("lacks {lost_count} of its records"));
        } else if lost_count > 0 {
            extent.trim = trim;
            losses.push(format!(
                "lacks all records before offset {}, through {}; {lost_count} of them are lost",
                trim.first_offset.0, trim.through
            ));
        }
        if let Some(lacks) = lacks_end {
            losses.push(format!("{lacks} records from offset {} on", end.offset.0));
            // Lookups then report an unknown outcome instead of "not committed". The offset stands for the
            // lost records.
            if stream == StreamId::IDS {
                let through = extent.through;
                extent.trim = Trim { through, first_offset: end.offset.plus(1), noted_at: through };
                extent.end = Some(extent.trim.position());
            }
        }
        losses
    }
}
