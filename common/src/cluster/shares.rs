//! Who resolves which keys, and who did: the shares of the key space, with the moves of their borders.
//!
//! ```text
//!  versions   RTV ............ 70 ............ 95 ......        every resolver has one share, always
//!  share 0    [ "" ... g )     [ "" ..... m )  [ "" .. k )
//!  share 1    [ g ....... )    [ m ....... )   [ k ..... )
//!
//!  write of h at 80            share 0: its owner at 80
//!  read of h at 80, as of 60   shares 0 and 1: a write between 61 and 69 is known to share 1 alone
//!  read of h at 99, as of 90   share 0, its owner all the time
//! ```
//!
//! A move changes one border, thus the shares of two neighbours. So what a resolver owned over any stretch of
//! versions is one range: each of its shares begins or ends where the one before it did.
//!
//! # Invariants
//! - I6: a move takes effect at one version; a batch is cut by the shares of its version. Write ranges go to
//!   the owner at that version, read ranges to whoever owned a part since the read version.
//! - Borders ascend strictly: nobody's share is empty.
//! - Bounded: the sequencer makes at most [`SHARE_MOVES_MAX`] moves within the longest LIFE, and those that
//!   no read can go behind any more are forgotten. What reads below that is too old for every resolver.

use std::collections::VecDeque;

use rkyv::{Archive, Deserialize, Serialize};

use crate::message::ResolverShare;
use crate::{KeyRange, Version};

/// Moves within [`LIFE_VERSIONS_MAX`](crate::LIFE_VERSIONS_MAX), at most.
pub const SHARE_MOVES_MAX: usize = 64;

/// A border of two shares moves.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct ShareMove {
    /// The first version that is cut by the new border.
    pub at: Version,
    /// The share that begins at the border; never the first one.
    pub share: u8,
    /// Where it begins from now on.
    pub begin: Vec<u8>,
}

/// A part of the key space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share<'a> {
    /// The first key.
    pub begin: &'a [u8],
    /// Exclusive; the last one has no end.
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

    /// Whether there is no other share.
    #[must_use]
    pub const fn is_all(self) -> bool {
        self.begin.is_empty() && self.end.is_none()
    }

    /// The smallest part that holds both.
    fn hull(self, other: Self) -> Self {
        let end = self.end.zip(other.end).map(|(one, two)| one.max(two));
        Self { begin: self.begin.min(other.begin), end }
    }

    /// The part that both hold.
    fn core(self, other: Self) -> Self {
        let end = match (self.end, other.end) {
            (Some(one), Some(two)) => Some(one.min(two)),
            (one, two) => one.or(two),
        };
        Self { begin: self.begin.max(other.begin), end }
    }
}

/// The borders from a version on.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Borders {
    since: Version,
    /// Where each share begins.
    begins: Vec<Vec<u8>>,
}

impl Borders {
    fn share(&self, index: usize) -> Share<'_> {
        let end = self.begins.get(index + 1).map(|end| &end[..]);
        Share { begin: &self.begins[index], end }
    }
}

/// The shares of an epoch's resolvers at each version that can still be asked about.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Shares {
    /// The oldest first; one at least.
    known: VecDeque<Borders>,
}

impl Shares {
    /// The shares that an epoch begins with.
    #[must_use]
    pub fn new(resolvers: &[ResolverShare]) -> Self {
        let begins: Vec<Vec<u8>> = resolvers.iter().map(|share| share.begin.clone()).collect();
        let first = Borders { since: Version::ZERO, begins };
        let shares = Self { known: VecDeque::from([first]) };
        shares.check();
        shares
    }

    /// How many shares there are.
    #[must_use]
    pub fn count(&self) -> usize {
        self.newest().begins.len()
    }

    /// A share at the newest version.
    #[must_use]
    pub fn now(&self, index: usize) -> Share<'_> {
        self.newest().share(index)
    }

    /// The version of the last move; zero before the first.
    #[must_use]
    pub fn moved_at(&self) -> Version {
        self.newest().since
    }

    /// The version of the last move that counts at `version`.
    #[must_use]
    pub fn moved_before(&self, version: Version) -> Version {
        self.at(version).since
    }

    /// How many moves are known.
    #[must_use]
    pub fn move_count(&self) -> usize {
        self.known.len() - 1
    }

    /// Whether a border can be moved there: its share and the one before it keep something, and something
    /// changes.
    #[must_use]
    pub fn can_move(&self, share: usize, begin: &[u8]) -> bool {
        let begins = &self.newest().begins;
        (1..begins.len()).contains(&share)
            && begin > &begins[share - 1][..]
            && begin != &begins[share][..]
            && begins.get(share + 1).is_none_or(|next| begin < &next[..])
    }

    /// Takes a move. Moves come in the order of their versions.
    pub fn take(&mut self, moved: ShareMove) {
        let (at, newest) = (moved.at, self.newest());
        let share = usize::from(moved.share);
        assert!(at > newest.since, "I6: a move at {at} after one at {}", newest.since);
        assert!(self.can_move(share, &moved.begin), "I6: {moved:?} does not fit {newest:?}");
        let mut begins = newest.begins.clone();
        begins[share] = moved.begin;
        self.known.push_back(Borders { since: at, begins });
    }

    /// Forgets what only reads below `oldest` would ask for.
    pub fn forget(&mut self, oldest: Version) {
        while self.known.get(1).is_some_and(|next| next.since <= oldest) {
            self.known.pop_front();
        }
    }

    /// What a resolver is told of the writes of a batch.
    #[must_use]
    pub fn writes(&self, index: usize, version: Version) -> Share<'_> {
        self.at(version).share(index)
    }

    /// What a resolver is told of reads as of `read_version` in the batch of `version`: all that it has owned
    /// since.
    #[must_use]
    pub fn reads(&self, index: usize, read_version: Version, version: Version) -> Share<'_> {
        let owned = self.owned(index, read_version, version);
        owned.reduce(Share::hull).expect("somebody owns it at the batch's version")
    }

    /// What a resolver alone has owned since: nobody else is asked for reads in it.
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
        // What a read does not know of was written above its read version.
        let unread = read_version.plus(1);
        let first = self.known.partition_point(|borders| borders.since <= unread);
        let end = self.known.partition_point(|borders| borders.since <= version);
        self.known.range(first.max(1) - 1..end).map(move |borders| borders.share(index))
    }

    fn at(&self, version: Version) -> &Borders {
        let end = self.known.partition_point(|borders| borders.since <= version);
        &self.known[end.max(1) - 1]
    }

    fn newest(&self) -> &Borders {
        self.known.back().expect("the newest borders are never forgotten")
    }

    /// Versions ascend, borders ascend, one border differs from one move to the next.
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

    /// Whatever moves: each key is written to one, and every owner since the read version is asked.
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
