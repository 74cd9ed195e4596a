//! Tests of catch-up: which versions an absent log server drops and copies, and how it returns.

use common::message::{
    CatchUp, CaughtUp, Confirmed, Copied, CopiedTrim, Copy, EpochPlan, FetchBlock, Lock, LogState,
    Message, PulledBlock, PulledVersion, Recruit, Recruited, Serve, SizedCopy,
};
use common::{
    Code, Endpoint, Epoch, Mark, NodeId, Offset, Payload, Role, StreamId, Time, Version, WallTime,
};

use crate::testing::rig::{NODE, Rig, body, endpoint, leader, push, versions};

const WHOLE: u64 = 2;

pub(super) fn whole() -> Endpoint {
    endpoint(WHOLE, Role::LogServer)
}

/// The other log server's request for its whole share.
fn copy_through(version: u64) -> Copy {
    Copy {
        round: 1,
        node: NodeId(WHOLE),
        whole: vec![NODE],
        others: vec![NodeId(WHOLE)],
        replication: 2,
        seats: common::membership::SlotMap::new(),
        wants_all_trims: false,
        after: Version::ZERO,
        through: Version(version),
    }
}

/// An epoch on the other log server, with this one absent or returning.
fn plan(rig: &Rig, epoch: u64, recovery_version: u64, is_returning: bool) -> EpochPlan {
    let mut plan = rig.plan(epoch, recovery_version);
    plan.replication = 2;
    if is_returning {
        plan.log_servers = vec![rig.me, whole()];
        plan.returning = vec![NODE];
    } else {
        plan.log_servers = vec![whole()];
        plan.absent = vec![NODE];
    }
    plan
}

/// Epoch 1 was written to both; 3 is live without this one and began at `absent_from`.
pub(super) fn catch_up(rig: &mut Rig, epoch: u64, absent_from: u64) {
    let message = CatchUp {
        plan: plan(rig, epoch, absent_from, false),
        present_in: Epoch(1),
        absent_since: Epoch(3),
        absent_from: Version(absent_from),
    };
    rig.send(leader(), epoch, message);
    rig.settle();
}

/// Epoch 3 is caught up with: 40 is copied, and nothing else is up to `through`.
fn catch_up_with_40(rig: &mut Rig, through: u64) {
    catch_up(rig, 3, 20);
    let copy = asked(rig).remove(0);
    rig.send(whole(), 3, copied(&copy, through, &[(40, 2)]));
    rig.settle();
}

/// Epoch 5's source ends at 45, as the suffix check finds.
fn catch_up_without_55(rig: &mut Rig) {
    catch_up(rig, 5, 20);
    let copy = asked(rig).pop().expect("the dry run begins");
    rig.send(whole(), 5, copied(&copy, 45, &[]));
    catch_up(rig, 5, 20);
}

pub(super) fn asked(rig: &mut Rig) -> Vec<Copy> {
    rig.take_sent(|message| match message {
        Message::PagedCopy(paged) => Some(paged.sized.copy),
        _ => None,
    })
}

fn caught_up(rig: &mut Rig) -> Vec<CaughtUp> {
    rig.take_sent(|message| match message {
        Message::CaughtUp(caught_up) => Some(caught_up),
        _ => None,
    })
}

/// An answer with a block of one record of s17 in each version.
pub(super) fn copied(copy: &Copy, through: u64, blocks: &[(u64, u64)]) -> Copied {
    copied_of(20, copy, through, blocks)
}

fn copied_of(record_bytes: usize, copy: &Copy, through: u64, blocks: &[(u64, u64)]) -> Copied {
    let mut answer = Copied {
        round: copy.round,
        after: copy.after,
        through: Version(through),
        is_all: true,
        is_damaged: false,
        trims: vec![],
        versions: vec![],
        blocks: vec![],
        payload: Payload::new(),
    };
    for (version, base) in blocks {
        let body = body(*version as u8, 1, record_bytes);
        answer.versions.push(PulledVersion {
            version: Version(*version),
            commit_time: WallTime(1),
            block_count: 1,
        });
        answer.blocks.push(PulledBlock {
            stream: StreamId(17),
            base_offset: Offset(*base),
            record_count: 1,
            bytes: body.len() as u32,
            checksum: crc32c::crc32c(&body),
        });
        answer.payload.push(body);
    }
    answer
}

/// A server that took 10, 20 and 30 of epoch 1, and was locked by an epoch that came to nothing.
fn absent(seed: u64) -> Rig {
    let mut rig = Rig::serving(seed);
    rig.push(1, push(0, 10, &[(17, 1, 5)]));
    rig.push(1, push(10, 20, &[(17, 1, 5)]));
    rig.push(1, push(20, 30, &[(17, 1, 5)]));
    rig.settle();
    rig.send(leader(), 2, Lock { generation: Epoch(1) });
    rig.settle();
    rig.sent.clear();
    rig
}

#[test]
fn what_was_never_committed_is_cut_off_and_what_was_missed_is_copied() {
    let mut rig = absent(1);
    catch_up(&mut rig, 3, 20);
    assert!(rig.marks.contains(&Mark::CatchUpCut), "30 was not committed");
    let copies = asked(&mut rig);
    assert_eq!((copies[0].after, copies[0].through), (Version(20), Version::ZERO));
    assert_eq!((&copies[0].whole[..], &copies[0].others[..]), (&[NodeId(WHOLE)][..], &[NODE][..]));
    // From somebody else, or of another round: not taken.
    let answer = copied(&copies[0], 60, &[(40, 2), (50, 3)]);
    rig.send(endpoint(5, Role::LogServer), 3, answer.clone());
    rig.send(whole(), 3, Copied { round: 99, ..answer.clone() });
    rig.settle();
    assert_eq!(rig.server.status().last, Version(20));
    rig.send(whole(), 3, answer);
    rig.settle();
    let status = rig.server.status();
    assert_eq!((status.last, status.known_committed), (Version(50), Version(50)));
    assert_eq!(versions(&rig.pulled(&[17], 0)), [10, 20, 40, 50]);
    catch_up(&mut rig, 3, 20);
    assert_eq!(caught_up(&mut rig), [CaughtUp { through: Version(50), is_near: true }]);
}

/// Two sources share the copying in epoch 3, one has it alone in 4: what it said in 3 is a part only.
#[test]
fn an_answer_to_an_earlier_follower_is_not_taken_for_the_same_round_of_the_next() {
    let mut rig = absent(1);
    let third = endpoint(WHOLE + 1, Role::LogServer);
    let with_two = |rig: &Rig, epoch: u64| {
        let mut plan = plan(rig, epoch, 20, false);
        plan.replication = 3;
        plan.log_servers = vec![whole(), third];
        plan
    };
    let ask = |rig: &mut Rig, plan: EpochPlan, epoch: u64| {
        let (present_in, absent_since) = (Epoch(1), Epoch(3));
        let absent_from = Version(20);
        rig.send(leader(), epoch, CatchUp { plan, present_in, absent_since, absent_from });
        rig.settle();
    };
    let plan_of_3 = with_two(&rig, 3);
    ask(&mut rig, plan_of_3, 3);
    let first = asked(&mut rig).remove(0);
    let part = copied(&first, 60, &[(50, 3)]);

    let mut plan_of_4 = with_two(&rig, 4);
    plan_of_4.log_servers = vec![whole()];
    plan_of_4.absent.push(third.node);
    ask(&mut rig, plan_of_4, 4);
    let second = asked(&mut rig).remove(0);
    assert_eq!((second.after, &second.whole[..]), (first.after, &[NodeId(WHOLE)][..]));
    assert_ne!(second.round, first.round, "rounds have numbers of their own");
    rig.send(whole(), 3, part.clone());
    rig.send(whole(), 4, part);
    rig.settle();
    assert_eq!(rig.server.status().last, Version(20), "a part is not everything");
    rig.send(whole(), 4, copied(&second, 60, &[(40, 2), (50, 3)]));
    rig.settle();
    assert_eq!(versions(&rig.pulled(&[17], 0)), [10, 20, 40, 50]);
}

#[test]
fn copies_survive_a_crash_and_are_gone_on_with_in_a_later_epoch() {
    for seed in 0..10 {
        let mut rig = absent(seed);
        catch_up(&mut rig, 3, 20);
        let copy = asked(&mut rig).remove(0);
        rig.send(whole(), 3, copied(&copy, 60, &[(40, 2), (50, 3)]));
        rig.settle();
        let copy = {
            rig.pass_ms(1000);
            asked(&mut rig).pop().expect("news is asked for")
        };
        assert_eq!(copy.after, Version(60));
        rig.send(whole(), 3, copied(&copy, 80, &[(70, 4)]));
        rig.settle();
        rig.crash();
        rig.restart();
        rig.settle();
        // Epoch 4 is live; the generation without this server still began at 20.
        catch_up(&mut rig, 4, 20);
        let after = asked(&mut rig)[0].after;
        assert!(after >= Version(50) && after <= Version(70), "seed {seed}: {after}");
        assert_eq!(rig.halts, []);
    }
}

#[test]
fn one_that_returns_copies_up_to_the_recovery_version_and_only_then_answers() {
    let mut rig = absent(3);
    catch_up_with_40(&mut rig, 45);
    let returning = plan(&rig, 4, 60, true);
    let recruit = Recruit { role: Role::LogServer, plan: returning.clone() };
    rig.send(leader(), 4, recruit);
    rig.settle();
    let copy = asked(&mut rig).pop().expect("the rest is asked for");
    assert_eq!((copy.after, copy.through), (Version(40), Version(60)));
    assert!(rig.take_sent(recruited).is_empty(), "it is not whole");
    rig.send(whole(), 4, copied(&copy, 60, &[(55, 3)]));
    rig.settle();
    assert_eq!(rig.take_sent(recruited).len(), 1);
    assert_eq!(rig.server.status().known_committed, Version(40), "the epoch may come to nothing");
    rig.send(leader(), 4, Serve { plan: returning });
    rig.push(4, push(60, 100, &[(17, 1, 5)]));
    rig.settle();
    assert_eq!(rig.server.status().durable, Version(100));
    assert_eq!(versions(&rig.pulled(&[17], 0)), [10, 20, 40, 55]);
}

/// Between its last answer and its lock a source may have taken one more trim.
#[test]
fn one_that_has_everything_still_asks_a_locked_source_before_it_returns() {
    let mut rig = absent(8);
    catch_up_with_40(&mut rig, 40);
    let returning = plan(&rig, 4, 40, true);
    rig.send(leader(), 4, Recruit { role: Role::LogServer, plan: returning });
    rig.settle();
    let has_answered = rig.sent.iter().any(|(_, _, sent)| matches!(sent, Message::Recruited(_)));
    assert!(!has_answered, "the source may have trimmed since");
    let copy = asked(&mut rig).pop().expect("trims are asked for");
    assert!(copy.wants_all_trims && copy.after == Version(40), "{copy:?}");
    let trim = CopiedTrim { stream: StreamId(17), through: Version(40), first_offset: Offset(3) };
    rig.send(whole(), 4, Copied { trims: vec![trim], ..copied(&copy, 40, &[]) });
    rig.settle();
    assert_eq!(rig.take_sent(recruited).len(), 1);
    let stands = rig.server.log.index().stream(StreamId(17)).expect("it holds s17");
    assert_eq!(stands.trimmed_through(), Version(40), "adopted before it answered");
}

/// The disk may be busy when a newer epoch locks a server that returns to an older one.
#[test]
fn a_return_to_an_epoch_that_is_over_goes_no_further() {
    let mut rig = absent(9);
    catch_up_with_40(&mut rig, 40);
    let returning = plan(&rig, 4, 60, true);
    rig.send(leader(), 4, Recruit { role: Role::LogServer, plan: returning });
    rig.settle();
    let copy = asked(&mut rig).pop().expect("the rest is asked for");
    rig.send(whole(), 4, copied(&copy, 60, &[(55, 3)]));
    let overtaking = CatchUp {
        plan: plan(&rig, 5, 20, false),
        present_in: Epoch(1),
        absent_since: Epoch(3),
        absent_from: Version(20),
    };
    // 55 is on its way to the disk.
    rig.send(leader(), 5, overtaking);
    rig.settle();
    assert!(rig.take_sent(recruited).is_empty(), "I8: epoch 5 has locked it");
    catch_up_without_55(&mut rig);
    assert_eq!(rig.server.status().last, Version(40), "55 is nobody's");
}

#[test]
fn a_recruitment_that_still_waits_for_the_disk_is_superseded() {
    let mut rig = absent(10);
    let mut overtaken = plan(&rig, 4, 30, true);
    overtaken.returning.clear();
    rig.send(leader(), 4, Recruit { role: Role::LogServer, plan: overtaken });
    let overtaking = CatchUp {
        plan: plan(&rig, 5, 20, false),
        present_in: Epoch(1),
        absent_since: Epoch(5),
        absent_from: Version(20),
    };
    rig.send(leader(), 5, overtaking.clone());
    rig.settle();
    // The leader asks again.
    rig.send(leader(), 5, overtaking);
    rig.settle();
    let copy = asked(&mut rig).pop().expect("it catches up");
    assert_eq!(copy.after, Version(20), "30 was never committed");
    assert_eq!(rig.halts, []);
}

fn recruited(message: Message) -> Option<Recruited> {
    match message {
        Message::Recruited(recruited) => Some(recruited),
        _ => None,
    }
}

#[test]
fn what_was_copied_for_an_epoch_that_came_to_nothing_is_cut_off() {
    let mut rig = absent(4);
    catch_up_with_40(&mut rig, 45);
    let plan = plan(&rig, 4, 60, true);
    rig.send(leader(), 4, Recruit { role: Role::LogServer, plan });
    rig.settle();
    let copy = asked(&mut rig).pop().expect("the rest is asked for");
    rig.send(whole(), 4, copied(&copy, 60, &[(55, 3)]));
    rig.settle();
    rig.sent.clear();
    // The next leader has chosen a lower recovery version: 55 is nobody's.
    catch_up_without_55(&mut rig);
    assert_eq!(asked(&mut rig)[0].after, Version(40));
    assert_eq!(rig.server.status().last, Version(40));
}

#[test]
fn a_copy_for_an_abandoned_epoch_stays_until_its_source_can_read_it_again() {
    let mut rig = absent(4);
    let returning = plan(&rig, 2, 60, true);
    rig.send(leader(), 2, Recruit { role: Role::LogServer, plan: returning });
    rig.settle();
    let copy = asked(&mut rig).pop().expect("the rest is asked for");
    rig.send(whole(), 2, copied(&copy, 60, &[(55, 3)]));
    rig.settle();
    rig.sent.clear();
    // Epoch 3 commits 55 without this server.
    catch_up(&mut rig, 3, 60);
    let copy = asked(&mut rig).pop().expect("the dry run begins");
    rig.send(whole(), 3, damaged(&copy));
    catch_up(&mut rig, 3, 60);
    assert!(!rig.marks.contains(&Mark::CatchUpCut));

    rig.send(whole(), 3, FetchBlock { number: 1, stream: StreamId(17), version: Version(55) });
    rig.settle();
    let bodies = rig.take_sent(|message| match message {
        Message::FetchedBlock(fetched) => Some(fetched.payload.contiguous()),
        _ => None,
    });
    assert_eq!(bodies, [body(55, 1, 20)], "the source repairs its block from here");

    rig.pass_ms(rig.knobs.copy_ms);
    let copy = asked(&mut rig).pop().expect("the dry run continues");
    rig.send(whole(), 3, copied(&copy, 60, &[(55, 3)]));
    catch_up(&mut rig, 3, 60);
    assert!(rig.marks.contains(&Mark::CatchUpCut));
    assert_eq!(asked(&mut rig)[0].after, Version(30));
}

#[test]
fn a_source_that_stays_damaged_is_asked_again_only_after_a_pause() {
    let mut rig = absent(4);
    catch_up(&mut rig, 3, 20);
    for _ in 0..2 {
        let copy = asked(&mut rig).pop().expect("a round begins at once");
        rig.send(whole(), 3, damaged(&copy));
        rig.settle();
    }
    rig.pass_ms(rig.knobs.copy_ms);
    assert_eq!(asked(&mut rig), []);
    rig.pass_ms(10 * rig.knobs.copy_ms);
    assert_eq!(asked(&mut rig).len(), 1);
}

fn damaged(copy: &Copy) -> Copied {
    Copied { is_all: false, is_damaged: true, ..copied(copy, copy.after.0, &[]) }
}

#[test]
fn one_that_does_not_catch_up_can_not_return() {
    let mut rig = absent(5);
    let plan = plan(&rig, 4, 60, true);
    rig.send(leader(), 4, Recruit { role: Role::LogServer, plan });
    assert_eq!(rig.refusals()[0].code(), Code::NotHere);
}

#[test]
fn a_trim_that_was_missed_is_persisted_before_what_lies_behind_it() {
    for seed in 0..10 {
        let mut rig = absent(seed);
        catch_up(&mut rig, 3, 20);
        let copy = asked(&mut rig).remove(0);
        let trim =
            CopiedTrim { stream: StreamId(17), through: Version(45), first_offset: Offset(7) };
        let answer = Copied { trims: vec![trim], ..copied(&copy, 60, &[(50, 7)]) };
        rig.send(whole(), 3, answer);
        for _ in 0..seed {
            rig.disk_step();
        }
        rig.crash();
        rig.restart();
        rig.settle();
        assert_eq!(rig.halts, [], "seed {seed}");
        catch_up(&mut rig, 3, 20);
        let copy = asked(&mut rig).remove(0);
        if copy.after == Version(20) {
            let answer = Copied { trims: vec![trim], ..copied(&copy, 60, &[(50, 7)]) };
            rig.send(whole(), 3, answer);
            rig.settle();
        }
        assert_eq!(versions(&rig.pulled(&[17], 45)), [50], "seed {seed}");
    }
}

/// Who knew of a trim is away when copying begins anew, and the others still have what lies before it.
#[test]
fn copies_of_what_is_trimmed_here_are_passed_over() {
    let mut rig = absent(12);
    catch_up(&mut rig, 3, 20);
    let copy = asked(&mut rig).remove(0);
    let trim = CopiedTrim { stream: StreamId(17), through: Version(45), first_offset: Offset(7) };
    rig.send(whole(), 3, Copied { trims: vec![trim], ..copied(&copy, 45, &[]) });
    rig.settle();
    rig.crash();
    rig.restart();
    rig.settle();
    catch_up(&mut rig, 4, 20);
    let copy = asked(&mut rig).remove(0);
    assert_eq!(copy.after, Version(20), "nothing was copied");
    rig.send(whole(), 4, copied(&copy, 60, &[(40, 3), (50, 7)]));
    rig.settle();
    assert_eq!(rig.halts, []);
    assert!(rig.marks.contains(&Mark::CopyOfTrimmed));
    assert_eq!(versions(&rig.pulled(&[17], 45)), [50]);
}

#[test]
fn a_disk_full_of_what_others_have_trimmed_goes_on() {
    let mut rig = absent(13);
    let used: u64 = rig.disk.files().map(|(_, bytes)| bytes).sum();
    rig.disk.set_capacity(used + 3 * rig.knobs.segment_bytes);
    catch_up(&mut rig, 3, 20);
    let (mut at, mut next) = (20, 2);
    while !rig.marks.contains(&Mark::StuckDropped) {
        match asked(&mut rig).pop() {
            Some(copy) => {
                at = copy.after.0 + 10;
                rig.send(whole(), 3, copied_of(90_000, &copy, at, &[(at, next)]));
                next += 1;
            }
            None => rig.pass_ms(100),
        }
        rig.settle();
        assert!(next < 100 && rig.now < Time(100_000_000_000), "the disk is small");
    }
    rig.pass_ms(2000);
    assert_eq!(asked(&mut rig).len(), 0, "others have better things to do");
    rig.pass_ms(4000);
    let copy = asked(&mut rig).pop().expect("it asks again");
    assert!(copy.wants_all_trims && copy.after < Version(at));
    let trim =
        CopiedTrim { stream: StreamId(17), through: Version(at), first_offset: Offset(next) };
    rig.send(whole(), 3, Copied { trims: vec![trim], ..copied(&copy, at, &[]) });
    for _ in 0..10 {
        rig.settle();
        rig.pass_ms(100);
    }
    assert_eq!((rig.server.status().state, &rig.halts[..]), (LogState::Open, &[][..]));
}

#[test]
fn a_block_at_another_offset_ends_the_server() {
    let mut rig = absent(6);
    catch_up(&mut rig, 3, 20);
    let copy = asked(&mut rig).remove(0);
    rig.send(whole(), 3, copied(&copy, 60, &[(40, 3)]));
    rig.settle();
    assert_eq!(rig.halts[0].reason, "forked_history", "I12");
}

#[test]
fn a_whole_server_gives_its_share_and_no_more_than_is_committed_or_asked_for() {
    let mut rig = Rig::serving(7);
    rig.push(1, push(0, 10, &[(17, 1, 5), (18, 2, 5)]));
    rig.push(1, push(10, 20, &[(17, 1, 5)]));
    rig.settle();
    let copy = copy_through(10);
    rig.send(whole(), 2, copy.clone());
    let answers = rig.take_sent(|message| match message {
        Message::Copied(copied) => Some(*copied),
        _ => None,
    });
    assert_eq!((answers[0].through, answers[0].blocks.len()), (Version(10), 2));
    rig.send(whole(), 2, Copy { whole: vec![NodeId(5)], ..copy });
    assert_eq!(rig.refusals()[0].code(), Code::Malformed);
}

#[test]
fn a_server_that_has_caught_up_is_no_source_for_an_earlier_epoch() {
    let mut rig = Rig::serving(7);
    rig.push(1, push(0, 10, &[(17, 1, 5)]));
    rig.push(1, push(10, 20, &[(17, 1, 5)]));
    rig.settle();
    let is_answered = |rig: &mut Rig, epoch| {
        rig.send(whole(), epoch, copy_through(10));
        rig.settle();
        !rig.take_sent(|message| matches!(message, Message::Copied(_)).then_some(())).is_empty()
    };
    assert!(is_answered(&mut rig, 2));
    catch_up_with_40(&mut rig, 60);
    assert!(!is_answered(&mut rig, 2), "I18");
    assert!(is_answered(&mut rig, 4));
}

#[test]
fn scattered_small_blocks_fill_a_small_response() {
    let mut rig = Rig::serving(7);
    for version in 1..=12 {
        rig.push(1, push(version - 1, version, &[(17, 1, 40)]));
        rig.settle();
    }
    // Each block has a page of its own, and none is in the tail.
    rig.crash();
    rig.settle();
    let copy = copy_through(12);
    // Nine blocks fit the response, and the source's own limit decides how many it reads.
    for (pull_bytes_max, count) in [(64 << 10, 9), (1 << 10, 1)] {
        rig.knobs.pull_bytes_max = pull_bytes_max;
        rig.send(whole(), 2, SizedCopy::new(copy.clone(), 1 << 10));
        rig.settle();
        let counts = rig.take_sent(|message| match message {
            Message::Copied(copied) => Some(copied.blocks.len()),
            _ => None,
        });
        assert_eq!(counts, [count]);
    }
}

#[test]
fn a_late_lock_of_the_followed_epoch_is_ignored() {
    let mut rig = absent(1);
    catch_up_with_40(&mut rig, 40);
    rig.send(leader(), 3, Lock { generation: Epoch(1) });
    rig.settle();
    assert!(!rig.sent.iter().any(|(_, _, message)| matches!(message, Message::Locked(_))));
    assert_eq!(versions(&rig.pulled(&[17], 0)), [10, 20, 40]);
}

#[test]
fn a_member_below_the_recovery_version_copies_and_an_interrupted_copy_does_not_count() {
    let mut rig = absent(1);
    for epoch in [3, 4] {
        rig.send(leader(), epoch, Lock { generation: Epoch(1) });
        rig.settle();
        let plan = plan(&rig, epoch, 40, true);
        rig.send(leader(), epoch, Recruit { role: Role::LogServer, plan });
        rig.settle();
        let copy = asked(&mut rig).remove(0);
        assert_eq!((copy.after, copy.through), (Version(30), Version(40)));
        rig.send(whole(), epoch, copied(&copy, 40, &[(40, 3)]));
        rig.settle();
        assert_eq!(rig.take_sent(Some), [Recruited { role: Role::LogServer }.into()]);
    }
    rig.serve(4, 40);
    assert_eq!(versions(&rig.pulled(&[17], 0)), [10, 20, 30, 40]);
}

#[test]
fn versions_that_were_missed_do_not_age_ids() {
    let mut rig = absent(1);
    let (life, far) = (rig.knobs.id_life_versions, 1 << 40);
    let (present_in, absent_since, absent_from) = (Epoch(1), Epoch(3), Version(20));
    let plan = plan(&rig, 5, far, false);
    let first = plan.first_version;
    rig.send(leader(), 5, CatchUp { plan, present_in, absent_since, absent_from });
    assert_eq!(rig.server.log.meta().versions_before(first, life), Version::ZERO);
    assert_eq!(rig.server.log.meta().versions_before(first.plus(life), life), first);
}

/// The recovery of `epoch` lacks replicas; 3 is the last published epoch.
fn catch_up_in_recovery(rig: &mut Rig, epoch: u64, sources: &[Endpoint]) {
    let mut plan = plan(rig, 3, 20, false);
    plan.log_servers = sources.to_vec();
    let message =
        CatchUp { plan, present_in: Epoch(1), absent_since: Epoch(3), absent_from: Version(20) };
    rig.send(leader(), epoch, message);
    rig.settle();
}

#[test]
fn copies_made_during_a_recovery_do_not_prove_that_its_epoch_was_published() {
    let mut rig = absent(1);
    catch_up_in_recovery(&mut rig, 5, &[whole()]);
    let copy = asked(&mut rig).remove(0);
    rig.send(whole(), 5, copied(&copy, 60, &[(40, 2)]));
    rig.settle();
    assert_eq!(rig.server.status().known_committed, Version(40));
    assert!(rig.server.log.knows_generation_after(Epoch(2)));
    assert!(!rig.server.log.knows_generation_after(Epoch(3)));

    // A return fails halfway. The next recovery drops its copies, and leaves the rest to the recruitment.
    rig.send(leader(), 6, Recruit { role: Role::LogServer, plan: plan(&rig, 6, 90, true) });
    rig.settle();
    let copy = asked(&mut rig).pop().unwrap();
    rig.send(whole(), 6, copied(&copy, 70, &[(70, 3)]));
    rig.settle();
    assert_eq!(rig.server.status().last, Version(70));
    rig.send(leader(), 6, Recruit { role: Role::LogServer, plan: plan(&rig, 6, 90, true) });
    assert_eq!(caught_up(&mut rig), [CaughtUp { through: Version(70), is_near: false }]);
    asked(&mut rig);
    catch_up_in_recovery(&mut rig, 7, &[whole()]);
    let check = asked(&mut rig).pop().expect("the suffix is checked");
    assert_eq!((check.through, rig.server.status().last), (Version(70), Version(70)));
    rig.send(whole(), 7, copied(&check, 70, &[(70, 3)]));
    for _ in 0..2 {
        catch_up_in_recovery(&mut rig, 7, &[whole()]);
    }
    assert_eq!(caught_up(&mut rig), [CaughtUp { through: Version(40), is_near: true }]);
    assert_eq!(asked(&mut rig), []);
    assert!(!rig.server.log.knows_generation_after(Epoch(3)));
}

#[test]
fn it_stays_near_while_one_locked_source_knows_of_more_commits_than_the_other() {
    let mut rig = absent(1);
    let ahead = endpoint(3, Role::LogServer);
    catch_up_in_recovery(&mut rig, 5, &[whole(), ahead]);
    let copy = asked(&mut rig).remove(0);
    rig.send(ahead, 5, copied(&copy, 60, &[(50, 2)]));
    rig.send(whole(), 5, copied(&copy, 30, &[]));
    for _ in 0..5 {
        rig.settle();
        catch_up_in_recovery(&mut rig, 5, &[whole(), ahead]);
        assert_eq!(caught_up(&mut rig), [CaughtUp { through: Version(20), is_near: true }]);
        rig.pass_ms(rig.knobs.copy_ms);
        let copy = asked(&mut rig).remove(0);
        rig.send(whole(), 5, copied(&copy, 30, &[]));
    }
}

#[test]
fn an_empty_log_that_was_locked_before_its_removal_joins_again() {
    let mut rig = Rig::opened(1);
    rig.send(leader(), 3, Lock { generation: Epoch(2) });
    rig.settle();
    let mut plan = plan(&rig, 8, 20, false);
    let mut configuration = plan.seats.configuration().clone();
    configuration.rebuilt = vec![(plan.seats.slot_of(NODE), Epoch(4))];
    plan.seats.configure(configuration);
    let (present_in, absent_since, absent_from) = (Epoch::ZERO, Epoch(1), Version::ZERO);
    let catch_up = CatchUp { plan, present_in, absent_since, absent_from };
    rig.send(leader(), 8, catch_up.clone());
    rig.send(whole(), 8, Confirmed { number: 0, durable: Version(20) });
    rig.settle();
    rig.send(leader(), 8, catch_up);
    rig.settle();
    assert_eq!(rig.halts, []);
    assert_eq!(asked(&mut rig).len(), 1);
}
