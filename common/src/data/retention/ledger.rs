//! The state that results from applying the records of the retention stream.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::tags::{CursorTags, is_last_floor};
use super::{Change, Cursor, Policy, Retention, Subject, Value};
use crate::record::Record;
use crate::{Refusal, StreamId, Version, WallTime};

/// The maximum number of versions for which a ledger keeps separate record counts.
const VERSIONS_COUNTED_MAX: usize = 8192;

/// The ledger through some version.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    streams: BTreeMap<StreamId, Retention>,
    /// The version of each entry's last record.
    written: BTreeMap<(StreamId, Subject), Version>,
    /// The inverse of `written`, oldest first.
    by_age: BTreeSet<(Version, StreamId, Subject)>,
    /// For a cursor whose last record is a copy: the version of the earliest record seen of that renewal.
    copied_from: BTreeMap<(StreamId, Subject), Version>,
    /// The cursors by name.
    consumers: BTreeMap<String, Consumer>,
    cursor_count: usize,
    /// The record count of each version that is not forgotten yet.
    records: VecDeque<(Version, u64)>,
    record_count: u64,
}

/// The cursors of one name.
#[derive(Clone, Debug, Default)]
struct Consumer {
    tags: BTreeMap<StreamId, CursorTags>,
    /// Those that belong to no subscription.
    separate: BTreeSet<StreamId>,
    /// The main ones of subscriptions by prefix.
    prefix_streams: BTreeSet<StreamId>,
}

impl Consumer {
    /// The other cursors of a main one.
    fn under(&self, main: StreamId) -> impl DoubleEndedIterator<Item = StreamId> {
        let own = self
            .tags
            .iter()
            .filter(move |(_, of)| of.subscription.is_some_and(|id| id.main == main));
        own.map(|(stream, _)| *stream).filter(move |stream| *stream != main)
    }
}

impl Ledger {
    /// Like [`Ledger::apply`], but also with what the record's headers say. Returns its stream.
    #[doc(hidden)]
    pub fn apply_record(
        &mut self,
        version: Version,
        commit_time: WallTime,
        record: &Record,
    ) -> Result<StreamId, Refusal> {
        let mut change = Change::from_record(record)?;
        if change.subject == Subject::Floor && is_last_floor(record) {
            change.value = None;
            self.streams.entry(change.stream).or_default().floor = Version::ZERO;
        }
        let stream = change.stream;
        self.apply_tagged(version, commit_time, change, CursorTags::from_record(record));
        Ok(stream)
    }

    /// Applies a record of `version`. Records must come in log order.
    pub fn apply(&mut self, version: Version, commit_time: WallTime, change: Change) {
        self.apply_tagged(version, commit_time, change, CursorTags::default());
    }

    fn apply_tagged(
        &mut self,
        version: Version,
        commit_time: WallTime,
        Change { stream, subject, value }: Change,
        tags: CursorTags,
    ) {
        if let Subject::Cursor(name) = &subject {
            self.set_tags(stream, name, value.map(|_| tags));
        }
        self.record_count += 1;
        self.count_record(version);
        let key = (stream, subject);
        let original = self.copied_from.remove(&key);
        if let Some(old) = self.written.remove(&key) {
            if matches!(value, Some(Value::Cursor(cursor)) if cursor.renewed != WallTime(0))
                && self.again(stream, &key.1).is_some_and(|copy| copy.value == value)
            {
                self.copied_from.insert(key.clone(), original.unwrap_or(old));
            }
            assert!(old <= version, "the ledger goes from {old} back to {version}");
            self.by_age.remove(&(old, key.0, key.1.clone()));
        }
        if value.is_some() {
            self.written.insert(key.clone(), version);
            self.by_age.insert((version, key.0, key.1.clone()));
        }
        let entry = self.streams.entry(stream).or_default();
        match (key.1, value) {
            (Subject::Cursor(name), Some(Value::Cursor(mut cursor) | Value::Begin(mut cursor))) => {
                if cursor.renewed == WallTime(0) {
                    cursor.renewed = commit_time;
                }
                entry.cursors.insert(name, cursor);
            }
            (Subject::Cursor(name), _) => {
                entry.cursors.remove(&name);
            }
            (Subject::Floor, Some(Value::Floor(through))) => {
                entry.floor = entry.floor.max(through);
            }
            (Subject::Policy, Some(Value::Policy(policy))) => entry.policy = policy,
            (Subject::Policy, _) => entry.policy = Policy::default(),
            (Subject::Floor, _) => {}
        }
        if *entry == Retention::default() {
            self.streams.remove(&stream);
        }
    }

    fn set_tags(&mut self, stream: StreamId, name: &str, tags: Option<CursorTags>) {
        let consumer = self.consumers.entry(name.to_owned()).or_default();
        self.cursor_count -= usize::from(consumer.tags.remove(&stream).is_some());
        consumer.separate.remove(&stream);
        consumer.prefix_streams.remove(&stream);
        if let Some(tags) = tags {
            self.cursor_count += 1;
            consumer.tags.insert(stream, tags);
            consumer.separate.extend(tags.subscription.is_none().then_some(stream));
            let main = tags.subscription.filter(|id| id.has_prefix && id.main == stream);
            consumer.prefix_streams.extend(main.map(|id| id.main));
        } else if consumer.tags.is_empty() {
            self.consumers.remove(name);
        }
    }

    fn count_record(&mut self, version: Version) {
        match self.records.back_mut() {
            Some((last, count)) if *last == version => *count += 1,
            _ => self.records.push_back((version, 1)),
        }
        if self.records.len() <= VERSIONS_COUNTED_MAX {
            return;
        }
        // A client that never trims the ledger never calls `forget_through`. To bound memory, merge adjacent
        // counts under the later version.
        let merged = self.records.make_contiguous().chunks(2).map(|pair| {
            let last = pair[pair.len() - 1].0;
            (last, pair.iter().map(|(_, count)| count).sum())
        });
        self.records = merged.collect();
    }

    /// The retention state of a stream.
    #[must_use]
    pub fn stream(&self, stream: StreamId) -> Option<&Retention> {
        self.streams.get(&stream)
    }

    /// A version at or after the last renewal of a cursor. Copying its record does not renew it.
    #[must_use]
    pub fn renewed_by(&self, stream: StreamId, name: &str) -> Option<Version> {
        let key = (stream, Subject::Cursor(name.to_owned()));
        self.copied_from.get(&key).or_else(|| self.written.get(&key)).copied()
    }

    /// Like [`Ledger::stream`], with the positions that its cursors [inherit](CursorTags::inherits).
    #[doc(hidden)]
    #[must_use]
    pub fn inherited(&self, stream: StreamId) -> Retention {
        let mut retention = self.stream(stream).cloned().unwrap_or_default();
        for (name, cursor) in &mut retention.cursors {
            *cursor = self.inherited_cursor(stream, name).unwrap_or(*cursor);
        }
        retention
    }

    /// A cursor, with the position that it [inherits](CursorTags::inherits).
    #[doc(hidden)]
    #[must_use]
    pub fn inherited_cursor(&self, stream: StreamId, name: &str) -> Option<Cursor> {
        let cursor = |stream| self.streams.get(&stream)?.cursors.get(name);
        let (own, tags) = (*cursor(stream)?, self.tags(stream, name));
        let main = tags
            .subscription
            .filter(|id| tags.inherits && self.tags(id.main, name).subscription == Some(*id))
            .and_then(|id| cursor(id.main))
            .filter(|main| main.through > own.through);
        Some(main.map_or(own, |main| Cursor {
            through: main.through,
            renewed: main.renewed,
            ..own
        }))
    }

    /// Those of a cursor's last record.
    #[doc(hidden)]
    #[must_use]
    pub fn tags(&self, stream: StreamId, name: &str) -> CursorTags {
        self.consumers.get(name).and_then(|of| of.tags.get(&stream)).copied().unwrap_or_default()
    }

    /// The names of the cursors.
    #[doc(hidden)]
    pub fn consumers(&self) -> impl Iterator<Item = &str> {
        self.consumers.keys().map(String::as_str)
    }

    /// The streams that have a cursor of this name.
    #[doc(hidden)]
    pub fn streams_of(&self, name: &str) -> impl Iterator<Item = (StreamId, CursorTags)> {
        let all = self.consumers.get(name).into_iter().flat_map(|of| &of.tags);
        all.map(|(stream, tags)| (*stream, *tags))
    }

    /// The main cursor of each subscription by prefix: its name, its stream, and the newest other stream of
    /// that subscription.
    #[doc(hidden)]
    pub fn prefix_cursors(&self) -> impl Iterator<Item = (&str, StreamId, Option<StreamId>)> {
        self.consumers.iter().flat_map(|(name, consumer)| {
            consumer
                .prefix_streams
                .iter()
                .map(|main| (&**name, *main, consumer.under(*main).next_back()))
        })
    }

    /// The stream of the main cursor of a subscription by prefix, if this is its only other cursor.
    #[doc(hidden)]
    #[must_use]
    pub fn main_of_last(&self, stream: StreamId, name: &str) -> Option<StreamId> {
        let (consumer, id) = (self.consumers.get(name)?, self.tags(stream, name).subscription?);
        let is_last =
            consumer.prefix_streams.contains(&id.main) && consumer.under(id.main).eq([stream]);
        is_last.then_some(id.main)
    }

    /// The streams with a cursor of this name that belongs to no subscription.
    #[doc(hidden)]
    pub fn separate_streams_of(&self, name: &str) -> impl Iterator<Item = StreamId> {
        self.consumers.get(name).into_iter().flat_map(|of| &of.separate).copied()
    }

    /// The cursors as inherited, by stream: those of one name, or all. For a subscription by prefix, the main
    /// one stands for the others, except on the streams of `also`.
    #[doc(hidden)]
    #[must_use]
    pub fn positions(
        &self,
        only: Option<&str>,
        also: &BTreeSet<StreamId>,
    ) -> Vec<(StreamId, Retention)> {
        let mut found = BTreeMap::<StreamId, Retention>::new();
        for name in self.consumers().filter(|name| only.is_none_or(|only| only == *name)) {
            for (stream, tags) in self.streams_of(name) {
                if tags.subscription.is_none_or(|id| !id.has_prefix || id.main == stream)
                    || also.contains(&stream)
                {
                    let cursor =
                        self.inherited_cursor(stream, name).map(|cursor| (name.to_owned(), cursor));
                    found.entry(stream).or_default().cursors.extend(cursor);
                }
            }
        }
        found.into_iter().collect()
    }

    /// Of all streams.
    #[doc(hidden)]
    #[must_use]
    pub fn cursor_count(&self) -> usize {
        self.cursor_count
    }

    /// All streams that have an entry.
    pub fn iter(&self) -> impl Iterator<Item = (StreamId, &Retention)> {
        self.streams.iter().map(|(stream, entry)| (*stream, entry))
    }

    /// How many entries.
    #[must_use]
    pub fn entry_count(&self) -> usize {
        self.written.len()
    }

    /// The number of superseded records, which no entry needs any more.
    #[must_use]
    pub fn stale_count(&self) -> u64 {
        self.record_count - self.written.len() as u64
    }

    /// The version just below the oldest record that an entry needs, or `through` if there are no entries.
    /// The retention stream may be trimmed through it.
    #[must_use]
    pub fn settled_through(&self, through: Version) -> Version {
        self.by_age.first().map_or(through, |(oldest, ..)| oldest.minus_saturating(1))
    }

    /// The entries with the oldest records, for rewriting. It skips the newer half of all records, because
    /// those entries are likely to be updated anyway.
    #[must_use]
    pub fn oldest(&self, count_max: usize) -> Vec<Change> {
        let mut counted = 0;
        let is_middle = |(_, count): &&(Version, u64)| {
            counted += count;
            counted * 2 >= self.record_count
        };
        let middle = self.records.iter().find(is_middle).map_or(Version::ZERO, |(at, _)| *at);
        let oldest = self.by_age.iter().take_while(|(version, ..)| *version <= middle);
        oldest
            .take(count_max)
            .filter_map(|(_, stream, subject)| self.again(*stream, subject))
            .collect()
    }

    /// A change that repeats an entry's current value.
    fn again(&self, stream: StreamId, subject: &Subject) -> Option<Change> {
        let entry = self.streams.get(&stream)?;
        let value = match subject {
            Subject::Cursor(name) => Value::Cursor(*entry.cursors.get(name)?),
            Subject::Floor => Value::Floor(entry.floor),
            Subject::Policy => Value::Policy(entry.policy),
        };
        Some(Change { stream, subject: subject.clone(), value: Some(value) })
    }

    /// The number of superseded records that precede every needed record, and so can be trimmed.
    #[must_use]
    pub fn settled_count(&self) -> u64 {
        let settled = self.settled_through(Version::MAX);
        let gone = self.records.iter().take_while(|(version, _)| *version <= settled);
        gone.map(|(_, count)| count).sum()
    }

    /// Stops counting the trimmed records through `through`, but only below the oldest record that is needed.
    pub fn forget_through(&mut self, through: Version) {
        let through = through.min(self.settled_through(through));
        while let Some((_, count)) = self.records.pop_front_if(|(version, _)| *version <= through) {
            self.record_count -= count;
        }
    }
}

#[cfg(test)]
mod tests;
