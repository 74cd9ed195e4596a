//! Tracks which resolver owns which keys at each version, so that a proxy can route conflict ranges.
//!
//! Each resolver owns exactly one *key shard* (`Share`), a contiguous range of keys. To balance load, the
//! sequencer *moves* the boundary between two adjacent shards. The conflict set does not move with it: a
//! write stays with the resolver that owned its key at the write's version.
//!
//! ```text
//!  versions   start .......... 70 ............ 95 ......
//!  shard 0    [ "" ... g )     [ "" ..... m )  [ "" .. k )
//!  shard 1    [ g ....... )    [ m ....... )   [ k ..... )
//!
//!  write of h at 80                   shard 0, the owner at 80
//!  read of h at 80, read version 60   shards 0 and 1: only shard 1 has the writes from 61 to 69
//!  read of h at 99, read version 90   shard 0, the owner throughout
//! ```
//!
//! # Invariants
//! - I6: a move takes effect at one version, and a batch is split by the shards of its own version. A write
//!   range goes to the owner at that version. A read range goes to every resolver that has owned part of it
//!   after the read version. So each write that could conflict with the read is at a resolver that checks the
//!   read.
//! - Boundaries ascend strictly, so no shard is empty.
//! - The keys that a resolver has owned over any span of versions form one range. A move changes only one
//!   boundary, so each of the resolver's shards keeps the begin or the end of the previous one, and the two
//!   overlap. So a read is clipped to one range for each resolver.
//! - The history is bounded. The sequencer makes at most [`SHARE_MOVES_MAX`] moves within the longest
//!   conflict window, and older boundaries are forgotten. That is safe because every resolver refuses a read
//!   version below that window as too old.

use std::collections::VecDeque;

use rkyv::{Archive, Deserialize, Serialize};

use crate::message::ResolverShare;
use crate::{KeyRange, Version};

/// The maximum number of moves within [`LIFE_VERSIONS_MAX`](crate::LIFE_VERSIONS_MAX).
pub const SHARE_MOVES_MAX: usize = 64;

/// A move of the boundary between two key shards.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct ShareMove {
    /// The first version that is split by the new boundary.
    pub at: Version,
    /// The index of the shard that begins at the boundary; never 0.
    pub share: u8,
    /// The shard's new first key.
    pub begin: Vec<u8>,
}

/// A key shard: a contiguous range of keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share<'a> {
    /// The first key.
    pub begin: &'a [u8],
    /// Exclusive; the last shard has no end.
    pub end: Option<&'a [u8]>,
}

impl<'a> Share<'a> {
    /// The part of a range that lies inside.
    #[must_use]
    pub fn clip(self, range: KeyRange<'a>) -> Option<KeyRange<'a>> {
        range.within(self.begin, self.end)
    }

    /// Whether `key` lies inside.
    #[must_use]
    pub fn has(self, key: &[u8]) -> bool {
        self.begin <= key && self.end.is_none_or(|end| key < end)
    }

    /// Whether the shard covers the whole key space.
    #[must_use]
    pub const fn is_all(self) -> bool {
        self.begin.is_empty() && self.end.is_none()
    }

    /// The smallest range that contains both shards.
    fn hull(self, other: Self) -> Self {
        let end = self.end.zip(other.end).map(|(one, two)| one.max(two));
        Self { begin: self.begin.min(other.begin), end }
    }

    /// The intersection of both shards.
    fn core(self, other: Self) -> Self {
        let end = match (self.end, other.end) {
            (Some(one), Some(two)) => Some(one.min(two)),
            (one, two) => one.or(two),
        };
        Self { begin: self.begin.max(other.begin), end }
    }
}

/// The shard boundaries from one version on.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Boundaries {
    since: Version,
    /// The first key of each shard.
    begins: Vec<Vec<u8>>,
}

impl Boundaries {
    fn share(&self, index: usize) -> Share<'_> {
        let end = self.begins.get(index + 1).map(|end| &end[..]);
        Share { begin: &self.begins[index], end }
    }
}

/// The key shards of an epoch's resolvers, at every version that a read can still need.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Shares {
    /// Oldest first; never empty.
    known: VecDeque<Boundaries>,
}

impl Shares {
    /// The shards at the start of an epoch.
    #[must_use]
    pub fn new(resolvers: &[ResolverShare]) -> Self {
        let begins: Vec<Vec<u8>> = resolvers.iter().map(|share| share.begin.clone()).collect();
        let first = Boundaries { since: Version::ZERO, begins };
        let shares = Self { known: VecDeque::from([first]) };
        shares.check();
        shares
    }

    /// The number of shards.
    #[must_use]
    pub fn count(&self) -> usize {
        self.newest().begins.len()
    }

    /// A shard at the newest version.
    #[must_use]
    pub fn now(&self, index: usize) -> Share<'_> {
        self.newest().share(index)
    }

    /// The version of the last move; zero before the first.
    #[must_use]
    pub fn moved_at(&self) -> Version {
        self.newest().since
    }

    /// The version of the last move at or below `version`.
    #[must_use]
    pub fn moved_before(&self, version: Version) -> Version {
        self.at(version).since
    }

    /// How many moves are known.
    #[must_use]
    pub fn move_count(&self) -> usize {
        self.known.len() - 1
    }

    /// Whether shard `share` can begin at `begin` instead: the boundary changes, and neither adjacent shard
    /// becomes empty.
    #[must_use]
    pub fn can_move(&self, share: usize, begin: &[u8]) -> bool {
        let begins = &self.newest().begins;
        (1..begins.len()).contains(&share)
            && begin > &begins[share - 1][..]
            && begin != &begins[share][..]
            && begins.get(share + 1).is_none_or(|next| begin < &next[..])
    }

    /// Applies a move. Moves must come in version order.
    pub fn take(&mut self, moved: ShareMove) {
        let (at, newest) = (moved.at, self.newest());
        let share = usize::from(moved.share);
        assert!(at > newest.since, "I6: a move at {at} after one at {}", newest.since);
        assert!(self.can_move(share, &moved.begin), "I6: {moved:?} does not fit {newest:?}");
        let mut begins = newest.begins.clone();
        begins[share] = moved.begin;
        self.known.push_back(Boundaries { since: at, begins });
    }

    /// Forgets the boundaries that only read versions below `oldest` would need.
    pub fn forget(&mut self, oldest: Version) {
        while self.known.get(1).is_some_and(|next| next.since <= oldest) {
            self.known.pop_front();
        }
    }

    /// The keys for which resolver `index` gets the writes of the batch at `version`.
    #[must_use]
    pub fn writes(&self, index: usize, version: Version) -> Share<'_> {
        self.at(version).share(index)
    }

    /// The keys for which resolver `index` gets reads at `read_version` in the batch at `version`: all keys
    /// that it has owned in between.
    #[must_use]
    pub fn reads(&self, index: usize, read_version: Version, version: Version) -> Share<'_> {
        let owned = self.owned(index, read_version, version);
        owned.reduce(Share::hull).expect("somebody owns it at the batch's version")
    }

    /// The keys that resolver `index` has owned throughout. No other resolver checks reads of them.
    #[must_use]
    pub fn reads_alone(&self, index: usize, read_version: Version, version: Version) -> Share<'_> {
        let owned = self.owned(index, read_version, version);
        owned.reduce(Share::core).expect("somebody owns it at the batch's version")
    }

    fn owned(
        &self,
        index: usize,
        read_version: Version,
        version: Version,
    ) -> impl Iterator<Item = Share<'_>> {
        assert!(read_version < version, "reads as of {read_version} in the batch of {version}");
        // Only writes above the read version can conflict with the read.
        let unread = read_version.plus(1);
        let first = self.known.partition_point(|borders| borders.since <= unread);
        let end = self.known.partition_point(|borders| borders.since <= version);
        self.known.range(first.max(1) - 1..end).map(move |borders| borders.share(index))
    }

    fn at(&self, version: Version) -> &Boundaries {
        let end = self.known.partition_point(|borders| borders.since <= version);
        &self.known[end.max(1) - 1]
    }

    fn newest(&self) -> &Boundaries {
        self.known.back().expect("the newest borders are never forgotten")
    }

    /// Asserts that versions and boundaries ascend, and that each move changes exactly one boundary.
    pub fn check(&self) {
        for borders in &self.known {
            let begins = &borders.begins;
            assert!(
                begins.first().is_some_and(Vec::is_empty) && begins.is_sorted_by(|a, b| a < b),
                "the shares cover the key space in order: {borders:?}"
            );
        }
        for (one, next) in self.known.iter().zip(self.known.iter().skip(1)) {
            let differ = one.begins.iter().zip(&next.begins).filter(|(one, next)| one != next);
            assert!(
                one.since < next.since && differ.count() == 1,
                "I6: {one:?} is followed by {next:?}"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Endpoint, Incarnation, NodeId, Peer, Prng, Role};

    fn shares(begins: &[&[u8]]) -> Shares {
        let resolver = |index: u8| -> Endpoint {
            Peer { node: NodeId(1), incarnation: Incarnation(1) }.endpoint(Role::Resolver(index))
        };
        let resolvers: Vec<ResolverShare> = (0..)
            .zip(begins)
            .map(|(index, begin)| ResolverShare {
                resolver: resolver(index),
                begin: begin.to_vec(),
            })
            .collect();
        Shares::new(&resolvers)
    }

    fn moved(at: u64, share: u8, begin: &[u8]) -> ShareMove {
        ShareMove { at: Version(at), share, begin: begin.to_vec() }
    }

    #[test]
    fn writes_go_to_the_owner_and_reads_to_all_since() {
        let mut shares = shares(&[b"", b"g"]);
        shares.take(moved(70, 1, b"m"));
        shares.take(moved(95, 1, b"k"));
        let owner = |version| shares.writes(0, Version(version)).end.unwrap().to_vec();
        assert_eq!([owner(69), owner(70), owner(94), owner(95)], [b"g", b"m", b"m", b"k"]);
        let asked = |read, version| {
            let has = |index| shares.reads(index, Version(read), Version(version)).has(b"h");
            [has(0), has(1)]
        };
        assert_eq!(asked(60, 69), [false, true], "before the move");
        assert_eq!(asked(60, 80), [true, true]);
        assert_eq!(asked(68, 80), [true, true]);
        assert_eq!(asked(69, 80), [true, false], "the old owner knows nothing that was not read");
        assert_eq!(asked(70, 80), [true, false]);
        assert_eq!(asked(90, 99), [true, false]);
        let alone = |read| shares.reads_alone(0, Version(read), Version(99));
        assert_eq!(alone(90).end, Some(&b"k"[..]));
        assert_eq!(alone(60).end, Some(&b"g"[..]));
        assert_eq!(shares.moved_before(Version(94)), Version(70));
        assert_eq!((shares.moved_at(), shares.move_count()), (Version(95), 2));
    }

    #[test]
    fn what_no_read_can_ask_for_is_forgotten() {
        let mut shares = shares(&[b"", b"g"]);
        shares.take(moved(70, 1, b"m"));
        shares.forget(Version(69));
        assert_eq!(shares.move_count(), 1);
        shares.forget(Version(70));
        assert_eq!((shares.move_count(), shares.moved_at()), (0, Version(70)));
        assert_eq!(shares.reads(0, Version(71), Version(80)).end, Some(&b"m"[..]));
        shares.check();
    }

    #[test]
    fn a_border_stays_between_its_neighbours() {
        let mut shares = shares(&[b"", b"g", b"p"]);
        assert!(
            shares.can_move(1, b"a") && shares.can_move(1, b"o") && shares.can_move(2, b"\xff")
        );
        for (share, begin) in [(0, &b"a"[..]), (1, b""), (1, b"g"), (1, b"p"), (2, b"g"), (3, b"z")]
        {
            assert!(!shares.can_move(share, begin), "{share} to {begin:?}");
        }
        shares.take(moved(9, 1, b"o"));
        shares.check();
    }

    /// After any moves, each write goes to one resolver, and a read goes to every owner since its version.
    #[test]
    fn every_write_that_was_not_read_is_known_to_somebody_who_is_asked() {
        for seed in 0..200 {
            let mut prng = Prng::new(seed);
            let mut shares = shares(&[b"", b"\x40", b"\x80", b"\xc0"]);
            let mut at = 0;
            for _ in 0..prng.below(12) {
                at += prng.between(1, 5);
                let (share, begin) = (prng.between(1, 3), [prng.below(256) as u8]);
                if shares.can_move(share as usize, &begin) {
                    shares.take(moved(at, share as u8, &begin));
                }
            }
            let version = Version(at + prng.between(1, 4));
            let forgotten = Version(prng.below(at + 1));
            let whole = shares.clone();
            shares.forget(forgotten);
            shares.check();
            for _ in 0..50 {
                let read = Version(prng.between(forgotten.0, version.0 - 1));
                let key = [prng.below(256) as u8];
                let has = |of: &Shares, index| of.reads(index, read, version).has(&key);
                for index in 0..4 {
                    assert_eq!(
                        has(&shares, index),
                        has(&whole, index),
                        "nothing needed is forgotten"
                    );
                }
                let asked: Vec<usize> = (0..4).filter(|index| has(&shares, *index)).collect();
                for unread in read.0 + 1..=version.0 {
                    let owns = |index: &usize| whole.writes(*index, Version(unread)).has(&key);
                    let owners: Vec<usize> = (0..4).filter(owns).collect();
                    assert_eq!(owners.len(), 1, "{key:?} at {unread}: {owners:?}");
                    assert!(asked.contains(&owners[0]), "{key:?} at {unread} of {read}: {asked:?}");
                }
                let alone = |index: &usize| whole.reads_alone(*index, read, version).has(&key);
                if let Some(index) = (0..4).find(alone) {
                    assert_eq!(asked, [index], "nobody else is asked for {key:?}");
                }
            }
        }
    }
}
