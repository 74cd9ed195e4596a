//! Chooses where each restored stream begins and ends.

use core::iter::successors;
use std::collections::BTreeMap;

use common::catalog::{Catalog, Kind};
use common::{StreamId, Version};

use super::early_ends::early_ends;
use crate::capture::is_expiring;
use crate::format::manifest::{Position, Trim};

const NAMED_STREAMS_MAX: usize = 5;

type Histories<'a> = BTreeMap<StreamId, StreamHistory<'a>>;

/// What a source has of one stream.
pub struct StreamHistory<'a> {
    /// Empty if unknown.
    pub name: &'a str,
    /// False if it is deleted or not yet created at the restored version.
    pub may_exist: bool,
    /// The place after its last block.
    pub end: Position,
    /// The trims whose blocks the source may still have, newest first.
    pub trims: Vec<Trim>,
    /// The source may lack the blocks of this trim.
    pub removed: Trim,
    /// The trims that overtook the capture, each with the version after which blocks are missing.
    pub gaps: Vec<(Version, Trim)>,
}

/// Where each stream of a restored log begins and ends.
pub struct Plan {
    pub(super) version: Version,
    /// All streams that have had records.
    pub streams: BTreeMap<StreamId, Extent>,
    /// The incomplete ones.
    pub losses: BTreeMap<StreamId, Loss>,
}

/// The restored part of a stream.
#[derive(Clone, Copy)]
pub struct Extent {
    /// Its start.
    pub trim: Trim,
    /// The restored version, unless the stream ends early.
    pub(crate) through: Version,
    /// The place after its last block, if that is known.
    pub(crate) end: Option<Position>,
    /// Whether it skips lost records, so that later ones get new offsets.
    pub(super) is_renumbered: bool,
    /// Whether the record of its creation is lost.
    pub(super) is_nameless: bool,
    /// What its floor in the ledger must reach: its start, unless that hides a loss. Without a floor, readers
    /// look for no snapshot.
    pub(super) floor: Version,
}

/// A stream that lacks records.
pub struct Loss {
    /// Its name after the restore.
    pub name: String,
    /// What it lacks.
    pub detail: String,
}

impl Plan {
    /// Chooses the trims and the early ends.
    #[must_use]
    pub fn new(histories: &Histories<'_>, version: Version) -> Self {
        let names = histories.iter().map(|(stream, history)| (*stream, history.name)).collect();
        let early_ends = early_ends(&names, version, |stream, version| {
            let history = histories.get(&stream).filter(|history| history.matters(stream))?;
            history.gaps_around(version).map(|(after, _)| after).min()
        });
        let mut plan = Self { version, streams: BTreeMap::new(), losses: BTreeMap::new() };
        for (&stream, history) in histories {
            let through = early_ends.get(&stream).copied().unwrap_or(version);
            if through < version {
                plan.lose(stream, history.name, &format!("ends at {through}"));
            }
            let mut trim = history.trim_at(through);
            let mut floor = trim.through;
            if trim.noted_at > through {
                floor = Version::ZERO;
                // Lookups of ids then report an unknown outcome, and the audit's verifier a trim.
                trim = Trim { through: trim.through.min(through), noted_at: through, ..trim };
                if history.matters(stream) {
                    plan.lose(stream, history.name, "lacks records that were trimmed later");
                }
            }
            let end = Some(history.end).filter(|end| end.version <= through);
            plan.streams.insert(
                stream,
                Extent { trim, through, end, is_renumbered: false, is_nameless: false, floor },
            );
        }
        plan
    }

    /// Refuses a plan with losses, and names the nearest versions through `last` that have none.
    pub fn check_whole(&self, histories: &Histories<'_>, last: Version) -> Result<(), String> {
        if self.losses.is_empty() {
            return Ok(());
        }
        let all = || histories.iter().filter(|(stream, history)| history.matters(**stream));
        let oldest =
            all().map(|(_, history)| history.removed.noted_at).fold(Version(1), Version::max);
        let around = |at: Version| all().flat_map(move |(_, history)| history.gaps_around(at));
        let earlier =
            successors(Some(self.version), |at| around(*at).map(|(after, _)| after).min());
        let later = successors(Some(self.version.max(oldest)), |at| {
            around(*at).map(|(_, trim)| trim.noted_at).max()
        });
        let earlier = earlier.last().filter(|at| *at >= oldest).map(|at| format!("{at} or "));
        let later = later.last().filter(|at| *at <= last).map(|at| at.to_string());
        Err(format!(
            "cannot restore {}: the source lacks records of {} that were trimmed later. \
            Restore {}{}, or add --accept-loss",
            self.version,
            list_names(self.losses.values().rev().map(|loss| loss.name.as_str())),
            earlier.unwrap_or_default(),
            later.as_deref().unwrap_or("the default version")
        ))
    }

    /// The streams that a gap ends before the restored version, each with its own.
    pub fn early_ends(&self) -> impl Iterator<Item = (StreamId, Version)> {
        let ends = self.streams.iter().map(|(stream, extent)| (*stream, extent.through));
        ends.filter(|(_, through)| *through < self.version)
    }

    /// Lists the whole streams whose snapshots are incomplete. A [`Survey`](super::Survey) does so more
    /// exactly, because it reads them.
    pub(crate) fn note_incomplete_snapshots(&mut self, catalog: &Catalog) {
        let owners = catalog.iter().filter(|(_, id)| catalog.kind(*id) != Some(Kind::Internal));
        for (name, stream) in owners {
            let is_incomplete = |store| self.losses.contains_key(&store);
            let is_lost = !is_incomplete(stream)
                && catalog.may_have_lost_snapshot(stream, false, is_incomplete);
            let keys = self.streams.get(&stream).and_then(Extent::keys_in_snapshot);
            if let Some(keys) = keys.filter(|_| is_lost) {
                self.lose(stream, name, &format!("may lack {keys}"));
            }
        }
    }

    pub(super) fn lose(&mut self, stream: StreamId, name: &str, what: &str) {
        let earlier = self.losses.remove(&stream).map(|loss| loss.detail + "; ");
        self.losses.insert(
            stream,
            Loss { name: name.to_owned(), detail: earlier.unwrap_or_default() + what },
        );
    }
}

impl StreamHistory<'_> {
    /// Whether missing records of it are a loss.
    fn matters(&self, stream: StreamId) -> bool {
        self.may_exist && !is_expiring(stream)
    }

    /// The gaps that keep it from being restored at `version`.
    fn gaps_around(&self, version: Version) -> impl Iterator<Item = (Version, Trim)> {
        self.gaps
            .iter()
            .copied()
            .filter(move |(after, trim)| *after < version && version < trim.noted_at)
    }

    /// The newest trim that applies at `version`, or else the oldest after which no block is missing.
    fn trim_at(&self, version: Version) -> Trim {
        let gaps = self.gaps.iter().filter(|(after, _)| *after < version);
        let start = gaps.map(|(_, trim)| *trim).fold(self.removed, Trim::furthest);
        let applies =
            |trim: &Trim| trim.noted_at <= version && trim.first_offset >= start.first_offset;
        self.trims.iter().copied().find(applies).unwrap_or(start)
    }
}

impl Extent {
    /// A bound on the versions of its blocks.
    pub(crate) fn last_version(&self) -> Version {
        self.end.map_or(self.through, |end| end.version)
    }

    /// What only its snapshot can have, for a report.
    pub(super) fn keys_in_snapshot(&self) -> Option<String> {
        let first = self.trim.first_offset.0;
        (first > 0).then(|| format!("the keys before offset {first}, if it was compacted"))
    }

    pub(super) fn contains(&self, version: Version) -> bool {
        self.trim.through < version && version <= self.last_version()
    }
}

/// The first few names, for an error.
fn list_names<'a>(names: impl ExactSizeIterator<Item = &'a str>) -> String {
    let more = names.len().saturating_sub(NAMED_STREAMS_MAX);
    let listed = Vec::from_iter(names.take(NAMED_STREAMS_MAX)).join(", ");
    if more == 0 { listed } else { format!("{listed} and {more} more") }
}

#[cfg(test)]
mod tests {
    use common::Offset;
    use common::catalog::snapshot_name;

    use super::*;

    #[test]
    fn a_topic_is_listed_if_only_its_snapshot_is_incomplete() {
        let (topic, store) = (StreamId(16), StreamId(17));
        let store_name = snapshot_name(topic);
        let mut catalog = Catalog::default();
        let mut histories = Histories::new();
        // The snapshot's stream was trimmed after version 20, and purged.
        for (name, id, kind, noted_at) in
            [("topic", topic, Kind::Plain, 10), (&store_name, store, Kind::Internal, 30)]
        {
            catalog.apply(&catalog.creation_of_kind(name, id, kind)).unwrap();
            let removed =
                Trim { through: Version(9), first_offset: Offset(3), noted_at: Version(noted_at) };
            let end = Position { version: Version(30), offset: Offset(5), bytes: 0 };
            let (trims, gaps) = (Vec::new(), Vec::new());
            histories
                .insert(id, StreamHistory { name, may_exist: true, end, trims, removed, gaps });
        }
        let loss_at = |version| {
            let mut plan = Plan::new(&histories, Version(version));
            plan.note_incomplete_snapshots(&catalog);
            plan.losses.remove(&topic).map(|loss| loss.detail)
        };
        assert_eq!(loss_at(20).unwrap(), "may lack the keys before offset 3, if it was compacted");
        assert_eq!(loss_at(30), None);
    }
}
