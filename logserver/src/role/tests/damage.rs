//! Tests that corruption, lost files and foreign files are reported and never silently ignored.

use common::disk::File;
use common::message::{Announce, Trim};
use common::{Code, Mark, NodeId, Note, RequestId, SegmentId, StreamId, Version};

use crate::LogServer;
use crate::testing::MemoryDisk;
use crate::testing::rig::{Rig, client, proxy, push, versions};

fn filled(seed: u64, count: u64) -> Rig {
    let mut rig = Rig::serving(seed);
    for at in 1..=count {
        rig.push(1, push(10 * (at - 1), 10 * at, &[(17, 2, 8000), (18, 1, 100)]));
        rig.settle();
    }
    rig.send(proxy(), 1, Announce { known_committed: Version(10 * count) });
    rig.sent.clear();
    rig
}

#[test]
fn rot_in_a_durable_frame_is_reported_with_its_streams_and_versions() {
    let mut rig = filled(1, 5);
    rig.disk.flip(File::Segment(SegmentId(1)), 4096 + 300);
    rig.crash();
    rig.settle();
    let halt = &rig.halts[0];
    assert_eq!(halt.reason, "corrupt_log");
    for word in ["q1", "g1", "s17", "s18", "v10"] {
        assert!(halt.detail.contains(word), "{word} in {}", halt.detail);
    }
    let before: Vec<_> = rig.disk.files().collect();
    rig.restart();
    rig.settle();
    assert_eq!(before, rig.disk.files().collect::<Vec<_>>(), "nothing was cut");
}

#[test]
fn every_damaged_page_of_a_log_is_found_or_costs_nothing() {
    let clean = filled(2, 30);
    let segments = clean.segments();
    assert!(segments.len() >= 3);
    let mut refused = 0;
    for file in segments {
        let bytes = clean.disk.files().find(|(found, _)| *found == file).unwrap().1;
        for (page, is_flip) in (0..bytes / 4096).flat_map(|page| [(page, true), (page, false)]) {
            let mut rig = Rig::with(page, clean.knobs.clone(), clean.disk.clone());
            if is_flip {
                rig.disk.flip(file, page * 4096 + 17 * page % 4096);
            } else {
                rig.disk.spoil(file, page);
            }
            rig.restart();
            rig.settle();
            if rig.halts.is_empty() {
                let status = rig.server.status();
                // The last frame alone can't be told from one that was never durable.
                assert!(status.durable >= Version(290), "{file:?} page {page}: {status:?}");
            } else {
                assert_eq!(rig.halts[0].reason, "corrupt_log");
                refused += 1;
            }
        }
    }
    assert!(refused > 10, "{refused} refused");
}

#[test]
fn a_block_that_rots_in_an_open_log_is_never_served() {
    let mut rig = filled(3, 30);
    rig.disk.flip(File::Segment(SegmentId(1)), 4096 + 1000);
    rig.pull(&[17], 0, 1, 0);
    rig.settle();
    let refusal = rig.refusals().remove(0);
    assert_eq!(refusal.code(), Code::Corrupt);
    for word in ["s17", "v10", "g1"] {
        assert!(refusal.detail.contains(word), "{}", refusal.detail);
    }
}

#[test]
fn what_lies_before_a_corrupt_block_is_served() {
    let mut rig = filled(7, 30);
    rig.disk.flip(File::Segment(SegmentId(1)), 5 * 20480 + 9000);
    rig.pull(&[17], 0, u32::MAX, 0);
    rig.settle();
    let pulled = rig.last_pulled();
    let (count, through) = (pulled.versions.len(), pulled.through);
    assert!((3..8).contains(&count), "{count} versions");
    assert_eq!(versions(&pulled), (1..=count as u64).map(|at| 10 * at).collect::<Vec<_>>());
    assert!(through < Version(10 * (count as u64 + 1)), "{through}");
    rig.pull(&[17], through.0, u32::MAX, 0);
    rig.settle();
    assert_eq!(rig.refusals().remove(0).code(), Code::Corrupt);
}

#[test]
fn a_lost_segment_is_missed() {
    let rig = filled(4, 60);
    let segments = rig.segments();
    assert!(segments.len() >= 5, "{segments:?}");
    // The last file is prepared, the one before it is the log's end: without it the log is a shorter one.
    for lost in &segments[..segments.len() - 2] {
        let mut rig = Rig::with(1, rig.knobs.clone(), rig.disk.clone());
        rig.disk.lose(*lost);
        rig.restart();
        rig.settle();
        assert_eq!(rig.halts[0].reason, "corrupt_log", "{lost:?}");
    }
}

/// A segment stays while later ones are recycled, and then loses its last frames and its footer.
#[test]
fn where_a_segment_ends_is_known_when_the_next_one_is_gone() {
    let mut rig = Rig::serving(8);
    for at in 1..=60 {
        let pinned: &[(u64, u32, usize)] = if at <= 2 { &[(18, 1, 100)] } else { &[(17, 2, 8000)] };
        rig.push(1, push(10 * (at - 1), 10 * at, pinned));
        rig.settle();
    }
    rig.send(proxy(), 1, Announce { known_committed: Version(600) });
    let (stream, through) = (StreamId(17), Version(590));
    rig.send(client(), 1, Trim { request: RequestId(3), stream, through });
    rig.settle();
    let first = File::Segment(SegmentId(1));
    let segments = rig.segments();
    let has = |id| segments.contains(&File::Segment(SegmentId(id)));
    assert!(has(1) && !has(2) && !has(3), "{segments:?}");
    let pages = rig.disk.files().find(|(file, _)| *file == first).unwrap().1 / 4096;
    // The frames lie on the pages 1, 2 and so on; the trailer on the last one.
    for (blank_from, halts) in [(pages - 1, false), (2, true), (1, true)] {
        let mut rig = Rig::with(blank_from, rig.knobs.clone(), rig.disk.clone());
        (blank_from..pages).for_each(|page| rig.disk.blank(first, page));
        rig.restart();
        rig.settle();
        let reasons: Vec<&str> = rig.halts.iter().map(|halt| halt.reason).collect();
        let expected: &[&str] = if halts { &["corrupt_log"] } else { &[] };
        assert_eq!(reasons, expected, "blank from page {blank_from}");
        if !halts {
            assert!(rig.marks.contains(&Mark::FooterMissing));
            rig.recruit(2, 600);
            rig.serve(2, 600);
            assert_eq!(versions(&rig.pulled(&[18], 0)), [10, 20]);
        }
    }
}

#[test]
fn lost_meta_files_and_foreign_directories_are_refused() {
    let clean = filled(5, 3);
    let mut rig = Rig::with(1, clean.knobs.clone(), clean.disk.clone());
    for slot in 0..2 {
        rig.disk.lose(File::Meta(slot));
    }
    rig.restart();
    rig.settle();
    assert_eq!(rig.halts[0].reason, "corrupt_log");

    let mut rig = Rig::with(1, clean.knobs, clean.disk);
    rig.server = LogServer::new(NodeId(2));
    rig.disk.forget();
    rig.run(|server, cx| server.open(cx));
    rig.settle();
    assert_eq!(rig.halts[0].reason, "foreign_log");
}

#[test]
fn one_damaged_meta_slot_is_the_older_one_or_stops_nothing_safe() {
    let mut rig = filled(6, 3);
    rig.recruit(2, 30);
    for slot in 0..2 {
        let mut rig = Rig::with(1, rig.knobs.clone(), rig.disk.clone());
        rig.disk.flip(File::Meta(slot), 20);
        rig.restart();
        rig.settle();
        assert_eq!(rig.halts, []);
        assert_eq!(rig.server.status().durable, Version(30));
    }
}

#[test]
fn rot_of_the_last_frame_after_a_clean_shutdown_is_no_torn_tail() {
    let mut rig = filled(7, 3);
    rig.run(|server, cx| server.shut_down(cx));
    rig.settle();
    assert_eq!(rig.halts.remove(0).reason, "stopped");
    let last = *rig.segments().iter().min().unwrap();
    // The third frame's group starts after the header and two groups of five pages.
    rig.disk.flip(last, 4096 + 2 * 5 * 4096 + 50);
    rig.restart();
    rig.settle();
    assert_eq!(rig.halts[0].reason, "corrupt_log");
}

#[test]
fn an_empty_disk_that_is_full_says_so() {
    let mut rig = Rig::with(1, common::Knobs::small(), MemoryDisk::new(0));
    rig.settle();
    assert_eq!(rig.halts[0].reason, "disk_full");
}

#[test]
fn a_damaged_header_costs_nothing_and_is_reported() {
    let mut rig = filled(8, 5);
    // The first opening scans the segment, and repairs it because nothing vouches for its first group. The
    // second uses the footer that the first wrote.
    for _ in 0..2 {
        rig.disk.flip(File::Segment(SegmentId(1)), 20);
        rig.notes.clear();
        rig.crash();
        rig.settle();
        assert_eq!((rig.halts.as_slice(), rig.server.status().durable), (&[][..], Version(50)));
        let warned = |note: &Note| matches!(note, Note::Warning { code: "damaged_header", .. });
        assert!(rig.notes.iter().any(warned), "{:?}", rig.notes);
    }
}

/// A read finds damage after a trim has let go the segment of what lies before it.
#[test]
fn a_pull_whose_blocks_went_before_its_damage_was_found_hears_of_the_trim() {
    let (small, first) = (StreamId(19), File::Segment(SegmentId(1)));
    let mut refused = Vec::new();
    for seed in 1..=60 {
        let mut rig = Rig::serving(seed);
        for at in 1..=45 {
            let both = [(17, 2, 8000), (19, 1, 100)];
            let blocks = if matches!(at, 1 | 35) { &both[..] } else { &both[..1] };
            rig.push(1, push(10 * (at - 1), 10 * at, blocks));
            rig.settle();
        }
        rig.send(proxy(), 1, Announce { known_committed: Version(450) });
        let trim = |request, stream, through| Trim { request: RequestId(request), stream, through };
        rig.send(client(), 1, trim(1, StreamId(17), Version(440)));
        rig.settle();
        assert!(rig.segments().contains(&first), "it has a block of {small}");
        let entry = rig.server.log.index().stream(small).expect("it was written");
        let corrupt = entry.after(Version(10)).next().expect("v350");
        assert!(corrupt.segment > SegmentId(1), "{corrupt:?}");
        rig.disk.flip(File::Segment(corrupt.segment), corrupt.at + 5);
        rig.sent.clear();
        rig.pull(&[19], 0, u32::MAX, 0);
        rig.send(client(), 1, trim(2, small, Version(10)));
        rig.settle();
        assert_eq!(rig.halts, []);
        assert!(!rig.segments().contains(&first), "all of it is trimmed");
        refused.extend(rig.refusals().iter().map(common::Refusal::code));
    }
    assert!(refused.contains(&Code::Trimmed), "{refused:?}");
}
