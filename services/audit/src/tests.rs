//! The rules, gaps and the stored fixture.

use super::*;
use crate::window::Window;

const WINDOW: u64 = 100;
/// The proxy's tests compare its encoder with the same file.
const FIXTURE: &[u8] = include_bytes!("../../../tests/data/audit-format-1.bin");

const VERDICTS: [Verdict; 5] = [
    Verdict::Committed,
    Verdict::Conflict,
    Verdict::TooOld,
    Verdict::LaneBroken,
    Verdict::FutureVersion,
];

/// `"a b..d"` is the key `a` and the range from `b` to `d`.
fn ranges(text: &'static str) -> Vec<Range<'static>> {
    let range = |word: &'static str| match word.split_once("..") {
        Some((begin, end)) => Range { begin: begin.as_bytes(), end: Some(end.as_bytes()) },
        None => Range { begin: word.as_bytes(), end: None },
    };
    text.split_whitespace().map(range).collect()
}

fn txn(
    verdict: Verdict,
    read_version: u64,
    reads: &'static str,
    writes: &'static str,
) -> Transaction<'static> {
    let (reads, writes, is_in_lane) = (ranges(reads), ranges(writes), verdict == VERDICTS[3]);
    Transaction { verdict, kind: Kind::User, is_in_lane, read_version, reads, writes }
}

fn write(writes: &'static str) -> Transaction<'static> {
    txn(Verdict::Committed, 0, "", writes)
}

fn batch(previous: u64, version: u64, transactions: &[Transaction<'static>]) -> Batch<'static> {
    Batch {
        version,
        previous,
        recovery_version: 0,
        window: WINDOW,
        node: 1,
        resolvers: 1,
        is_disk_full: false,
        transactions: transactions.to_vec(),
        omitted: 0,
    }
}

fn run(mut verifier: Verifier, batches: &[Batch<'_>]) -> Report {
    batches.iter().for_each(|batch| verifier.check(batch, |_| {}).unwrap());
    let report = verifier.finish();
    let Report { committed, conflicts, too_old, refused, false_conflicts, .. } = report;
    let confirmed = committed + conflicts + too_old + refused + false_conflicts;
    assert_eq!(report.transactions, confirmed + report.mismatches + report.unchecked);
    report
}

fn verify(batches: &[Batch<'_>]) -> Report {
    run(Verifier::new(0, batches.last().unwrap().version), batches)
}

fn gaps(report: &Report) -> Vec<(u64, u64, GapReason)> {
    report.first_gaps.iter().map(|gap| (gap.after, gap.through, gap.reason)).collect()
}

#[test]
fn exactly_one_verdict_passes() {
    for (right, read_version, reads) in [
        (Verdict::Committed, 0, ""),
        (Verdict::Committed, 150, "k m..p"),
        (Verdict::Committed, 100, "j a..k p p..z n..n"),
        (Verdict::Conflict, 149, "k"),
        (Verdict::Conflict, 149, "a..l"),
        (Verdict::Conflict, 149, "m"),
        (Verdict::Conflict, 149, "o..z"),
        (Verdict::Conflict, 199, "zz"),
        (Verdict::TooOld, 99, "k"),
        (Verdict::TooOld, 99, "a..a"),
        (Verdict::FutureVersion, 200, "a"),
    ] {
        for verdict in VERDICTS {
            let subject =
                Transaction { is_in_lane: false, ..txn(verdict, read_version, reads, "a") };
            let report = verify(&[
                batch(0, 150, &[write("k m..p")]),
                batch(150, 200, &[write("zz"), subject]),
            ]);
            assert!(report.complete);
            assert_eq!(report.mismatches, u64::from(verdict != right), "{verdict:?} {reads}");
        }
    }
}

#[test]
fn a_read_of_an_earlier_epoch_is_too_old() {
    let next = batch(10, 20, &[txn(Verdict::TooOld, 9, "a", "")]);
    let report = verify(&[batch(0, 10, &[]), Batch { recovery_version: 10, ..next }]);
    assert_eq!((report.too_old, report.epochs, report.complete), (1, 2, true));
}

#[test]
fn only_a_single_resolver_may_keep_the_writes_of_a_broken_lane() {
    let both = [txn(Verdict::LaneBroken, 0, "", "k"), txn(Verdict::Conflict, 5, "k", "")];
    for (resolvers, expected) in [(1, (1, 0)), (2, (0, 1))] {
        let report = verify(&[Batch { resolvers, ..batch(0, 10, &both) }]);
        assert_eq!((report.false_conflicts, report.mismatches), expected);
        assert_eq!((report.refused, report.conflicts), (1, 0));
    }
}

#[test]
fn a_verdict_that_depends_on_a_gap_is_unchecked() {
    let after_gap = [
        txn(Verdict::Committed, 19, "a", ""),
        txn(Verdict::Conflict, 19, "a", ""),
        txn(Verdict::Committed, 20, "a", ""),
        txn(Verdict::Conflict, 5, "k", ""),
        txn(Verdict::Committed, 5, "k", ""),
    ];
    let first = batch(0, 10, &[write("k")]);
    let cut = |is_disk_full| Batch { omitted: 2, is_disk_full, ..batch(10, 20, &[]) };
    for (middle, reason) in [
        (None, GapReason::AuditDiffers),
        (Some(cut(true)), GapReason::DiskFull),
        (Some(cut(false)), GapReason::TooLarge),
    ] {
        let omitted = middle.as_ref().map_or(0, |_| 2);
        let batches = [Some(first.clone()), middle, Some(batch(20, 30, &after_gap))];
        let report = verify(&Vec::from_iter(batches.into_iter().flatten()));
        assert_eq!((report.unchecked, report.committed, report.conflicts), (2 + omitted, 2, 1));
        assert_eq!(report.first_mismatches[0].winner, Some(Position { version: 10, index: 0 }));
        assert_eq!((report.complete, gaps(&report)), (false, vec![(10, 20, reason)]));
    }
}

#[test]
fn gaps_at_both_ends_are_reported() {
    let mut verifier = Verifier::new(0, 90);
    verifier.skip_trimmed(15);
    let report = run(verifier, &[Batch { recovery_version: 40, ..batch(40, 50, &[]) }]);
    let off = GapReason::AuditOff;
    assert_eq!(gaps(&report), [(0, 15, GapReason::Trimmed), (15, 40, off), (50, 90, off)]);
}

#[test]
fn batches_around_the_examined_versions_are_not_counted() {
    let batches = [
        batch(5, 10, &[write("k")]),
        batch(10, 20, &[txn(Verdict::Conflict, 5, "k", "")]),
        batch(20, 30, &[write("k")]),
    ];
    let report = run(Verifier::new(15, 25), &batches);
    assert_eq!((report.transactions, report.conflicts, report.complete), (1, 1, true));
}

#[test]
fn a_forked_chain_is_an_error() {
    let mut verifier = Verifier::new(0, 30);
    verifier.check(&batch(0, 20, &[]), |_| {}).unwrap();
    assert!(verifier.check(&batch(10, 30, &[]), |_| {}).is_err());
}

#[test]
fn memory_does_not_grow_with_the_log() {
    let peak = |length: u64| {
        let batches = (0..length).map(|at| batch(at, at + 1, &[write("k a..b")]));
        verify(&Vec::from_iter(batches)).window_writes_max
    };
    assert_eq!([peak(2 * WINDOW), peak(20 * WINDOW)], [2 * WINDOW; 2]);
}

#[test]
fn the_window_agrees_with_a_table_of_all_keys() {
    let keys: Vec<[u8; 1]> = (0..24).map(|key| [key]).collect();
    let mut state = 1_u64;
    let mut below = |bound: usize| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) as usize % bound
    };
    let (mut window, mut table) = (Window::default(), [0; 24]);
    for version in 1..20_000_u64 {
        let [(read, read_keys), (write, written)] = [2, 8].map(|one_in| {
            let (begin, end) = (below(24), below(24));
            let is_range = below(one_in) == 0;
            let range = Range { begin: &keys[begin], end: is_range.then_some(&keys[end][..]) };
            (range, begin..if is_range { end } else { begin + 1 })
        });
        window.evict_through(version.saturating_sub(30));
        let read_version = version.saturating_sub(1 + below(30) as u64);
        let expected = read_keys.map(|key| table[key]).max().filter(|at| *at > read_version);
        let found = window.overlaps(&[read], read_version).pop().map(|one| one.writer.version);
        assert_eq!(found, expected, "{read:?} at {read_version}");
        window.insert(Position { version, index: 0 }, &[write]);
        written.for_each(|key| table[key] = version);
    }
}

#[test]
fn a_hot_key_outlasts_many_rare_ones() {
    let mut keys = HotKeys::default();
    for number in 0..4 * hot_keys::KEYS_MAX {
        keys.add_key(&number.to_le_bytes());
        keys.add_key(b"hot");
    }
    assert_eq!(keys.top(1), [(&b"hot"[..], 4 * hot_keys::KEYS_MAX as u64)]);
    assert!(keys.top(usize::MAX).len() <= hot_keys::KEYS_MAX && keys.undercount_max() > 0);
}

#[test]
fn the_fixture_of_format_1_is_read() {
    let batch = Batch::decode(3000, FIXTURE).unwrap();
    let Batch { previous, recovery_version, window, node, resolvers, omitted, .. } = batch;
    assert_eq!((previous, recovery_version, window), (2900, 1000, 500));
    assert_eq!((node, resolvers, omitted, batch.is_disk_full), (2, 4, 1, true));
    let verdicts = Vec::from_iter(batch.transactions.iter().map(|one| one.verdict));
    assert_eq!(verdicts, VERDICTS);
    let [first, fence, _, in_lane, _] = &batch.transactions[..] else { panic!("{batch:?}") };
    assert_eq!((&first.reads[..2], first.writes[0].begin.len()), (&ranges("a b..d")[..], 200));
    assert_eq!((fence.kind, &fence.reads, in_lane.is_in_lane), (Kind::Fence, &fence.writes, true));
    let report = run(Verifier::new(2900, 3000), &[batch]);
    assert_eq!((report.committed, report.conflicts, report.too_old), (1, 1, 1));
    assert_eq!((report.refused, report.unchecked), (2, 1));
}

#[test]
fn damaged_records_never_pass_as_the_original() {
    let original = Batch::decode(3000, FIXTURE);
    for at in 0..FIXTURE.len() {
        assert_ne!(Batch::decode(3000, &FIXTURE[..at]), original);
        for bit in 0..8 {
            let mut flipped = FIXTURE.to_vec();
            flipped[at] ^= 1 << bit;
            let decoded = Batch::decode(3000, &flipped);
            assert_ne!(decoded, original);
            decoded.into_iter().for_each(|batch| drop(verify(&[batch])));
        }
    }
    assert_eq!(Batch::decode(7, &[2]), Err(Error::Unsupported { version: 7, format: 2 }));
}
