//! Plans a restore from a manifest's tables, the catalog and the index.

use std::collections::BTreeMap;

use common::catalog::Catalog;
use common::{StreamId, Version, WallTime};

use super::RestoreOptions;
use crate::plan::{Plan, RestoredCatalog, StreamHistory, Survey};
use crate::read::Ranges;
use crate::snapshot::Snapshot;
use crate::{Error, ErrorKind, Reader, Result};

/// Returns a plan in which all ends are known, and the damage that it skips.
pub(super) async fn prepare(
    reader: &Reader,
    snapshot: &Snapshot,
    version: Version,
    options: &RestoreOptions,
) -> Result<(Plan, Vec<Error>)> {
    let refuse = |why| ErrorKind::Version.with(format!("cannot restore {version}: {why}"));
    let last = snapshot.manifest.version;
    if version < snapshot.manifest.history.fork {
        // Later damage is no obstacle: an abandoned version has no blocks but those before its fork.
        let (latest, _) = read_catalog(reader, snapshot, last).await?;
        latest
            .catalog
            .check_position(version)
            .map_err(|_| refuse("an earlier restore has abandoned it"))?;
    }
    let skips_damage = options.accept_loss && options.new_archive.is_none();
    let (catalog, lost) = read_catalog(reader, snapshot, version).await?;
    if lost.is_none() && catalog.commit_time == WallTime(0) {
        return Err(refuse("it precedes the first stream"));
    }
    lost.clone().filter(|_| !skips_damage).map_or(Ok(()), Err)?;
    let mut histories = histories(snapshot, &catalog.catalog);
    histories.retain(|stream, _| catalog.knows(*stream) || lost.is_some());
    let mut plan = Plan::new(&histories, version);
    if !options.accept_loss {
        plan.check_whole(&histories, last).map_err(|what| ErrorKind::Gap.with(what))?;
    }
    for (stream, extent) in plan.streams.iter_mut().filter(|(_, extent)| extent.end.is_none()) {
        let start = (extent.trim.through, extent.trim.first_offset);
        match reader.last_through(snapshot, *stream, start, extent.through).await {
            Err(error) if skips_damage && error.is_damage() => {}
            found => extent.end = Some(found?),
        }
    }
    if skips_damage {
        let damage = skip_damage(reader, snapshot, &mut plan).await?;
        return Ok((plan, damage));
    }
    plan.note_incomplete_snapshots(&catalog.catalog);
    Ok((plan, Vec::new()))
}

pub(super) fn ranges_of(plan: &Plan, is_wanted: impl Fn(StreamId) -> bool) -> Ranges {
    let wanted = plan.streams.iter().filter(|(stream, _)| is_wanted(**stream));
    wanted.map(|(stream, extent)| (*stream, extent.trim.through, extent.last_version())).collect()
}

/// The intact records through `version`, and the first part that is lost.
async fn read_catalog(
    reader: &Reader,
    snapshot: &Snapshot,
    version: Version,
) -> Result<(RestoredCatalog, Option<Error>)> {
    let ranges = Ranges::from_iter([(StreamId::CATALOG, Version::ZERO, version)]);
    let mut catalog = RestoredCatalog::default();
    let mut lost = None;
    let mut position = Version::ZERO;
    while let Some(scanned) = reader.scan(snapshot, &ranges, &mut position).await? {
        lost = lost.or(scanned.damage.into_iter().next());
        for (_, block) in &scanned.blocks {
            catalog.apply(block).map_err(|what| ErrorKind::Damaged.with(what))?;
        }
    }
    Ok((catalog, lost))
}

fn histories<'a>(
    snapshot: &Snapshot,
    catalog: &'a Catalog,
) -> BTreeMap<StreamId, StreamHistory<'a>> {
    let names = catalog.all_streams();
    let mut histories = BTreeMap::new();
    for row in snapshot.streams.iter() {
        let history = StreamHistory {
            name: names.get(&row.stream).copied().unwrap_or_default(),
            may_exist: catalog.contains(row.stream),
            end: row.end,
            trims: vec![row.trim, row.staged],
            removed: row.removed,
            gaps: Vec::new(),
        };
        histories.insert(row.stream, history);
    }
    for gap in snapshot.gaps.iter() {
        histories.entry(gap.stream).and_modify(|history| history.gaps.push((gap.after, gap.trim)));
    }
    histories
}

/// Reads all blocks, and narrows each stream to intact ones. Returns the errors of the others.
async fn skip_damage(reader: &Reader, snapshot: &Snapshot, plan: &mut Plan) -> Result<Vec<Error>> {
    let ranges = ranges_of(plan, |_| true);
    let mut survey = Survey::default();
    let mut damage = Vec::new();
    let mut position = Version::ZERO;
    while let Some(mut scanned) = reader.scan(snapshot, &ranges, &mut position).await? {
        damage.append(&mut scanned.damage);
        for (_, block) in &scanned.blocks {
            survey.note(plan, block).map_err(|what| ErrorKind::Damaged.with(what))?;
        }
    }
    // An end is unknown only if its block is lost.
    survey.narrow(plan, Version::MAX);
    Ok(damage)
}
