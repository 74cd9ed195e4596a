//! Finds the holes that lost objects leave, and narrows a plan to intact blocks.

use std::collections::BTreeMap;

use common::archive::ArchivedBlock;
use common::{Offset, StreamId, Version};

use super::RestoredCatalog;
use super::extents::{Extent, Plan};
use crate::capture::is_expiring;
use crate::format::manifest::{Position, Trim};

/// A first pass over the intact blocks of a source.
#[derive(Default)]
pub struct Survey {
    streams: BTreeMap<StreamId, Intact>,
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
        let first_offset = entry.base_offset;
        if first_offset > intact.end.offset {
            intact.lost_count += first_offset.since(intact.end.offset);
            intact.trim =
                Trim { through: version.minus_saturating(1), first_offset, noted_at: plan.version };
        }
        intact.end = Position { version, offset: block.end_offset(), bytes: 0 };
        self.catalog.apply(block)
    }

    /// Changes the plan after the last block. No lost block is above `damaged_through`.
    pub fn narrow(mut self, plan: &mut Plan, damaged_through: Version) {
        let mut losses = BTreeMap::new();
        for (stream, extent) in &mut plan.streams {
            let intact = self.streams.get(stream).copied().unwrap_or_else(|| Intact::empty(extent));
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
        for (stream, name) in self.catalog.catalog.all_streams() {
            losses
                .get(&stream)
                .into_iter()
                .flatten()
                .for_each(|what| plan.lose(stream, name, what));
        }
    }
}

impl Intact {
    const fn empty(extent: &Extent) -> Self {
        Self { trim: extent.trim, lost_count: 0, end: extent.trim.position() }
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
            losses.push(format!("lacks {lost_count} records"));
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
