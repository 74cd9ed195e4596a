//! Large requests: their repetition without records, and their checks on another thread.

use common::Code;
use common::catalog::{Catalog, Kind};
use common::message::RepeatCommit;
use common::table::conflict_key;

use super::cases::{code, is_committed};
use super::*;
use crate::internal::prepare;

#[test]
fn a_large_commit_that_has_failed_is_repeated_once_without_its_records() {
    let mut world = World::serving(one(), Knobs::small(), CALM, 1);
    let large = CommitRequest { reads: points(&["k"]), ..append(1, &"x".repeat(5000)) };
    let rival = CommitRequest { writes: points(&["k"]), ..request(1) };
    assert!(is_committed(&world.settle(client(2), 0, &rival)));
    assert!(matches!(world.settle(client(1), 0, &large), CommitOutcome::Conflict { .. }));

    let mut repeat = |from, number| {
        let read_version = world.read_version(from, 0, 100 + number);
        let (request, payload) = (RequestId(number), common::Payload::new());
        let again = CommitRequest { request, read_version, payload, ..large.clone() };
        world.send(from, 0, RepeatCommit { request: again, earlier: RequestId(1) });
        world.run_for(50);
        world.outcome(from, request).unwrap()
    };
    assert_eq!(code(&repeat(client(2), 2)), Some(Code::Overloaded), "another client");
    assert!(is_committed(&repeat(client(1), 2)));
    assert_eq!(code(&repeat(client(1), 3)), Some(Code::Overloaded));
}

#[test]
fn rows_that_were_prepared_without_their_table_still_conflict() {
    let mut world = World::serving(one(), Knobs::small(), CALM, 1);
    let table = STREAM.plus(1);
    let creation = Catalog::default().creation_of_kind("rows", table, Kind::Table);
    let creation = with_records(request(1), &[(StreamId::CATALOG, vec![creation])]);
    assert!(is_committed(&world.settle(client(1), 0, &creation)));

    let row = with_records(request(2), &[(table, vec![Record::put("k", "v")])]);
    let prepared = prepare(&world.knobs, &Catalog::default(), &row);
    world.proxies[0].set_prepared(Some(Box::new(prepared)));
    let event = Event::Message { from: client(1), epoch: Epoch::ZERO, message: row.into() };
    world.step_machine(proxy(0), event);
    world.run_for(50);
    assert!(is_committed(&world.outcome(client(1), RequestId(2)).unwrap()));

    let reads = Ranges::from_ranges([KeyRange::point(&conflict_key(table, b"k"))]);
    let reader = CommitRequest { reads, ..append(1, "x") };
    assert!(matches!(world.settle(client(2), 0, &reader), CommitOutcome::Conflict { .. }));
}
