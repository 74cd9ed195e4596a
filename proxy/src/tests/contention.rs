//! Reservations and throttles.

use common::Code;
use common::internal::ReservationId;
use common::message::{CommitBatch, EndReservation, Reserve};

use super::cases::{code, is_committed};
use super::*;
use crate::internal::SpaceReport;

#[test]
fn a_reservation_holds_back_blind_writers_of_its_range_until_its_owner_has_committed() {
    let mut world = serving();
    reserve(&mut world, 1, 5000);
    world.send(client(2), 0, write(1, &["k"]));
    world.send(client(2), 0, write(2, &["z"]));
    world.run_for(1000);
    assert_eq!(finished(&world, 2), [2]);

    let owners =
        Ranges::from_ranges([KeyRange::point(b"k"), KeyRange::point(&ReservationId(1).key())]);
    let owners = CommitRequest { reads: points(&["k"]), writes: owners, ..request(1) };
    assert!(is_committed(&world.settle(client(1), 0, &owners)));
    world.send(client(1), 0, EndReservation { id: ReservationId(1), within_ms: 0 });
    world.run_for(10);
    assert_eq!(finished(&world, 2), [2, 1]);
}

#[test]
fn a_reservation_ends_with_its_client_or_at_the_limit() {
    for has_left in [true, false] {
        let knobs = Knobs { reservation_ms_max: 500, ..Knobs::default() };
        let mut world = World::serving(one(), knobs, CALM, 1);
        reserve(&mut world, 1, u32::MAX);
        world.send(client(2), 0, write(1, &["k"]));
        world.run_for(400);
        assert!(finished(&world, 2).is_empty());
        if has_left {
            world.step_machine(proxy(0), Event::PeerDown(client(1).peer()));
        }
        world.run_for(if has_left { 10 } else { 110 });
        assert_eq!(finished(&world, 2), [1]);
        assert_eq!(world.proxies[0].contention().reservation_count, 0);
    }
}

#[test]
fn overlapping_reservations_take_turns_with_the_waiting_writers() {
    let mut world = serving();
    (1..=3).for_each(|id| reserve(&mut world, id, 1000));
    world.send(client(4), 0, write(1, &["k"]));
    world.run_for(2500);
    let told = world.told.iter().filter(|(_, to, _)| (1..=4).any(|id| *to == client(id)));
    assert_eq!(Vec::from_iter(told.map(|(_, to, _)| *to)), [1, 4, 2, 3].map(client));
}

#[test]
fn after_two_seconds_a_reader_is_refused_and_a_blind_writer_ends_the_reservation() {
    let mut world = serving();
    reserve(&mut world, 1, 10_000);
    world.send(client(2), 0, CommitRequest { reads: points(&["k"]), ..write(1, &["k"]) });
    world.run_for(2100);
    assert_eq!(world.refusals(client(2)), [(1, Code::Conflict)]);
    assert_eq!(world.proxies[0].contention().reservation_count, 1);
    assert!(is_committed(&world.settle(client(2), 0, &write(2, &["k"]))));
    assert_eq!(world.proxies[0].contention().reservation_count, 0);
}

#[test]
fn a_reservation_beyond_the_limits_is_refused() {
    let mut world = serving();
    let keys = Vec::from_iter((0..33_u8).map(|key| [key]));
    let ranges = Ranges::from_ranges(keys.iter().map(|key| KeyRange::point(key)));
    let id = ReservationId(1);
    world.send(client(1), 0, Reserve { request: RequestId(7), id, duration_ms: 1, ranges });
    world.run_for(10);
    assert_eq!(world.refusals(client(1)), [(7, Code::LimitExceeded)]);
}

#[test]
fn a_throttle_delays_and_then_refuses_only_the_bulk_writers_of_its_stream() {
    let mut world = serving();
    let report = SpaceReport { table_rates: [(STREAM, 10_000)].into(), ..SpaceReport::default() };
    world.proxies[0].report_space(world.now, report);
    let (bulk, other) = ("x".repeat(15_000), create(1, "other", STREAM.plus(1)));
    for number in 1..=3 {
        world.send(client(1), 0, append(number, &bulk));
        world.run_for(10);
    }
    world.send(client(2), 0, other);
    world.send(client(3), 0, append(1, "small"));
    world.run_for(100);
    assert_eq!([1, 2, 3].map(|of| finished(&world, of)), [vec![1, 3], vec![1], vec![1]]);
    assert_eq!(code(&world.outcome(client(1), RequestId(3)).unwrap()), Some(Code::Overloaded));
    world.run_for(1500);
    assert!(is_committed(&world.outcome(client(1), RequestId(2)).unwrap()));
}

#[test]
fn a_higher_rate_shortens_the_wait_behind_earlier_writes() {
    let mut world = serving();
    let bulk = "x".repeat(100_000);
    for (number, rate, expected) in
        [(1, 1000, None), (2, 1000, Some(Code::Overloaded)), (3, 1 << 20, None)]
    {
        let report = SpaceReport { table_rates: [(STREAM, rate)].into(), ..SpaceReport::default() };
        world.proxies[0].report_space(world.now, report);
        assert_eq!(code(&world.settle(client(1), 0, &append(number, &bulk))), expected);
    }
}

#[test]
fn a_failed_commit_does_not_count_towards_a_throttle() {
    let mut world = serving();
    assert!(is_committed(&world.settle(client(2), 0, &write(1, &["k"]))));
    let report = SpaceReport { table_rates: [(STREAM, 1000)].into(), ..SpaceReport::default() };
    world.proxies[0].report_space(world.now, report);
    let bulk = "x".repeat(100_000);
    let stale =
        CommitRequest { reads: points(&["k"]), read_version: Version(1), ..append(1, &bulk) };
    let outcome = world.settle(client(1), 0, &stale);
    assert!(matches!(outcome, CommitOutcome::Conflict { .. } | CommitOutcome::TooOld { .. }));
    assert!(is_committed(&world.settle(client(1), 0, &append(2, &bulk))));
}

#[test]
fn a_batch_that_writes_a_reserved_key_is_sent_back_to_be_split() {
    let mut world = serving();
    reserve(&mut world, 1, 5000);
    world.send(client(2), 0, CommitBatch { request: write(1, &["k"]), indexes: vec![0] });
    world.run_for(10);
    assert_eq!(world.refusals(client(2)), [(1, Code::Malformed)]);
}

fn serving() -> World {
    World::serving(one(), Knobs::default(), CALM, 1)
}

/// The client of that number reserves the keys from `a` to `m`.
fn reserve(world: &mut World, id: u64, duration_ms: u32) {
    let ranges = Ranges::from_ranges([KeyRange::new(b"a", b"m").unwrap()]);
    let reserve = Reserve { request: RequestId(100), id: ReservationId(id), duration_ms, ranges };
    world.send(client(id), 0, reserve);
    world.run_for(5);
}

fn write(number: u64, keys: &[&str]) -> CommitRequest {
    CommitRequest { writes: points(keys), ..append(number, "x") }
}

/// The commits of a client that have an outcome, in the order of the outcomes.
fn finished(world: &World, index: u64) -> Vec<u64> {
    let told = world.told.iter().filter(|(_, to, _)| *to == client(index));
    told.filter_map(|(.., message)| match message {
        Message::CommitReply(reply) => Some(reply.request.0),
        _ => None,
    })
    .collect()
}
