//! Replays the journal on a map. Every attempt must have read the rows at its read version, and every commit
//! the rows just before it.

use std::collections::BTreeMap;

use bytes::Bytes;
use millrace_client::{Range, Version};

type Rows = BTreeMap<Bytes, Bytes>;

#[derive(Debug, Default)]
pub(super) struct History {
    attempts: Vec<Attempt>,
    /// By call.
    outcomes: Vec<Outcome>,
    acknowledged: Version,
}

/// One call of the retry loop.
#[derive(Clone, Copy, Debug)]
pub(super) struct Call {
    index: usize,
    acknowledged_before: Version,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Unknown,
    NotCommitted,
    /// With the attempt's number.
    Committed(Version, usize),
}

/// An operation and its result.
#[derive(Debug)]
pub(super) enum Step {
    Get(Bytes, Option<Bytes>),
    GetMany(Vec<Bytes>, Vec<Option<Bytes>>),
    SnapshotGet(Bytes, Option<Bytes>),
    Scan(Vec<(Bytes, Bytes)>, Scan),
    DeleteRange(usize, Scan),
    Write(Bytes, Option<Bytes>),
}

#[derive(Debug, Default)]
pub(super) struct Scan {
    pub(super) begin: Bytes,
    pub(super) end: Option<Bytes>,
    pub(super) limit: usize,
    pub(super) is_reverse: bool,
}

#[derive(Debug)]
struct Attempt {
    call: usize,
    steps: Vec<Step>,
    read_version: Option<Version>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum At {
    ReadVersion,
    Commit,
}

impl History {
    /// `commits` has the versions and numbers of the attempts in the journal, at least through `through`.
    pub(super) fn check(&self, commits: &[(Version, usize)], through: Version) {
        let (mut rows, mut states) = (Rows::new(), BTreeMap::new());
        let mut outcomes = vec![Outcome::NotCommitted; self.outcomes.len()];
        for (version, number) in commits {
            let attempt = &self.attempts[*number];
            let earlier = core::mem::replace(
                &mut outcomes[attempt.call],
                Outcome::Committed(*version, *number),
            );
            assert!(
                earlier == Outcome::NotCommitted,
                "I16: {earlier:?} commits again at {version}"
            );
            attempt.replay(&mut rows, At::Commit, *version);
            states.insert(*version, rows.clone());
        }
        for (told, found) in self.outcomes.iter().zip(outcomes) {
            assert!(
                *told == found || *told == Outcome::Unknown,
                "I16: told {told:?}, found {found:?}"
            );
        }
        for attempt in &self.attempts {
            if let Some(version) = attempt.read_version.filter(|version| *version <= through) {
                let rows = states.range(..=version).next_back().map(|(_, rows)| rows.clone());
                attempt.replay(&mut rows.unwrap_or_default(), At::ReadVersion, version);
            }
        }
    }

    pub(super) fn begin(&mut self) -> Call {
        self.outcomes.push(Outcome::Unknown);
        Call { index: self.outcomes.len() - 1, acknowledged_before: self.acknowledged }
    }

    /// Returns the attempt's number.
    pub(super) fn record(
        &mut self,
        call: Call,
        steps: Vec<Step>,
        read_version: Option<Version>,
    ) -> usize {
        let is_current = read_version.is_none_or(|version| version >= call.acknowledged_before);
        assert!(is_current, "I4: {call:?} reads at {read_version:?}");
        self.attempts.push(Attempt { call: call.index, steps, read_version });
        self.attempts.len() - 1
    }

    /// A scan of the whole table, after the last acknowledgement.
    pub(super) fn record_scan(&mut self, version: Version, rows: Vec<(Bytes, Bytes)>) {
        let call = self.begin();
        self.record_rows(call, version, rows);
    }

    /// The rows that a subscription has delivered through `version`. It may lag.
    pub(super) fn record_copy(&mut self, version: Version, rows: Vec<(Bytes, Bytes)>) {
        let call = Call { acknowledged_before: Version::ZERO, ..self.begin() };
        self.record_rows(call, version, rows);
    }

    fn record_rows(&mut self, call: Call, version: Version, rows: Vec<(Bytes, Bytes)>) {
        let all = Scan { limit: usize::MAX, ..Scan::default() };
        self.record(call, vec![Step::Scan(rows, all)], Some(version));
    }

    pub(super) fn end(&mut self, call: Call, outcome: Outcome) {
        self.outcomes[call.index] = outcome;
        if let Outcome::Committed(version, _) = outcome {
            self.acknowledged = self.acknowledged.max(version);
        }
    }
}

impl Attempt {
    fn replay(&self, rows: &mut Rows, at: At, version: Version) {
        for step in &self.steps {
            let is_right = match step {
                Step::Get(key, value) => rows.get(key) == value.as_ref(),
                Step::GetMany(keys, values) => {
                    keys.iter().map(|key| rows.get(key)).eq(values.iter().map(Option::as_ref))
                }
                Step::SnapshotGet(key, value) => {
                    at == At::Commit || rows.get(key) == value.as_ref()
                }
                Step::Scan(found, scan) => scan.of(rows) == *found,
                Step::DeleteRange(count, scan) => {
                    scan.of(rows).iter().filter_map(|(key, _)| rows.remove(key)).count() == *count
                }
                Step::Write(key, value) => {
                    rows.remove(key);
                    rows.extend(value.clone().map(|value| (key.clone(), value)));
                    true
                }
            };
            assert!(is_right, "I17: at {at:?} {version}, {step:?} does not match {rows:?}");
        }
    }
}

impl Scan {
    pub(super) fn range(&self) -> Range {
        let range = match &self.end {
            Some(end) => Range::between(&self.begin, end),
            None => Range::starting_at(&self.begin),
        };
        if self.is_reverse { range.reverse() } else { range }.limit(self.limit)
    }

    fn of(&self, rows: &Rows) -> Vec<(Bytes, Bytes)> {
        let mut rows = Vec::from_iter(rows.clone());
        rows.retain(|(key, _)| *key >= self.begin && self.end.as_ref().is_none_or(|end| key < end));
        if self.is_reverse {
            rows.reverse();
        }
        rows.truncate(self.limit);
        rows
    }
}
