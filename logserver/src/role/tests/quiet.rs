//! Tests that the empty batches of a quiet log keep no disk space.

use common::disk::PAGE_BYTES;
use common::message::{Announce, Push};
use common::{Knobs, Mark, Version};

use crate::testing::MemoryDisk;
use crate::testing::rig::{Rig, proxy, push, versions};

const STREAM: u64 = 17;
/// One of this many batches has a record.
const RECORD_INTERVAL: u64 = 20;
/// The active segment, the next and three spares.
const FULL_FILES: usize = 5;

#[test]
fn segments_are_compacted_although_their_records_fit_the_tail() {
    let mut rig = rig(1, 1000);
    let last = fill(&mut rig, 12, 1000);
    wait(&mut rig, 12);
    assert_eq!(full_files(&rig), FULL_FILES);
    assert_records(&mut rig, last);
}

#[test]
fn the_tail_keeps_the_records_of_a_segment_that_was_just_sealed() {
    let mut rig = rig(1, 1000);
    fill(&mut rig, 2, 0);
    let cached = rig.server.status().tail_bytes;
    wait(&mut rig, 9);
    assert_eq!(rig.server.status().tail_bytes, cached);
    assert!(!rig.marks.contains(&Mark::SegmentFiled));
}

#[test]
fn a_log_that_has_grown_gives_its_space_back() {
    let mut rig = rig(1, 0);
    let last = fill(&mut rig, 12, 1000);
    rig.knobs.condense_ms = 1000;
    restart(&mut rig, last);
    wait(&mut rig, 40);
    assert!(rig.server.status().spares > 12, "freed segments are kept for a while");
    wait(&mut rig, 60);
    assert!(full_files(&rig) <= FULL_FILES, "{}", full_files(&rig));
    assert_records(&mut rig, last);
}

#[test]
fn a_crash_at_any_step_of_freeing_the_space_loses_nothing() {
    for crash_step in 0.. {
        let mut rig = rig(crash_step as u64, 1000);
        let last = fill(&mut rig, 3, 0);
        let mut steps = 0;
        for _ in 0..80 {
            rig.pass_ms(1000);
            steps += (steps..crash_step).take_while(|_| rig.disk_step()).count();
        }
        restart(&mut rig, last);
        assert_records(&mut rig, last);
        if steps < crash_step {
            assert!(rig.marks.contains(&Mark::SegmentCondensed));
            break;
        }
    }
}

fn rig(seed: u64, condense_ms: u64) -> Rig {
    let knobs = Knobs {
        condense_ms,
        spare_segments_max: 16,
        pull_disk_bytes_per_second: 0,
        scrub_bytes_per_second: 0,
        ..Knobs::small()
    };
    let mut rig = Rig::with(seed, knobs, MemoryDisk::new(64 << 20));
    rig.settle();
    rig.recruit(1, 0);
    rig.serve(1, 0);
    rig
}

/// Commits a batch of one page every `interval_ms`, and returns the last version.
fn fill(rig: &mut Rig, segment_count: u64, interval_ms: u64) -> u64 {
    let last = segment_count * rig.knobs.segment_bytes / PAGE_BYTES;
    for version in 1..=last {
        let block = version.is_multiple_of(RECORD_INTERVAL).then_some((STREAM, 1, 100));
        let answered = Version(version - 1);
        rig.push(1, Push { answered, ..push(version - 1, version, block.as_slice()) });
        rig.settle();
        rig.send(proxy(), 1, Announce { known_committed: Version(version) });
        rig.pass_ms(interval_ms);
        rig.settle();
    }
    last
}

fn wait(rig: &mut Rig, seconds: u64) {
    for _ in 0..seconds {
        rig.pass_ms(1000);
        rig.settle();
    }
}

fn restart(rig: &mut Rig, last: u64) {
    rig.crash();
    rig.settle();
    rig.recruit(2, last);
    rig.serve(2, last);
}

fn full_files(rig: &Rig) -> usize {
    rig.disk.files().filter(|(_, bytes)| *bytes == rig.knobs.segment_bytes).count()
}

fn assert_records(rig: &mut Rig, last: u64) {
    let mut found = Vec::new();
    let mut after = 0;
    while after < last {
        let pulled = rig.pulled(&[STREAM], after);
        assert!(pulled.through.0 > after);
        found.extend(versions(&pulled));
        after = pulled.through.0;
    }
    let expected = (1..=last).filter(|version| version.is_multiple_of(RECORD_INTERVAL));
    assert_eq!(found, Vec::from_iter(expected));
    assert_eq!(rig.halts, []);
}
