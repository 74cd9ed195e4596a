//! Deleted streams and lagging catalog views.

use common::Code;
use common::catalog::Catalog;
use common::retention::{Change, Policy};

use super::cases::{code, is_committed};
use super::*;

/// Two proxies. The second knows [`STREAM`] and is cut off from the catalog before the first deletes it.
fn deleted() -> (World, Catalog) {
    let mut world = World::serving(plan(2, &[""], 1, 1), Knobs::small(), CALM, 1);
    assert!(is_committed(&world.settle(client(9), 1, &append(1, "known"))));
    world.cut.push((None, Some(proxy(1)), "Pulled"));
    let mut catalog = Catalog::default();
    catalog.apply(&catalog.creation("first", STREAM)).unwrap();
    let deletion = catalog.deletion(STREAM).unwrap().to_record();
    catalog.apply(&deletion).unwrap();
    let request = fresh(&mut world, 1, StreamId::CATALOG, deletion);
    assert!(is_committed(&world.settle(client(0), 0, &request)));
    (world, catalog)
}

pub(super) fn fresh(
    world: &mut World,
    number: u64,
    stream: StreamId,
    record: Record,
) -> CommitRequest {
    let read_version = world.read_version(client(0), 0, 100 + number);
    with_records(CommitRequest { read_version, ..request(number) }, &[(stream, vec![record])])
}

/// The second proxy's verdict, which must wait for the catalog.
pub(super) fn after_catching_up(world: &mut World, request: &CommitRequest) -> CommitOutcome {
    world.send(client(1), 1, request.clone());
    world.run_for(20);
    assert_eq!(world.outcome(client(1), request.request), None);
    world.cut.clear();
    world.settle(client(1), 1, request)
}

#[test]
fn a_probe_is_refused_only_once_the_view_has_caught_up() {
    let (mut world, _) = deleted();
    let mut other = Catalog::default();
    other.apply(&other.creation("first", StreamId(16))).unwrap();
    let probe = other.deletion(StreamId(16)).unwrap().to_record();
    let probe = with_records(request(1), &[(StreamId::CATALOG, vec![probe])]);
    assert_eq!(code(&after_catching_up(&mut world, &probe)), Some(Code::UnknownStream));
    assert_eq!(code(&world.settle(client(1), 1, &append(2, "late"))), Some(Code::UnknownStream));
}

#[test]
fn a_lagging_proxy_commits_no_write_after_a_deletion() {
    let (mut world, _) = deleted();
    assert_eq!(code(&world.settle(client(1), 1, &append(1, "late"))), Some(Code::Overloaded));
    let policy = Change::policy(STREAM, Policy { age_ms: 1, bytes: 0 }).to_record();
    let policy = fresh(&mut world, 2, StreamId::RETENTION, policy);
    assert_eq!(code(&world.settle(client(1), 1, &policy)), Some(Code::Overloaded));
    world.cut.clear();
    world.run_for(2000);
    assert_eq!(code(&world.settle(client(1), 1, &append(3, "late"))), Some(Code::UnknownStream));
}

#[test]
fn no_write_follows_a_deletion_within_its_batch() {
    let mut world = World::serving(plan(1, &[""], 1, 1), Knobs::small(), CALM, 1);
    let mut catalog = Catalog::default();
    catalog.apply(&catalog.creation("first", STREAM)).unwrap();
    let deletion =
        fresh(&mut world, 1, StreamId::CATALOG, catalog.deletion(STREAM).unwrap().to_record());
    // Its creation makes it wait for the catalog together with the deletion.
    let records = [
        (StreamId::CATALOG, vec![catalog.creation("other", STREAM.plus(100))]),
        (STREAM, vec![Record::append("late")]),
    ];
    let write =
        with_records(CommitRequest { read_version: deletion.read_version, ..request(1) }, &records);
    world.send(client(0), 0, deletion.clone());
    assert_eq!(code(&world.settle(client(1), 0, &write)), Some(Code::Overloaded));
    assert!(is_committed(&world.settle(client(0), 0, &deletion)));
}

#[test]
fn a_deletion_that_fails_delays_writes_only_briefly() {
    let mut world = World::serving(plan(2, &[""], 1, 1), Knobs::small(), CALM, 1);
    assert!(is_committed(&world.settle(client(9), 1, &append(1, "known"))));
    let mut catalog = Catalog::default();
    catalog.apply(&catalog.creation("first", STREAM)).unwrap();
    let deletion = catalog.deletion(STREAM).unwrap().to_record();
    let key = || Ranges::from_ranges([KeyRange::point(b"k")]);
    let deletion =
        CommitRequest { reads: key(), ..fresh(&mut world, 2, StreamId::CATALOG, deletion) };
    let rival = CommitRequest { writes: key(), ..request(1) };
    assert!(is_committed(&world.settle(client(0), 0, &rival)));
    assert!(matches!(world.settle(client(0), 0, &deletion), CommitOutcome::Conflict { .. }));
    assert_eq!(code(&world.settle(client(1), 1, &append(1, "soon"))), Some(Code::Overloaded));
    world.run_for(5);
    assert!(is_committed(&world.settle(client(1), 1, &append(2, "again"))));
}

#[test]
fn a_view_below_the_recovery_version_is_not_trusted() {
    let (mut world, _) = deleted();
    world.proxies[1].catalog.follower.replica.through = RV.minus_saturating(1);
    assert_eq!(code(&after_catching_up(&mut world, &append(1, "late"))), Some(Code::UnknownStream));
}

#[test]
fn a_lagging_proxy_admits_a_reused_name() {
    let (mut world, catalog) = deleted();
    let request = fresh(&mut world, 2, StreamId::CATALOG, catalog.creation("first", StreamId(21)));
    assert!(is_committed(&after_catching_up(&mut world, &request)));
}

#[test]
fn concurrent_reuses_of_a_name_conflict() {
    let (mut world, catalog) = deleted();
    let requests = [21, 22].map(|id| {
        fresh(&mut world, id, StreamId::CATALOG, catalog.creation("first", StreamId(id)))
    });
    requests.iter().for_each(|request| world.send(client(0), 0, request.clone()));
    let outcomes = requests.map(|request| world.settle(client(0), 0, &request));
    assert_eq!(outcomes.iter().filter(|outcome| is_committed(outcome)).count(), 1);
}

#[test]
fn a_deleted_stream_takes_only_retention_cleanup() {
    let (mut world, _) = deleted();
    for (number, change, refusal) in [
        (2, Change::policy(STREAM, Policy { age_ms: 1, bytes: 0 }), Some(Code::UnknownStream)),
        (3, Change::drop_cursor(STREAM, "reader"), None),
        (4, Change::floor(STREAM, RTV), None),
    ] {
        let request = fresh(&mut world, number, StreamId::RETENTION, change.to_record());
        let outcome = world.settle(client(0), 0, &request);
        assert_eq!((code(&outcome), is_committed(&outcome)), (refusal, refusal.is_none()));
    }
}
