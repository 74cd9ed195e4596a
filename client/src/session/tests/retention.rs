//! Scripted tests of cursors, policies and floors.

use core::time::Duration;

use common::ages::VersionAges;
use common::message::Place;
use common::retention::{CURSORS_OF_STREAM_MAX, Cursor, Expiry, Policy};
use common::{Code, Mark, StreamId, Version, WallTime};

use super::fake::Fake;
use crate::session::{Answer, CallId, CursorStart, Enforced, NewCursor};
use crate::{Error, Transaction};

const A: StreamId = StreamId(16);

fn new(name: &str, start: CursorStart) -> NewCursor {
    NewCursor { stream: A, name: name.to_owned(), start, lease_ms: 0, expiry: Expiry::Hold }
}

/// Something is committed: the version.
fn write(fake: &mut Fake, call: u64) -> Version {
    let mut transaction = Transaction::new();
    transaction.append(A, "x");
    fake.drive(|session, cx| session.commit(cx, CallId(call), transaction));
    match fake.answer(call).result {
        Ok(Answer::Committed(committed)) => committed.position.version,
        other => panic!("{other:?}"),
    }
}

fn cursor(result: Result<Answer, Error>) -> Cursor {
    match result {
        Ok(Answer::Cursor(cursor)) => cursor,
        other => panic!("{other:?}"),
    }
}

fn create(fake: &mut Fake, call: u64, new: NewCursor) -> Result<Answer, Error> {
    fake.drive(|session, cx| session.create_cursor(cx, CallId(call), new));
    fake.answer(call).result
}

fn advance(fake: &mut Fake, call: u64, name: &str, through: Version) -> Result<Answer, Error> {
    fake.drive(|session, cx| session.advance_cursor(cx, CallId(call), A, name, through));
    fake.answer(call).result
}

fn trim(fake: &mut Fake, call: u64, through: Version) -> Result<Answer, Error> {
    fake.drive(|session, cx| session.trim(cx, CallId(call), A, through));
    fake.answer(call).result
}

fn enforce(fake: &mut Fake, call: u64) -> Enforced {
    enforce_since(fake, call, WallTime(0))
}

fn enforce_since(fake: &mut Fake, call: u64, served_since: WallTime) -> Enforced {
    fake.drive(|session, cx| session.enforce_retention(cx, CallId(call), A, served_since));
    match fake.answer(call).result {
        Ok(Answer::Enforced(enforced)) => enforced,
        other => panic!("{other:?}"),
    }
}

fn trims_of(fake: &Fake, stream: StreamId) -> Vec<Version> {
    let of_stream = fake.trims.iter().filter(|((_, at), _)| *at == stream);
    of_stream.map(|(_, through)| *through).collect()
}

#[test]
fn a_cursor_holds_what_is_above_it() {
    let mut fake = Fake::connected(1);
    let versions: Vec<Version> = (1..=4).map(|call| write(&mut fake, call)).collect();
    let slow = create(&mut fake, 10, new("slow", CursorStart::Behind(versions[0])));
    assert_eq!(cursor(slow).through, versions[0]);
    let fast = create(&mut fake, 11, new("fast", CursorStart::Newest));
    assert!(cursor(fast).through >= versions[3]);
    let again = create(&mut fake, 12, new("slow", CursorStart::Oldest)).unwrap_err();
    assert_eq!(again.code(), Code::CursorExists);

    let held = trim(&mut fake, 13, versions[1]).unwrap_err();
    assert_eq!(held.code(), Code::CursorHolds);
    assert!(held.to_string().contains("slow"), "{held}");
    assert!(fake.marks.contains(&Mark::TrimHeld));
    assert!(trims_of(&fake, A).is_empty(), "nothing is trimmed");

    assert_eq!(cursor(advance(&mut fake, 14, "slow", versions[2])).through, versions[2]);
    assert_eq!(cursor(advance(&mut fake, 15, "slow", versions[1])).through, versions[2]);
    assert_eq!(enforce(&mut fake, 16).floor, versions[2]);
    assert_eq!(trims_of(&fake, A), [versions[2]; 2]);
    let below = create(&mut fake, 17, new("late", CursorStart::Behind(versions[1]))).unwrap_err();
    assert_eq!(below.code(), Code::Trimmed);
    let oldest = create(&mut fake, 18, new("late", CursorStart::Oldest));
    assert_eq!(cursor(oldest).through, versions[2]);
}

#[test]
fn a_cursor_is_dropped_and_then_unknown() {
    let mut fake = Fake::connected(2);
    let version = write(&mut fake, 1);
    create(&mut fake, 10, new("one", CursorStart::Oldest)).unwrap();
    let ahead = advance(&mut fake, 11, "one", version.plus(1 << 40)).unwrap_err();
    assert_eq!(ahead.code(), Code::FutureVersion);
    fake.drive(|session, cx| session.drop_cursor(cx, CallId(12), A, "one"));
    assert_eq!(fake.answer(12).result, Ok(Answer::Retained));
    assert_eq!(advance(&mut fake, 13, "one", version).unwrap_err().code(), Code::UnknownCursor);
    fake.drive(|session, cx| session.drop_cursor(cx, CallId(14), A, "one"));
    assert_eq!(fake.answer(14).result.unwrap_err().code(), Code::UnknownCursor);
    let ids =
        create(&mut fake, 15, NewCursor { stream: StreamId::IDS, ..new("i", CursorStart::Oldest) });
    assert_eq!(ids.unwrap_err().code(), Code::SystemStream);
    assert_eq!(
        create(&mut fake, 16, new("a b", CursorStart::Oldest)).unwrap_err().code(),
        Code::BadName
    );
}

#[test]
fn cursors_of_a_stream_are_limited() {
    let mut fake = Fake::connected(3);
    for place in 0..CURSORS_OF_STREAM_MAX as u64 {
        let name = format!("c{place}");
        create(&mut fake, 10 + place, new(&name, CursorStart::Oldest)).unwrap();
    }
    let over = create(&mut fake, 9_000, new("over", CursorStart::Oldest)).unwrap_err();
    assert_eq!(over.code(), Code::LimitExceeded);
}

#[test]
fn changes_of_one_stream_are_serial() {
    let mut fake = Fake::connected(4);
    let version = write(&mut fake, 1);
    for call in 10..20 {
        let name = format!("c{call}");
        let new = new(&name, CursorStart::Oldest);
        fake.drive(|session, cx| session.create_cursor(cx, CallId(call), new));
    }
    for call in 10..20 {
        cursor(fake.answer(call).result);
    }
    assert!(fake.marks.contains(&Mark::RetentionConflict), "they were decided at one version");
    assert_eq!(enforce(&mut fake, 30).floor, Version::ZERO);
    for call in 10..20 {
        advance(&mut fake, 100 + call, &format!("c{call}"), version).unwrap();
    }
    assert_eq!(enforce(&mut fake, 31).floor, version);
}

#[test]
fn a_policy_lets_go_what_exceeds_either_bound_and_no_cursor_holds() {
    let mut fake = Fake::connected(5);
    let versions: Vec<Version> = (1..=4).map(|call| write(&mut fake, call)).collect();
    let policy = Policy { age_ms: 60_000, bytes: 1 << 20 };
    fake.drive(|session, cx| session.set_policy(cx, CallId(10), A, policy));
    assert_eq!(fake.answer(10).result, Ok(Answer::Retained));
    fake.place = versions[1];
    assert_eq!(enforce(&mut fake, 11).floor, versions[1]);
    assert!(
        matches!(fake.located[..], [Place::Time(_), Place::Bytes(bytes)] if bytes == 1 << 20),
        "{:?}",
        fake.located
    );
    create(&mut fake, 12, new("slow", CursorStart::Behind(versions[2]))).unwrap();
    fake.place = versions[3];
    assert_eq!(enforce(&mut fake, 13).floor, versions[2], "the cursor holds the last");
    assert_eq!(trims_of(&fake, A), [versions[2]; 2]);
    fake.drive(|session, cx| session.list_retention(cx, CallId(14)));
    let Ok(Answer::Retention(all)) = fake.answer(14).result else { panic!("a list") };
    assert_eq!((all.len(), all[0].0, all[0].1.policy), (1, A, policy));
    assert_eq!(all[0].1.floor, versions[2]);
}

#[test]
fn a_cursor_whose_lease_is_over_goes_when_it_should() {
    let mut fake = Fake::connected(6);
    let version = write(&mut fake, 1);
    let lease = |name, expiry| NewCursor { lease_ms: 1, expiry, ..new(name, CursorStart::Oldest) };
    create(&mut fake, 10, lease("gone", Expiry::Drop)).unwrap();
    create(&mut fake, 11, new("there", CursorStart::Behind(version))).unwrap();
    // The fake's commit times are 0, and so are the leases' beginnings.
    fake.wall_us = 5_000;
    let waited = enforce_since(&mut fake, 9, WallTime(4_000));
    assert_eq!(waited.dropped, Vec::<String>::new(), "nobody could renew it before");
    let enforced = enforce(&mut fake, 12);
    assert_eq!(enforced, Enforced { floor: version, dropped: vec!["gone".to_owned()] });
    assert!(fake.marks.contains(&Mark::CursorOverdue));
    assert_eq!(advance(&mut fake, 13, "gone", version).unwrap_err().code(), Code::UnknownCursor);
    create(&mut fake, 14, lease("held", Expiry::Hold)).unwrap();
    fake.wall_us = 10_000;
    assert_eq!(enforce(&mut fake, 15).dropped, Vec::<String>::new());
}

#[test]
fn the_ledger_is_tidied_and_read_from_where_it_begins() {
    let mut fake = Fake::connected(7);
    let version = write(&mut fake, 1);
    create(&mut fake, 10, new("old", CursorStart::Behind(version))).unwrap();
    let lease = NewCursor { lease_ms: 1, ..new("busy", CursorStart::Oldest) };
    create(&mut fake, 11, lease).unwrap();
    for call in 100..400 {
        advance(&mut fake, call, "busy", version).unwrap();
    }
    fake.drive(|session, cx| session.tidy_retention(cx, CallId(12)));
    fake.answer(12).result.unwrap();
    let trims = trims_of(&fake, StreamId::RETENTION);
    assert!(trims.len() == 2 && trims[0] > version, "{trims:?}");
    fake.drive(|session, cx| session.tidy_retention(cx, CallId(13)));
    assert_eq!(fake.answer(13).result, Ok(Answer::Retained), "it is tidy");

    // Another session reads what is left, and knows all of it.
    let mut fake = fake.with_new_session();
    fake.drive(|session, cx| session.list_retention(cx, CallId(14)));
    let Ok(Answer::Retention(all)) = fake.answer(14).result else { panic!("a list") };
    let names: Vec<&String> = all[0].1.cursors.keys().collect();
    assert_eq!(names, ["busy", "old"]);
    assert_eq!(all[0].1.cursors["old"].through, version);
}

#[test]
fn measured_retention_is_the_same_under_any_wall_clock() {
    const HOUR_US: u64 = 3_600_000_000;
    // The fake's commit times are 0, so the sequencer is behind by as much as the client is ahead.
    for hours in [[0; 5], [0, 2, 0, 0, 0], [0, 240, 240, 240, 240], [240, 240, 0, 0, 0]] {
        let mut fake = Fake::connected(8);
        let old = write(&mut fake, 1);
        let leased =
            NewCursor { lease_ms: 60_000, expiry: Expiry::Drop, ..new("c", CursorStart::Newest) };
        create(&mut fake, 2, leased).unwrap();
        let policy = Policy { age_ms: 60_000, bytes: 0 };
        fake.drive(|session, cx| session.set_policy(cx, CallId(3), A, policy));
        fake.answer(3).result.unwrap();
        fake.place = old;
        let mut ages = VersionAges::default();
        let mut pass = |fake: &mut Fake, index: usize, served_s| {
            fake.now = fake.now.plus(Duration::from_secs(40));
            fake.wall_us = hours[index] * HOUR_US;
            ages.observe(fake.now, fake.newest());
            let (ages, served_for) = (ages.clone().into(), Duration::from_secs(served_s));
            fake.drive(|session, cx| {
                session.enforce_retention_measured(cx, CallId(9), A, ages, served_for)
            });
            let Ok(Answer::Enforced(done)) = fake.answer(9).result else { panic!("not enforced") };
            (done.floor, done.dropped.len())
        };
        assert_eq!(pass(&mut fake, 0, 999), (Version::ZERO, 0));
        advance(&mut fake, 4, "c", old).unwrap();
        assert_eq!(pass(&mut fake, 1, 999), (Version::ZERO, 0), "40 s old");
        assert_eq!(pass(&mut fake, 2, 999), (old, 0), "the renewal was first seen 40 s ago");
        assert_eq!(pass(&mut fake, 3, 30), (old, 0), "an outage ended 30 s ago");
        assert_eq!(pass(&mut fake, 4, 70), (old, 1));
    }
}

#[test]
fn a_restore_is_noticed_while_connections_stay_open() {
    let mut fake = Fake::connected(1);
    let restored = write(&mut fake, 1);
    cursor(create(&mut fake, 2, new("lost", CursorStart::Oldest)));
    cursor(advance(&mut fake, 3, "lost", restored));
    fake.restore(restored);
    assert_eq!(advance(&mut fake, 4, "lost", restored).unwrap_err().code(), Code::UnknownCursor);
}
