//! The names that an attempt has looked up, which are reads like any other (I41).
//!
//! They come from the connection's cache, and are checked late: with the next rows, or when the attempt ends.
//! So an attempt that only writes needs no read version.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use common::catalog::check_name;
use futures_util::future::{join_all, try_join_all};

use super::{Attempt, Buffer, Transaction};
use crate::catalog::Entry;
use crate::{Code, Database, Error, Result, Table, Version, lock};

/// It outlasts an error of the attempt, which an outdated name may explain.
#[derive(Default)]
pub(super) struct Names(Mutex<State>);

#[derive(Default)]
struct State {
    entries: BTreeMap<String, Arc<Entry>>,
    /// All entries hold at this version.
    checked_at: Option<Version>,
}

impl Transaction {
    /// The table of this name, with its schema. If either differs at the read version or at the commit, the
    /// attempt conflicts, so a closure may see an older schema in an attempt that does not count. It does not
    /// show the attempt's own changes of tables. It is a read, so it excludes an idempotency id.
    ///
    /// For a plain stream it returns [`Code::WrongKind`], and the attempt can still commit.
    pub async fn table(&self, name: &str) -> Result<Option<Table>> {
        let Attempt { db, names, .. } = &*self.attempt;
        let version = self.update(|open| Ok(open.buffer.read_version))?;
        if check_name(name).is_err() {
            return Ok(None);
        }
        let known = lock(&names.0).entries.get(name).cloned();
        let entry = match known {
            Some(entry) => entry,
            None => names.add(self.keep_error(db.0.catalog.entry(db, name, version).await)?),
        };
        Ok(entry.table()?.cloned())
    }

    /// Conflicts unless the results of [`Transaction::table`] are those of the read version. Reads of rows
    /// and the attempt's end check that too, so call it only before you reveal a name in another way.
    ///
    /// Once the attempt has failed, it only conflicts if a change of these names may be the cause.
    pub async fn check_tables(&self) -> Result<()> {
        let Attempt { db, names, .. } = &*self.attempt;
        match self.update(|open| Ok(open.buffer.read_version)) {
            Ok(version) if names.hold_at(version) => Ok(()),
            Ok(_) => self.keep_error(Box::pin(self.check_at_read_version()).await),
            Err(error) => Box::pin(check_cause(db, &names.entries(), &error)).await,
        }
    }

    /// Whether the commit conflicts with a change of the tables found so far, even without a read of their
    /// rows. That needs feature level 5.
    #[doc(hidden)]
    #[must_use]
    pub fn commit_checks_tables(&self) -> bool {
        lock(&self.attempt.names.0).entries.values().all(|entry| entry.conflict_key().is_some())
    }

    /// Completes the result of [`Transaction::end`], so that its outcome rests on current names.
    pub(crate) async fn check_ended(&self, ended: Result<Buffer>, commits: bool) -> Result<Buffer> {
        let Attempt { db, names, .. } = &*self.attempt;
        let entries = names.entries();
        let mut buffer = match ended {
            Ok(buffer) => buffer,
            Err(error) => return check_cause(db, &entries, &error).await.and(Err(error)),
        };
        let now = db.0.clock.now();
        // The resolvers check the changes after this version.
        let recent = || entries.iter().map(|of| of.recent_version(now)).min().flatten();
        let is_blind = commits && buffer.read_version.is_none() && !buffer.is_read_only();
        if let Some(version) = is_blind.then(recent).flatten() {
            buffer.read_version = Some(version);
        } else if !names.hold_at(buffer.read_version) {
            let version = match buffer.read_version {
                Some(version) => version,
                None => db.latest_version().await?,
            };
            // As for the commit, the closure alone may have taken longer than the timeout.
            db.retrying(|| changed_name(db, &entries, version)).await?.map_or(Ok(()), conflict)?;
            buffer.read_version = Some(version);
        }
        buffer.names = entries;
        Ok(buffer)
    }

    pub(crate) fn has_names(&self) -> bool {
        !lock(&self.attempt.names.0).entries.is_empty()
    }

    async fn check_at_read_version(&self) -> Result<()> {
        let Attempt { db, names, deadline, .. } = &*self.attempt;
        // The pull that a read would need next also brings the catalog's changes.
        let has_version = self.update(|open| Ok(open.buffer.read_version.is_some()))?;
        let entries = if has_version { Vec::new() } else { names.entries() };
        let tables = entries.iter().filter_map(|entry| entry.table().ok()?);
        let tables = Vec::from_iter(tables.filter(|table| table.take_read_hint()));
        tables.iter().for_each(|table| table.replica.prefetch());
        let version = self.current_version().await?;
        let check = async {
            join_all(tables.iter().map(|table| table.replica.read(version, |_| ()))).await;
            names.check(db, version).await
        };
        db.until(*deadline, "the catalog", check).await?
    }
}

impl Names {
    pub(super) fn hold_at(&self, version: Option<Version>) -> bool {
        let state = lock(&self.0);
        state.entries.is_empty() || (version.is_some() && state.checked_at == version)
    }

    pub(super) async fn check(&self, db: &Database, version: Version) -> Result<()> {
        let entries = self.entries();
        changed_name(db, &entries, version).await?.map_or(Ok(()), conflict)?;
        let state = &mut *lock(&self.0);
        if state.entries.len() == entries.len() {
            state.checked_at = Some(version);
        }
        Ok(())
    }

    /// Of two concurrent lookups, the first counts.
    fn add(&self, entry: Arc<Entry>) -> Arc<Entry> {
        let state = &mut *lock(&self.0);
        state.checked_at = None;
        state.entries.entry(entry.name.clone()).or_insert(entry).clone()
    }

    fn entries(&self) -> Vec<Arc<Entry>> {
        lock(&self.0).entries.values().cloned().collect()
    }
}

/// A name that has another meaning at `version`.
pub(crate) async fn changed_name<'a>(
    db: &Database,
    entries: &'a [Arc<Entry>],
    version: Version,
) -> Result<Option<&'a str>, client::Error> {
    let holds = try_join_all(entries.iter().map(|entry| entry.holds_at(db, version))).await?;
    Ok(entries.iter().zip(holds).find(|(_, holds)| !holds).map(|(entry, _)| &*entry.name))
}

/// Conflicts if a name has changed by now, unless `error` has another known cause.
pub(crate) async fn check_cause(
    db: &Database,
    entries: &[Arc<Entry>],
    error: &Error,
) -> Result<()> {
    let may_be_cause = match error.code() {
        _ if entries.is_empty() || error.is_outcome_unknown() => false,
        Code::Conflict => error.conflicts.is_empty(),
        _ => !error.is_retryable(),
    };
    if !may_be_cause {
        return Ok(());
    }
    let changed = || async { changed_name(db, entries, db.0.session.read_version().await?).await };
    // If the cluster cannot tell, the error stands.
    db.retrying(changed).await.ok().flatten().map_or(Ok(()), conflict)
}

fn conflict(name: &str) -> Result<()> {
    Err(Error::new(Code::Conflict, format!("the definition of {name:?} has changed")))
}
