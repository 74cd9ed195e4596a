//! An in-memory map from idempotency id to version. Ids are appended in version order and removed oldest
//! first.
//!
//! ```text
//! blocks   v10  v20  v30  v40 ...       the number of ids in each version; their records are in the log
//! runs     [ v10 .. v20 ][ v30 ]        (id, version), sorted; small neighbours are merged
//! young                         v40     (id, version), in arrival order
//! ```
//!
//! Every transaction adds an id, but few ids are ever looked up. An insert is therefore an append, plus an
//! amortized sort of small runs that fit the CPU cache. One ordered map of millions of random ids was
//! measured to take a fifth of a busy log server's time. A lookup scans `young` and does a binary search in
//! each run.
//!
//! # Invariants
//! ```text
//! blocks ascend; every id of a block is in `young` or in one run
//! an id whose block is gone counts as forgotten, though a run may still hold it
//! ```

use std::collections::VecDeque;

use common::{IdempotencyId, Version};

/// `young` is sorted into a run when it reaches this length.
const YOUNG_MAX: usize = 1024;
/// Runs are merged up to this length. A longer merge would block the event loop for too long.
const RUN_MAX: usize = 64 << 10;

/// A version that has ids.
#[derive(Clone, Copy, Debug)]
struct IdBlock {
    version: Version,
    count: u32,
}

/// Ordered like the id's bytes, but compared as two words.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Key {
    id: [u64; 2],
    version: Version,
}

#[derive(Clone, Debug)]
struct Run {
    /// Ascending.
    keys: Vec<Key>,
    /// An upper bound of the versions in `keys`.
    last: Version,
}

/// Recent ids.
#[derive(Clone, Debug, Default)]
pub(in crate::role) struct KnownIds {
    blocks: VecDeque<IdBlock>,
    runs: VecDeque<Run>,
    young: Vec<Key>,
    count: usize,
}

fn words(id: IdempotencyId) -> [u64; 2] {
    let both = u128::from_be_bytes(id.0);
    [(both >> 64) as u64, both as u64]
}

impl KnownIds {
    /// The number of ids.
    pub(in crate::role) const fn len(&self) -> usize {
        self.count
    }

    /// The oldest version that has ids.
    pub(in crate::role) fn first(&self) -> Option<Version> {
        self.blocks.front().map(|block| block.version)
    }

    /// Adds the ids of a version.
    pub(in crate::role) fn enter(&mut self, version: Version, ids: &[IdempotencyId]) {
        if let Some(last) = self.blocks.back() {
            assert!(last.version < version, "I1: ids of {version} after {}", last.version);
        }
        let count = u32::try_from(ids.len()).expect("a batch has fewer transactions");
        self.blocks.push_back(IdBlock { version, count });
        self.count += ids.len();
        self.young.extend(ids.iter().map(|id| Key { id: words(*id), version }));
        if self.young.len() >= YOUNG_MAX {
            self.sort_young(version);
        }
    }

    fn sort_young(&mut self, last: Version) {
        let mut run = Run { keys: core::mem::take(&mut self.young), last };
        run.keys.sort_unstable();
        while let Some(before) = self.runs.back()
            && before.keys.len() <= 2 * run.keys.len()
            && before.keys.len() + run.keys.len() <= RUN_MAX
        {
            let mut merged = self.runs.pop_back().expect("it was just looked at").keys;
            merged.append(&mut run.keys);
            // A stable sort finds the two runs and merges them.
            merged.sort();
            run.keys = merged;
        }
        self.runs.push_back(run);
    }

    /// The newest version at or below `through` that has the id.
    pub(in crate::role) fn find(&self, id: IdempotencyId, through: Version) -> Option<Version> {
        let (id, first) = (words(id), self.first()?);
        let from = Key { id, version: first };
        let in_runs = self.runs.iter().flat_map(|run| {
            let place = run.keys.partition_point(|key| *key < from);
            run.keys[place..].iter().take_while(|key| key.id == id)
        });
        let in_young = self.young.iter().filter(|key| key.id == id);
        let versions = in_runs.chain(in_young).map(|key| key.version);
        versions.filter(|version| (first..=through).contains(version)).max()
    }

    /// Forgets the oldest version that has ids.
    pub(in crate::role) fn forget_first(&mut self) -> Option<Version> {
        let block = self.blocks.pop_front()?;
        self.count -= block.count as usize;
        while self.runs.front().is_some_and(|run| run.last <= block.version) {
            self.runs.pop_front();
        }
        if self.blocks.is_empty() {
            self.young.clear();
        }
        Some(block.version)
    }

    /// Forgets the ids above `version`, whose versions were dropped from the log.
    pub(in crate::role) fn drop_above(&mut self, version: Version) {
        while let Some(block) = self.blocks.pop_back_if(|block| block.version > version) {
            self.count -= block.count as usize;
        }
        self.young.retain(|key| key.version <= version);
        for run in self.runs.iter_mut().filter(|run| run.last > version) {
            run.keys.retain(|key| key.version <= version);
            run.last = version;
        }
        self.runs.retain(|run| !run.keys.is_empty());
    }

    /// Checks the bounds on `young` and on the number of runs.
    pub(in crate::role) fn check(&self) {
        assert!(
            self.young.len() < YOUNG_MAX && self.runs.len() <= 64 + self.count / (RUN_MAX / 4),
            "{} young ids and {} runs of {} ids",
            self.young.len(),
            self.runs.len(),
            self.count
        );
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug)]
    enum Op {
        Enter(Vec<u8>),
        Many(u16),
        Forget,
        Drop(u64),
    }

    fn op() -> impl Strategy<Value = Op> {
        prop_oneof![
            8 => prop::collection::vec(any::<u8>(), 1..5).prop_map(Op::Enter),
            2 => (1..1500_u16).prop_map(Op::Many),
            3 => Just(Op::Forget),
            1 => (0..4_u64).prop_map(Op::Drop),
        ]
    }

    fn id(number: u64) -> IdempotencyId {
        IdempotencyId(u128::from(number.wrapping_mul(0x9e37_79b9_7f4a_7c15)).to_be_bytes())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn finds_what_a_list_finds(ops in prop::collection::vec(op(), 0..60)) {
            let (mut known, mut model) = (KnownIds::default(), Vec::new());
            let mut last = 0;
            for op in ops {
                match op {
                    Op::Enter(ids) => {
                        last += 1;
                        let ids: Vec<_> = ids.into_iter().map(u64::from).collect();
                        model.push((last, ids));
                    }
                    Op::Many(count) => {
                        last += 1;
                        model.push((last, (0..u64::from(count)).map(|at| at * 7 + last).collect()));
                    }
                    Op::Forget => {
                        let first = (!model.is_empty()).then(|| model.remove(0).0);
                        prop_assert_eq!(known.forget_first(), first.map(Version));
                        continue;
                    }
                    Op::Drop(back) => {
                        last -= back.min(last);
                        model.retain(|(version, _)| *version <= last);
                        known.drop_above(Version(last));
                        continue;
                    }
                }
                let ids: Vec<_> = model.last().unwrap().1.iter().map(|n| id(*n)).collect();
                known.enter(Version(last), &ids);
                known.check();
            }
            prop_assert_eq!(known.len(), model.iter().map(|(_, ids)| ids.len()).sum::<usize>());
            for number in 0..300 {
                for through in [last, last / 2] {
                    let has = |entry: &&(u64, Vec<u64>)| {
                        entry.0 <= through && entry.1.contains(&number)
                    };
                    let expected = model.iter().rev().find(has).map(|(version, _)| Version(*version));
                    let found = known.find(id(number), Version(through));
                    prop_assert_eq!(found, expected);
                }
            }
        }
    }

    #[test]
    fn runs_stay_few_and_what_is_forgotten_leaves() {
        let mut known = KnownIds::default();
        for version in 1..=2000 {
            let ids: Vec<_> = (0..200).map(|at| id(version * 200 + at)).collect();
            known.enter(Version(version), &ids);
            known.check();
            if version > 500 {
                assert_eq!(known.forget_first(), Some(Version(version - 500)));
            }
        }
        let held: usize = known.runs.iter().map(|run| run.keys.len()).sum();
        assert!(
            known.runs.len() < 16 && held < 2 * RUN_MAX + 100_000,
            "{held} in {}",
            known.runs.len()
        );
        assert_eq!(
            (known.len(), known.find(id(5 * 200), Version(2000)).is_none()),
            (100_000, true)
        );
    }
}
