//! Tests of the lookup, expiry and reload of idempotency ids.

use bytes::{BufMut, Bytes, BytesMut};
use common::message::{Announce, FindId, FoundSection, IdFound, Message};
use common::record::{Record, Section};
use common::{Code, IdempotencyId, Mark, Offset, Position, RequestId, StreamId, Version};

use crate::role::Standing;
use crate::testing::rig::{JUMP, Rig, body, client, proxy, push, push_of};

/// Place in the batch, id, sections (stream, ordinal, count).
type Transaction<'a> = (u16, u8, &'a [(u64, u32, u32)]);

fn ids_block(transactions: &[Transaction<'_>]) -> (u64, u32, Bytes) {
    let mut block = BytesMut::new();
    for (index, id, parts) in transactions {
        let mut value = BytesMut::new();
        for (stream, ordinal, count) in *parts {
            value.put_u64_le(*stream);
            value.put_u32_le(*ordinal);
            value.put_u32_le(*count);
        }
        let mut record = BytesMut::new();
        Record::put(vec![*id; 16], value.freeze()).encode(&mut record);
        block.put_slice(&Section::header(*index, 1, record.len()));
        block.put_slice(&record);
    }
    (StreamId::IDS.0, transactions.len() as u32, block.freeze())
}

fn with_ids(seed: u64) -> Rig {
    let mut rig = Rig::serving(seed);
    rig.push(1, push(0, 10, &[(17, 5, 10)]));
    let ids = ids_block(&[(0, 1, &[(17, 0, 2)]), (3, 2, &[(17, 2, 1), (99, 0, 4)])]);
    rig.push(1, push_of(10, 20, vec![ids, (17, 3, body(1, 3, 10))]));
    rig.settle();
    rig
}

fn find(rig: &mut Rig, id: u8, at_least: u64) {
    let (id, at_least) = (IdempotencyId([id; 16]), Version(at_least));
    rig.sent.clear();
    rig.send(client(), 0, FindId { request: RequestId(5), id, at_least });
}

fn found(rig: &mut Rig) -> Vec<IdFound> {
    rig.take_sent(|message| match message {
        Message::IdFound(found) => Some(found),
        _ => None,
    })
}

fn forgotten_through(rig: &mut Rig) -> Version {
    find(rig, 9, 0);
    found(rig)[0].forgotten_through
}

#[test]
fn a_block_of_ids_that_makes_no_sense_proves_no_absence() {
    let mut rig = with_ids(6);
    rig.push(1, push_of(20, 30, vec![(StreamId::IDS.0, 1, body(1, 1, 10))]));
    rig.settle();
    assert_eq!(forgotten_through(&mut rig), Version(30));
    rig.crash();
    rig.settle();
    assert_eq!((forgotten_through(&mut rig), rig.server.status().ids), (Version(30), 2));
}

#[test]
fn an_id_is_found_once_it_is_committed() {
    let mut rig = with_ids(1);
    find(&mut rig, 2, 0);
    assert_eq!(found(&mut rig)[0].found, None, "what is not committed may still be replaced");
    find(&mut rig, 2, 20);
    assert_eq!(found(&mut rig), []);
    rig.send(proxy(), 1, Announce { known_committed: Version(20) });
    let answer = found(&mut rig).remove(0);
    assert_eq!(answer.through, Version(20));
    let transaction = answer.found.unwrap();
    assert_eq!(transaction.position, Position { version: Version(20), index: 3 });
    let sections = [
        FoundSection { stream: StreamId(17), base_offset: Some(Offset(7)) },
        FoundSection { stream: StreamId(99), base_offset: None },
    ];
    assert_eq!(transaction.sections, sections);
    find(&mut rig, 9, 20);
    assert_eq!(found(&mut rig)[0].found, None);
}

#[test]
fn a_request_does_not_wait_for_ever() {
    let mut rig = with_ids(2);
    rig.knobs.pull_wait_ms_max = 100;
    find(&mut rig, 2, 20);
    rig.pass_ms(100);
    assert_eq!(rig.refusals()[0].code(), Code::Recovering);
    assert_eq!(rig.server.status().waits, [] as [String; 0]);
}

#[test]
fn ids_are_read_back_when_the_log_is_opened() {
    for clean in [false, true] {
        let mut rig = with_ids(3);
        if clean {
            rig.run(|server, cx| server.shut_down(cx));
            rig.settle();
            assert_eq!(rig.halts.remove(0).reason, "stopped");
            rig.restart();
        } else {
            rig.crash();
        }
        rig.settle();
        assert_eq!(rig.server.status().ids, 2);
        rig.recruit(2, 20);
        rig.serve(2, 20);
        find(&mut rig, 1, 20);
        assert_eq!(found(&mut rig), [], "what it stands for is read");
        rig.settle();
        assert_eq!(found(&mut rig)[0].found.as_ref().unwrap().position.index, 0);
    }
}

/// Commits of 8 KB that have the ids from 1 on, in sealed segments.
fn with_sparse_ids(count: u8) -> Rig {
    let mut rig = Rig::serving(1);
    rig.knobs.scrub_bytes_per_second = 0;
    for id in 1..=count {
        let blocks = vec![ids_block(&[(0, id, &[(17, 0, 1)])]), (17, 1, body(0, 1, 8000))];
        rig.push(1, push_of(u64::from(id) - 1, id.into(), blocks));
        rig.send(proxy(), 1, Announce { known_committed: Version(id.into()) });
        rig.settle();
    }
    rig.crash();
    rig.settle();
    rig
}

#[test]
fn a_reload_reads_the_ids_and_not_the_records_between_them() {
    for count in [25, 250] {
        let mut rig = with_sparse_ids(count);
        let segment_count = rig.segments().len() as u64;
        opened(&mut rig);
        rig.read_bytes = 0;
        rig.settle();
        assert_eq!(rig.server.status().ids, u64::from(count));
        // The last segment is not sealed. The others each cost an index page, the time index and the copy.
        let bytes_max = rig.knobs.segment_bytes + segment_count * 3 * 4096;
        assert!(rig.read_bytes <= bytes_max, "{} bytes for {count} ids", rig.read_bytes);
    }
}

#[test]
fn ids_whose_copy_is_damaged_are_read_in_place() {
    // The first body, the first length, and the end.
    for at in [Some(20), Some(8), Some(4090), None] {
        let mut rig = with_sparse_ids(100);
        let (file, page) = (rig.segments()[0], rig.knobs.segment_bytes / 4096 - 2);
        assert_eq!(&rig.disk.peek(file, page * 4096, 4096)[4080..4084], b"MRID");
        match at {
            Some(at) => rig.disk.flip(file, page * 4096 + at),
            None => rig.disk.spoil(file, page),
        }
        rig.crash();
        rig.settle();
        assert_eq!(rig.server.status().ids, 100);
    }
}

/// The log is open, and its ids are not read back yet.
fn opened(rig: &mut Rig) {
    rig.crash();
    while rig.server.status().standing == Standing::Opening {
        assert!(rig.disk_step(), "the log does not open");
    }
    assert_eq!(rig.server.status().ids, 0, "the disk has not answered");
}

#[test]
fn requests_wait_until_the_ids_are_read_back() {
    let mut rig = with_ids(7);
    opened(&mut rig);
    find(&mut rig, 1, 0);
    assert_eq!(found(&mut rig), []);
    let waits = rig.server.status().waits;
    assert!(
        waits.iter().any(|what| what.contains("ids from v0 to v20 are read back")),
        "{waits:?}"
    );
    rig.settle();
    assert_eq!((found(&mut rig).len(), rig.server.status().waits), (1, Vec::new()));

    // Nobody hears that an id is absent while that is not known.
    opened(&mut rig);
    find(&mut rig, 1, 0);
    rig.pass_ms(rig.knobs.pull_wait_ms_max + 1);
    assert_eq!(rig.refusals()[0].code(), Code::Recovering);
}

#[test]
fn ids_that_come_meanwhile_count_when_the_older_ones_do() {
    let mut rig = with_ids(8);
    opened(&mut rig);
    // The push may be taken before the disk has answered: what is accepted needs no read.
    rig.run(|server, cx| server.ids.take(cx, Version(30), &ids_block(&[(0, 7, &[])]).2));
    assert_eq!(rig.server.status().ids, 0);
    rig.settle();
    assert_eq!(rig.server.status().ids, 3);
    opened(&mut rig);
    rig.knobs.ids_max = 1;
    rig.run(|server, cx| server.ids.take(cx, Version(30), &ids_block(&[(0, 7, &[])]).2));
    rig.settle();
    assert_eq!((rig.server.status().ids, forgotten_through(&mut rig)), (1, Version(20)));
}

fn wait(rig: &mut Rig, retries: u32) {
    for _ in 0..retries {
        rig.pass_ms(rig.knobs.mend_retry_ms);
        rig.settle();
    }
}

#[test]
fn a_block_of_ids_that_can_not_be_read_is_asked_for_again_and_then_forgotten() {
    let mut rig = with_ids(9);
    // With a footer, so that opening does not look at the bodies.
    rig.crash();
    rig.settle();
    rig.recruit(2, 20);
    rig.serve(2, 20);
    rig.settle();
    let file = rig.segments()[0];
    let bytes = rig.disk.peek(file, 0, rig.knobs.segment_bytes);
    let at = bytes.windows(16).position(|window| window == [1; 16]).unwrap() as u64;
    rig.crash();
    rig.disk.flip(file, at);
    rig.settle();
    assert_eq!(rig.server.status().ids, 2, "the segment's copy has them");
    rig.crash();
    rig.disk.blank(file, rig.knobs.segment_bytes / 4096 - 2);
    rig.settle();
    assert_eq!(rig.server.status().ids, 0);
    assert_eq!(rig.server.status().mends.damaged, 1);
    wait(&mut rig, 3);
    assert_ne!(rig.server.status().waits, [] as [String; 0], "it is tried again");
    rig.disk.flip(file, at);
    wait(&mut rig, 1);
    assert_eq!(rig.server.status().ids, 2, "and was mended");

    rig.crash();
    rig.disk.flip(file, at);
    rig.settle();
    wait(&mut rig, 20);
    assert_eq!((rig.server.status().ids, forgotten_through(&mut rig)), (0, Version(20)));
    assert!(rig.marks.contains(&Mark::IdsForgotten));

    // An application's id may be among them.
    rig.server.set_id_scope(client().peer(), common::IdScope::new(0, true));
    find(&mut rig, 1, 20);
    rig.settle();
    assert_eq!(rig.refusals().pop().map(|refusal| refusal.code()), Some(Code::Corrupt));
}

#[test]
fn a_dropped_tail_takes_its_ids_along() {
    let mut rig = with_ids(4);
    rig.recruit(2, 10);
    rig.serve(2, 10);
    find(&mut rig, 1, 10);
    assert_eq!(found(&mut rig)[0].found, None);
    assert_eq!(rig.server.status().ids, 0);
}

#[test]
fn ids_leave_after_their_life_and_beyond_their_number() {
    let mut rig = with_ids(5);
    rig.knobs.ids_max = 2;
    rig.push(1, push_of(20, 30, vec![ids_block(&[(0, 7, &[])])]));
    rig.settle();
    assert_eq!(rig.server.status().ids, 1, "the oldest version went whole");
    assert_eq!(forgotten_through(&mut rig), Version(20));
    let life = rig.knobs.id_life_versions;
    rig.push(1, push(30, 2 * life, &[(17, 1, 5)]));
    rig.settle();
    rig.send(proxy(), 1, Announce { known_committed: Version(2 * life) });
    rig.settle();
    assert_eq!(rig.server.status().ids, 0);
    let blocks = rig.server.status().blocks;
    assert_eq!(blocks, 3, "the blocks of ids are trimmed, the others stay");
    assert_eq!(forgotten_through(&mut rig), Version(life));
    rig.crash();
    rig.settle();
    assert_eq!(forgotten_through(&mut rig), Version(life), "a new life knows what is trimmed");
}

/// The ids are read back, and their block is not in memory.
fn read_back(seed: u64) -> Rig {
    let mut rig = with_ids(seed);
    rig.crash();
    rig.settle();
    assert_eq!(rig.server.status().ids, 2);
    rig
}

#[test]
fn what_is_dropped_while_it_is_read_was_not_found() {
    let mut rig = read_back(10);
    rig.recruit(2, 20);
    rig.serve(2, 20);
    find(&mut rig, 1, 20);
    assert_eq!(found(&mut rig), []);
    rig.run(|server, _| server.ids.drop_above(Version(10)));
    rig.settle();
    assert_eq!(found(&mut rig)[0].found, None);
}

#[test]
fn what_can_not_be_read_is_left_to_others() {
    let mut rig = read_back(11);
    let file = rig.segments()[0];
    let bytes = rig.disk.peek(file, 0, rig.knobs.segment_bytes);
    let at = bytes.windows(16).position(|window| window == [1; 16]).unwrap() as u64;
    rig.recruit(2, 20);
    rig.serve(2, 20);
    rig.disk.flip(file, at);
    find(&mut rig, 1, 20);
    rig.settle();
    assert_eq!(rig.refusals()[0].code(), Code::Recovering);
    assert_eq!(rig.server.status().mends.damaged, 1);
    find(&mut rig, 9, 20);
    assert_eq!(found(&mut rig)[0].found, None, "an absent one needs no read");
}

#[test]
fn versions_skipped_for_downtime_do_not_age_ids() {
    let mut rig = with_ids(5);
    let (life, mut plan) = (rig.knobs.id_life_versions, rig.plan(2, 20));
    plan.first_version = Version(9 * life);
    let recruit = common::message::Recruit { role: common::Role::LogServer, plan };
    rig.send(crate::testing::rig::leader(), 2, recruit);
    rig.settle();
    rig.push(2, push(20, 9 * life, &[]));
    rig.settle();
    rig.crash();
    rig.settle();
    rig.recruit(3, 9 * life);
    rig.serve(3, 9 * life);
    assert_eq!(rig.server.status().ids, 2);
    rig.push(3, push(9 * life, 10 * life + JUMP, &[]));
    rig.settle();
    rig.send(proxy(), 3, Announce { known_committed: Version(10 * life + JUMP) });
    assert_eq!(rig.server.status().ids, 0);
}

#[test]
fn recoveries_do_not_age_ids() {
    let mut rig = with_ids(5);
    let mut end = 20;
    for epoch in 2..100 {
        rig.recruit(epoch, end);
        rig.serve(epoch, end);
        end += JUMP;
    }
    assert!(end > 2 * rig.knobs.id_life_versions);
    rig.crash();
    rig.settle();
    rig.recruit(100, end);
    rig.serve(100, end);
    assert_eq!(rig.server.status().ids, 2);
}
