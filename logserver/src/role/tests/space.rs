//! Tests of a full disk, and of the lifecycle of segment files.

use common::message::{Announce, LogState, Trim};
use common::{Event, Knobs, Mark, RequestId, StreamId, Version};

use crate::testing::MemoryDisk;
use crate::testing::rig::{JUMP, Rig, client, proxy, push};

/// Room for `segments` files of a segment's length, and the meta files.
fn rig(segments: u64) -> Rig {
    let knobs = Knobs { spare_segments: 1, ..Knobs::small() };
    let disk = MemoryDisk::new(segments * knobs.segment_bytes + (64 << 10));
    let mut rig = Rig::with(1, knobs, disk);
    rig.settle();
    rig.recruit(1, 0);
    rig.serve(1, 0);
    rig.sent.clear();
    rig
}

#[test]
fn a_full_disk_is_announced_and_opens_again_after_trims() {
    let mut rig = rig(5);
    let (mut version, mut full_at) = (0, None);
    while version < 2000 {
        rig.push(1, push(version, version + 10, &[(17, 1, 20_000)]));
        version += 10;
        rig.settle();
        if full_at.is_none() && rig.durables().iter().any(|d| d.state == LogState::Full) {
            full_at = Some(version);
        }
        if rig.server.status().durable.0 < version {
            break;
        }
    }
    let full_at = full_at.expect("the disk is small");
    let durable = rig.server.status().durable.0;
    assert!(full_at + 20 < durable, "full at {full_at}, and room for more up to {durable}");
    assert_eq!(rig.halts, []);
    assert!(rig.marks.contains(&Mark::DiskFull) && rig.marks.contains(&Mark::SegmentLate));
    assert!(rig.server.status().waits.iter().any(|wait| wait.contains("segment")));

    rig.send(proxy(), 1, Announce { known_committed: Version(durable) });
    let trim = Trim { request: RequestId(1), stream: StreamId(17), through: Version(durable) };
    rig.send(client(), 1, trim);
    rig.settle();
    let durables = rig.durables();
    assert!(durables.iter().any(|durable| durable.state == LogState::Open));
    assert_eq!(rig.server.status().durable.0, version, "what waited went on by itself");
    assert!(rig.marks.contains(&Mark::DiskFreed) && rig.marks.contains(&Mark::SegmentRecycled));
}

#[test]
fn a_writer_that_outruns_the_creation_of_spares_hears_of_a_full_disk_in_time() {
    for segments in 5..10 {
        let (mut rig, mut version) = (rig(segments), 0);
        for _ in 0..3 {
            while rig.durables().last().is_none_or(|durable| durable.state == LogState::Open) {
                rig.push(1, push(version, version + 10, &[(17, 1, 20_000)]));
                version += 10;
                flush_ahead_of_background(&mut rig, version);
            }
            let through = Version(version);
            rig.send(proxy(), 1, Announce { known_committed: through });
            rig.send(
                client(),
                1,
                Trim { request: RequestId(version), stream: StreamId(17), through },
            );
            rig.settle();
            assert_eq!(rig.durables().last().map(|durable| durable.state), Some(LogState::Open));
        }
    }
}

fn flush_ahead_of_background(rig: &mut Rig, version: u64) {
    while rig.server.status().durable.0 < version {
        match rig.disk.complete_log_lane() {
            Some(completion) => rig.event(Event::Disk(completion)),
            None => assert!(rig.disk_step(), "{version} is stuck"),
        }
    }
}

#[test]
fn a_full_log_opens_again_though_a_small_stream_is_behind_and_all_is_in_the_tail() {
    // With room for a smaller segment, and with none.
    let marks = [256 << 10, 24 << 10].map(open_a_full_log_with);
    assert!(!marks[0].contains(&Mark::SpareDisplaced) && marks[1].contains(&Mark::SpareDisplaced));
}

fn open_a_full_log_with(more_bytes: u64) -> Vec<Mark> {
    let (spare_segments, tail_bytes_max, condense_ms) = (1, 64 << 20, 100);
    let knobs = Knobs { spare_segments, tail_bytes_max, condense_ms, ..Knobs::small() };
    let disk = MemoryDisk::new(6 * knobs.segment_bytes + more_bytes);
    let mut rig = Rig::with(2, knobs, disk);
    rig.settle();
    rig.recruit(1, 0);
    rig.serve(1, 0);
    let mut version = 0;
    while rig.server.status().state == LogState::Open {
        rig.push(1, push(version, version + 10, &[(17, 1, 20_000), (18, 1, 10)]));
        version += 10;
        rig.settle();
    }
    let through = rig.server.status().durable;
    rig.send(proxy(), 1, Announce { known_committed: through });
    rig.send(client(), 1, Trim { request: RequestId(1), stream: StreamId(17), through });
    rig.settle();
    assert_eq!(rig.server.status().state, LogState::Full, "each segment has something of 18");
    for _ in 0..50 {
        rig.pass_ms(100);
        rig.settle();
    }
    assert_eq!(rig.server.status().state, LogState::Open);
    let (mut after, mut kept) = (Version::ZERO, 0);
    while after < through {
        let pulled = rig.pulled(&[18], after.0);
        kept += pulled.versions.len() as u64;
        after = pulled.through;
    }
    assert_eq!(kept, through.0 / 10, "nothing of 18 is lost");
    rig.marks
}

#[test]
fn a_full_disk_opens_again_by_itself_when_there_is_room() {
    let mut rig = rig(1);
    rig.push(1, push(0, 10, &[]));
    rig.settle();
    assert_eq!(rig.server.status().state, LogState::Full);
    rig.disk.set_capacity(64 << 20);
    rig.pass_ms(1000);
    rig.settle();
    assert_eq!(rig.server.status().state, LogState::Open);
}

#[test]
fn frames_fill_segments_that_are_prepared_sealed_and_recycled() {
    let mut rig = rig(64);
    for at in 0..200 {
        rig.push(1, push(10 * at, 10 * (at + 1), &[(17, 1, 20_000)]));
        rig.settle();
        if at % 10 == 9 {
            let through = Version(10 * at);
            rig.send(proxy(), 1, Announce { known_committed: through });
            rig.send(client(), 1, Trim { request: RequestId(1), stream: StreamId(17), through });
            rig.settle();
        }
    }
    assert!(rig.marks.contains(&Mark::SegmentRolled));
    assert!(!rig.marks.contains(&Mark::SegmentLate), "the next segment was always ready");
    assert!(rig.disk.files().count() < 10, "{:?}", rig.disk.files().collect::<Vec<_>>());
}

#[test]
fn the_largest_batch_fits_a_segment() {
    let mut rig = rig(64);
    let largest = rig.knobs.transaction_bytes_max + rig.knobs.batch_bytes_max;
    for at in 0..5 {
        rig.push(1, push(10 * at, 10 * (at + 1), &[(17, 1, largest as usize)]));
        rig.settle();
    }
    assert_eq!(rig.server.status().durable, Version(50));
}

#[test]
fn spares_of_another_length_are_replaced() {
    let mut rig = rig(64);
    rig.push(1, push(0, 10, &[(17, 1, 10)]));
    rig.settle();
    rig.knobs.segment_bytes *= 2;
    rig.crash();
    rig.settle();
    rig.recruit(2, 10);
    rig.push(2, push(10, 20, &[(17, 1, 400_000)]));
    rig.settle();
    assert_eq!(rig.server.status().durable, Version(20));
    assert_eq!(rig.halts, []);
}

#[test]
fn a_full_disk_is_freed_though_commits_are_stuck_behind_it() {
    let mut rig = rig(5);
    let (mut version, full) = (0, LogState::Full);
    // A proxy may have taken more than there is room for before it hears.
    while rig.server.status().durable.0 == version || rig.server.status().state != full {
        rig.push(1, push(version, version + 10, &[(17, 1, 20_000)]));
        version += 10;
        rig.settle();
    }
    let durable = rig.server.status().durable.0;
    assert!(durable < version, "{version} has no room");

    // No trim can commit after the stuck frames. The next epoch drops them.
    rig.recruit(2, durable);
    rig.serve(2, durable);
    rig.settle();
    assert!(rig.marks.contains(&Mark::StuckDropped));
    let small = durable + JUMP;
    rig.push(2, push(durable, small, &[(StreamId::RETENTION.0, 1, 10)]));
    rig.settle();
    assert_eq!(rig.server.status().durable.0, small, "there is room for what makes room");
    rig.send(proxy(), 2, Announce { known_committed: Version(small) });
    let trim = Trim { request: RequestId(1), stream: StreamId(17), through: Version(durable) };
    rig.send(client(), 2, trim);
    rig.settle();
    assert_eq!(rig.server.status().state, LogState::Open);
    rig.push(2, push(small, small + 10, &[(17, 1, 20_000)]));
    rig.settle();
    assert_eq!(rig.server.status().durable.0, small + 10);
    assert_eq!(rig.halts, []);
}

#[test]
fn a_trim_of_many_segments_lets_them_go_a_few_at_a_time() {
    let mut rig = rig(60);
    let mut version = 0;
    while rig.disk.files().count() < 50 {
        rig.push(1, push(version, version + 10, &[(17, 1, 20_000)]));
        version += 10;
        rig.settle();
    }
    rig.send(proxy(), 1, Announce { known_committed: Version(version) });
    let trim = Trim { request: RequestId(1), stream: StreamId(17), through: Version(version) };
    rig.send(client(), 1, trim);
    rig.settle();
    assert!(rig.marks.contains(&Mark::RecycleWaited));
    let left = rig.disk.files().count() as u64;
    let spares = rig.knobs.spare_segments + rig.knobs.spare_segments_max;
    assert!(left <= spares + 6, "{left} files, {spares} of them spares");
}

#[test]
fn interrupted_recoveries_of_a_full_log_need_no_more_room() {
    let (mut rig, mut end) = (rig(5), 0);
    while rig.server.status().durable.0 == end {
        rig.push(1, push(end, end + 10, &[(17, 1, 20_000)]));
        end += 10;
        rig.settle();
    }
    let end = rig.server.status().durable.0;
    for epoch in 2..10 {
        rig.kill();
        rig.settle();
        rig.recruit(epoch, end);
        rig.push(epoch, push(end, end + JUMP, &[]));
        rig.settle();
        assert_eq!(rig.server.status().durable.0, end + JUMP, "the first commit of epoch {epoch}");
    }
    rig.serve(9, end);
    assert_eq!(rig.pulled(&[17], 0).versions.len() as u64, end / 10);
}
