//! Tests of pulls and their limits.

use common::message::{Announce, Message, Pull, Pulled, Trim};
use common::{Code, Event, Filter, Mark, RequestId, Role, StreamId, Version};

use crate::role::pull::Pulls;
use crate::testing::rig::{Rig, client, endpoint, proxy, push, versions};

/// Versions 10, 20, .. with one record of stream 17 each, and of 18 in every second one; all committed.
fn filled(seed: u64, count: u64, len: usize) -> Rig {
    let mut rig = Rig::serving(seed);
    for at in 1..=count {
        let blocks = [(17, 1, len), (18, 2, len)];
        let blocks = &blocks[..1 + (at % 2) as usize];
        rig.push(1, push(10 * (at - 1), 10 * at, blocks));
        rig.settle();
    }
    rig.send(proxy(), 1, Announce { known_committed: Version(10 * count) });
    rig.sent.clear();
    rig
}

fn answers(rig: &mut Rig) -> Vec<Pulled> {
    rig.take_sent(|message| match message {
        Message::Pulled(pulled) => Some(pulled),
        _ => None,
    })
}

#[test]
fn streams_are_merged_by_version_and_cut_between_versions() {
    let mut rig = filled(1, 6, 100);
    let all = rig.pulled(&[17, 18], 0);
    assert_eq!((versions(&all), all.through), (vec![10, 20, 30, 40, 50, 60], Version(60)));
    let order: Vec<u64> = all.blocks.iter().map(|block| block.stream.0).collect();
    assert_eq!(order, [17, 18, 17, 17, 18, 17, 17, 18, 17]);
    // One byte: still one whole version.
    rig.pull(&[17, 18], 20, 1, 0);
    let one = answers(&mut rig).remove(0);
    assert_eq!((versions(&one), one.blocks.len(), one.through), (vec![30], 2, Version(30)));
    // Two versions fit, the third does not.
    rig.pull(&[17, 18], 0, 700, 0);
    let two = answers(&mut rig).remove(0);
    assert_eq!((versions(&two), two.through), (vec![10, 20], Version(20)));
    // A stream that nobody knows is empty.
    rig.pull(&[99], 0, 700, 0);
    let none = answers(&mut rig).remove(0);
    assert_eq!((versions(&none), none.through), (vec![], Version(60)));
    assert!(rig.marks.contains(&Mark::PullFromTail) && !rig.marks.contains(&Mark::PullFromDisk));
}

#[test]
fn what_left_the_tail_comes_from_the_disk_and_is_the_same() {
    let mut rig = filled(2, 60, 3000);
    let pulled = rig.pulled(&[17, 18], 0);
    assert!(rig.marks.contains(&Mark::PullFromDisk), "{:?}", rig.server.status());
    assert_eq!(pulled.versions.len(), 60);
    let mut at = 0;
    for block in &pulled.blocks {
        let body = pulled.payload.slice(at, block.bytes as usize).unwrap();
        assert_eq!(crc32c::crc32c(&body), block.checksum);
        at += block.bytes as usize;
    }
    assert_eq!(at, pulled.payload.len());
}

#[test]
fn an_orderly_end_waits_for_no_consumer() {
    let mut rig = filled(21, 60, 3000);
    rig.pull(&[17, 18], 0, 1000, 0);
    rig.run(|server, cx| server.shut_down(cx));
    for _ in 0..100 {
        rig.disk_step();
        // Asks for more as soon as it has an answer, and is never done.
        if !answers(&mut rig).is_empty() {
            rig.pull(&[17, 18], 0, 1000, 0);
        }
        if let Some(halt) = rig.halts.first() {
            return assert_eq!(halt.reason, "stopped");
        }
    }
    panic!("{:?}", rig.server.status());
}

#[test]
fn who_asks_again_has_the_place_of_the_earlier_request() {
    let pull = |request, want| Pull {
        request: RequestId(request),
        streams: vec![StreamId(17)],
        after: Version::ZERO,
        want: Version(want),
        bytes_max: 1000,
        wait_ms: 0,
        filter: Filter::new(),
    };
    let mut pulls = Pulls::default();
    for (from, request, want) in
        [(client(), 1, 0), (client(), 2, 0), (client(), 1, 5), (proxy(), 1, 0)]
    {
        pulls.enqueue(from, pull(request, want));
    }
    let order =
        core::iter::from_fn(|| pulls.dequeue()).map(|(_, pull)| (pull.request.0, pull.want.0));
    // A proxy comes first: commits wait for it.
    assert_eq!(order.collect::<Vec<_>>(), [(1, 0), (1, 5), (2, 0)]);
}

#[test]
fn a_pull_waits_for_its_streams_or_for_its_deadline() {
    let mut rig = filled(3, 2, 10);
    rig.pull(&[18], 20, 1000, 500);
    rig.pull(&[17], 20, 1000, 500);
    assert_eq!((answers(&mut rig), rig.server.status().pulls_waiting), (vec![], 2));
    rig.push(1, push(20, 30, &[(17, 1, 5)]));
    rig.settle();
    rig.send(proxy(), 1, Announce { known_committed: Version(30) });
    let woken = answers(&mut rig);
    assert_eq!((woken.len(), versions(&woken[0])), (1, vec![30]));
    rig.pass_ms(499);
    assert_eq!(answers(&mut rig), []);
    rig.pass_ms(1);
    let mark = answers(&mut rig).remove(0);
    assert_eq!((mark.after, mark.through, mark.blocks.len()), (Version(20), Version(30), 0));
    assert_eq!(rig.server.status().pulls_waiting, 0);
}

#[test]
fn who_waits_hears_of_everything_that_becomes_visible_at_once() {
    let mut rig = filled(6, 2, 10);
    rig.pull(&[17, 18, 19, 20], 20, 1000, 500);
    for (at, stream) in [(30, 19), (40, 17), (50, 99), (60, 19)] {
        rig.push(1, push(at - 10, at, &[(stream, 1, 5)]));
    }
    rig.settle();
    rig.send(proxy(), 1, Announce { known_committed: Version(60) });
    let woken = answers(&mut rig).remove(0);
    assert_eq!((versions(&woken), woken.through), (vec![30, 40, 60], Version(60)));
}

#[test]
fn who_waits_hears_of_what_another_life_has_accepted() {
    let mut rig = filled(7, 2, 10);
    rig.push(1, push(20, 30, &[(18, 1, 5)]));
    rig.settle();
    rig.restart();
    rig.settle();
    rig.pull(&[17, 18], 20, 1000, 500);
    assert_eq!((answers(&mut rig), rig.server.status().pulls_waiting), (vec![], 1));
    rig.recruit(2, 30);
    rig.serve(2, 30);
    rig.settle();
    let woken = answers(&mut rig).remove(0);
    assert_eq!((versions(&woken), woken.through), (vec![30], Version(30)));
}

#[test]
fn who_waits_far_behind_hears_of_news_in_many_streams() {
    let mut rig = filled(8, 1, 10);
    let streams: Vec<u64> = (100..120).collect();
    rig.knobs.pull_wait_ms_max = 10_000;
    rig.pull(&streams, 10, 1 << 20, 10_000);
    // Later segments are indexed on disk, more of them than one lookup searches.
    let mut at = 10;
    let is_on_disk = |mark: &&Mark| **mark == Mark::SegmentFiled;
    while rig.marks.iter().filter(is_on_disk).count() < 6 {
        rig.push(1, push(at, at + 10, &[(99, 1, 30_000)]));
        at += 10;
        rig.settle();
        rig.send(proxy(), 1, Announce { known_committed: Version(at) });
    }
    assert_eq!((answers(&mut rig), rig.server.status().pulls_waiting), (vec![], 1));
    let blocks: Vec<_> = streams.iter().map(|stream| (*stream, 1, 10)).collect();
    rig.push(1, push(at, at + 10, &blocks));
    rig.settle();
    rig.send(proxy(), 1, Announce { known_committed: Version(at + 10) });
    let mut found = answers(&mut rig).remove(0);
    while found.versions.is_empty() {
        assert!(found.through < Version(at + 10), "{:?} passes what is there", found.through);
        found = rig.pulled(&streams, found.through.0);
    }
    assert_eq!((versions(&found), found.blocks.len()), (vec![at + 10], streams.len()));
}

#[test]
fn a_pull_from_the_future_is_answered_with_its_own_version() {
    let mut rig = filled(4, 2, 10);
    rig.pull(&[17], 1000, 1000, 0);
    assert_eq!(answers(&mut rig)[0].through, Version(1000));
}

#[test]
fn limits_are_refusals_with_names() {
    let mut rig = filled(5, 1, 10);
    rig.knobs.pull_streams_max = 2;
    rig.knobs.pulls_waiting_max = 2;
    rig.pull(&[17, 18, 19], 0, 1000, 0);
    assert_eq!(rig.refusals()[0].code(), Code::LimitExceeded);
    rig.pull(&[18, 17], 0, 1000, 0);
    assert_eq!(rig.refusals()[0].code(), Code::Malformed);
    rig.pull(&[17], 10, 1000, 100);
    rig.pull(&[18], 10, 1000, 100);
    rig.pull(&[19], 10, 1000, 100);
    let refusal = rig.refusals().remove(0);
    assert_eq!(refusal.code(), Code::Overloaded);
    assert!(refusal.retry_after_ms > 0);
    rig.pull(&[17], 0, 1000, 100);
    assert_eq!(rig.refusals(), [], "this pull need not wait");
    rig.event(Event::PeerDown(client().peer()));
    assert_eq!(rig.server.status().pulls_waiting, 0, "nobody waits for these");
}

#[test]
fn a_pull_that_wants_a_version_gets_a_mark_and_takes_the_place_of_one_that_waits() {
    let mut rig = filled(5, 1, 10);
    let pull = |request, want| Pull {
        request: RequestId(request),
        streams: vec![StreamId(99)],
        after: Version(1),
        bytes_max: 10,
        wait_ms: 1000,
        want: Version(want),
        filter: Filter::new(),
    };
    rig.send(client(), 0, pull(3, 0));
    rig.send(client(), 0, pull(3, 11));
    assert_eq!(rig.server.status().pulls_waiting, 1, "the second one instead of the first");
    assert!(answers(&mut rig).is_empty(), "11 is not known yet");
    rig.send(client(), 0, pull(3, 9));
    let found = answers(&mut rig);
    assert_eq!(found.len(), 1);
    assert_eq!(found[0].request, RequestId(3));
    assert!(found[0].through >= Version(9) && found[0].blocks.is_empty());
    assert_eq!(rig.server.status().pulls_waiting, 0, "it was asked once");
    rig.send(client(), 0, pull(4, 0));
    assert_eq!(rig.server.status().pulls_waiting, 1);
    rig.send(client(), 0, Pull { bytes_max: 0, ..pull(4, 0) });
    assert_eq!((answers(&mut rig), rig.server.status().pulls_waiting), (vec![], 0), "withdrawn");
}

#[test]
fn two_consumers_of_one_client_at_the_same_place_are_both_answered() {
    let mut rig = filled(23, 1, 10);
    rig.pull(&[17], 10, 10, 1000);
    rig.pull(&[17], 10, 10, 1000);
    rig.push(1, push(10, 20, &[(17, 1, 5)]));
    rig.settle();
    rig.send(proxy(), 1, Announce { known_committed: Version(20) });
    assert_eq!(answers(&mut rig).len(), 2);
}

#[test]
fn a_long_wait_is_cut_to_the_limit() {
    let mut rig = filled(6, 1, 10);
    rig.knobs.pull_wait_ms_max = 50;
    let pull = Pull {
        request: RequestId(7),
        streams: vec![StreamId(17)],
        after: Version(10),
        bytes_max: 10,
        wait_ms: u32::MAX,
        want: Version::ZERO,
        filter: Filter::new(),
    };
    rig.send(client(), 0, pull);
    rig.pass_ms(50);
    assert_eq!(answers(&mut rig)[0].request, RequestId(7));
}

#[test]
fn many_pulls_read_in_turn() {
    let mut rig = filled(7, 60, 3000);
    for _ in 0..50 {
        rig.pull(&[17], 0, 1, 0);
    }
    assert!(rig.server.status().pulls_reading > 40);
    rig.settle();
    assert_eq!((answers(&mut rig).len(), rig.server.status().pulls_reading), (50, 0));
}

/// Pulls stream 17 step by step, each answer as far as `between` lets the disk come before the next pull.
fn step_by_step(rig: &mut Rig, between: impl Fn(&mut Rig)) -> Vec<Pulled> {
    // Sealing must be over, because a response ends with a segment that is indexed on disk.
    rig.settle();
    let (mut after, mut all) = (0, Vec::new());
    while after < 600 {
        rig.pull(&[17], after, 20_000, 100);
        between(rig);
        let mut answered = answers(rig);
        while answered.is_empty() {
            assert!(rig.disk_step(), "the pull after {after} waits for nothing");
            rig.server.check();
            answered = answers(rig);
        }
        let pulled = answered.remove(0);
        assert_eq!((pulled.after, answered.len()), (Version(after), 0));
        after = pulled.through.0;
        all.push(pulled);
    }
    all
}

#[test]
fn what_is_read_ahead_is_what_would_have_been_read() {
    let mut plain = filled(8, 60, 3000);
    plain.knobs.read_ahead_bytes_max = 0;
    let expected = step_by_step(&mut plain, |_| {});
    assert!(!plain.marks.contains(&Mark::PullReadAhead));
    // Everything is there when it is asked for.
    let mut ahead = filled(8, 60, 3000);
    let found = step_by_step(&mut ahead, |rig| rig.settle());
    assert!(ahead.marks.contains(&Mark::PullReadAhead), "{:?}", ahead.server.status());
    assert_eq!(found, expected);
    // Or is still being read: the pull takes the read over.
    let mut early = filled(8, 60, 3000);
    let found = step_by_step(&mut early, |_| {});
    assert_eq!(found, expected);
    early.settle();
    assert_eq!(early.server.status().pulls_reading, 0);
}

/// A pull from the start that waits a little, so that its next answers are read ahead.
fn wide(request: u64, streams: Vec<StreamId>) -> Pull {
    Pull {
        request: RequestId(request),
        streams,
        after: Version::ZERO,
        bytes_max: 20_000,
        wait_ms: 100,
        want: Version::ZERO,
        filter: Filter::new(),
    }
}

#[test]
fn what_is_kept_is_bounded_and_goes_with_its_consumer() {
    let mut rig = filled(9, 60, 3000);
    rig.knobs.read_ahead_bytes_max = 50_000;
    for request in 0..5 {
        let mut from = client();
        from.node.0 += request;
        let streams = vec![StreamId(17)];
        rig.send(from, 0, wide(request, streams));
    }
    rig.settle();
    assert_eq!(answers(&mut rig).len(), 5);
    let kept = rig.server.status().read_ahead_bytes;
    assert!(
        (30_000..=50_000).contains(&kept),
        "some 18,000 bytes, and as much of others between them: {kept}"
    );
    // Whoever comes later finds no room, until nobody has asked for what is kept for a while.
    let (first, late) = (kept, endpoint(77, Role::Client));
    let streams = vec![StreamId(18)];
    let pull = wide(7, streams);
    rig.send(late, 0, pull.clone());
    rig.settle();
    assert_eq!(rig.server.status().read_ahead_bytes, first);
    rig.pass_ms(1001);
    rig.send(late, 0, pull);
    rig.settle();
    assert_ne!(rig.server.status().read_ahead_bytes, first, "the late one's instead");
    rig.event(Event::PeerDown(client().peer()));
    assert!(rig.server.status().read_ahead_bytes > 0);
    rig.event(Event::PeerDown(late.peer()));
    assert_eq!(rig.server.status().read_ahead_bytes, 0);
    // A read that is under way when its consumer goes is not kept either.
    rig.pull(&[17], 0, 20_000, 100);
    while answers(&mut rig).is_empty() {
        assert!(rig.disk_step());
    }
    rig.event(Event::PeerDown(client().peer()));
    rig.settle();
    assert_eq!(rig.server.status().read_ahead_bytes, 0);
    assert_eq!(rig.server.status().pulls_reading, 0);
}

#[test]
fn two_answers_are_ahead_of_a_consumer_whatever_room_there_is() {
    for is_busy in [false, true] {
        let mut rig = filled(21, 60, 3000);
        rig.knobs.read_ahead_bytes_max = 1 << 20;
        rig.knobs.pull_bytes_max = 20_000;
        if is_busy {
            rig.knobs.pull_disk_bytes_per_second = 1 << 30;
            rig.push(1, push(600, 610, &[(18, 1, 10)]));
            rig.settle();
        }
        rig.pull(&[17], 0, 20_000, 100);
        rig.settle();
        let kept = rig.server.status().read_ahead_bytes;
        // Of some 18,000 bytes each, and what lies between its blocks is read, too.
        assert!((60_000..=80_000).contains(&kept), "{kept}");
    }
}

#[test]
fn what_was_trimmed_meanwhile_is_refused_though_it_was_read_ahead() {
    let mut rig = filled(10, 60, 3000);
    rig.pull(&[17], 0, 20_000, 100);
    rig.settle();
    let through = answers(&mut rig).remove(0).through;
    assert!(rig.server.status().read_ahead_bytes > 0);
    let trim = Trim { request: RequestId(3), stream: StreamId(17), through: through.plus(100) };
    rig.send(client(), 1, trim);
    rig.settle();
    rig.sent.clear();
    rig.pull(&[17], through.0, 20_000, 100);
    assert_eq!(rig.refusals()[0].code(), Code::Trimmed);
}

#[test]
fn who_is_behind_waits_for_a_turn_while_others_commit() {
    let mut rig = filled(8, 60, 3000);
    rig.knobs.pull_disk_bytes_per_second = 1 << 20;
    rig.push(1, push(600, 610, &[(18, 1, 10)]));
    rig.settle();
    // Pulls from the tail are not throttled. A lagging consumer gets one response now.
    rig.pull(&[17], 0, 20_000, 0);
    rig.settle();
    let first = answers(&mut rig).remove(0);
    let through = first.through.0;
    rig.pull(&[17], through, 20_000, 0);
    rig.settle();
    assert_eq!(answers(&mut rig).len(), 0, "not yet");
    assert!(rig.marks.contains(&Mark::PullPaced));
    rig.pull(&[17], 590, 20_000, 0);
    assert_eq!(answers(&mut rig).len(), 1, "the newest is in the tail");
    rig.pass_ms(1 + 1000 * first.payload.len() as u64 / (1 << 20));
    rig.settle();
    assert_eq!(answers(&mut rig)[0].after, first.through);
    assert_eq!(rig.server.status().pulls_reading, 0);
}

fn bytes(pulled: &Pulled) -> Vec<u8> {
    pulled.payload.slice(0, pulled.payload.len()).unwrap().to_vec()
}

/// As `filled`, while others commit; what is read for a pull has room for twelve versions, an answer for
/// three.
fn busy(seed: u64) -> Rig {
    let mut rig = filled(seed, 60, 3000);
    rig.knobs.pull_disk_bytes_per_second = 1 << 30;
    rig.knobs.pull_bytes_max = 42_000;
    rig.push(1, push(600, 610, &[(18, 1, 10)]));
    rig.settle();
    rig
}

#[test]
fn while_others_commit_an_answer_is_a_part_of_what_was_read() {
    let mut rig = busy(18);
    let (mut after, mut payload, mut sizes) = (0, Vec::new(), Vec::new());
    while after < 300 {
        rig.pull(&[17], after, 40_000, 100);
        rig.settle();
        rig.pass_ms(1);
        rig.settle();
        let pulled = answers(&mut rig).remove(0);
        assert_eq!(pulled.after, Version(after));
        after = pulled.through.0;
        sizes.push(versions(&pulled).len());
        payload.extend(bytes(&pulled));
    }
    assert!(rig.marks.contains(&Mark::PullSplit));
    assert_eq!(sizes.iter().max(), Some(&3), "{sizes:?}");
    let whole = filled(18, 60, 3000).pulled(&[17], 0);
    assert_eq!(bytes(&whole)[..payload.len()], payload);
}

#[test]
fn while_others_commit_few_places_are_read_for_an_answer() {
    let mut rig = Rig::serving(22);
    rig.knobs.pull_disk_bytes_per_second = 1 << 30;
    for at in 1..=40 {
        rig.push(1, push(10 * (at - 1), 10 * at, &[(17, 1, 100), (18, 1, 22_000)]));
        rig.settle();
    }
    rig.send(proxy(), 1, Announce { known_committed: Version(400) });
    rig.sent.clear();
    rig.pull(&[17], 0, 40_000, 100);
    rig.settle();
    assert!(rig.marks.contains(&Mark::PullFromDisk));
    assert_eq!(versions(&answers(&mut rig)[0]).len(), 8, "each lies apart");
    // Nobody commits any more.
    rig.pass_ms(100);
    rig.pull(&[17], 0, 40_000, 0);
    rig.settle();
    assert!(versions(&answers(&mut rig)[0]).len() > 8, "as many as a segment has");
}

#[test]
fn who_is_behind_waits_for_a_write_to_end_but_not_for_long() {
    for is_flushed in [true, false] {
        let mut rig = busy(19);
        rig.pull(&[17], 0, 40_000, 0);
        rig.settle();
        let after = answers(&mut rig).remove(0).through.0;
        rig.pass_ms(1);
        rig.push(1, push(610, 620, &[(18, 1, 10)]));
        rig.pull(&[17], after, 40_000, 0);
        assert_eq!(rig.server.pulls.queue_len(), 1, "its time has come, but a write is on its way");
        if is_flushed {
            rig.settle();
            rig.pass_ms(0);
        } else {
            rig.pass_ms(3);
            assert_eq!(rig.server.pulls.queue_len(), 1);
            rig.pass_ms(2);
        }
        assert_eq!(rig.server.pulls.queue_len(), 0);
        rig.settle();
        assert_eq!(answers(&mut rig)[0].after, Version(after));
    }
}

#[test]
fn who_found_no_place_to_read_gets_one_though_the_others_have_used_up_the_rate() {
    let mut rig = busy(20);
    rig.knobs.pull_disk_bytes_per_second = 1 << 20;
    for _ in 0..50 {
        rig.pull(&[17], 0, 1, 0);
    }
    rig.settle();
    for _ in 0..50 {
        rig.pass_ms(3);
        rig.settle();
    }
    assert_eq!((answers(&mut rig).len(), rig.server.status().pulls_reading), (50, 0));
}

#[test]
fn consumers_are_found_again_after_each_answer() {
    let mut rig = filled(17, 2, 10);
    // More than may rest, and some that begin with the same stream.
    let asked: [&[u64]; 5] = [&[17], &[17, 18], &[18, 19], &[19], &[20]];
    for after in [20, 30, 40, 50] {
        for streams in asked {
            rig.pull(streams, after, 1000, 500);
        }
        rig.push(1, push(after, after + 10, &[(17, 1, 5), (18, 1, 5), (19, 1, 5), (20, 1, 5)]));
        rig.settle();
        rig.send(proxy(), 1, Announce { known_committed: Version(after + 10) });
        let woken = answers(&mut rig);
        assert_eq!(woken.len(), asked.len(), "after {after}");
        assert!(woken.iter().all(|pulled| versions(pulled) == [after + 10]), "{woken:?}");
        rig.server.check_all();
    }
    rig.event(Event::PeerDown(client().peer()));
    rig.server.check_all();
}

#[test]
fn clients_take_turns_once_a_turn_has_sent_its_share_from_the_tail() {
    let mut rig = filled(1, 1, 2000);
    rig.knobs.pull_bytes_max = 2000;
    let mut step = |event| {
        rig.run(|server, cx| server.step(cx, event));
        Vec::from_iter(answers(&mut rig).iter().map(|pulled| pulled.request.0))
    };
    let pull = |node, request, bytes_max| {
        let (request, streams) = (RequestId(request), vec![StreamId(17)]);
        let (after, want, filter) = (Version::ZERO, Version::ZERO, Filter::new());
        let message = Pull { request, streams, after, bytes_max, wait_ms: 0, want, filter }.into();
        Event::Message { from: endpoint(node, Role::Client), epoch: common::Epoch::ZERO, message }
    };
    assert_eq!(step(pull(100, 1, 1)), [1]);
    // The second is retransmitted, and the third is cancelled.
    for (request, bytes_max) in [(2, 1), (3, 1), (4, 1), (2, 1), (3, 0)] {
        assert!(step(pull(100, request, bytes_max)).is_empty());
    }
    assert!(step(pull(101, 5, 1)).is_empty());
    assert!(step(pull(102, 6, 1)).is_empty());
    step(Event::PeerDown(endpoint(102, Role::Client).peer()));
    // A pause follows each turn that leaves a pull.
    for turn in [&[2][..], &[], &[5], &[], &[4], &[]] {
        assert_eq!(step(Event::Timer(crate::timer::LogTimer::Deferred.key())), turn);
    }
}
