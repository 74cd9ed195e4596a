//! The consumer protocol's state machine and assignors. Sessions last 10 s, and rebalances 5 s.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use common::{Prng, Time, Version};

use super::assignors::Assignor;
use super::{ConsumerGroup, Context, Heartbeat, embedded};
use crate::error::Kafka;
use crate::groups::membership::{Identity, Join, Outcome};
use crate::mutation::mutate;
use crate::state::rows::{ConsumerGroupRow, ConsumerRow, GroupRow, MemberRow};

/// Version 1, of topic `t`, owning partitions 0 and 1.
const OWNING: &[u8] =
    b"\0\x01\0\0\0\x01\0\x01t\0\0\0\0\0\0\0\x01\0\x01t\0\0\0\x02\0\0\0\0\0\0\0\x01";

#[test]
fn a_partition_moves_only_after_its_revocation() {
    let mut group = ConsumerGroup::default();
    assert_eq!(beat(&mut group, 0, "a", 0, &[]), Ok((1, vec![0, 1])));
    assert_eq!(beat(&mut group, 0, "b", 0, &[]), Ok((2, vec![])));
    assert_eq!(beat(&mut group, 0, "a", 1, &[0, 1]), Ok((1, vec![0])));
    assert_eq!(beat(&mut group, 0, "b", 2, &[]), Ok((2, vec![])));
    for _lost_response in 0..2 {
        assert_eq!(beat(&mut group, 0, "a", 1, &[0]), Ok((2, vec![0])));
    }
    assert_eq!(beat(&mut group, 0, "b", 2, &[]), Ok((2, vec![1])));
    assert_eq!(beat(&mut group, 0, "a", 1, &[0, 1]), Err(Kafka::FencedMemberEpoch));
    group.is_dirty = false;
    beat(&mut group, 1, "b", 2, &[1]).unwrap();
    assert!(!group.is_dirty, "a plain heartbeat needs no commit");
}

#[test]
fn a_member_that_does_not_revoke_is_evicted() {
    let mut group = ConsumerGroup::default();
    for id in ["a", "b"] {
        beat(&mut group, 0, id, 0, &[]).unwrap();
    }
    for second in 0..=5 {
        beat(&mut group, second, "a", 1, &[0, 1]).unwrap();
        group.tick(&at(second));
    }
    assert_eq!(beat(&mut group, 5, "a", 1, &[0, 1]), Err(Kafka::UnknownMemberId));
    assert_eq!(beat(&mut group, 5, "b", 2, &[]), Ok((3, vec![0, 1])));
}

#[test]
fn a_static_member_returns_without_a_rebalance() {
    let mut group = ConsumerGroup::default();
    beat(&mut group, 0, "i/1", 0, &[]).unwrap();
    assert_eq!(beat(&mut group, 0, "i/2", 0, &[]), Err(Kafka::UnreleasedInstanceId));
    beat(&mut group, 0, "i/1", -2, &[]).unwrap();
    assert_eq!(beat(&mut group, 9, "i/2", 0, &[]), Ok((1, vec![0, 1])));
    assert_eq!(beat(&mut group, 9, "i/1", 1, &[]), Err(Kafka::FencedInstanceId));
    assert_eq!(group.expired(at(11).now).count(), 0);
}

#[test]
fn a_classic_member_holds_its_partitions_until_it_joins_again() {
    let classic = |metadata: &'static [u8]| MemberRow {
        protocols: vec![("range".into(), metadata.into())],
        ..MemberRow::default()
    };
    let mut row = GroupRow {
        generation: 7,
        members: [("old".into(), classic(OWNING))].into(),
        ..GroupRow::default()
    };
    assert!(ConsumerGroup::from_classic(&at(0), &row).is_none());
    row.protocol_type = "consumer".into();
    let mut group = ConsumerGroup::from_classic(&at(0), &row).unwrap();
    let join_only = |group: &mut ConsumerGroup| {
        let join = Join {
            member_id: "old".into(),
            new_id: String::new(),
            requires_id: true,
            can_skip_assignment: false,
            protocol_type: "consumer".into(),
            member: classic(&OWNING[..13]),
            initial_delay: Duration::ZERO,
        };
        group.classic_join(&at(0), join).unwrap().generation_id
    };
    let join = |group: &mut ConsumerGroup| {
        let generation = join_only(group);
        let assignment = group.classic_sync(at(0).now, identity("old"), generation).unwrap();
        (generation, embedded::assignment(&assignment).unwrap().remove(0).1)
    };
    assert_eq!(beat(&mut group, 0, "new", 0, &[]), Ok((9, vec![])));
    assert_eq!(
        group.classic_heartbeat(&at(0), identity("old"), 7),
        Err(Kafka::RebalanceInProgress)
    );
    assert_eq!(join(&mut group), (9, vec![0]));
    // A delayed JoinGroup could have given the member partitions that it never hears of.
    assert_eq!(group.classic_heartbeat(&at(0), identity("old"), 9), Ok(()));
    assert_eq!(join_only(&mut group), 9);
    assert_eq!(
        group.classic_heartbeat(&at(0), identity("old"), 9),
        Err(Kafka::RebalanceInProgress)
    );
    assert_eq!(beat(&mut group, 0, "new", 9, &[]), Ok((9, vec![1])));
    beat(&mut group, 0, "new", -1, &[]).unwrap();
    assert_eq!(group.to_classic(), None);
    assert_eq!(join(&mut group), (10, vec![0, 1]));
    assert_eq!(group.to_classic().unwrap().generation, 10);
}

#[test]
fn each_partition_gets_one_subscriber_and_uniform_moves_the_fewest() {
    for seed in 0..300 {
        let mut rng = Prng::new(seed);
        let (assignor, is_mixed) =
            (*rng.pick(&[Assignor::Uniform, Assignor::Range]), rng.chance(1, 2));
        let group = ConsumerGroupRow {
            topics: (0..4).map(|id| (id.to_string(), (id, rng.between(1, 9) as i32))).collect(),
        };
        let mut members = BTreeMap::<String, ConsumerRow>::new();
        for id in 0..7 {
            let before = members.clone();
            let names = group.topics.keys().filter(|_| id == 0 || !is_mixed || rng.chance(1, 2));
            members.entry(id.to_string()).or_default().subscription.names =
                names.cloned().collect();
            assignor.assign(&group, &mut members);
            for (name, (topic, count)) in &group.topics {
                for index in 0..*count {
                    let owners = Vec::from_iter(
                        members.values().filter(|of| of.target.contains(&(*topic, index))),
                    );
                    let subscribers = Vec::from_iter(
                        members.values().filter(|of| of.subscription.names.contains(name)),
                    );
                    assert!(owners.len() == 1 && subscribers.contains(&owners[0]), "seed {seed}");
                    let load = |of: &ConsumerRow| {
                        of.target
                            .iter()
                            .filter(|of| assignor == Assignor::Uniform || of.0 == *topic)
                            .count()
                    };
                    assert!(
                        subscribers.iter().all(|of| load(of) + 1 >= load(owners[0])),
                        "seed {seed}"
                    );
                }
            }
            if assignor == Assignor::Uniform && !is_mixed {
                assert!(
                    before.iter().all(|(id, old)| members[id].target.is_subset(&old.target)),
                    "seed {seed}"
                );
            }
        }
    }
}

#[test]
fn a_mutated_subscription_is_read_or_refused() {
    assert_eq!(embedded::subscription(OWNING), Some((vec!["t"], vec![("t", vec![0, 1])])));
    let outcomes = BTreeSet::from_iter((0..2000).map(|seed| {
        let mut bytes = OWNING.to_vec();
        mutate(&mut Prng::new(seed), &mut bytes, 0);
        embedded::subscription(&bytes).is_some()
    }));
    assert_eq!(outcomes.len(), 2);
}

/// Returns the member's epoch and partitions.
fn beat(
    group: &mut ConsumerGroup,
    second: u64,
    id: &str,
    epoch: i32,
    owned: &[i32],
) -> Outcome<(i32, Vec<i32>)> {
    let (sender, owned) = (identity(id), Some(owned.iter().map(|index| (16, *index)).collect()));
    let update = |member: &mut ConsumerRow| {
        member.subscription.names = ["t".into()].into();
        member.client.instance_id = sender.instance_id.map(str::to_owned);
        (member.client.session_timeout_ms, member.client.rebalance_timeout_ms) = (10_000, 5000);
    };
    let reply =
        group.heartbeat(&at(second), Heartbeat { sender, epoch, owned, update: &update })?;
    Ok((reply.epoch, reply.assigned.iter().map(|of| of.1).collect()))
}

/// What precedes a slash is the instance id.
fn identity(member_id: &str) -> Identity<'_> {
    Identity { member_id, instance_id: member_id.split_once('/').map(|parts| parts.0) }
}

fn at(second: u64) -> Context<'static> {
    Context {
        now: Time::ZERO.plus(Duration::from_secs(second)),
        version: Version::ZERO,
        topic: &|_| Some((16, 2)),
        skips_revocation: false,
    }
}
