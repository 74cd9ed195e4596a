//! Tests of the ledger.

use super::super::Ledger;
use super::super::history::VERSIONS_COUNTED_MAX;
use super::super::tags::SubscriptionId;
use super::super::tests::{S, cursor};
use super::*;
use crate::Prng;
use crate::message::ledger::{ConsumerCursors, LedgerScope};

#[test]
fn a_cursor_inherits_while_its_record_and_the_main_one_name_the_same_subscription() {
    let (mut ledger, main) = (LedgerReplica::default(), StreamId(30));
    let tags = |began, inherits| CursorTags {
        subscription: Some(SubscriptionId {
            main,
            has_prefix: true,
            selection: 1,
            began: Version(began),
        }),
        inherits,
        ..CursorTags::default()
    };
    let put = |stream, name, through, tags: CursorTags| {
        tags.add_to(Change::cursor(stream, name, cursor(through)).to_record())
    };
    for (version, (record, expected, count)) in (1..).zip([
        (put(S, "a", 10, tags(1, true)), Some(10), 1),
        (put(main, "b", 90, tags(1, true)), Some(10), 2),
        (put(main, "a", 50, tags(1, true)), Some(50), 3),
        (put(main, "a", 5, tags(1, true)), Some(10), 3),
        (put(main, "a", 50, CursorTags::default()), Some(10), 3),
        (put(main, "a", 60, tags(2, true)), Some(10), 3),
        (put(S, "a", 20, tags(2, false)), Some(20), 3),
        (put(S, "a", 20, tags(2, true)), Some(60), 3),
        (Change::drop_cursor(main, "a").to_record(), Some(20), 2),
        (Change::drop_cursor(S, "a").to_record(), None, 1),
    ]) {
        ledger.apply(Version(version), WallTime(1), &record).unwrap();
        let found = ledger.inherited(S).cursors.get("a").map(|of| of.through.0);
        assert_eq!((found, ledger.cursor_count()), (expected, count), "v{version}");
        assert_eq!(
            ledger.separate_streams_of("a").count(),
            usize::from(version == 5),
            "v{version}"
        );
    }
    assert_eq!(ledger.consumers.len(), 1);
}

#[test]
fn a_lease_begins_with_the_commit_and_outlives_a_copy_of_the_record() {
    let mut ledger = Ledger::default();
    ledger.apply(Version(10), WallTime(5_000_000), Change::cursor(S, "a", cursor(70)));
    let copy = ledger.oldest(1).pop().unwrap();
    ledger.apply(Version(20), WallTime(9_000_000), copy);
    let found = ledger.stream(S).unwrap().cursors["a"];
    assert_eq!(found.overdue_ms(WallTime(6_000_000)), None);
    assert_eq!(found.overdue_ms(WallTime(6_500_000)), Some(500));
    ledger.apply(Version(30), WallTime(1), Change::cursor(S, "a", found));
    assert_eq!(ledger.renewed_by(S, "a"), Some(Version(10)));
    ledger.apply(Version(40), found.renewed, Change::cursor(S, "a", cursor(70)));
    assert_eq!(ledger.renewed_by(S, "a"), Some(Version(40)), "renewed at the same wall time");
}

#[test]
fn who_never_tidies_counts_in_bounded_memory() {
    let mut ledger = LedgerReplica::default();
    let count = 3 * VERSIONS_COUNTED_MAX as u64;
    for version in 1..=count {
        let record = Change::cursor(S, "a", cursor(version)).to_record();
        ledger.apply(Version(version), WallTime(1), &record).unwrap();
        assert!(ledger.history.counts.len() <= VERSIONS_COUNTED_MAX);
    }
    assert_eq!(ledger.history.stale_count(), count - 1);
    ledger.history.forget_through(Version(count));
    assert!(ledger.history.stale_count() < 99, "{:?}", ledger.history);
}

#[test]
fn what_is_written_again_lets_the_old_records_go() {
    let mut ledger = Ledger::default();
    let time = WallTime(1);
    ledger.apply(Version(10), time, Change::policy(S, Policy { age_ms: 1, bytes: 0 }));
    for version in 11..20 {
        ledger.apply(Version(version), time, Change::cursor(S, "a", cursor(version)));
    }
    assert_eq!((ledger.entry_count(), ledger.stale_count()), (2, 8));
    assert_eq!(ledger.settled_through(Version(30)), Version(9));
    let again = ledger.oldest(1);
    assert_eq!(again[0].subject, Subject::Policy);
    ledger.apply(Version(25), time, again[0].clone());
    assert_eq!(ledger.settled_through(Version(30)), Version(18));
    ledger.forget_through(Version(18));
    assert_eq!((ledger.entry_count(), ledger.stale_count()), (2, 0));
    ledger.apply(Version(26), time, Change::drop_cursor(S, "a"));
    assert_eq!(ledger.settled_through(Version(30)), Version(24));
    ledger.apply(Version(27), time, Change::policy(S, Policy::default()));
    assert_eq!(ledger.settled_through(Version(30)), Version(30));
    assert_eq!(ledger.iter().count(), 0);
}

#[test]
fn the_last_floor_of_a_stream_leaves_no_entry() {
    let (mut ledger, floor) = (LedgerReplica::default(), Change::floor(S, Version(5)).to_record());
    ledger.apply(Version(10), WallTime(1), &floor).unwrap();
    ledger.apply(Version(11), WallTime(1), &super::super::tags::last_floor(floor)).unwrap();
    let history = &ledger.history;
    assert_eq!((ledger.streams().len(), history.entry_count(), history.stale_count()), (0, 0, 2));
    assert_eq!(history.settled_through(Version(30)), Version(30));
}

#[test]
fn excerpts_counts_and_changes_agree_with_the_whole_ledger() {
    let (mut ledger, mut rng) = (LedgerReplica::default(), Prng::new(1));
    let any_stream = |rng: &mut Prng| StreamId(16 + rng.below(6));
    assert_eq!(ledger.take_changed(), None);
    for version in (1..5000).map(Version) {
        let (stream, name) = (any_stream(&mut rng), *rng.pick(&["a", "b"]));
        let main = StreamId(16 + rng.below(2));
        let id = SubscriptionId { main, has_prefix: true, selection: 0, began: Version(1) };
        let subscription = (rng.below(4) > 0).then_some(id);
        let tags = CursorTags { subscription, inherits: rng.below(2) > 0, ..CursorTags::default() };
        let new = Cursor { lease_ms: rng.below(2), ..cursor(rng.below(100)) };
        let record = match rng.below(7) {
            0..3 => tags.add_to(Change::cursor(stream, name, new).to_record()),
            3..5 => Change::drop_cursor(stream, name).to_record(),
            5 => Change::floor(stream, version).to_record(),
            _ => Change::policy(stream, Policy { age_ms: rng.below(2), bytes: 0 }).to_record(),
        };
        ledger.apply(version, WallTime(version.0), &record).unwrap();
        assert_eq!(ledger.take_changed(), Some([stream].into()));
        let all = Vec::from_iter(ledger.streams().into_iter().map(|id| ledger.stored(id)));
        let held = all.iter().filter(|of| !of.cursors.is_empty() || !of.policy.is_none());
        let leased = all.iter().flat_map(|of| of.cursors.values()).filter(|of| of.lease_ms > 0);
        assert_eq!((ledger.held_count(), ledger.leased().count()), (held.count(), leased.count()));

        let served = |scope| ledger.excerpt(&scope, version).unwrap().to_ledger().unwrap();
        let stream = any_stream(&mut rng);
        let view = |of: &LedgerReplica| {
            let has_others = of.separate_streams_of(name).any(|other| other != stream);
            let own = (of.stored(stream), of.inherited(stream), of.tags(stream, name));
            (own, has_others, of.main_of_last(stream, name), of.cursor_count())
        };
        let positions = |of: &LedgerReplica| of.positions([name], &BTreeSet::new());
        let scope = LedgerScope::streams([stream]).with_consumer(name, ConsumerCursors::Sample);
        assert_eq!(view(&served(scope)), view(&ledger), "{version}");
        assert_eq!(positions(&served(LedgerScope::consumer(name))), positions(&ledger));
    }
}
