//! Salvage of logs with evictions. A stream has ten records, and record N has the version 10 x (N + 1).

use std::fs;
use std::ops::Range;

use common::archive::{ArchiveId, Eviction};
use common::catalog::{Catalog, Kind, snapshot_name};
use common::disk::File;
use common::record::Record;
use common::{Epoch, NodeId, Offset, SegmentId, StreamId, Version, WallTime};
use tempfile::TempDir;

use super::evictions::check_evictions;
use super::writer::{Block, Writer};
use super::{Salvage, StreamLoss, Survey, Target};
use crate::format::inspect::verify;
use crate::format::meta::StreamTrim;

const STREAM: StreamId = StreamId::FIRST_USER;
const NODES: [NodeId; 2] = [NodeId(1), NodeId(2)];
const COUNT: u64 = 10;

#[test]
fn all_holders_get_the_furthest_trim_and_eviction() {
    let starts = [(0, 0), (0, 4), (2, 4), (1, 7), (4, 0), (5, 0), (0, COUNT)];
    for (first, second) in starts.into_iter().flat_map(|first| starts.map(|next| (first, next))) {
        let logs = [Log::new(1, first.0, first.1), Log::new(2, second.0, second.1)];
        let trimmed = first.0.max(second.0);
        let evicted = first.1.max(second.1);
        let (loss, written) = salvage(&[&logs[0].survey(), &logs[1].survey()]);
        assert_eq!((loss.kept, loss.lost), (offsets(trimmed..COUNT), vec![]));
        assert_eq!(loss.trimmed_through, trim(trimmed).through);
        for log in written {
            assert!(log.evictions().eq((evicted > trimmed).then(|| eviction(evicted))));
            let found = log.real_trims().find(|trim| trim.stream == STREAM);
            assert_eq!(found.unwrap_or(trim(0)), trim(trimmed));
        }
    }
}

#[test]
fn a_corrupt_block_that_another_replica_has_evicted_is_not_lost() {
    let logs = [Log::new(1, 0, 2).corrupt(3), Log::new(2, 0, 6).corrupt(8)];
    let (loss, _) = salvage(&[&logs[0].survey(), &logs[1].survey()]);
    assert_eq!((loss.kept, loss.lost), (offsets(0..COUNT), vec![]));
}

#[test]
fn a_stream_with_an_eviction_ends_before_its_first_hole() {
    for hole in [3, 5] {
        let log = Log::new(1, 1, 3).corrupt(hole).corrupt(7);
        let (loss, written) = salvage(&[&log.survey()]);
        assert_eq!(loss.kept, offsets(1..hole));
        assert_eq!(loss.lost, [hole..hole + 1, 7..8].map(offsets));
        assert_eq!(loss.left_behind, [hole + 1..7, 8..COUNT].map(offsets));
        assert!(written[0].evictions().eq([eviction(3)]));
    }
}

#[test]
fn an_eviction_above_a_boundary_needs_its_blocks_from_another_replica() {
    let log = Log::new(1, 0, 6);
    let mut forked = log.survey();
    forked.limit_to(Version::ZERO);
    let (loss, written) = salvage(&[&forked, &Log::new(2, 0, 0).corrupt(8).survey()]);
    assert_eq!((loss.kept, written[0].evictions().count()), (offsets(0..8), 0));

    let other = Log::new(2, 0, 0).corrupt(4);
    assert_refused(&Salvage::plan(&[&forked, &other.survey()]).unwrap(), "n1 has evicted s16");
}

#[test]
fn a_rollback_to_before_an_eviction_is_refused() {
    let log = Log::new(1, 0, 6);
    let survey = log.survey();
    let plan = |end| Salvage::plan_rollback(&[&survey], Some(Version(end)), WallTime(0)).unwrap();
    assert_refused(&plan(59), "n1 has evicted s16 through v60");
    check_evictions(&plan(60), false, |_| vec![&survey]).unwrap();
}

#[test]
fn a_stream_whose_evictions_are_unknown_is_refused() {
    let log = Log::new(1, 0, 6);
    for slot in [0, 1] {
        fs::remove_file(log.target.path.join(File::Meta(slot).name())).unwrap();
    }
    let survey = log.survey();
    let other = Log::new(2, 0, 2);
    let other = other.survey();
    for (logs, has_archive) in [(vec![&survey], true), (vec![&survey, &other], false)] {
        let plan = Salvage::plan(&logs).unwrap();
        let error = check_evictions(&plan, has_archive, |_| vec![&survey]).unwrap_err();
        assert!(error.to_string().contains("s16 are unknown"), "{error}");
    }
    assert_eq!(salvage(&[&survey, &other]).0.kept, offsets(0..COUNT));
}

#[test]
fn a_table_does_not_end_before_its_snapshot() {
    let snapshot = STREAM.plus(1);
    let catalog = Catalog::default();
    let records = [
        (StreamId::CATALOG, 0, catalog.creation_of_kind("rows", STREAM, Kind::Table)),
        (
            StreamId::CATALOG,
            1,
            catalog.creation_of_kind(&snapshot_name(STREAM), snapshot, Kind::Internal),
        ),
        (snapshot, 0, Record::append("row")),
    ];
    let other = Log::empty(2);
    let mut writer = Writer::new(&other.target, Epoch(1), 0);
    for (version, (stream, offset, record)) in [1, 2, 95].into_iter().zip(records) {
        let block = Block::new(stream, Offset(offset), 1, record.to_block());
        writer.append(Version(version), WallTime(1), &[&block]).unwrap();
    }
    writer.finish([], [], WallTime(1)).unwrap();
    let log = Log::new(1, 0, 3).corrupt(5);
    assert_refused(&Salvage::plan(&[&log.survey(), &other.survey()]).unwrap(), "later snapshot");
}

struct Log {
    target: Target,
    _directory: TempDir,
}

impl Log {
    fn empty(node: u64) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let target = Target { node: NodeId(node), path: directory.path().to_owned() };
        Self { target, _directory: directory }
    }

    /// A log that has trimmed and evicted the records before these offsets.
    fn new(node: u64, trimmed: u64, evicted: u64) -> Self {
        let log = Self::empty(node);
        let mut writer = Writer::new(&log.target, Epoch(1), 0);
        for offset in trimmed.max(evicted)..COUNT {
            let body = Record::append(format!("record-{offset}")).to_block();
            let block = Block::new(STREAM, Offset(offset), 1, body);
            writer.append(Version(10 * (offset + 1)), WallTime(1), &[&block]).unwrap();
        }
        writer.append(Version(1000), WallTime(1), &[]).unwrap();
        let trim = (trimmed > 0).then(|| trim(trimmed));
        writer.finish(trim, (evicted > 0).then(|| eviction(evicted)), WallTime(1)).unwrap();
        log
    }

    fn corrupt(self, offset: u64) -> Self {
        let path = self.target.path.join(File::Segment(SegmentId(1)).name());
        let mut bytes = fs::read(&path).unwrap();
        let value = format!("record-{offset}");
        let at = bytes.windows(value.len()).position(|found| found == value.as_bytes()).unwrap();
        bytes[at] ^= 1;
        fs::write(path, bytes).unwrap();
        self
    }

    fn survey(&self) -> Survey {
        Survey::read(&self.target.path, self.target.node).unwrap()
    }
}

fn eviction(end: u64) -> Eviction {
    let mut eviction = Eviction::empty(STREAM, Offset::ZERO);
    eviction.archive = ArchiveId::new(7);
    eviction.last = Version(10 * end);
    eviction.end_offset = Offset(end);
    eviction
}

fn trim(end: u64) -> StreamTrim {
    StreamTrim::after(&eviction(end))
}

fn offsets(range: Range<u64>) -> Range<Offset> {
    Offset(range.start)..Offset(range.end)
}

/// Returns the stream's report, and the new logs of its holders, which must agree with it.
fn salvage(logs: &[&Survey]) -> (StreamLoss, [Survey; 2]) {
    let loss_in = |plan: &Salvage<'_>| plan.streams().find(|loss| loss.stream == STREAM).unwrap();
    let plan = Salvage::plan(logs).unwrap();
    let loss = loss_in(&plan);
    let new = [1, 2, 3].map(Log::empty);
    let targets = new.each_ref().map(|log| log.target.clone());
    plan.write(&targets, Epoch(9), Version::ZERO, |_| NODES.to_vec()).unwrap();
    let [holders @ .., outsider] = new;
    assert_eq!(outsider.survey().evictions().count(), 0);
    let written = holders.map(|log| {
        assert_eq!(verify(&log.target.path).unwrap(), []);
        let survey = log.survey();
        let found = loss_in(&Salvage::plan(&[&survey]).unwrap());
        assert_eq!((&survey.halt, &found.kept, found.lost), (&None, &loss.kept, vec![]));
        survey
    });
    (loss, written)
}

#[track_caller]
fn assert_refused(plan: &Salvage<'_>, reason: &str) {
    let error = plan.write(&[], Epoch(9), Version::ZERO, |_| NODES.to_vec()).unwrap_err();
    let error = error.to_string();
    assert!(error.starts_with("salvage_archived") && error.contains(reason), "{error}");
}
