//! Which streams a restore with loss ends early.

use std::collections::BTreeMap;

use common::catalog::{import_name, snapshot_name};
use common::{StreamId, Version};

/// The last version of each stream that cannot reach `version`. `gap_before` returns where the gap starts
/// that keeps a stream from being restored at a version.
///
/// Some streams must not be ahead of one that ends early: its snapshots and import positions, the stream that
/// import positions describe, and the retention stream, whose floors may rely on a missing snapshot.
pub(super) fn early_ends(
    names: &BTreeMap<StreamId, &str>,
    version: Version,
    gap_before: impl Fn(StreamId, Version) -> Option<Version>,
) -> BTreeMap<StreamId, Version> {
    let mut by_name = BTreeMap::<&str, Vec<StreamId>>::new();
    for (stream, name) in names {
        by_name.entry(name).or_default().push(*stream);
    }
    let ids = |name: String| by_name.get(name.as_str()).into_iter().flatten().copied();
    let imports = |stream: StreamId| ids(import_name(stream)).map(move |import| (import, stream));
    let importers = BTreeMap::from_iter(names.keys().copied().flat_map(imports));
    let earlier = |stream, version| Some((stream, gap_before(stream, version)?));
    let mut pending = Vec::from_iter(names.keys().filter_map(|stream| earlier(*stream, version)));
    let mut ends = BTreeMap::new();
    while let Some((stream, through)) = pending.pop() {
        if ends.get(&stream).is_some_and(|known| *known <= through) {
            continue;
        }
        ends.insert(stream, through);
        let companions = ids(snapshot_name(stream)).chain(ids(import_name(stream)));
        let others = importers.get(&stream).copied().into_iter().chain([StreamId::RETENTION]);
        pending.extend(companions.chain(others).map(|other| (other, through)));
        pending.extend(earlier(stream, through));
    }
    ends
}
