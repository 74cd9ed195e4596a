//! The first attempt of a small Transact on single keys. It saves the round trip for a read version, and most
//! of an interactive transaction's work. Only its commit counts (I29).

use bytes::Bytes;
use common::internal::StoredKey;
use common::message::Row;
use millrace_client::gateway::DirectAttempt;
use millrace_client::{Committed, Result, Table};

use crate::Gateway;
use crate::changes::{Change, Changes};
use crate::conditions::{Condition, Test};
use crate::outcome::OutcomeRow;
use crate::read::encode_rows;
use crate::records::record_of;
use crate::selection::Selection;
use crate::v1::{Query, QueryResult, WriteResponse};
use crate::write::{Decided, Transact};

/// Conditions, reads, writes and appends. A larger request would waste too much if the attempt fails.
const ITEMS_MAX: usize = 256;
/// Larger results need the memory budget.
const RESULTS_BYTES_MAX: usize = 8 << 10;

struct Get<'a> {
    table: Table,
    key: StoredKey,
    /// `None` if the row is a result.
    test: Option<Test<'a>>,
}

impl Gateway {
    /// `None` if it has not committed, and never will.
    pub(crate) async fn commit_directly(
        &self,
        request: &Transact<'_>,
        row: Option<&OutcomeRow>,
    ) -> Result<Option<Committed<Decided>>> {
        let Some((attempt, outcome)) = self.prepare(request, row).await else { return Ok(None) };
        match attempt.commit().await {
            Ok(committed) => Ok(Some(committed.with_value((outcome, None)))),
            Err(error) if error.is_outcome_unknown() => Err(error),
            Err(_) => Ok(None),
        }
    }

    /// Leaves all errors to the ordinary transaction.
    async fn prepare(
        &self,
        request: &Transact<'_>,
        row: Option<&OutcomeRow>,
    ) -> Option<(DirectAttempt<'_>, WriteResponse)> {
        let Transact { conditions, reads, changes } = request;
        let change_count = changes.writes.len() + changes.appends.len();
        if change_count == 0
            || changes.part.is_some()
            || conditions.len() + reads.len() + change_count > ITEMS_MAX
        {
            return None;
        }
        let mut attempt = DirectAttempt::begin(&self.db)?;
        let mut gets = self.gets_of(request).await?;
        let with_key = |row: &OutcomeRow| row.table.stream().stored_key(row.key.clone());
        let row = row.zip(row.map(with_key).transpose().ok()?);
        gets.extend(row.clone().map(|(row, key)| Get {
            table: row.table.clone(),
            key,
            test: Some(Test::Exists(false)),
        }));
        gets.iter().try_for_each(|get| attempt.depend_on(&get.table, &get.key)).ok()?;
        self.write_directly(&mut attempt, changes).await?;
        let row_bytes_max = RESULTS_BYTES_MAX / reads.len().max(1);
        let found = self.read_slots.read_all(&gets, |get| get.run(&attempt, row_bytes_max)).await;
        let mut results: Vec<_> = found.ok()?.into_iter().collect::<Option<_>>()?;
        results.truncate(reads.len());
        let outcome = WriteResponse { committed: true, results, ..<_>::default() };
        if let Some((row, key)) = row {
            attempt.write(&row.table, key, Some(row.value(&outcome).into()));
        }
        Some((attempt, outcome))
    }

    /// Those for the results come first.
    async fn gets_of<'a>(&self, request: &'a Transact<'a>) -> Option<Vec<Get<'a>>> {
        let Transact { conditions, reads, changes } = request;
        let mut gets = Vec::with_capacity(reads.len() + conditions.len() + 1);
        for query in *reads {
            let Query {
                table,
                key: Some(key),
                prefix: None,
                begin: None,
                end: None,
                limit: None,
                ..
            } = query
            else {
                return None;
            };
            let (table, key) = self.stored_key(table, key).await?;
            gets.push(Get { table, key, test: None });
        }
        for condition in conditions {
            let Condition::Row { table, selection: Selection::Key(key), test } = condition else {
                return None;
            };
            let (table, key) = self.stored_key(table, key).await?;
            gets.push(Get { table, key, test: Some(*test) });
        }
        // A commit notices the deletion of a table only if it writes to it (I27).
        gets.iter().all(|get| changes.names.contains(get.table.name())).then_some(gets)
    }

    async fn write_directly(
        &self,
        attempt: &mut DirectAttempt<'_>,
        changes: &Changes<'_>,
    ) -> Option<()> {
        for (table, change) in &changes.writes {
            let (key, value) = match *change {
                Change::Put { key, value, ttl: None } => (key, Some(value)),
                Change::Delete(key) => (key, None),
                _ => return None,
            };
            let (table, key) = self.stored_key(table, key).await?;
            attempt.write(&table, key, value.cloned());
        }
        for event in changes.appends {
            attempt.append(&self.stream(&event.stream).await.ok()?, &record_of(event)).ok()?;
        }
        Some(())
    }

    async fn stored_key(&self, table: &str, key: &Bytes) -> Option<(Table, StoredKey)> {
        let table = self.table(table).await.ok()?;
        table.stream().stored_key(key.clone()).ok().map(|key| (table, key))
    }
}

impl Get<'_> {
    /// Returns no result if the attempt cannot go on, and the bytes that it has fetched.
    async fn run(
        &self,
        attempt: &DirectAttempt<'_>,
        bytes_max: usize,
    ) -> Result<(Option<QueryResult>, usize)> {
        let row = attempt.get(&self.table, &self.key).await?;
        let bytes = row.as_ref().map_or(0, Row::bytes);
        let result = match self.test {
            Some(test) => test.passes(row.as_ref()).then(QueryResult::default),
            None => (bytes <= bytes_max).then(|| encode_rows(&self.table, row)),
        };
        Ok((result, bytes))
    }
}
