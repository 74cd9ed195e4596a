//! Splits a batch's conflict ranges among the resolvers, by their key shards at the batch's version.
//!
//! ```text
//!  key space   [ "" ........ g )[ g ............. )          key shards of two resolvers
//!  reads       (c) [e ......... k)   id
//!  shard 0     (c) [e .. g)                                  indexes 0 1   -> client's 0 1
//!  shard 1              [g .. k) (id)                        indexes 0 1   -> client's 1 2
//! ```
//!
//! The proxy appends *system keys* to the client's reads and writes: the key of the idempotency id, then the
//! keys of created or deleted streams, then those of retention changes. A transaction with a system key
//! therefore needs a read version even if it reads nothing else.
//!
//! # Invariants
//! - I6: a batch is split by the key shards at its version, even when it is resent later. A read goes to
//!   every resolver that has owned part of it since the read version.
//! - A resolver's verdict is marked `is_final` only if no other resolver gets a part of the transaction.

use bytes::BytesMut;
use common::message::ResolveTransaction;
use common::transaction::{id_key_array, stream_id_key, stream_name_key};
use common::{
    Cx, InjectedBug, KeyRange, LIFE_VERSIONS_MAX, Mark, Ranges, SHARE_MOVES_MAX, Share, ShareMove,
    Shares, Version,
};

use crate::Proxy;
use crate::batch::Transaction;

/// The typical size of a transaction's keys.
pub(crate) const ARENA_BYTES_USUAL: usize = 128;

impl Proxy {
    /// Applies the shard move, if any, that came with the batch at `version`. Then forgets the moves that no
    /// batch in flight can need.
    pub(crate) fn take_move(&mut self, cx: &Cx<'_>, moved: Option<ShareMove>, version: Version) {
        if let Some(moved) = moved {
            assert!(
                self.shares.moved_at() < moved.at && moved.at <= version,
                "I6: {moved:?} comes with {version}, after {}",
                self.shares.moved_at()
            );
            let late = cx.has_bug(InjectedBug::MoveTakenLate);
            let moved = if late { self.late_move.replace(moved) } else { Some(moved) };
            if let Some(moved) = moved {
                self.shares.take(moved);
            }
        }
        let oldest = self.batches.front().and_then(|batch| batch.version()).unwrap_or(version);
        assert!(oldest <= version, "{oldest} is in flight in front of {version}");
        // No resolver's conflict window is longer than this, so older reads are refused as too old.
        self.shares.forget(oldest.minus_saturating(LIFE_VERSIONS_MAX));
        // The sequencer makes at most `SHARE_MOVES_MAX` moves within a conflict window before the oldest
        // batch, and each later batch may have brought one more.
        let (known, in_flight) = (self.shares.move_count(), self.batches.len());
        assert!(known <= SHARE_MOVES_MAX + in_flight, "I6: {known} moves, {in_flight} batches");
    }
}

/// Extracts one resolver's part of a batch.
#[derive(Clone, Copy)]
pub(crate) struct ShardSplitter<'a> {
    shares: &'a Shares,
    resolver: usize,
    version: Version,
    /// Injected bug: reads go only to the current owner.
    newest_alone: bool,
}

impl<'a> ShardSplitter<'a> {
    pub(crate) fn new(cx: &Cx<'_>, shares: &'a Shares, resolver: usize, version: Version) -> Self {
        let newest_alone = cx.has_bug(InjectedBug::NewestOwnerAlone);
        Self { shares, resolver, version, newest_alone }
    }

    /// The resolver's part of a transaction. A transaction that has already failed gets no ranges, but keeps
    /// its index in the batch.
    pub(crate) fn transaction(
        self,
        cx: &mut Cx<'_>,
        arena: &mut BytesMut,
        transaction: &Transaction,
    ) -> ResolveTransaction {
        let request = &transaction.request;
        let (read_version, report_conflicts) = (request.read_version, request.report_conflicts);
        let (mut reads, mut writes) = (Ranges::default(), Ranges::default());
        let mut is_final = true;
        if transaction.failed.is_none() {
            let keys = system_keys(transaction);
            let owned = self.shares.writes(self.resolver, self.version);
            let (mut all_reads, all_writes) =
                (Part::All, clip(owned, arena, &request.writes, &keys));
            if !request.reads.is_empty() || !keys.is_empty() {
                let (seen, alone) = self.reads(read_version);
                let part = clip(seen, arena, &request.reads, &keys);
                all_reads = part.1;
                reads = part.0;
                if seen != alone {
                    all_reads = part_inside(alone, &request.reads, &keys);
                    if reads.iter().any(|read| owned.clip(read) != Some(read)) {
                        cx.mark(Mark::AskedOldOwner);
                    }
                }
            }
            writes = all_writes.0;
            // Final if this resolver owns all keys, or has all of a transaction that is in no lane.
            is_final = owned.is_all()
                || (request.lane.is_none() && [all_reads, all_writes.1] == [Part::All; 2]);
        }
        ResolveTransaction { read_version, reads, writes, report_conflicts, is_final }
    }

    /// The keys that the resolver has owned at some version since `read_version`, and the keys that it has
    /// owned at all of those versions.
    fn reads(self, read_version: Version) -> (Share<'a>, Share<'a>) {
        if self.newest_alone {
            let owned = self.shares.writes(self.resolver, self.version);
            return (owned, owned);
        }
        let seen = self.shares.reads(self.resolver, read_version, self.version);
        (seen, self.shares.reads_alone(self.resolver, read_version, self.version))
    }

    /// For each read that the resolver gets, its index among all reads of the transaction.
    pub(crate) fn read_indexes(self, transaction: &Transaction) -> Vec<u32> {
        let (seen, _) = self.reads(transaction.request.read_version);
        indexes(seen, &with_keys(&transaction.request.reads, &system_keys(transaction)))
    }
}

fn indexes(share: Share<'_>, ranges: &Ranges) -> Vec<u32> {
    let inside =
        (0..).zip(ranges.iter()).filter_map(|(index, range)| share.clip(range).map(|_| index));
    inside.collect()
}

/// Whether all of `ranges` and `keys` lie in the key shard.
fn part_inside(share: Share<'_>, ranges: &Ranges, keys: &SystemKeys) -> Part {
    let mut all = ranges.iter().chain(keys.ranges());
    if all.all(|range| share.clip(range) == Some(range)) { Part::All } else { Part::Some }
}

/// The part of `ranges` and `keys` that lies in the key shard, and whether that is all of them.
fn clip(
    share: Share<'_>,
    arena: &mut BytesMut,
    ranges: &Ranges,
    keys: &SystemKeys,
) -> (Ranges, Part) {
    if share.is_all() {
        return (with_keys_in(arena, ranges, keys), Part::All);
    }
    let mut part = Part::All;
    let keys = keys.ranges();
    let pieces = ranges.iter().chain(keys).filter_map(|range| {
        let piece = share.clip(range);
        if piece != Some(range) {
            part = Part::Some;
        }
        piece
    });
    let pieces = Ranges::in_arena(arena, pieces);
    (pieces, part)
}

/// How much of a set of ranges lies in a key shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
enum Part {
    All,
    /// A part may lie in another key shard.
    Some,
}

pub(crate) fn with_keys(ranges: &Ranges, keys: &SystemKeys) -> Ranges {
    with_keys_in(&mut BytesMut::new(), ranges, keys)
}

fn with_keys_in(arena: &mut BytesMut, ranges: &Ranges, keys: &SystemKeys) -> Ranges {
    if keys.is_empty() {
        return ranges.clone();
    }
    Ranges::in_arena(arena, ranges.iter().chain(keys.ranges()))
}

/// The keys that the proxy adds as reads and writes: for the id, then for catalog entries, then for retention
/// changes.
pub(crate) struct SystemKeys {
    id: Option<[u8; 18]>,
    others: Vec<Vec<u8>>,
}

impl SystemKeys {
    pub(crate) const fn is_empty(&self) -> bool {
        self.id.is_none() && self.others.is_empty()
    }

    pub(crate) fn ranges(&self) -> impl Iterator<Item = KeyRange<'_>> {
        let id = self.id.iter().map(|key| &key[..]);
        id.chain(self.others.iter().map(Vec::as_slice)).map(KeyRange::point)
    }
}

pub(crate) fn system_keys(transaction: &Transaction) -> SystemKeys {
    let mut keys = Vec::new();
    for definition in &transaction.definitions {
        keys.push(stream_name_key(&definition.key));
        keys.extend(definition.reused_name().map(stream_name_key));
        keys.push(stream_id_key(definition.stream));
    }
    for change in &transaction.changes {
        keys.extend(change.conflict_keys());
    }
    SystemKeys { id: transaction.request.id.map(id_key_array), others: keys }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_cover_every_range_once_and_keep_its_index() {
        let ranges = Ranges::from_ranges([
            KeyRange::point(b"a"),
            KeyRange::new(b"b", b"p").unwrap(),
            KeyRange::point(b"g"),
            KeyRange::new(b"h", b"h").unwrap(),
            KeyRange::new(b"c", b"g").unwrap(),
            KeyRange::point(b"z"),
        ]);
        let (low_share, high_share) =
            (Share { begin: b"", end: Some(b"g") }, Share { begin: b"g", end: None });
        let (low_indexes, high_indexes) =
            (indexes(low_share, &ranges), indexes(high_share, &ranges));
        let cut = |share: Share<'_>, ranges: &Ranges, keys: &SystemKeys| {
            clip(share, &mut BytesMut::new(), ranges, keys)
        };
        let none = SystemKeys { id: None, others: Vec::new() };
        let (low, low_part) = cut(low_share, &ranges, &none);
        let (high, high_part) = cut(high_share, &ranges, &none);
        assert_eq!((low_part, high_part), (Part::Some, Part::Some));
        assert_eq!(low_indexes, [0, 1, 4]);
        assert_eq!(high_indexes, [1, 2, 3, 5]);
        let low: Vec<_> = low.iter().map(|range| range.end_key()).collect();
        assert_eq!(low, [&b"a\0"[..], b"g", b"g"]);
        let high: Vec<_> = high.iter().map(|range| range.begin).collect();
        assert_eq!(high, [&b"g"[..], b"g", b"h", b"z"]);
        let keys = SystemKeys { id: None, others: vec![b"id".to_vec()] };
        assert_eq!(cut(low_share, &Ranges::default(), &keys), (Ranges::default(), Part::Some));
        let point = Ranges::from_ranges([KeyRange::point(b"h")]);
        assert_eq!(cut(high_share, &point, &none), (point.clone(), Part::All));
        let both = Ranges::from_ranges([KeyRange::point(b"h"), KeyRange::point(b"id")]);
        assert_eq!(cut(high_share, &point, &keys), (both, Part::All));
    }
}
