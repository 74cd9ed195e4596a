//! Decides whether a replica is worth its replay: other clients' records against this client's reads.

use common::Offset;

/// A replica is dropped once its replay has cost this many remote reads more than it has saved.
const EXCESS_MAX: u64 = 512;
/// One catch-up counts for at most so many, so that a single bulk load drops no replica.
const CATCH_UP_MAX: u64 = 128;

pub(super) struct ReplayCost {
    /// Replaying so many records costs as much as reading one row from a node.
    ratio: u64,
    /// Replayed records, less `ratio` for each row that was read.
    excess: u64,
    /// After the replica was dropped: the table's end at the last check, and the rows read since.
    served: Option<(Option<Offset>, u64)>,
}

impl ReplayCost {
    pub(super) const fn new(ratio: u64) -> Self {
        Self { ratio, excess: 0, served: None }
    }

    pub(super) fn note_replayed(&mut self, records: usize) {
        let counted = CATCH_UP_MAX.saturating_mul(self.ratio.max(1)).min(records as u64);
        self.excess = self.excess.saturating_add(counted);
    }

    pub(super) fn note_read(&mut self, rows: u64) {
        self.excess = self.excess.saturating_sub(rows.saturating_mul(self.ratio));
        self.served.iter_mut().for_each(|(_, read)| *read += rows);
    }

    /// Whether the replica should be dropped.
    pub(super) const fn is_excessive(&self) -> bool {
        self.excess > EXCESS_MAX.saturating_mul(self.ratio)
    }

    pub(super) const fn note_drop(&mut self) {
        self.excess = 0;
        self.served = Some((None, 0));
    }

    /// Whether to load the table, which ends at `end`. That takes half the ratio, so that it does not flap.
    pub(super) fn allows_load(&mut self, end: Offset) -> bool {
        let Some((checked, read)) = self.served else { return true };
        let records_max = read.saturating_mul(self.ratio) / 2;
        let is_quiet = checked.is_some_and(|checked| end.0.saturating_sub(checked.0) < records_max);
        self.served = (!is_quiet).then_some((Some(end), 0));
        is_quiet
    }

    pub(super) const fn is_dropped(&self) -> bool {
        self.served.is_some()
    }

    /// Allows a load now. Returns whether the replica was dropped.
    pub(super) const fn undo_drop(&mut self) -> bool {
        self.served.take().is_some()
    }

    /// The nodes could not serve a read, so the replica stays from now on.
    pub(super) const fn keep_for_good(&mut self) {
        *self = Self::new(u64::MAX);
    }
}

#[test]
fn only_lasting_replay_drops_a_replica_and_a_quiet_table_returns() {
    let reads_until_drop = |cost: &mut ReplayCost, records: &dyn Fn(u32) -> usize| {
        (0..10_000).find(|number| {
            cost.note_replayed(records(*number));
            cost.note_read(1);
            cost.is_excessive()
        })
    };
    assert_eq!(reads_until_drop(&mut ReplayCost::new(u64::MAX), &|_| 1 << 30), None);
    let cost = &mut ReplayCost::new(8);
    assert_eq!(reads_until_drop(cost, &|number| if number == 0 { 1 << 30 } else { 7 }), None);
    assert_eq!(reads_until_drop(cost, &|_| 16), Some(512));
    cost.note_drop();
    let loads = [5, 405, 804, 90_000].map(|end| {
        cost.note_read(100);
        cost.allows_load(Offset(end))
    });
    assert_eq!(loads, [false, false, true, true]);
}
