//! Measures a resolver's load and samples its keys, so that the sequencer can balance the key shards.
//!
//! ```text
//!  batches --count--> range_count                                --FindLoad--> Load
//!          --one of sampled_ranges--> the last SAMPLES_MAX keys  --FindCut---> Cut
//!
//!  sorted samples   a a b | c d d d d f        to give up the high half: split between d and f, or b and c?
//!                         `- 6 of 9 move         whichever is nearer to the requested fraction
//! ```
//!
//! A split key (`Cut`) is the shortest key that separates two neighbouring samples, so that shard boundaries
//! stay short.

use std::collections::VecDeque;

use common::message::{Cut, CutSide, FindCut, FindLoad, ResolveTransaction};
use common::{Cx, Share};

/// The most sampled keys that are kept. Each has at most 10 KiB.
const SAMPLES_MAX: usize = 1024;
/// With fewer samples inside the key shard, no split key is proposed.
const SAMPLES_MIN: usize = 8;

/// A count of ranges, and a sample of their keys.
#[derive(Clone, Default, Debug)]
pub(super) struct Gauge {
    range_count: u64,
    /// The key shard named in the last `FindLoad`. Before the first, it is the whole key space.
    begin: Vec<u8>,
    end: Option<Vec<u8>>,
    /// The begin keys of the latest sampled ranges, oldest first.
    samples: VecDeque<Vec<u8>>,
    /// Ranges to skip before the next sample.
    pass: u64,
}

impl Gauge {
    pub(super) const fn range_count(&self) -> u64 {
        self.range_count
    }

    /// Sets the key shard. From now on, ranges that begin outside it are not counted.
    pub(super) fn set_share(&mut self, find: &FindLoad) {
        (self.begin, self.end) = (find.begin.clone(), find.end.clone());
    }

    /// Counts and samples the ranges of a batch.
    pub(super) fn count(&mut self, cx: &mut Cx<'_>, transactions: &[ResolveTransaction]) {
        let share = Share { begin: &self.begin, end: self.end.as_deref() };
        let ranges = transactions.iter().flat_map(|one| one.reads.iter().chain(one.writes.iter()));
        for range in ranges.filter(|range| share.has(range.begin)) {
            self.range_count += 1;
            if self.pass > 0 {
                self.pass -= 1;
                continue;
            }
            if self.samples.len() == SAMPLES_MAX {
                self.samples.pop_front();
            }
            self.samples.push_back(range.begin.to_vec());
            // Sample one in `sampled_ranges` on average. A random gap avoids aliasing with patterns in
            // transactions.
            self.pass = cx.rng.below(2 * cx.knobs.sampled_ranges.max(1) - 1);
        }
        assert!(self.samples.len() <= SAMPLES_MAX, "{} samples", self.samples.len());
    }

    /// Finds the split key that comes closest to moving `find.permille` of the shard's load.
    pub(super) fn cut(&self, find: &FindCut) -> Cut {
        let share = Share { begin: &find.begin, end: find.end.as_deref() };
        let mut inside: Vec<&[u8]> =
            self.samples.iter().map(Vec::as_slice).filter(|key| share.has(key)).collect();
        inside.sort_unstable();
        let count = inside.len();
        let permille =
            |part: usize| u16::try_from(part * 1000 / count).expect("a part of a thousand");
        // The number of samples that a split at this index gives up. Equal keys are never separated.
        let leaves = |place: usize| match find.side {
            CutSide::Low => place,
            CutSide::High => count - place,
        };
        let places = (1..count).filter(|place| inside[place - 1] < inside[*place]);
        let nearest = places.min_by_key(|place| permille(leaves(*place)).abs_diff(find.permille));
        match nearest.filter(|_| count >= SAMPLES_MIN) {
            Some(place) => {
                let key = between(inside[place - 1], inside[place]);
                assert!(share.has(key) && key > share.begin, "{key:?} does not lie in {share:?}");
                let (key, permille) = (Some(key.to_vec()), permille(leaves(place)));
                Cut { round: find.round, key, permille }
            }
            None => Cut { round: find.round, key: None, permille: 0 },
        }
    }
}

/// The shortest key that is above `low`, and at most `high`.
fn between<'a>(low: &[u8], high: &'a [u8]) -> &'a [u8] {
    assert!(low < high, "{low:?} is not below {high:?}");
    let same = low.iter().zip(high).take_while(|(low, high)| low == high).count();
    &high[..=same]
}

#[cfg(test)]
mod tests {
    use common::{
        Endpoint, Incarnation, KeyRange, Knobs, NodeId, Peer, Prng, Ranges, Role, Time, Version,
        WallTime,
    };

    use super::*;

    fn reads(keys: &[&str]) -> ResolveTransaction {
        ResolveTransaction {
            read_version: Version(1),
            reads: Ranges::from_ranges(keys.iter().map(|key| KeyRange::point(key.as_bytes()))),
            writes: Ranges::default(),
            report_conflicts: false,
            is_final: false,
        }
    }

    fn counted(sampled_ranges: u64, batches: &[&[&str]]) -> Gauge {
        let (knobs, mut rng) = (Knobs { sampled_ranges, ..Knobs::default() }, Prng::new(1));
        let mut gauge = Gauge::default();
        for keys in batches {
            let me: Endpoint =
                Peer { node: NodeId(1), incarnation: Incarnation(1) }.endpoint(Role::Resolver(0));
            let mut cx = Cx {
                now: Time::ZERO,
                wall: WallTime(0),
                knobs: &knobs,
                rng: &mut rng,
                me,
                out: &mut Vec::new(),
            };
            gauge.count(&mut cx, &[reads(keys)]);
        }
        gauge
    }

    fn find(begin: &str, end: Option<&str>, permille: u16, side: CutSide) -> FindCut {
        let key = |key: &str| key.as_bytes().to_vec();
        FindCut { round: 3, begin: key(begin), end: end.map(key), permille, side }
    }

    #[test]
    fn a_cut_leaves_about_what_was_asked_for() {
        let gauge = counted(1, &[&["aa", "aa", "ab", "cc", "dd"], &["dd", "dd", "dd", "ff", "gg"]]);
        assert_eq!(gauge.range_count(), 10);
        let cut = |permille, side| {
            let cut = gauge.cut(&find("", None, permille, side));
            (String::from_utf8(cut.key.unwrap()).unwrap(), cut.permille)
        };
        assert_eq!(cut(200, CutSide::High), ("f".to_owned(), 200));
        assert_eq!(cut(500, CutSide::High), ("d".to_owned(), 600));
        assert_eq!(cut(300, CutSide::Low), ("c".to_owned(), 300));
        assert_eq!(cut(100, CutSide::Low), ("ab".to_owned(), 200));
        // Keys sampled before a shard move may lie outside the shard.
        let inside = find("aa", Some("dd"), 500, CutSide::High);
        assert_eq!(gauge.cut(&inside).key, None, "too few are left");
    }

    #[test]
    fn one_key_can_not_be_cut() {
        let gauge = counted(1, &[&["k"; 20]]);
        assert_eq!(gauge.cut(&find("", None, 500, CutSide::High)).key, None);
    }

    #[test]
    fn a_sample_is_one_of_so_many_and_bounded() {
        let keys: Vec<String> = (0..100).map(|key| format!("{key:04}")).collect();
        let batch: Vec<&str> = keys.iter().map(String::as_str).collect();
        let gauge = counted(10, &vec![&batch[..]; 200]);
        assert_eq!(gauge.range_count(), 20_000);
        assert_eq!(gauge.samples.len(), SAMPLES_MAX);
        let gauge = counted(10, &vec![&batch[..]; 50]);
        assert!((400..600).contains(&gauge.samples.len()), "{} of 5000", gauge.samples.len());
        let cut = gauge.cut(&find("", None, 250, CutSide::Low));
        let key: u64 =
            format!("{:0<4}", String::from_utf8(cut.key.unwrap()).unwrap()).parse().unwrap();
        assert!((15..35).contains(&key), "a quarter of 100 keys lies below {key}");
    }
}
