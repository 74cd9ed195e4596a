//! Tests of `Trim` and `Describe`.

use common::disk::File;
use common::message::{
    Announce, Describe, Locate, Located, Message, Place, StreamState, Trim, Trimmed,
};
use common::{Code, Endpoint, Note, Offset, Prng, Refusal, RequestId, Role, StreamId, Version};

use crate::testing::rig::{JUMP, Rig, client, endpoint, proxy, push, versions};

fn filled(seed: u64, count: u64, len: usize) -> Rig {
    let mut rig = Rig::serving(seed);
    for at in 1..=count {
        rig.push(1, push(10 * (at - 1), 10 * at, &[(17, 2, len)]));
        rig.settle();
    }
    rig.send(proxy(), 1, Announce { known_committed: Version(10 * count) });
    rig.sent.clear();
    rig
}

fn trim(rig: &mut Rig, stream: u64, through: u64) {
    let (stream, through) = (StreamId(stream), Version(through));
    rig.send(client(), 1, Trim { request: RequestId(3), stream, through });
}

fn trimmed(rig: &mut Rig) -> Vec<Trimmed> {
    rig.take_sent(|message| match message {
        Message::Trimmed(trimmed) => Some(trimmed),
        _ => None,
    })
}

fn described(rig: &mut Rig, stream: u64) -> StreamState {
    described_to(client(), rig, stream)
}

/// Outside an epoch only another log server is told: the log may have been emptied.
fn described_after_restart(rig: &mut Rig, stream: u64) -> StreamState {
    rig.sent.clear();
    let (request, id) = (RequestId(4), StreamId(stream));
    rig.send(client(), 0, Describe { request, streams: vec![id] });
    rig.send(client(), 0, Locate { request, stream: id, place: Place::Offset(Offset(1)) });
    assert_eq!(Vec::from_iter(rig.refusals().iter().map(Refusal::code)), [Code::Recovering; 2]);
    described_to(endpoint(2, Role::LogServer), rig, stream)
}

fn described_to(asker: Endpoint, rig: &mut Rig, stream: u64) -> StreamState {
    let describe = Describe { request: RequestId(4), streams: vec![StreamId(stream)] };
    rig.send(asker, 0, describe);
    match rig.sent.pop() {
        Some((_, _, Message::Described(described))) => described.streams[0],
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_trim_counts_once_it_is_persisted() {
    let mut rig = filled(1, 5, 10);
    trim(&mut rig, 17, 25);
    assert_eq!(trimmed(&mut rig), [], "I13");
    assert_eq!(described(&mut rig, 17).trimmed_through, Version(0));
    rig.settle();
    let request = RequestId(3);
    let answer = Trimmed { request, through: Version(25), first_offset: Offset(4) };
    assert_eq!(trimmed(&mut rig), [answer]);
    rig.pull(&[17], 10, 1000, 0);
    let refusal = rig.refusals().remove(0);
    assert_eq!(
        (refusal.code(), refusal.detail),
        (Code::Trimmed, "s17 is trimmed through v25".into())
    );
    for after in [20, 25] {
        assert_eq!(versions(&rig.pulled(&[17], after)), [30, 40, 50], "who has 20 misses nothing");
    }
    // Less than before, more than is committed, a stream that nobody knows.
    for (stream, through, expected) in [(17, 5, 25), (17, 999, 50), (99, 30, 0)] {
        rig.sent.clear();
        trim(&mut rig, stream, through);
        rig.settle();
        assert_eq!(trimmed(&mut rig)[0].through, Version(expected));
    }
    // A catalog that has lost its beginning would leave every proxy of the next epoch without streams.
    for stream in [StreamId::IDS, StreamId::CATALOG] {
        trim(&mut rig, stream.0, 10);
        assert_eq!(rig.refusals()[0].code(), Code::SystemStream);
    }
    rig.crash();
    rig.settle();
    for (stream, told) in [(17, 50), (99, 0)] {
        assert_eq!(described_after_restart(&mut rig, stream).trimmed_through, Version(told), "I13");
    }
}

#[test]
fn who_has_read_all_that_went_misses_nothing_after_a_restart_either() {
    let mut rig = filled(9, 5, 10);
    trim(&mut rig, 17, 45);
    rig.settle();
    rig.crash();
    rig.settle();
    rig.recruit(2, 50);
    rig.serve(2, 50);
    rig.send(proxy(), 2, Announce { known_committed: Version(50) });
    rig.pull(&[17], 30, 1000, 0);
    assert_eq!(rig.refusals()[0].code(), Code::Trimmed);
    assert_eq!(versions(&rig.pulled(&[17], 40)), [50]);
}

#[test]
fn trims_that_come_together_share_a_write_and_survive() {
    let mut rig = filled(2, 5, 10);
    let before = rig.notes.len();
    for through in [10, 20, 15, 30] {
        trim(&mut rig, 17, through);
    }
    rig.settle();
    let answers: Vec<u64> = trimmed(&mut rig).iter().map(|answer| answer.through.0).collect();
    assert_eq!(answers.len(), 4);
    assert!(answers.iter().zip([10, 20, 15, 30]).all(|(got, asked)| *got >= asked));
    let notes = rig.notes[before..].iter().filter(|note| matches!(note, Note::Trimmed { .. }));
    assert!((1..=3).contains(&notes.count()));
    rig.crash();
    rig.settle();
    let state = described_after_restart(&mut rig, 17);
    assert_eq!((state.trimmed_through, state.first_offset), (Version(30), Offset(6)));
}

#[test]
fn a_stream_whose_blocks_are_all_gone_continues_its_offsets() {
    let mut rig = filled(3, 40, 8000);
    let segments = rig.segments().len();
    trim(&mut rig, 17, 400);
    rig.settle();
    assert!(rig.segments().len() < segments, "segments were recycled");
    assert!(rig.notes.iter().any(|note| matches!(note, Note::Recycled { .. })));
    rig.crash();
    rig.settle();
    rig.recruit(2, 400);
    rig.serve(2, 400);
    let state = described(&mut rig, 17);
    assert_eq!((state.next_offset, state.last_version, state.bytes), (Offset(80), Version(400), 0));
    rig.push(2, push(400, 400 + JUMP, &[(17, 1, 5)]));
    rig.settle();
    assert_eq!(rig.durables()[0].acks[0].base_offsets, [Offset(80)]);
}

#[test]
fn trims_that_never_pause_let_segments_go() {
    let mut rig = filled(8, 40, 8000);
    let has_recycled =
        |rig: &Rig| rig.notes.iter().any(|note| matches!(note, Note::Recycled { .. }));
    for through in 1..40 {
        // There is always one on its way to the disk.
        trim(&mut rig, 17, 10 * through);
        rig.disk_step();
        if has_recycled(&rig) {
            return;
        }
    }
    panic!("{:?} are all still there", rig.segments());
}

#[test]
fn a_description_shows_only_what_is_committed() {
    let mut rig = filled(4, 3, 10);
    rig.push(1, push(30, 40, &[(17, 5, 10)]));
    rig.settle();
    let state = described(&mut rig, 17);
    assert_eq!((state.next_offset, state.last_version), (Offset(6), Version(30)));
    let bytes = state.bytes;
    rig.send(proxy(), 1, Announce { known_committed: Version(40) });
    let state = described(&mut rig, 17);
    assert_eq!((state.next_offset, state.last_version), (Offset(11), Version(40)));
    assert!(state.bytes > bytes);
    assert_eq!(described(&mut rig, 99).next_offset, Offset(0));
}

fn located(rig: &mut Rig, stream: u64, place: Place) -> (u64, u64) {
    rig.send(client(), 0, Locate { request: RequestId(5), stream: StreamId(stream), place });
    match rig.sent.pop() {
        Some((_, _, Message::Located(Located { request, through, next_offset }))) => {
            assert_eq!(request, RequestId(5));
            (through.0, next_offset.0)
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_place_lies_between_the_trim_and_what_is_served() {
    let mut rig = filled(3, 5, 10);
    rig.push(1, push(50, 60, &[(17, 2, 10)]));
    rig.settle();
    assert_eq!(located(&mut rig, 17, Place::Offset(Offset(5))), (20, 4));
    assert_eq!(located(&mut rig, 17, Place::Offset(Offset(999))), (50, 10), "60 is not committed");
    assert_eq!(located(&mut rig, 17, Place::Bytes(0)), (50, 10));
    assert_eq!(located(&mut rig, 99, Place::Bytes(0)), (0, 0));
    trim(&mut rig, 17, 30);
    rig.settle();
    assert_eq!(located(&mut rig, 17, Place::Offset(Offset(1))), (30, 6), "it is gone");
    assert_eq!(located(&mut rig, 17, Place::Bytes(u64::MAX)), (30, 6));
}

#[test]
fn of_the_systems_streams_only_the_ledger_and_the_audit_are_trimmed_by_clients() {
    let mut rig = filled(4, 1, 10);
    for (stream, is_taken) in [(0, false), (1, false), (2, true), (3, true), (15, false)] {
        rig.sent.clear();
        trim(&mut rig, stream, 5);
        rig.settle();
        let codes: Vec<Code> = rig.refusals().iter().map(|refusal| refusal.code()).collect();
        let refused: &[Code] = if is_taken { &[] } else { &[Code::SystemStream] };
        assert_eq!(codes, refused, "s{stream}");
    }
}

#[test]
fn journaled_trims_survive_a_crash_at_any_step_and_the_loss_of_a_slot() {
    const STREAMS: u64 = 1200;
    let mut rig = Rig::serving(1);
    for at in 0..2 * STREAMS / 40 {
        let blocks = Vec::from_iter((0..40).map(|index| (17 + (40 * at + index) % STREAMS, 1, 1)));
        rig.push(1, push(at, at + 1, &blocks));
        rig.settle();
    }
    rig.send(proxy(), 1, Announce { known_committed: Version(60) });
    for stream in 17..17 + STREAMS {
        trim(&mut rig, stream, 30);
        if stream % 8 == 0 {
            rig.settle();
        }
    }
    assert_eq!(trimmed(&mut rig).len() as u64, STREAMS);
    assert_eq!(rig.disk.peek(File::Meta(0), 0, 4096)[8], 6, "the slot's format");
    trim(&mut rig, 500, 60);
    let mut is_acknowledged = false;
    while !is_acknowledged {
        assert!(rig.disk_step());
        is_acknowledged = !trimmed(&mut rig).is_empty();
        for seed in 0..6 {
            let mut disk = rig.disk.clone();
            disk.crash(&mut Prng::new(seed));
            if is_acknowledged {
                disk.flip(File::Meta(seed as u8 % 2), 20_000);
            }
            let mut after = Rig::with(seed, rig.knobs.clone(), disk);
            after.settle();
            assert_eq!(after.halts, []);
            let through = |stream| after.server.log.store().trimmed_through(StreamId(stream)).0;
            assert!((17..17 + STREAMS).all(|stream| stream == 500 || through(stream) == 30));
            assert!(through(500) == 60 || (through(500) == 30 && !is_acknowledged));
        }
    }
}
