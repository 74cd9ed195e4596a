//! Keeps the selected tables synced while one connection to the database lasts.
//!
//! ```text
//! follow to the head --> any table out of date? --no--> follow until the catalog changes
//!                          | yes
//!                        begin a snapshot at X, follow exactly to X, copy those tables
//! ```

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use common::Code;

use super::checkpoint::Point;
use super::database::{Database, Definition, Table};
use super::sink::Sink;
use super::state::TableState;
use super::{Options, refuse};
use crate::change::TableName;
use crate::keyed::KeyedChange;

/// Tables that one error lists.
const LISTED_MAX: usize = 20;

pub(super) struct Session<'s, 'a, D> {
    pub(super) database: D,
    pub(super) sink: &'s mut Sink<'a>,
    pub(super) options: &'a Options,
    /// A head that the checkpoint has not reached yet, and when it was read, in microseconds.
    pub(super) sampled_head: Option<(Point, i64)>,
    warned: BTreeSet<TableName>,
}

/// How the catalog differs from the stored table states.
#[derive(Default)]
pub(super) struct Plan {
    selected: Vec<Table>,
    outdated: Vec<TableName>,
    dropped: Vec<TableName>,
    /// Tables that are no longer selected, or can no longer be captured.
    stopped: Vec<(TableName, TableState)>,
}

impl<'s, 'a, D: Database> Session<'s, 'a, D> {
    pub(super) const fn new(database: D, sink: &'s mut Sink<'a>, options: &'a Options) -> Self {
        Self { database, sink, options, sampled_head: None, warned: BTreeSet::new() }
    }

    pub(super) async fn run(mut self) -> Result<()> {
        self.prepare().await?;
        loop {
            // Catching up first keeps the snapshot's transaction short.
            let head = self.database.head().await?;
            self.follow(Some(&head)).await?;
            let plan = self.plan().await?;
            let usable = plan.selected.iter().filter(|table| table.blocker.is_none());
            self.database.publish(&usable.map(|table| &table.name).collect::<Vec<_>>()).await?;
            if !plan.is_empty() {
                self.synchronize(plan).await?;
            } else if self.options.once {
                return refuse_blocked(&plan.selected);
            } else {
                self.follow(None).await?;
            }
        }
    }

    pub(super) async fn plan(&mut self) -> Result<Plan> {
        let plan = Plan::new(self.database.tables().await?, self.sink.tables(), self.options);
        for (table, blocker) in blocked(&plan.selected) {
            if self.warned.insert(table.clone()) {
                tracing::warn!("{}: {table} is not captured: {blocker}", Code::SourceTable);
            }
        }
        self.sink.metrics.update(|progress| {
            progress.tables_pending = plan.outdated.len() as u64;
            progress.tables_blocked = blocked(&plan.selected).count() as u64;
        });
        Ok(plan)
    }

    /// Applies `--exclude` before any change is read, and gives a new source its first checkpoint.
    async fn prepare(&mut self) -> Result<()> {
        let is_new = self.sink.stored().is_none();
        for (table, definition) in self.sink.synced() {
            if !self.options.tables.selects(&table, &definition) {
                self.sink.set_state(&table, TableState::Retired);
            } else if is_new {
                self.sink.set_state(&table, TableState::Pending);
            }
        }
        if is_new {
            self.sink.batcher.advance(self.database.start().await?)?;
        }
        self.sink.flush().await
    }

    async fn synchronize(&mut self, plan: Plan) -> Result<()> {
        let point = self.database.begin_snapshot(&plan.outdated).await?;
        // The catalog may have changed since the plan. The next round handles what this one leaves.
        let current = self.plan().await?;
        self.follow(Some(&point)).await?;
        for (table, state) in current.stopped {
            self.sink.set_state(&table, state);
        }
        for table in current.dropped.iter().filter(|table| plan.dropped.contains(table)) {
            self.sink.set_state(table, TableState::Pending);
            self.sink.write(table, KeyedChange::Truncate).await?;
            self.sink.set_state(table, TableState::Retired);
        }
        for table in current.selected.iter().filter(|table| plan.outdated.contains(&table.name)) {
            if table.is_published && table.blocker.is_none() {
                self.copy(table).await.with_context(|| format!("snapshot of {}", table.name))?;
            }
        }
        self.sink.flush().await?;
        self.database.end_snapshot().await
    }

    async fn copy(&mut self, table: &Table) -> Result<()> {
        let (sink, name) = (&mut *self.sink, &table.name);
        tracing::info!("taking a snapshot of {name}");
        let has_all_rows = match sink.tables().get(name) {
            Some(TableState::Synced(stored)) => !stored.is_outdated(&table.definition, true),
            _ => false,
        };
        if has_all_rows && sink.is_trimmed(name).await? {
            // A routine migration must not empty the consumers' tables.
            tracing::warn!(
                "the columns of {name} changed, but its stream is trimmed: existing rows keep their old \
                 columns until they change or you use --resnapshot"
            );
        } else if let Some(mut rows) = sink.stored_rows(name).await? {
            self.database.scan(table, async |row| rows.add_current(&row)).await?;
            rows.differences(async |change| sink.write(name, change).await).await?;
        } else {
            self.database
                .scan(table, async |row| sink.write(name, KeyedChange::Insert(row)).await)
                .await?;
        }
        sink.set_state(name, TableState::Synced(table.definition.clone()));
        sink.metrics.update(|it| it.tables_pending = it.tables_pending.saturating_sub(1));
        Ok(())
    }
}

impl Plan {
    fn new(
        catalog: Vec<Table>,
        states: &BTreeMap<TableName, TableState>,
        options: &Options,
    ) -> Self {
        let mut plan = Self::default();
        let mut active: BTreeMap<_, _> =
            states.iter().filter(|(_, it)| **it != TableState::Retired).collect();
        for table in catalog {
            let (name, state) = (table.name.clone(), active.remove(&table.name));
            if !options.tables.selects(&name, &table.definition) {
                plan.stopped.extend(state.map(|_| (name, TableState::Retired)));
                continue;
            }
            let is_current = |stored: &Definition| {
                table.is_published
                    && !stored.is_outdated(&table.definition, options.ignores_column_changes)
            };
            match (state, &table.blocker) {
                (Some(TableState::Synced(_)), Some(_)) => {
                    plan.stopped.push((name, TableState::Pending))
                }
                (Some(TableState::Synced(stored)), None) if is_current(stored) => {}
                (_, None) => plan.outdated.push(name),
                (_, Some(_)) => {}
            }
            plan.selected.push(table);
        }
        plan.dropped = active.into_keys().cloned().collect();
        plan
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.outdated.is_empty() && self.dropped.is_empty() && self.stopped.is_empty()
    }
}

pub(super) fn refuse_blocked(tables: &[Table]) -> Result<()> {
    let listed =
        blocked(tables).take(LISTED_MAX).map(|(table, blocker)| format!("{table}: {blocker}"));
    let listed = listed.collect::<Vec<_>>().join(". ");
    if listed.is_empty() {
        return Ok(());
    }
    refuse(
        Code::SourceTable,
        format!("cannot capture {listed}. To leave a table out, use --exclude"),
    )
}

fn blocked(tables: &[Table]) -> impl Iterator<Item = (&TableName, &String)> {
    tables.iter().filter_map(|table| Some((&table.name, table.blocker.as_ref()?)))
}
