//! The state that results from applying the records of the retention stream.

mod excerpt;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::history::{EntryKey, History};
use super::tags::{CursorTags, is_last_floor};
use super::{Change, Cursor, Policy, Retention, Subject, Value};
use crate::record::Record;
use crate::{Refusal, StreamId, Version, WallTime};

/// The ledger through some version. A million cursors must fit a node, so they share their names and tags.
#[derive(Clone, Debug, Default)]
pub struct LedgerReplica {
    /// With the version of each entry's last record.
    floors: BTreeMap<StreamId, (Version, Version)>,
    policies: BTreeMap<StreamId, (Policy, Version)>,
    consumers: BTreeMap<Arc<str>, Consumer>,
    /// The cursors by stream.
    cursors: BTreeSet<(StreamId, Arc<str>)>,
    /// Those of them that have a lease.
    leased: BTreeSet<(StreamId, Arc<str>)>,
    /// The cursors that an excerpt has left out.
    omitted_count: usize,
    /// The streams with a cursor or a policy.
    held_count: usize,
    highest_floor: Version,
    /// Kept from the first [`LedgerReplica::take_changed`] on.
    changed: Option<BTreeSet<StreamId>>,
    /// Which records the entries need.
    pub history: History,
}

/// The cursors of one name.
#[derive(Clone, Debug, Default)]
struct Consumer {
    cursors: BTreeMap<StreamId, StoredCursor>,
    /// Those that belong to no subscription.
    separate: BTreeSet<StreamId>,
    /// The main ones of subscriptions by prefix.
    prefix_streams: BTreeSet<StreamId>,
    /// Those of the last record. Most cursors have the same, and share them.
    last_tags: Arc<CursorTags>,
}

#[derive(Clone, Debug)]
struct StoredCursor {
    cursor: Cursor,
    tags: Arc<CursorTags>,
    /// The version of its last record.
    written: Version,
    /// That of the earliest record seen of its last renewal.
    renewed_by: Version,
}

/// Applying records.
impl LedgerReplica {
    /// Applies a record of `version`, and returns its stream. Records must come in log order.
    pub fn apply(
        &mut self,
        version: Version,
        commit_time: WallTime,
        record: &Record,
    ) -> Result<StreamId, Refusal> {
        let mut change = Change::from_record(record)?;
        change.value.take_if(|_| change.subject == Subject::Floor && is_last_floor(record));
        let stream = change.stream;
        self.apply_change(version, commit_time, change, CursorTags::from_record(record));
        Ok(stream)
    }

    pub(super) fn apply_change(
        &mut self,
        version: Version,
        commit_time: WallTime,
        Change { stream, subject, value }: Change,
        tags: CursorTags,
    ) {
        self.held_count -= usize::from(self.is_held(stream));
        let (key, old) = match (subject, value) {
            (Subject::Cursor(name), value) => {
                let name = self.shared_name(&name).unwrap_or_else(|| name.into());
                let old = self.remove_cursor(stream, &name);
                if let Some(Value::Cursor(mut cursor) | Value::Begin(mut cursor)) = value {
                    let is_copy = |old: &&StoredCursor| {
                        cursor.renewed != WallTime(0) && value == Some(Value::Cursor(old.cursor))
                    };
                    let renewed_by =
                        old.as_ref().filter(is_copy).map_or(version, |old| old.renewed_by);
                    if cursor.renewed == WallTime(0) {
                        cursor.renewed = commit_time;
                    }
                    let tags = self.shared_tags(&name, tags);
                    let stored = StoredCursor { cursor, tags, written: version, renewed_by };
                    self.insert_cursor(stream, &name, stored);
                } else if self.consumers.get(&name).is_some_and(|of| of.cursors.is_empty()) {
                    self.consumers.remove(&name);
                }
                (EntryKey::Cursor(name), old.map(|old| old.written))
            }
            (Subject::Floor, Some(Value::Floor(through))) => {
                self.highest_floor = self.highest_floor.max(through);
                let old = self.floors.insert(stream, (self.floor(stream).max(through), version));
                (EntryKey::Floor, old.map(|old| old.1))
            }
            (Subject::Floor, _) => (EntryKey::Floor, self.floors.remove(&stream).map(|old| old.1)),
            (Subject::Policy, Some(Value::Policy(policy))) => {
                (EntryKey::Policy, self.policies.insert(stream, (policy, version)).map(|old| old.1))
            }
            (Subject::Policy, _) => {
                (EntryKey::Policy, self.policies.remove(&stream).map(|old| old.1))
            }
        };
        self.history.add(version, (stream, key), old, value.is_some());
        self.held_count += usize::from(self.is_held(stream));
        self.changed.iter_mut().for_each(|changed| changed.extend([stream]));
    }

    fn insert_cursor(&mut self, stream: StreamId, name: &Arc<str>, stored: StoredCursor) {
        self.cursors.insert((stream, name.clone()));
        self.leased.extend((stored.cursor.lease_ms > 0).then(|| (stream, name.clone())));
        let (consumer, subscription) =
            (self.consumers.entry(name.clone()).or_default(), stored.tags.subscription);
        consumer.last_tags = stored.tags.clone();
        consumer.cursors.insert(stream, stored);
        consumer.separate.extend(subscription.is_none().then_some(stream));
        let main = subscription.filter(|id| id.has_prefix && id.main == stream);
        consumer.prefix_streams.extend(main.map(|id| id.main));
    }

    fn remove_cursor(&mut self, stream: StreamId, name: &Arc<str>) -> Option<StoredCursor> {
        let key = (stream, name.clone());
        self.cursors.remove(&key);
        self.leased.remove(&key);
        let consumer = self.consumers.get_mut(name)?;
        consumer.separate.remove(&stream);
        consumer.prefix_streams.remove(&stream);
        consumer.cursors.remove(&stream)
    }

    fn shared_tags(&self, name: &str, tags: CursorTags) -> Arc<CursorTags> {
        let last = self.consumers.get(name).map(|consumer| &consumer.last_tags);
        last.filter(|last| ***last == tags).map_or_else(|| Arc::new(tags), Arc::clone)
    }

    fn shared_name(&self, name: &str) -> Option<Arc<str>> {
        Some(self.consumers.get_key_value(name)?.0.clone())
    }

    /// The streams whose entries have changed since the last call; `None` at the first.
    pub fn take_changed(&mut self) -> Option<BTreeSet<StreamId>> {
        self.changed.replace(BTreeSet::new())
    }

    /// Copies of the entries with the oldest records, so that those can be trimmed.
    #[must_use]
    pub fn oldest(&self, count_max: usize) -> Vec<Change> {
        self.history.oldest().take(count_max).filter_map(|(id, key)| self.copy(id, key)).collect()
    }

    /// A change that repeats an entry's current value.
    fn copy(&self, stream: StreamId, key: &EntryKey) -> Option<Change> {
        Some(match key {
            EntryKey::Cursor(name) => Change::cursor(stream, name, self.cursor(stream, name)?),
            EntryKey::Floor => Change::floor(stream, self.floors.get(&stream)?.0),
            EntryKey::Policy => Change::policy(stream, self.policies.get(&stream)?.0),
        })
    }
}

/// The entries of one stream.
impl LedgerReplica {
    /// With the cursors as they are stored.
    #[must_use]
    pub fn stored(&self, stream: StreamId) -> Retention {
        self.retention(stream, |name| self.cursor(stream, name))
    }

    /// With the positions that its cursors [inherit](CursorTags::inherits).
    #[must_use]
    pub fn inherited(&self, stream: StreamId) -> Retention {
        self.retention(stream, |name| self.inherited_cursor(stream, name))
    }

    fn retention(&self, stream: StreamId, cursor: impl Fn(&str) -> Option<Cursor>) -> Retention {
        let cursors =
            self.consumers_of(stream).filter_map(|name| Some((name.to_string(), cursor(name)?)));
        let policy = self.policies.get(&stream).map(|of| of.0).unwrap_or_default();
        Retention { cursors: cursors.collect(), policy, floor: self.floor(stream) }
    }

    /// Zero if it has none.
    #[must_use]
    pub fn floor(&self, stream: StreamId) -> Version {
        self.floors.get(&stream).map(|of| of.0).unwrap_or_default()
    }

    /// Whether it has any entry.
    #[must_use]
    pub fn contains(&self, stream: StreamId) -> bool {
        self.floors.contains_key(&stream) || self.is_held(stream)
    }

    fn is_held(&self, stream: StreamId) -> bool {
        self.policies.contains_key(&stream) || self.consumers_of(stream).next().is_some()
    }

    /// The names of its cursors.
    pub fn consumers_of(&self, stream: StreamId) -> impl Iterator<Item = &Arc<str>> {
        let later = self.cursors.range((stream, Arc::default())..);
        later.take_while(move |(id, _)| *id == stream).map(|(_, name)| name)
    }

    /// A cursor as it is stored.
    #[must_use]
    pub fn cursor(&self, stream: StreamId, name: &str) -> Option<Cursor> {
        Some(self.stored_cursor(stream, name)?.cursor)
    }

    /// A cursor, with the position that it [inherits](CursorTags::inherits).
    #[must_use]
    pub fn inherited_cursor(&self, stream: StreamId, name: &str) -> Option<Cursor> {
        let StoredCursor { cursor: own, ref tags, .. } = *self.stored_cursor(stream, name)?;
        let main = tags.subscription.and_then(|id| self.stored_cursor(id.main, name));
        let main = main.filter(|main| {
            tags.inherits
                && main.tags.subscription == tags.subscription
                && main.cursor.through > own.through
        });
        Some(main.map_or(own, |StoredCursor { cursor: main, .. }| Cursor {
            through: main.through,
            renewed: main.renewed,
            ..own
        }))
    }

    /// Those of a cursor's last record.
    #[must_use]
    pub fn tags(&self, stream: StreamId, name: &str) -> CursorTags {
        self.stored_cursor(stream, name).map(|of| *of.tags).unwrap_or_default()
    }

    /// A version at or after the last renewal of a cursor. Copying its record does not renew it.
    #[must_use]
    pub fn renewed_by(&self, stream: StreamId, name: &str) -> Option<Version> {
        Some(self.stored_cursor(stream, name)?.renewed_by)
    }

    /// The stream of the main cursor of a subscription by prefix, if this is its only other cursor.
    #[must_use]
    pub fn main_of_last(&self, stream: StreamId, name: &str) -> Option<StreamId> {
        let (consumer, id) = (self.consumers.get(name)?, self.tags(stream, name).subscription?);
        let is_last =
            consumer.prefix_streams.contains(&id.main) && consumer.under(id.main).eq([stream]);
        is_last.then_some(id.main)
    }

    fn stored_cursor(&self, stream: StreamId, name: &str) -> Option<&StoredCursor> {
        self.consumers.get(name)?.cursors.get(&stream)
    }
}

/// The entries of all streams.
impl LedgerReplica {
    /// The streams that have an entry.
    #[must_use]
    pub fn streams(&self) -> BTreeSet<StreamId> {
        let with_cursors = self.cursors.iter().map(|(stream, _)| stream);
        with_cursors.chain(self.floors.keys()).chain(self.policies.keys()).copied().collect()
    }

    /// The names of the cursors, and the number of each.
    pub fn consumers(&self) -> impl Iterator<Item = (&str, usize)> {
        self.consumers.iter().map(|(name, consumer)| (&**name, consumer.cursors.len()))
    }

    /// The streams that have a cursor of this name.
    pub fn streams_of(&self, name: &str) -> impl Iterator<Item = (StreamId, CursorTags)> {
        let all = self.consumers.get(name).into_iter().flat_map(|of| &of.cursors);
        all.map(|(stream, stored)| (*stream, *stored.tags))
    }

    /// The streams with a cursor of this name that belongs to no subscription.
    pub fn separate_streams_of(&self, name: &str) -> impl Iterator<Item = StreamId> {
        self.consumers.get(name).into_iter().flat_map(|of| &of.separate).copied()
    }

    /// The main cursor of each subscription by prefix: its name, its stream, and the newest other stream of
    /// that subscription.
    pub fn prefix_cursors(&self) -> impl Iterator<Item = (&str, StreamId, Option<StreamId>)> {
        self.consumers.iter().flat_map(|(name, consumer)| {
            let newest = |main| consumer.under(main).next_back();
            consumer.prefix_streams.iter().map(move |main| (&**name, *main, newest(*main)))
        })
    }

    /// The cursors of these names as inherited, by stream. For a subscription by prefix, the main one stands
    /// for the others, except on the streams of `also`.
    pub fn positions<'a>(
        &self,
        names: impl IntoIterator<Item = &'a str>,
        also: &BTreeSet<StreamId>,
    ) -> Vec<(StreamId, Retention)> {
        let mut found = BTreeMap::<StreamId, Retention>::new();
        for name in names {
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

    /// The cursors that have a lease.
    pub fn leased(&self) -> impl Iterator<Item = (StreamId, &str, Cursor)> {
        self.leased.iter().filter_map(|(id, name)| Some((*id, &**name, self.cursor(*id, name)?)))
    }

    /// Of the whole ledger, also in an excerpt.
    #[must_use]
    pub fn cursor_count(&self) -> usize {
        self.cursors.len() + self.omitted_count
    }

    /// The number of streams with a cursor or a policy.
    #[must_use]
    pub const fn held_count(&self) -> usize {
        self.held_count
    }

    /// The highest floor that it has applied.
    #[must_use]
    pub const fn highest_floor(&self) -> Version {
        self.highest_floor
    }
}

impl Consumer {
    /// The other cursors of a main one.
    fn under(&self, main: StreamId) -> impl DoubleEndedIterator<Item = StreamId> {
        let is_own =
            move |stored: &StoredCursor| stored.tags.subscription.is_some_and(|id| id.main == main);
        let own = self.cursors.iter().filter(move |(id, stored)| **id != main && is_own(stored));
        own.map(|(stream, _)| *stream)
    }
}

#[cfg(test)]
mod tests;
