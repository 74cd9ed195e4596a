//! Decides where each stream of a restored log begins and ends.
//!
//! A trim applies if what allowed it is restored too. Offsets have no holes, so a stream that lacks records
//! begins after the last of them, or ends early if no later record is there.

use std::collections::BTreeMap;

use common::catalog::Catalog;
use common::{Offset, StreamId, Version};

use super::early_ends::{early_ends, list_names};
use crate::capture::is_expiring;
use crate::format::manifest::{GapRow, Position, StreamRow, Trim};
use crate::read::Ranges;
use crate::snapshot::Snapshot;
use crate::{Error, ErrorKind, Reader, Result};

/// Stands for the end of a stream whose last block is lost.
const UNKNOWN: Offset = Offset(u64::MAX);

pub(super) struct Plan {
    version: Version,
    pub(super) rows: BTreeMap<StreamId, StreamRow>,
    /// What each incomplete stream lacks.
    pub(super) losses: BTreeMap<StreamId, String>,
    /// The streams that end before the version.
    pub(super) early_ends: BTreeMap<StreamId, Version>,
}

/// Whether a stream needs all its earlier records. It skips lost ones, and the later ones get new offsets.
pub(super) fn is_renumbered(stream: StreamId) -> bool {
    stream.is_system() && !is_expiring(stream)
}

impl Plan {
    /// Chooses the trims from the manifest's tables. The ends are still those of the archive.
    pub(super) fn new(old: &Snapshot, catalog: &Catalog, version: Version) -> Self {
        let mut gaps = BTreeMap::<StreamId, Vec<GapRow>>::new();
        old.gaps.iter().for_each(|gap| gaps.entry(gap.stream).or_default().push(*gap));
        let gaps_before = |stream, version| {
            gaps.get(&stream).into_iter().flatten().filter(move |gap| gap.after < version)
        };
        let matters = |stream| !is_expiring(stream) && catalog.contains(stream);
        let early_ends = early_ends(&catalog.all_streams(), version, |stream, version| {
            let open = gaps_before(stream, version).filter(|gap| version < gap.trim.noted_at);
            open.map(|gap| gap.after).min().filter(|_| matters(stream))
        });
        let mut plan = Self { version, rows: BTreeMap::new(), losses: BTreeMap::new(), early_ends };
        for row in old.streams.iter() {
            let stream = row.stream;
            let through = plan.through(stream);
            if through < version {
                plan.lose(stream, format!("ends at {through}"));
            }
            let start =
                gaps_before(stream, through).map(|gap| gap.trim).fold(row.removed, Trim::furthest);
            let is_usable =
                |trim: &Trim| trim.noted_at <= through && trim.first_offset >= start.first_offset;
            let trim =
                [row.trim, row.staged, start].into_iter().find(is_usable).unwrap_or_else(|| {
                    if matters(stream) {
                        plan.lose(stream, "lacks records that were trimmed later".to_owned());
                    }
                    Trim { through: start.through.min(through), noted_at: through, ..start }
                });
            plan.rows.insert(
                stream,
                StreamRow {
                    stream,
                    is_pinned: row.is_pinned,
                    end: row.end,
                    trim,
                    ..StreamRow::default()
                },
            );
        }
        plan
    }

    /// Looks up the last block of each stream that continues after its version.
    pub(super) async fn find_ends(
        &mut self,
        reader: &Reader,
        old: &Snapshot,
        skips_damage: bool,
    ) -> Result<()> {
        for row in self.rows.values_mut() {
            let through = self.early_ends.get(&row.stream).copied().unwrap_or(self.version);
            if row.end.version > through {
                let start = (row.trim.through, row.trim.first_offset);
                row.end = match reader.last_through(old, row.stream, start, through).await {
                    Err(error) if skips_damage && error.is_damage() => {
                        Position { version: through, offset: UNKNOWN, bytes: 0 }
                    }
                    found => found?,
                };
            }
        }
        Ok(())
    }

    /// Reads all blocks, and narrows each stream to intact ones. Returns the errors of the others.
    pub(super) async fn skip_damage(
        &mut self,
        reader: &Reader,
        old: &Snapshot,
    ) -> Result<Vec<Error>> {
        let ranges = ranges_of(self.rows.values());
        let mut ends =
            BTreeMap::from_iter(self.rows.values().map(|row| (row.stream, row.trim.position())));
        // The number of lost records, and the trim that removes the last of them.
        let mut holes = BTreeMap::<StreamId, (u64, Trim)>::new();
        let mut damage = Vec::new();
        let mut position = Version::ZERO;
        while let Some(mut scanned) = reader.scan(old, &ranges, &mut position).await? {
            damage.append(&mut scanned.damage);
            for (end, block) in scanned.blocks {
                let first_offset = block.entry.base_offset;
                let expected = ends.insert(block.entry.stream, end).expect("it has a row").offset;
                if first_offset > expected {
                    let (count, trim) = holes.entry(block.entry.stream).or_default();
                    *count += first_offset.since(expected);
                    *trim = Trim {
                        through: block.version.minus_saturating(1),
                        first_offset,
                        noted_at: self.version,
                    };
                }
            }
        }
        for (stream, end) in ends {
            self.narrow(stream, end, holes.get(&stream).copied());
        }
        Ok(damage)
    }

    /// The error for a plan with losses, with the nearest versions that have none.
    pub(super) fn gap_error(&self, old: &Snapshot, catalog: &Catalog) -> Error {
        let names = catalog.all_streams();
        let listed = list_names(self.losses.keys().rev().map(|stream| names[stream]));
        let matters = |stream| !is_expiring(stream) && catalog.contains(stream);
        let rows = old.streams.iter().filter(|row| matters(row.stream));
        let purged = rows.map(|row| row.removed.noted_at).max().unwrap_or_default();
        let open = |at: Version| {
            old.gaps
                .iter()
                .filter(move |gap| matters(gap.stream) && gap.after < at && at < gap.trim.noted_at)
        };
        let earlier =
            core::iter::successors(Some(self.version), |at| open(*at).map(|gap| gap.after).min());
        let later = core::iter::successors(Some(self.version.max(purged)), |at| {
            open(*at).map(|gap| gap.trim.noted_at).max()
        });
        let earlier = earlier.last().filter(|at| *at > purged).map(|at| format!("{at} or "));
        let later = later.last().filter(|at| *at <= old.manifest.version).map(|at| at.to_string());
        ErrorKind::Gap.with(format!(
            "cannot restore {}: records of {listed} were trimmed later, and the archive does not have them. \
            Restore {}{}, or add --accept-loss",
            self.version,
            earlier.unwrap_or_default(),
            later.as_deref().unwrap_or("the default version")
        ))
    }

    pub(super) fn lose(&mut self, stream: StreamId, what: String) {
        self.losses
            .entry(stream)
            .and_modify(|known| *known += &format!("; {what}"))
            .or_insert(what);
    }

    /// `end` is the place after the stream's last intact block.
    fn narrow(&mut self, stream: StreamId, end: Position, hole: Option<(u64, Trim)>) {
        let mut row = self.rows[&stream];
        let lacks_end = end.offset != row.end.offset;
        row.end = end;
        match hole {
            Some((count, _)) if is_renumbered(stream) => {
                row.end.offset = Offset(end.offset.0 - count);
                self.lose(stream, format!("lacks {count} records"));
            }
            Some((count, trim)) => {
                row.trim = trim;
                self.lose(
                    stream,
                    format!(
                        "lacks all records before offset {}, through {}; {count} of them are lost",
                        trim.first_offset.0, trim.through
                    ),
                );
            }
            None => {}
        }
        if lacks_end {
            self.lose(stream, format!("lacks its records from offset {} on", end.offset.0));
            // Lookups then report an unknown outcome instead of "not committed". The offset stands for the
            // lost records.
            if stream == StreamId::IDS {
                row.trim = Trim {
                    through: self.version,
                    first_offset: end.offset.plus(1),
                    noted_at: self.version,
                };
                row.end = row.trim.position();
            }
        }
        self.rows.insert(stream, row);
    }

    fn through(&self, stream: StreamId) -> Version {
        self.early_ends.get(&stream).copied().unwrap_or(self.version)
    }
}

pub(super) fn ranges_of<'a>(rows: impl Iterator<Item = &'a StreamRow>) -> Ranges {
    rows.map(|row| (row.stream, row.trim.through, row.end.version)).collect()
}
