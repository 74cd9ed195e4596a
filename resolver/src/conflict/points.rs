//! A hash index from each point written in the window to its position in the key log.
//!
//! ```text
//! hash of a key -> slot     | 0 | 77 | 0 | 52 | ...        a log position, relative to the table's start
//!                                 |
//! log      ... 31: before it 0, key c ... 77: before it 31, key a ...
//! batches            40 |          68 |        90 |           where each batch ends
//! ```
//!
//! A log position gives a key's age: a read that has seen the batch that ends at 68 has seen every key before
//! 68. The few batches that a read has not seen fill few slots, so one 4-byte slot clears nearly every read.
//! Only if the slot points past the read's position are keys compared, along the chain back to that position.
//! Dead keys need no removal, because they lie before the position of every read.
//!
//! A table is never resized. When it is too small, too large, or too old for 4-byte positions, a new table
//! takes the writes. The old one serves lookups of its keys until they are all dead.
//!
//! Crafted collisions can make a chain long. After `STEPS_MAX` keys, a lookup falls back to the runs, which
//! use key order instead of hashes.
//!
//! # Invariants
//! - a chain leads backwards in the log, through keys whose hashes have that slot
//! - the newest write of each live key is in the chain of its slot, in the table that was then current

use std::collections::VecDeque;

use super::keylog::{KeyLog, KeyRef, Position};
use super::window::Seq;

/// The highest load of a table in points per slot, and the target load of a new table.
const POINTS_PER_SLOT_MAX: usize = 8;
const POINTS_PER_SLOT: usize = 2;
const SLOTS_MIN: usize = if cfg!(test) { 2 } else { 1024 };
/// A table with more slots per point than this is too large.
const SLOTS_PER_POINT_MAX: usize = 8;
/// A table is replaced once the log has grown by this many words since the table's start.
const WORDS_MAX: u64 = if cfg!(test) { 5000 } else { 1 << 31 };
/// Keys that a read is compared with before it falls back to the runs.
const STEPS_MAX: u32 = if cfg!(test) { 3 } else { 256 };
/// If a slot's latest entry has the same key and lies in the newest `1 / NEAR_SHARE` of the live log, a new
/// write replaces it in the chain. So a hot key has few entries in its chain.
const NEAR_SHARE: u64 = if cfg!(test) { 2 } else { 128 };

/// A read's progress back along its slot's chains, which ends at the log position that it has seen.
#[derive(Clone, Copy, Debug)]
pub(super) struct Walk {
    seen: Position,
    hash: u64,
    table: u32,
    link: u32,
    steps: u32,
}

impl Walk {
    /// Follows a key's link. Returns `false` once the chain is too long, and the runs must be searched
    /// instead.
    pub(super) fn go_on(&mut self, link: u32) -> bool {
        assert!(link < self.link, "a chain leads from {} to {link}", self.link);
        self.link = link;
        self.steps += 1;
        self.steps < STEPS_MAX
    }
}

#[derive(Clone, Debug)]
struct Table {
    since: Position,
    /// Words after `since`, plus 1; 0: no key.
    slots: Vec<u32>,
}

/// A batch's end in the log, and its number of points.
#[derive(Clone, Copy, Debug)]
struct Batch {
    end: Position,
    points: usize,
}

/// A quick test for writes that one reader has not seen.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fresh<'a> {
    table: &'a Table,
    words: u32,
    /// Whether the last table has every write that the reader has not seen.
    is_all: bool,
}

impl Fresh<'_> {
    /// Whether a key of this hash may have been written after the reader's position.
    #[inline]
    pub(super) fn may_hold(&self, hash: u64) -> bool {
        (self.table.slots[self.table.slot(hash)] > self.words) | !self.is_all
    }
}

#[derive(Clone, Debug)]
pub(super) struct Points {
    /// Oldest first; the last one takes the writes.
    tables: Vec<Table>,
    /// The last dead batch, followed by the batches of the window.
    batches: VecDeque<Batch>,
    dead: Seq,
    /// Points that the batches of the window wrote.
    live: usize,
}

impl Table {
    fn new(since: Position, slots: usize) -> Self {
        assert!(slots.is_power_of_two(), "{slots} slots");
        Self { since, slots: vec![0; slots] }
    }

    fn slot(&self, hash: u64) -> usize {
        hash as usize & (self.slots.len() - 1)
    }

    /// The threshold for `from`: a slot or link above it points to `from` or later.
    fn words_to(&self, from: Position) -> u32 {
        u32::try_from(from.0.saturating_sub(self.since.0)).unwrap_or(u32::MAX)
    }

    /// Where a slot or a link that is not 0 leads.
    fn key_ref(&self, link: u32) -> KeyRef {
        Position(self.since.0 + u64::from(link) - 1).into()
    }
}

impl Points {
    /// An empty index for a log that ends at `end`.
    pub(super) fn new(end: Position) -> Self {
        Self {
            tables: vec![Table::new(end, SLOTS_MIN)],
            batches: VecDeque::from([Batch { end, points: 0 }]),
            dead: Seq::NONE,
            live: 0,
        }
    }

    /// Points that were written in the window, once for each batch.
    pub(super) const fn len(&self) -> usize {
        self.live
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let slots: usize = self.tables.iter().map(|table| table.slots.len()).sum();
        slots * size_of::<u32>() + self.batches.len() * size_of::<Batch>()
    }

    /// The log position at which batch `seen` ends. That batch must be in the window, or be the last dead
    /// one.
    pub(super) fn seen(&self, seen: Seq) -> Position {
        assert!(seen >= self.dead, "{seen:?} is dead, {:?} too", self.dead);
        self.batches[(seen.0 - self.dead.0) as usize].end
    }

    /// A test for writes at or after `seen`, which may give false positives.
    pub(super) fn fresh(&self, seen: Position) -> Fresh<'_> {
        let table = self.table();
        assert!(table.slots.len().is_power_of_two(), "{} slots", table.slots.len());
        Fresh { table, words: table.words_to(seen), is_all: seen >= table.since }
    }

    /// Starts the walk of a read that has seen the log up to `seen`.
    pub(super) fn walk(&self, hash: u64, seen: Position) -> Walk {
        let (last, table) = (self.tables.len() - 1, self.table());
        Walk { seen, hash, table: last as u32, link: table.slots[table.slot(hash)], steps: 0 }
    }

    /// The walk's next key, if there is one that the read has not seen.
    pub(super) fn next_key(&self, walk: &mut Walk) -> Option<KeyRef> {
        loop {
            let table = &self.tables[walk.table as usize];
            if walk.link > table.words_to(walk.seen) {
                return Some(table.key_ref(walk.link));
            }
            if walk.seen >= table.since {
                return None;
            }
            walk.table = walk.table.checked_sub(1)?;
            let older = &self.tables[walk.table as usize];
            walk.link = older.slots[older.slot(walk.hash)];
        }
    }

    /// Prefetches a slot's cache line.
    pub(super) fn touch(&self, hash: u64) -> u32 {
        self.table().slots[self.table().slot(hash)]
    }

    /// Records the first write of `key` in batch `seq`. Returns the key's location in the log.
    pub(super) fn write(&mut self, hash: u64, key: &[u8], seq: Seq, log: &mut KeyLog) -> KeyRef {
        let (dead_end, end) = (self.batches[0].end.0, log.end().0);
        let near = Position(end - (end - dead_end) / NEAR_SHARE);
        let table = self.tables.last_mut().expect("there is always a table");
        let slot = table.slot(hash);
        let mut link = table.slots[slot];
        if link > table.words_to(near) {
            let (before, last) = log.entry(table.key_ref(link));
            link = if last == key { before } else { link };
        }
        let at = log.append(key, link, seq);
        let words = table.words_to(at);
        assert!(words >= link && words < u32::MAX, "{words} words behind {link}");
        table.slots[slot] = words + 1;
        at.into()
    }

    /// Completes batch `seq`, which wrote `points` points and ends at `end` in the log.
    pub(super) fn push(&mut self, seq: Seq, points: usize, end: Position) {
        self.batches.push_back(Batch { end, points });
        self.live += points;
        assert_eq!(self.dead.0 as usize + self.batches.len() - 1, seq.0 as usize, "{seq:?}");
    }

    /// Forgets the batches up to `dead`.
    pub(super) fn expire(&mut self, dead: Seq) {
        while self.dead < dead {
            self.dead = self.dead.next();
            self.batches.pop_front();
            self.live -= core::mem::take(&mut self.batches[0].points);
        }
    }

    /// Starts a new table if the current one is too old, or has the wrong size for the window's points plus
    /// `more`. Drops the tables whose keys are all dead.
    pub(super) fn fit(&mut self, more: usize, end: Position) {
        let points = self.live + more;
        let (slots, since) = (self.table().slots.len(), self.table().since);
        let is_large = slots > SLOTS_MIN && slots > points * SLOTS_PER_POINT_MAX;
        if points > slots * POINTS_PER_SLOT_MAX || is_large || end.0 - since.0 > WORDS_MAX {
            let slots = (points / POINTS_PER_SLOT).next_power_of_two().max(SLOTS_MIN);
            self.tables.push(Table::new(end, slots));
        }
        let dead_end = self.batches[0].end;
        let unused = self.tables.partition_point(|table| table.since <= dead_end);
        self.tables.drain(..unused.saturating_sub(1));
    }

    fn table(&self) -> &Table {
        self.tables.last().expect("there is always a table")
    }

    /// The numbers of the batches start after `dead`. The table must be empty.
    #[cfg(test)]
    pub(super) fn start_at(&mut self, dead: Seq) {
        assert_eq!(self.batches.len(), 1, "batches have numbers");
        self.dead = dead;
    }

    /// Subtracts `by` from the batch numbers.
    pub(super) fn renumber(&mut self, by: u32) {
        assert!(by <= self.dead.0, "{by} is above the dead {:?}", self.dead);
        self.dead.0 -= by;
    }

    pub(super) fn check(&self, (dead, newest): (Seq, Seq), log: &KeyLog) {
        assert_eq!(self.dead, dead, "the dead of the window");
        assert_eq!(self.batches.len(), (newest.0 - dead.0) as usize + 1, "batches of the window");
        assert!(self.batches.iter().is_sorted_by_key(|batch| batch.end), "ends of batches");
        assert_eq!(self.batches.iter().map(|batch| batch.points).sum::<usize>(), self.live);
        for (index, table) in self.tables.iter().enumerate() {
            let end = self.tables.get(index + 1).map_or(log.end(), |next| next.since);
            for (slot, link) in table.slots.iter().enumerate() {
                let mut link = *link;
                assert!(link <= table.words_to(end), "{link} behind {end:?}");
                while link > table.words_to(self.batches[0].end) {
                    let (before, key) = log.entry(table.key_ref(link));
                    assert_eq!(table.slot(super::hash::hash(key)), slot, "the slot of {key:?}");
                    assert!(before < link, "a chain leads from {link} to {before}");
                    link = before;
                }
            }
        }
    }
}
