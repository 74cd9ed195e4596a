//! The changes of a table that its engine does not have yet.
//!
//! They are indexed by key only when a read needs that, so a copy that nobody reads only queues them. They
//! leave in sorted runs, which an engine takes several times as fast as keys in random order.

use core::ops::Bound;
use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use common::message::Row;
use common::{Position, Version};

/// Memory beside the key and value, with the index.
const CHANGE_OVERHEAD_BYTES: usize = 256;
/// A full queue gives up its limit divided by this.
const RUN_DIVISOR: usize = 8;

#[derive(Default)]
pub(crate) struct RecentChanges {
    /// Oldest first.
    queue: VecDeque<Change>,
    /// The number of changes that have left. They are numbered from 0.
    first_number: u64,
    bytes: usize,
    /// For each key, the numbers of its changes among the first `indexed_count` of the queue.
    index: BTreeMap<Bytes, VecDeque<u64>>,
    indexed_count: usize,
}

pub(crate) struct Change {
    pub(crate) position: Position,
    arrived: Duration,
    /// The key and then the value. It is a copy, because a slice would keep a whole pull response in memory.
    bytes: Bytes,
    key_length: usize,
    is_delete: bool,
}

impl RecentChanges {
    /// `None` deletes the key.
    pub(crate) fn push(
        &mut self,
        key: &[u8],
        position: Position,
        value: Option<&[u8]>,
        arrived: Duration,
    ) {
        let bytes = Bytes::from([key, value.unwrap_or_default()].concat());
        self.bytes += CHANGE_OVERHEAD_BYTES + bytes.len();
        let (key_length, is_delete) = (key.len(), value.is_none());
        self.queue.push_back(Change { position, arrived, bytes, key_length, is_delete });
    }

    pub(crate) fn oldest_version(&self) -> Option<Version> {
        self.queue.front().map(|change| change.position.version)
    }

    /// `None` if the key has no change through `at`, and `Some(None)` if it is deleted.
    pub(crate) fn get(&mut self, key: &Bytes, at: Version) -> Option<Option<Row>> {
        self.update_index();
        self.row_at(key, self.index.get(key)?, at)
    }

    /// The keys with a change through `at`, and their rows.
    pub(crate) fn range(
        &mut self,
        range: (Bound<&Bytes>, Bound<&Bytes>),
        at: Version,
    ) -> impl DoubleEndedIterator<Item = (&Bytes, Option<Row>)> {
        self.update_index();
        let this = &*self;
        let keys = this.index.range::<Bytes, _>(range);
        keys.filter_map(move |(key, numbers)| Some((key, this.row_at(key, numbers, at)?)))
    }

    /// Removes whole versions: those through `floor`, those that arrived before a time, and more if the rest
    /// does not fit. Returns the last change of each key, by key.
    pub(crate) fn take_oldest(
        &mut self,
        mut floor: Version,
        arrived_before: Duration,
        bytes_max: usize,
    ) -> Vec<Change> {
        let kept_max =
            if self.bytes > bytes_max { bytes_max - bytes_max / RUN_DIVISOR } else { bytes_max };
        let mut run = Vec::new();
        while let Some(change) = self.queue.pop_front_if(|next| {
            next.position.version <= floor || next.arrived < arrived_before || self.bytes > kept_max
        }) {
            floor = change.position.version;
            self.first_number += 1;
            self.bytes -= CHANGE_OVERHEAD_BYTES + change.bytes.len();
            self.remove_from_index(change.key());
            run.push(change);
        }
        run.reverse();
        run.sort_by(|a, b| a.key().cmp(b.key()));
        run.dedup_by(|older, last| older.key() == last.key());
        run
    }

    fn update_index(&mut self) {
        for (number, change) in (self.first_number + self.indexed_count as u64..)
            .zip(self.queue.range(self.indexed_count..))
        {
            // A key outlasts the change that brought it, and must not keep that one's value.
            let numbers = self.index.entry(Bytes::copy_from_slice(change.key()));
            numbers.or_insert_with(|| VecDeque::with_capacity(1)).push_back(number);
        }
        self.indexed_count = self.queue.len();
    }

    /// For the oldest change.
    fn remove_from_index(&mut self, key: &[u8]) {
        let Some(count) = self.indexed_count.checked_sub(1) else { return };
        self.indexed_count = count;
        let numbers = self.index.get_mut(key).expect("an indexed change has its key there");
        numbers.pop_front();
        if numbers.is_empty() {
            self.index.remove(key);
        }
    }

    fn row_at(&self, key: &Bytes, numbers: &VecDeque<u64>, at: Version) -> Option<Option<Row>> {
        let change = |number: &u64| &self.queue[(number - self.first_number) as usize];
        let count = numbers.partition_point(|number| change(number).position.version <= at);
        let last = change(&numbers[count.checked_sub(1)?]);
        let value = (!last.is_delete).then(|| last.bytes.slice(last.key_length..));
        Some(value.map(|value| Row::new(key.clone(), value, last.position)))
    }
}

impl Change {
    pub(crate) fn key(&self) -> &[u8] {
        &self.bytes[..self.key_length]
    }

    /// `None` for a delete.
    pub(crate) fn value(&self) -> Option<&[u8]> {
        (!self.is_delete).then(|| &self.bytes[self.key_length..])
    }
}

#[test]
fn reads_and_runs_agree_with_a_plain_list_of_changes() {
    let mut prng = common::Prng::new(1);
    let (mut recent, mut plain) = (RecentChanges::default(), Vec::new());
    for version in (1..2000).map(Version) {
        for index in 0..prng.below(4) as u16 {
            let key = Bytes::from(prng.below(9).to_string());
            let value = prng.chance(3, 4).then(|| Bytes::from(format!("{version}.{index}")));
            recent.push(&key, Position { version, index }, value.as_deref(), Duration::ZERO);
            plain.push((version, key, value));
        }
        let last_of = |changes: &[(Version, Bytes, Option<Bytes>)], at| {
            let through = changes.iter().filter(|(version, ..)| *version <= at);
            BTreeMap::from_iter(through.map(|(_, key, value)| (key.clone(), value.clone())))
        };
        if prng.chance(1, 10) {
            let at = version.minus_saturating(prng.below(9));
            let all = recent.range((Bound::Unbounded, Bound::Unbounded), at);
            let found = all.map(|(key, row)| (key.clone(), row.map(|row| row.value)));
            assert_eq!(BTreeMap::from_iter(found), last_of(&plain, at));
        }
        let run = recent.take_oldest(Version::ZERO, Duration::ZERO, 8000);
        let through = run.iter().map(|change| change.position.version).max().unwrap_or_default();
        let expected = last_of(&plain, through);
        let expected = expected.iter().map(|(key, value)| (&key[..], value.as_deref()));
        assert!(run.iter().map(|change| (change.key(), change.value())).eq(expected));
        plain.retain(|(version, ..)| *version > through);
        assert_eq!(recent.queue.len(), plain.len());
    }
}
