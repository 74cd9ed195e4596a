//! The catalog's recent changes. They come with a table's rows, so they mostly cost no request.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use client::handle::SessionHandle;
use client::{Error, PullFrom};
use common::catalog::{Entry, Fork, Kind};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};

use crate::{Database, StreamId, Version, lock};

/// Earlier ones are pulled again when they are needed.
const CHANGES_MAX: usize = 4096;

/// A catalog record that changes a name or a schema.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CatalogChange {
    pub(crate) version: Version,
    pub(crate) stream: StreamId,
    pub(crate) effect: Effect,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    Created(String),
    Altered,
    Deleted,
    /// Any name or id may have another meaning.
    Restored,
}

/// Clones share their state.
#[derive(Clone, Default)]
pub(crate) struct ChangeLog(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    latest: Span,
    /// By the version after which they begin. Every waiting caller polls them.
    pulls: BTreeMap<Version, Pull>,
}

type Pull = Shared<BoxFuture<'static, Result<Arc<Span>, Error>>>;

/// All changes after one version through another, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Span {
    after: Version,
    through: Version,
    changes: VecDeque<CatalogChange>,
}

impl Database {
    /// Those in the versions `after < version <= through`.
    pub(crate) async fn catalog_changes(
        &self,
        after: Version,
        through: Version,
    ) -> crate::Result<Vec<CatalogChange>> {
        self.retrying(|| self.0.catalog.changes.between(&self.0.session, after, through, |_| true))
            .await
    }
}

impl ChangeLog {
    /// The wanted changes in a range of versions.
    pub(crate) async fn between(
        &self,
        session: &SessionHandle,
        mut after: Version,
        through: Version,
        is_wanted: impl Fn(&CatalogChange) -> bool,
    ) -> Result<Vec<CatalogChange>, Error> {
        let mut found = Vec::new();
        loop {
            let pull = {
                let state = &mut *lock(&self.0);
                after = state.latest.collect((after, through), &is_wanted, &mut found);
                if after >= through {
                    return Ok(found);
                }
                let start = || Span::pull(session.clone(), after, through).boxed().shared();
                state.drop_idle_pulls();
                state.pulls.entry(after).or_insert_with(start).clone()
            };
            let pulled = pull.await;
            let state = &mut *lock(&self.0);
            state.drop_idle_pulls();
            let span = pulled?;
            state.latest.merge(&span);
            after = span.collect((after, through), &is_wanted, &mut found);
        }
    }

    /// Takes all catalog entries of a range of versions without a restore.
    pub(crate) fn add(&self, after: Version, through: Version, entries: &[(Version, Entry)]) {
        let changes = entries.iter().filter_map(|(version, of)| CatalogChange::of(*version, of));
        lock(&self.0).latest.merge(&Span { after, through, changes: changes.collect() });
    }
}

impl State {
    /// Those that have ended, or whose callers have left.
    fn drop_idle_pulls(&mut self) {
        self.pulls.retain(|_, pull| pull.peek().is_none() && pull.strong_count() > Some(1));
    }
}

impl Span {
    /// It may end before or after `want`.
    async fn pull(
        session: SessionHandle,
        after: Version,
        want: Version,
    ) -> Result<Arc<Self>, Error> {
        let mut reader = session.reader(PullFrom::after(vec![StreamId::CATALOG], after)).await?;
        let (pulled, mut changes) = (reader.next(want).await?, VecDeque::new());
        for batch in &pulled.batches {
            for delivered in batch.records()? {
                let (version, entry) = (batch.version, Entry::from_record(&delivered.record)?);
                changes.extend(match Fork::is_in(&delivered.record) {
                    true => Some(CatalogChange {
                        version,
                        stream: entry.stream,
                        effect: Effect::Restored,
                    }),
                    false => CatalogChange::of(version, &entry),
                });
            }
        }
        Ok(Self { after, through: pulled.through, changes }.into())
    }

    /// Adds the wanted changes of a range's beginning, and returns the version after which the rest lies.
    fn collect(
        &self,
        (after, through): (Version, Version),
        is_wanted: impl Fn(&CatalogChange) -> bool,
        found: &mut Vec<CatalogChange>,
    ) -> Version {
        if !(self.after..self.through).contains(&after) {
            return after;
        }
        let first = self.changes.partition_point(|of| of.version <= after);
        let changes = self.changes.range(first..).take_while(|of| of.version <= through);
        found.extend(changes.filter(|of| is_wanted(of)).cloned());
        self.through
    }

    /// Of two spans with a gap between them, the later one stays.
    fn merge(&mut self, other: &Self) {
        if other.after > self.through {
            *self = Self { after: other.after, through: other.after, changes: VecDeque::new() };
        }
        let later = other.changes.iter().filter(|of| of.version > self.through);
        self.changes.extend(later.cloned());
        self.through = self.through.max(other.through);
        let excess = self.changes.len().saturating_sub(CHANGES_MAX);
        if let Some(last) = self.changes.drain(..excess).next_back() {
            self.after = last.version;
        }
    }
}

impl CatalogChange {
    fn of(version: Version, entry: &Entry) -> Option<Self> {
        let effect = match &entry.name {
            None => Effect::Deleted,
            Some(_) if entry.kind == Kind::Internal => return None,
            Some(name) if entry.is_creation() => Effect::Created(name.clone()),
            Some(_) => entry.properties.as_ref()?.schema.as_ref().map(|_| Effect::Altered)?,
        };
        Some(Self { version, stream: entry.stream, effect })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(after: u64, through: u64, versions: impl IntoIterator<Item = u64>) -> Span {
        let change = |version| CatalogChange {
            version: Version(version),
            stream: StreamId(version),
            effect: Effect::Deleted,
        };
        let changes = versions.into_iter().map(change).collect();
        Span { after: Version(after), through: Version(through), changes }
    }

    #[test]
    fn a_span_never_claims_versions_whose_changes_it_lacks() {
        let mut known = span(10, 20, [15, 20]);
        known.merge(&span(14, 30, [15, 20, 25]));
        known.merge(&span(0, 5, [3]));
        assert_eq!(known, span(10, 30, [15, 20, 25]));
        known.merge(&span(31, 40, [35]));
        assert_eq!(known, span(31, 40, [35]));
        let last = 42 + CHANGES_MAX as u64;
        known.merge(&span(40, last, 41..=last));
        assert_eq!(known, span(42, last, 43..=last));
    }

    #[test]
    fn a_range_excludes_its_first_version_and_includes_its_last() {
        let collect = |after, through| {
            let (range, mut found) = ((Version(after), Version(through)), Vec::new());
            let rest = span(10, 30, [15, 20, 25]).collect(range, |_| true, &mut found);
            (Vec::from_iter(found.iter().map(|of| of.version.0)), rest.0)
        };
        assert_eq!(collect(15, 25), (vec![20, 25], 30));
        assert_eq!(collect(10, 14), (vec![], 30));
        assert_eq!(collect(9, 25), (vec![], 9));
        assert_eq!(collect(30, 35), (vec![], 30));
    }
}
