//! The changes of a table that its engine may not have yet. They are also its write buffer.
//!
//! They are indexed by key only when a read needs that, so a copy that nobody reads only queues them.

use core::ops::Bound;
use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};

use bytes::BytesMut;
use common::Version;

use crate::Write;

/// Memory beside the key and value, with the index.
const CHANGE_OVERHEAD_BYTES: usize = 256;
/// Changes are copied into buffers of this size. A slice would keep a whole pull response in memory.
const BUFFER_BYTES: usize = 16 << 10;

#[derive(Default)]
pub(crate) struct RecentChanges {
    /// Oldest first.
    queue: VecDeque<Change>,
    buffer: BytesMut,
    /// The number of changes that have left. They are numbered from 0.
    first_number: u64,
    bytes: usize,
    /// So many of the oldest are on their way to the engine.
    storing_count: usize,
    /// For each key, the numbers of its changes among the first `indexed_count` of the queue.
    index: BTreeMap<Box<[u8]>, VecDeque<u64>>,
    indexed_count: usize,
}

pub(crate) struct ChangedKey<'a> {
    pub(crate) key: &'a [u8],
    /// The last change through the version that is read.
    pub(crate) write: Option<&'a Write>,
    /// The version of the newest change, if that is a delete.
    pub(crate) deleted_since: Option<Version>,
}

struct Change {
    write: Write,
    version: Version,
    arrived: Duration,
}

impl RecentChanges {
    /// Key and value come in pieces. An empty value deletes the key.
    pub(crate) fn push(
        &mut self,
        key: [&[u8]; 2],
        value: [&[u8]; 2],
        version: Version,
        arrived: Duration,
    ) {
        let [key_length, value_length] =
            [key, value].map(|[first, second]| first.len() + second.len());
        let length = key_length + value_length;
        if self.buffer.capacity() < length {
            self.buffer = BytesMut::with_capacity(length * (BUFFER_BYTES / length).max(1));
        }
        key.iter().chain(&value).for_each(|piece| self.buffer.extend_from_slice(piece));
        let write = Write { bytes: self.buffer.split().freeze(), key_length };
        let change = Change { write, version, arrived };
        self.bytes += change.bytes();
        self.queue.push_back(change);
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn first_version(&self) -> Option<Version> {
        self.queue.front().map(|change| change.version)
    }

    /// The key's last change through `at`.
    pub(crate) fn get(&mut self, key: &[u8], at: Version) -> Option<&Write> {
        self.update_index();
        self.last_through(self.index.get(key)?, at)
    }

    /// The changed keys in `begin..end`. Call [`Self::update_index`] first.
    pub(crate) fn range<'a>(
        &'a self,
        begin: &[u8],
        end: &[u8],
        at: Version,
    ) -> impl DoubleEndedIterator<Item = ChangedKey<'a>> + use<'a> {
        assert_eq!(self.indexed_count, self.queue.len(), "a scan of an outdated index");
        let keys = self.index.range::<[u8], _>((Bound::Included(begin), Bound::Excluded(end)));
        keys.map(move |(key, numbers)| {
            let last = self.change(*numbers.back().expect("an indexed key has a change"));
            let deleted_since = last.write.value().is_none().then_some(last.version);
            ChangedKey { key, write: self.last_through(numbers, at), deleted_since }
        })
    }

    /// Selects whole versions for the engine, and raises `floor` to the last: those through `floor`, those
    /// that arrived before a time, and more until the rest fits, but none after `limit`. They stay until
    /// [`Self::drop_stored`].
    pub(crate) fn select_oldest(
        &mut self,
        floor: &mut Version,
        limit: Version,
        arrived_before: Duration,
        kept_bytes_max: usize,
    ) -> Vec<Write> {
        assert_eq!(self.storing_count, 0, "the engine takes one write at a time");
        let (mut writes, mut kept_bytes) = (Vec::new(), self.bytes);
        for change in self.queue.iter().take_while(|change| change.version <= limit) {
            if change.version > *floor
                && change.arrived >= arrived_before
                && kept_bytes <= kept_bytes_max
            {
                break;
            }
            *floor = change.version.max(*floor);
            kept_bytes -= change.bytes();
            writes.push(change.write.clone());
        }
        self.storing_count = writes.len();
        writes
    }

    /// The engine has the selected changes.
    pub(crate) fn drop_stored(&mut self) {
        let count @ 1.. = core::mem::take(&mut self.storing_count) else { return };
        self.bytes -= self.queue.drain(..count).map(|change| change.bytes()).sum::<usize>();
        self.queue.shrink_to(4 * self.queue.len());
        self.first_number += count as u64;
        self.indexed_count = self.indexed_count.saturating_sub(count);
        self.index.retain(|_, numbers| {
            while numbers.pop_front_if(|number| *number < self.first_number).is_some() {}
            !numbers.is_empty()
        });
    }

    pub(crate) fn update_index(&mut self) {
        for (number, change) in (self.first_number + self.indexed_count as u64..)
            .zip(self.queue.range(self.indexed_count..))
        {
            // A key outlasts the change that brought it, and must not keep that one's buffer.
            let numbers = self.index.entry(change.write.key().into());
            numbers.or_insert_with(|| VecDeque::with_capacity(1)).push_back(number);
        }
        self.indexed_count = self.queue.len();
    }

    fn last_through(&self, numbers: &VecDeque<u64>, at: Version) -> Option<&Write> {
        let count = numbers.partition_point(|number| self.change(*number).version <= at);
        Some(&self.change(numbers[count.checked_sub(1)?]).write)
    }

    fn change(&self, number: u64) -> &Change {
        &self.queue[(number - self.first_number) as usize]
    }
}

impl Change {
    const fn bytes(&self) -> usize {
        CHANGE_OVERHEAD_BYTES + self.write.bytes.len()
    }
}

#[test]
fn reads_and_writes_agree_with_a_plain_list_of_changes() {
    let (mut prng, mut floor) = (common::Prng::new(1), Version::ZERO);
    let (mut recent, mut plain) = (RecentChanges::default(), Vec::new());
    for version in (1..2000).map(Version) {
        for index in 0..prng.below(4) {
            let key = [b'r', prng.below(9) as u8];
            let value = format!("{version}.{index}").repeat(prng.below(4) as usize);
            recent.push([&key, b""], [b"", value.as_bytes()], version, Duration::ZERO);
            plain.push((version, key, [&key, value.as_bytes()].concat()));
        }
        if prng.chance(1, 10) {
            let at = version.minus_saturating(prng.below(9));
            let through = plain.iter().filter(|(version, ..)| *version <= at);
            let last = BTreeMap::from_iter(through.map(|(_, key, bytes)| (key, bytes)));
            recent.update_index();
            let writes = recent.range(b"r", b"s", at).filter_map(|changed| changed.write);
            assert!(writes.map(|write| &write.bytes).eq(last.into_values()));
        }
        if prng.chance(1, 3) {
            recent.drop_stored();
            plain.retain(|(version, ..)| *version > floor);
            assert_eq!(recent.queue.len(), plain.len());
            let writes = recent.select_oldest(&mut floor, Version::MAX, Duration::ZERO, 8000);
            let through = plain.iter().filter(|(version, ..)| *version <= floor);
            assert!(writes.iter().map(|write| &write.bytes).eq(through.map(|(.., bytes)| bytes)));
            assert!(plain.len() - writes.len() <= 8000 / CHANGE_OVERHEAD_BYTES);
        }
    }
}
