//! A damaged replica discards nothing until the others have shown that they can replace it.

use common::disk::File;
use common::message::{Confirmed, Copied, Lock, LogDamaged, Message};
use common::{Epoch, SegmentId, Version};

use super::catch_up::{asked, catch_up, copied, whole};
use super::loss::{replace, witnessed};
use crate::LogServer;
use crate::testing::rig::{NODE, Rig, leader, versions};

fn without_segment_2() -> Rig {
    let mut rig = witnessed();
    rig.disk.lose(File::Segment(SegmentId(2)));
    rig.restart();
    rig.disk.forget();
    rig.server = LogServer::replicated(NODE);
    rig.run(|server, cx| server.open(cx));
    rig.send(leader(), 2, Lock { generation: Epoch(1) });
    rig.settle();
    let closed = LogDamaged::Closed { known_committed: Version(390) };
    assert_eq!(rig.take_sent(Some), [Message::from(closed)]);
    rig
}

#[test]
fn the_intact_prefix_stays_and_the_rest_goes_after_a_dry_run() {
    let mut rig = without_segment_2();
    let files = rig.segments();
    catch_up(&mut rig, 3, 400);
    let copy = asked(&mut rig).remove(0);
    assert!(copy.after >= Version(100), "segment 1 is not copied: {copy:?}");
    rig.send(whole(), 3, copied(&copy, 400, &[]));
    rig.pass_ms(1);
    rig.settle();
    assert_eq!(rig.segments(), files, "the epoch is not confirmed yet");
    rig.send(whole(), 3, Confirmed { number: copy.round, durable: Version(400) });
    rig.settle();
    catch_up(&mut rig, 3, 400);
    assert_eq!(asked(&mut rig)[0].after, copy.after);
    assert_eq!(versions(&rig.pulled(&[101, 140], 0)), [10]);
    assert_eq!(rig.halts, []);
}

#[test]
fn a_dry_run_asks_for_an_rv_that_its_source_does_not_know_to_be_committed() {
    let mut rig = without_segment_2();
    catch_up(&mut rig, 3, 400);
    let copy = asked(&mut rig).remove(0);
    rig.send(whole(), 3, copied(&copy, copy.after.0, &[]));
    rig.pass_ms(rig.knobs.copy_ms);
    rig.settle();
    assert_eq!((copy.through, asked(&mut rig)[0].through), (Version::ZERO, Version(400)));
}

#[test]
fn a_segment_from_before_the_disk_was_emptied_is_not_kept() {
    let (mut rig, file) = (witnessed(), File::Segment(SegmentId(1)));
    let old = rig.disk.peek(file, 0, rig.knobs.segment_bytes);
    let reopen = |rig: &mut Rig| {
        rig.restart();
        rig.disk.forget();
        rig.server = LogServer::replicated(NODE);
        rig.run(|server, cx| server.open(cx));
        rig.settle();
    };
    let files: Vec<File> = rig.disk.files().map(|(file, _)| file).collect();
    files.into_iter().for_each(|file| rig.disk.lose(file));
    reopen(&mut rig);
    catch_up(&mut rig, 3, 400);
    replace(&mut rig, file, old);
    reopen(&mut rig);
    let damage = rig.server.log.damage().expect("the old segment is noticed");
    assert_eq!(damage.intact_through(), Version::ZERO, "{}", damage.detail);
}

#[test]
fn nothing_is_discarded_when_the_other_replica_is_damaged_too() {
    let mut rig = without_segment_2();
    let files = rig.segments();
    catch_up(&mut rig, 3, 400);
    while rig.halts.is_empty() {
        let copy = asked(&mut rig).remove(0);
        rig.send(whole(), 3, Copied { is_damaged: true, ..copied(&copy, copy.after.0, &[]) });
        rig.pass_ms(rig.knobs.mend_retry_ms);
        rig.settle();
    }
    assert_eq!((rig.halts[0].reason, rig.segments()), ("corrupt_log", files));
}

#[test]
fn nothing_is_discarded_when_the_cluster_lacks_what_this_log_knew_committed() {
    let mut rig = without_segment_2();
    let files = rig.segments();
    catch_up(&mut rig, 3, 300);
    assert_eq!((rig.halts[0].reason, rig.segments()), ("corrupt_log", files));
}

#[test]
fn an_interrupted_discard_leaves_no_new_meta_beside_the_old_witness() {
    for step_count in 0.. {
        let mut rig = witnessed();
        rig.restart();
        rig.settle();
        rig.run(|server, cx| server.log.discard_all(cx, Epoch(3)));
        let is_interrupted = (0..step_count).all(|_| rig.disk_step());
        rig.restart();
        rig.disk.forget();
        rig.server = LogServer::replicated(NODE);
        rig.run(|server, cx| server.open(cx));
        rig.settle();
        let log = &rig.server.log;
        let is_new = log.epoch() == Epoch(3);
        assert!(
            !is_new || log.meta().committed_before(Epoch(3)) == Version::ZERO,
            "step {step_count}"
        );
        if !is_interrupted {
            assert!(is_new && log.damage().is_none());
            break;
        }
    }
}
