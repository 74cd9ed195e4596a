//! The membership state machine. Sessions last 10 s, rebalances 5 s and the initial delay 1 s.

use core::time::Duration;

use common::{Prng, Time};
use futures_channel::oneshot::Receiver;

use super::membership::{Group, Identity, Join, Outcome};
use crate::error::Kafka;
use crate::state::rows::{MemberRow, Phase};

#[test]
fn the_first_rebalance_waits_and_only_the_leader_gets_the_members() {
    let mut group = Group::default();
    let mut joins = ["a", "b"].map(|id| group.join(at(0), new(id, None)).unwrap());
    assert!(!group.is_due(at(0)) && group.is_due(at(1)));
    group.tick(at(1));
    assert_eq!(joins[0].try_recv(), Ok(None), "not before it is persisted");
    let joined = joins.map(|join| response(&mut group, join).unwrap());
    assert_eq!(joined.map(|of| (of.generation_id, of.members.len())), [(1, 2), (1, 0)]);
}

#[test]
fn a_restored_group_keeps_its_generation_and_assignments() {
    let mut group = Group::restore(stable(None).row, at(100));
    assert!(!group.is_due(at(109)));
    let sync = group.sync(at(109), member("a"), 1, &[("a", &b"other"[..])].into()).unwrap();
    assert_eq!(response(&mut group, sync).unwrap(), "A");
    assert_eq!(group.heartbeat(at(109), member("a"), 0), Err(Kafka::IllegalGeneration));
}

#[test]
fn an_expired_leader_is_replaced() {
    let mut group = stable(None);
    group.heartbeat(at(9), member("b"), 1).unwrap();
    group.tick(at(11));
    assert_eq!(group.heartbeat(at(11), member("a"), 1), Err(Kafka::UnknownMemberId));
    assert_eq!(group.heartbeat(at(11), member("b"), 1), Err(Kafka::RebalanceInProgress));
    drop(group.join(at(11), again("b")).unwrap());
    assert_eq!((group.row.generation, group.row.leader.as_str()), (2, "b"));
}

#[test]
fn only_a_static_member_may_miss_a_rebalance() {
    for (instance, count) in [(None, 1), (Some("i"), 2)] {
        let mut group = stable(instance);
        drop(group.join(at(2), again("a")).unwrap());
        group.tick(at(7));
        assert_eq!((group.row.generation, group.row.members.len()), (2, count));
    }
}

#[test]
fn a_restarted_static_member_fences_its_old_id_without_a_rebalance() {
    let mut group = stable(Some("i"));
    drop(group.join(at(2), new("c", Some("i"))).unwrap());
    assert!(group.is_dirty);
    let sync = group.sync(at(2), member("c"), 1, &[].into()).unwrap();
    assert_eq!(response(&mut group, sync).unwrap(), "B");
    let old = Identity { member_id: "b", instance_id: Some("i") };
    assert_eq!(group.heartbeat(at(2), old, 1), Err(Kafka::FencedInstanceId));
}

#[test]
fn refused_joins_leave_the_row_unchanged() {
    let mut group = stable(None);
    for (join, error) in [
        (again("c"), Kafka::UnknownMemberId),
        (Join { requires_id: true, ..new("c", None) }, Kafka::MemberIdRequired),
        (
            Join { protocol_type: "connect".into(), ..new("d", None) },
            Kafka::InconsistentGroupProtocol,
        ),
        (Join { member: MemberRow::default(), ..new("d", None) }, Kafka::InconsistentGroupProtocol),
    ] {
        assert_eq!(group.join(at(2), join).err(), Some(error));
        assert_eq!(group.row, stable(None).row);
    }
}

#[test]
fn after_any_requests_all_are_answered_and_the_group_empties() {
    for seed in 0..2000 {
        let (mut rng, mut group) = (Prng::new(seed), Group::default());
        let (mut joins, mut syncs) = (Vec::new(), Vec::new());
        for step in 0..40 {
            let ids = Vec::from_iter(
                group.row.members.keys().cloned().chain([rng.below(step + 1).to_string()]),
            );
            let (now, id, instance) =
                (at(step / 2), rng.pick(&ids), *rng.pick(&[None, None, Some("i")]));
            let join = Join { requires_id: rng.chance(1, 3), ..new(&step.to_string(), instance) };
            match rng.below(8) {
                0 => joins.extend(group.join(now, join)),
                1..4 => joins.extend(group.join(now, Join { member_id: id.clone(), ..join })),
                4..6 => syncs.extend(group.sync(now, member(id), group.row.generation, &[].into())),
                6 => _ = group.leave(now, member(id)),
                _ => group.tick(now),
            }
        }
        (1..4).for_each(|minute| group.tick(at(60 * minute)));
        assert!(group.is_idle() && group.row.phase == Phase::Empty, "seed {seed}: {:?}", group.row);
        joins.into_iter().for_each(|join| drop(response(&mut group, join)));
        syncs.into_iter().for_each(|sync| drop(response(&mut group, sync)));
    }
}

/// Generation 1 at second 1, with the leader `a` and the follower `b`.
fn stable(instance_of_b: Option<&str>) -> Group {
    let mut group = Group::default();
    drop(group.join(at(0), new("a", None)).unwrap());
    drop(group.join(at(0), new("b", instance_of_b)).unwrap());
    group.tick(at(1));
    let follower = group.sync(at(1), member("b"), 1, &[].into()).unwrap();
    drop(group.sync(at(1), member("a"), 1, &[("a", &b"A"[..]), ("b", b"B")].into()).unwrap());
    assert_eq!(response(&mut group, follower).unwrap(), "B");
    group
}

fn response<T>(group: &mut Group, mut receiver: Receiver<Outcome<T>>) -> Outcome<T> {
    group.is_dirty = false;
    group.release();
    receiver.try_recv().unwrap().expect("the request is answered")
}

fn new(id: &str, instance: Option<&str>) -> Join {
    let member = MemberRow {
        instance_id: instance.map(str::to_owned),
        session_timeout_ms: 10_000,
        rebalance_timeout_ms: 5_000,
        protocols: vec![("range".into(), "topics".into())],
        ..MemberRow::default()
    };
    Join {
        member_id: String::new(),
        new_id: id.into(),
        can_skip_assignment: false,
        requires_id: false,
        protocol_type: "consumer".into(),
        member,
        initial_delay: Duration::from_secs(1),
    }
}

fn again(id: &str) -> Join {
    Join { member_id: id.into(), ..new("", None) }
}

fn member(member_id: &str) -> Identity<'_> {
    Identity { member_id, instance_id: None }
}

fn at(seconds: u64) -> Time {
    Time::ZERO.plus(Duration::from_secs(seconds))
}
