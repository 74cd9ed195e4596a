//! The state that results from applying the records of the retention stream.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{AFTER_TRIM_HEADER, Change, Policy, Retention, Subject, Value};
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
    /// The cursors by name, and whether each is [after a trim](super::after_trim).
    by_name: BTreeMap<(String, StreamId), bool>,
    /// The record count of each version that is not forgotten yet.
    records: VecDeque<(Version, u64)>,
    record_count: u64,
}

impl Ledger {
    /// Like [`Ledger::apply`], but also with what the record's headers say.
    #[doc(hidden)]
    pub fn apply_record(
        &mut self,
        version: Version,
        commit_time: WallTime,
        record: &Record,
    ) -> Result<(), Refusal> {
        let change = Change::from_record(record)?;
        let marked = match (&change.subject, change.value) {
            (Subject::Cursor(name), Some(_))
                if record.headers.iter().any(|(header, _)| header == AFTER_TRIM_HEADER) =>
            {
                Some((name.clone(), change.stream))
            }
            _ => None,
        };
        self.apply(version, commit_time, change);
        self.by_name.extend(marked.map(|cursor| (cursor, true)));
        Ok(())
    }

    /// Applies a record of `version`. Records must come in log order.
    pub fn apply(&mut self, version: Version, commit_time: WallTime, change: Change) {
        let Change { stream, subject, value } = change;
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
                self.by_name.insert((name.clone(), stream), false);
                entry.cursors.insert(name, cursor);
            }
            (Subject::Cursor(name), _) => {
                entry.cursors.remove(&name);
                self.by_name.remove(&(name, stream));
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

    /// The streams that have a cursor of this name.
    #[doc(hidden)]
    pub fn streams_of(&self, name: &str) -> impl Iterator<Item = StreamId> {
        let of_name = (name.to_owned(), StreamId::ZERO)..=(name.to_owned(), StreamId(u64::MAX));
        self.by_name.range(of_name).map(|((_, stream), _)| *stream)
    }

    /// See [`after_trim`](super::after_trim).
    #[doc(hidden)]
    #[must_use]
    pub fn is_after_trim(&self, stream: StreamId, name: &str) -> bool {
        self.by_name.get(&(name.to_owned(), stream)) == Some(&true)
    }

    /// Of all streams.
    #[doc(hidden)]
    #[must_use]
    pub fn cursor_count(&self) -> usize {
        self.by_name.len()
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
mod tests {
    use super::super::after_trim;
    use super::super::tests::{S, cursor};
    use super::*;

    #[test]
    fn a_cursor_is_after_a_trim_while_its_last_record_says_so() {
        let mut ledger = Ledger::default();
        let begin = Change::begin_cursor(S, "a", cursor(70)).to_record();
        assert_eq!(after_trim(begin.clone()).headers, [("millrace.after_trim".into(), "".into())]);
        for (version, (record, expected)) in (1..).zip([
            (after_trim(begin.clone()), Some(true)),
            (Change::cursor(S, "a", cursor(80)).to_record(), Some(false)),
            (after_trim(begin), Some(true)),
            (Change::drop_cursor(S, "a").to_record(), None),
        ]) {
            ledger.apply_record(Version(version), WallTime(1), &record).unwrap();
            let found = ledger.streams_of("a").next().map(|of| ledger.is_after_trim(of, "a"));
            assert_eq!((found, ledger.is_after_trim(S, "b")), (expected, false), "v{version}");
            assert_eq!(ledger.cursor_count(), usize::from(expected.is_some()));
        }
    }

    #[test]
    fn a_lease_begins_with_the_commit_and_outlives_a_copy_of_the_record() {
        let mut ledger = Ledger::default();
        ledger.apply(Version(10), WallTime(5_000_000), Change::cursor(S, "a", cursor(70)));
        let copy = ledger.oldest(1).pop().unwrap();
        ledger.apply(Version(20), WallTime(9_000_000), copy);
        let found = ledger.stream(S).unwrap().cursors["a"];
        assert_eq!(found.overdue_ms(WallTime(6_000_000)), None);
        assert_eq!(found.overdue_ms(WallTime(6_500_000)), Some(500));
        ledger.apply(Version(30), WallTime(1), Change::cursor(S, "a", found));
        assert_eq!(ledger.renewed_by(S, "a"), Some(Version(10)));
        ledger.apply(Version(40), found.renewed, Change::cursor(S, "a", cursor(70)));
        assert_eq!(ledger.renewed_by(S, "a"), Some(Version(40)), "renewed at the same wall time");
    }

    #[test]
    fn who_never_tidies_counts_in_bounded_memory() {
        let mut ledger = Ledger::default();
        let count = 3 * VERSIONS_COUNTED_MAX as u64;
        for version in 1..=count {
            ledger.apply(Version(version), WallTime(1), Change::cursor(S, "a", cursor(version)));
            assert!(ledger.records.len() <= VERSIONS_COUNTED_MAX);
        }
        assert_eq!(ledger.stale_count(), count - 1);
        ledger.forget_through(Version(count));
        assert!((1..100).contains(&ledger.record_count), "{} are left", ledger.record_count);
    }

    #[test]
    fn what_is_written_again_lets_the_old_records_go() {
        let mut ledger = Ledger::default();
        let time = WallTime(1);
        ledger.apply(Version(10), time, Change::policy(S, Policy { age_ms: 1, bytes: 0 }));
        for version in 11..20 {
            ledger.apply(Version(version), time, Change::cursor(S, "a", cursor(version)));
        }
        assert_eq!((ledger.entry_count(), ledger.stale_count()), (2, 8));
        assert_eq!(ledger.settled_through(Version(30)), Version(9));
        let again = ledger.oldest(1);
        assert_eq!(again[0].subject, Subject::Policy);
        ledger.apply(Version(25), time, again[0].clone());
        assert_eq!(ledger.settled_through(Version(30)), Version(18));
        ledger.forget_through(Version(18));
        assert_eq!((ledger.entry_count(), ledger.stale_count()), (2, 0));
        ledger.apply(Version(26), time, Change::drop_cursor(S, "a"));
        assert_eq!(ledger.settled_through(Version(30)), Version(24));
        ledger.apply(Version(27), time, Change::policy(S, Policy::default()));
        assert_eq!(ledger.settled_through(Version(30)), Version(30));
        assert_eq!(ledger.iter().count(), 0);
    }
}
