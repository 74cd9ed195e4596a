//! Tests of missing frames, missing files, and files restored from an earlier time.

use bytes::Bytes;
use common::disk::{DiskOp, DiskOpId, DiskRequest, File, Lane};
use common::message::{Announce, Lock, LockSource, Message, Refused, Trim};
use common::{Code, Epoch, RequestId, SegmentId, StreamId, Version};

use crate::format::witness::Witness;
use crate::testing::rig::{JUMP, NODE, Rig, client, leader, proxy, push};

/// Versions 10 to 400 in four segments. Each has a stream of its own, so no offset shows a gap.
pub(super) fn witnessed() -> Rig {
    let mut rig = Rig::serving(1);
    for at in 1..=40 {
        rig.push(1, push(10 * (at - 1), 10 * at, &[(100 + at, 1, 20_000)]));
        rig.settle();
        rig.send(proxy(), 1, Announce { known_committed: Version(10 * at) });
    }
    rig.pass_ms(400);
    rig.settle();
    rig
}

/// The detail of the halt at the next start, which must change no file.
fn halt_after(mut rig: Rig, damage: impl FnOnce(&mut Rig)) -> String {
    let content = |rig: &Rig| -> Vec<_> {
        rig.disk.files().map(|(file, bytes)| (file, rig.disk.peek(file, 0, bytes))).collect()
    };
    damage(&mut rig);
    let before = content(&rig);
    rig.restart();
    rig.settle();
    assert!(before == content(&rig), "a file was changed");
    let halt = rig.halts.pop().expect("the log does not open");
    assert_eq!(halt.reason, "corrupt_log");
    halt.detail
}

pub(super) fn replace(rig: &mut Rig, file: File, data: Bytes) {
    let create = DiskOp::Create { file, bytes: data.len() as u64 };
    for op in [create, DiskOp::Write { file, offset: 0, data: data.into(), durable: true }] {
        rig.disk.request(DiskRequest { id: DiskOpId(0), lane: Lane::Log, op });
        rig.disk.complete_log_lane().unwrap().result.unwrap();
    }
}

#[test]
fn the_witness_of_a_rebuilt_log_does_not_hide_that_of_an_old_meta() {
    let mut rig = witnessed();
    rig.recruit(2, 400);
    let detail = halt_after(rig, |rig| {
        let meta_generation = rig.server.log.persisted() + 1;
        let rebuilt = Witness { node: NODE, meta_generation, ..Witness::default() };
        replace(rig, File::WITNESS, rebuilt.pages(2));
        rig.segments().into_iter().for_each(|file| rig.disk.lose(file));
    });
    assert!(detail.contains("through v400"), "{detail}");
}

#[test]
fn a_truncated_segment_without_a_header_is_not_sealed() {
    let (mut rig, file) = (Rig::serving(1), File::Segment(SegmentId(1)));
    rig.push(1, push(0, 10, &[(17, 1, 5)]));
    rig.settle();
    let detail = halt_after(rig, |rig| {
        replace(rig, file, rig.disk.peek(file, 0, 3 * 4096));
        rig.disk.blank(file, 0);
    });
    assert!(detail.contains("too short"), "{detail}");
}

#[test]
fn every_deleted_segment_is_named() {
    for (id, words) in
        [(1, "q1 to"), (2, "before segment g3"), (3, "before segment g4"), (4, "through v400")]
    {
        let detail = halt_after(witnessed(), |rig| rig.disk.lose(File::Segment(SegmentId(id))));
        assert!(detail.contains(words), "{detail}");
    }
}

#[test]
fn damage_to_the_last_witnessed_frame_is_no_torn_tail() {
    let file = File::Segment(SegmentId(4));
    let detail = halt_after(witnessed(), |rig| {
        let bytes = rig.disk.peek(file, 0, rig.knobs.segment_bytes);
        rig.disk.flip(file, bytes.iter().rposition(|byte| *byte != 0).unwrap() as u64);
    });
    assert!(detail.contains("through v400") && detail.contains("ends at v390"), "{detail}");
}

#[test]
fn the_witness_is_needed_only_after_a_crash() {
    assert!(halt_after(witnessed(), |rig| rig.disk.lose(File::WITNESS)).contains("witness"));
    let mut rig = witnessed();
    rig.run(|server, cx| server.shut_down(cx));
    rig.settle();
    rig.disk.lose(File::WITNESS);
    rig.restart();
    rig.settle();
    assert_eq!((rig.halts.len(), rig.server.status().durable), (1, Version(400)));
}

#[test]
fn a_trim_is_in_both_meta_slots_when_it_is_answered() {
    for slot in 0..2 {
        let mut rig = witnessed();
        rig.sent.clear();
        rig.send(
            client(),
            1,
            Trim { request: RequestId(1), stream: StreamId(101), through: Version(10) },
        );
        while rig.sent.is_empty() {
            assert!(rig.disk_step());
        }
        rig.disk.lose(File::Meta(slot));
        rig.restart();
        rig.settle();
        rig.pull(&[101], 0, 1, 0);
        assert_eq!(rig.refusals()[0].code(), Code::Trimmed);
    }
}

#[test]
fn a_lock_says_whether_its_answer_comes_from_the_disk() {
    let source = |rig: &mut Rig, epoch| {
        rig.send(leader(), epoch, Lock { generation: Epoch(1) });
        rig.settle();
        rig.take_sent(|message| if let Message::LockSource(of) = message { Some(of) } else { None })
    };
    let mut rig = witnessed();
    rig.push(1, push(400, 410, &[]));
    rig.settle();
    assert_eq!(source(&mut rig, 2), [LockSource::Memory]);
    rig.crash();
    rig.pass_ms(7);
    assert_eq!(source(&mut rig, 2), [], "an epoch locks one incarnation");
    assert_eq!(source(&mut rig, 3), [LockSource::Disk { downtime_us: 7000 }]);
}

#[test]
fn a_log_halts_when_the_current_leader_finds_it_short_without_a_replica() {
    let mut rig = witnessed();
    rig.send(leader(), 3, Lock { generation: Epoch(1) });
    rig.settle();
    for (epoch, reason) in [(2, None), (3, Some("log_lost"))] {
        let refusal = common::Refusal::new(Code::Corrupt, "short");
        rig.send(leader(), epoch, Refused { request: RequestId::ZERO, refusal });
        assert_eq!(rig.halts.pop().map(|halt| halt.reason), reason);
    }
}

#[test]
fn a_lock_from_an_old_register_is_refused_even_before_the_witness_is_written() {
    let mut rig = witnessed();
    rig.recruit(2, 400);
    rig.push(2, push(400, 400 + JUMP, &[]));
    rig.push(2, push(400 + JUMP, 410 + JUMP, &[(17, 1, 5)]));
    rig.settle();
    rig.crash();
    rig.settle();
    rig.send(leader(), 9, Lock { generation: Epoch(1) });
    rig.recruit(9, 0);
    let codes: Vec<Code> = rig.refusals().iter().map(common::Refusal::code).collect();
    assert_eq!(codes, [Code::RegisterBehind; 2]);
    assert_eq!(rig.server.status().durable, Version(410 + JUMP));
}
