//! A copy of two tables that a table reader keeps, through crashes, compactions and replacements.
//!
//! The history checks the main table at each commit, and so that commits have whole transactions.

use core::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_client::{
    Bytes, Database, Range, Result, TableEvent, TablePosition, TableReaderOptions,
};

use super::resets::{TABLE as RELOADED, unless_outdated};
use super::{Application, Connection};

type Tables = BTreeMap<Arc<str>, BTreeMap<Bytes, Bytes>>;

/// In a process's own database.
#[derive(Debug, Default)]
pub(super) struct Copied {
    tables: RefCell<Tables>,
    position: Cell<TablePosition>,
}

impl Application {
    /// Stores a few commits, and leaves at any event.
    pub(super) async fn read_tables(&self, open: &Connection) -> Result<()> {
        self.pause(60).await;
        self.if_supported(unless_outdated(self.copy_commits(open).await))
    }

    async fn copy_commits(&self, open: &Connection) -> Result<()> {
        let Copied { tables: stored, position } = &self.stored.copied_tables;
        let has_old_rows = self.below(2) == 0;
        let options = TableReaderOptions::new().consumer(format!("reader-{}", self.node));
        let options = options.resume(position.get());
        let options = if has_old_rows { options.old_rows() } else { options };
        let options = if self.below(2) == 0 { options.merge() } else { options };
        let options = if self.below(2) == 0 { options.remote(None) } else { options };
        let mut reader = open.db.read_tables(&[open.table.name(), RELOADED], options).await?;
        let mut tables = stored.borrow().clone();
        for _ in 0..self.below(40) {
            match self.or_cancel(reader.next_event()).await.transpose()?.flatten() {
                Some(TableEvent::Commit(commit)) => {
                    let (last, version) = (position.replace(commit).version(), commit.version());
                    assert!(version >= last, "a commit at {version} follows one at {last}");
                    stored.replace(tables.clone());
                    let rows = Vec::from_iter(tables[open.table.name()].clone());
                    self.workload.history.borrow_mut().record_copy(version, rows);
                    self.count("tables.reader_commits");
                    if self.below(3) == 0 {
                        reader.checkpoint(commit).await?;
                        check_reloaded(&open.db, commit, &tables[RELOADED]).await?;
                    }
                }
                Some(event) => apply(&mut tables, event, has_old_rows),
                // On a slow network, the waits for idle tables would add up to minutes.
                None if self.workload.is_stopping.get() => break,
                None => {}
            }
        }
        Ok(())
    }
}

fn apply(tables: &mut Tables, event: TableEvent, has_old_rows: bool) {
    match event {
        TableEvent::Reset { table, .. } => drop(tables.insert(table, BTreeMap::new())),
        TableEvent::Changes { table, changes, .. } => {
            let rows = tables.get_mut(&table).expect("a reset comes first");
            for change in changes {
                let old = match change.row {
                    Some(row) => rows.insert(change.key.clone(), row),
                    None => rows.remove(&change.key),
                };
                assert!(!has_old_rows || old == change.old_row, "{:?} had {old:?}", change.key);
            }
        }
        other => unreachable!("no table gets more columns: {other:?}"),
    }
}

/// Compares the copy with a later scan, unless the table has changed since.
async fn check_reloaded(
    db: &Database,
    commit: TablePosition,
    copy: &BTreeMap<Bytes, Bytes>,
) -> Result<()> {
    let scan = db.run(async |tx| {
        let table = tx.table(RELOADED).await?.expect("I41: a replacement keeps the name in use");
        Ok((tx.scan(&table, Range::all()).await?, tx.read_version().await?, table.stream().id()))
    });
    let (rows, scanned_at, id) = scan.await?;
    let last = db.session().describe_at(vec![id], scanned_at).await?[0].last_version;
    if last.0 > 0 && last <= commit.version() {
        let copy = Vec::from_iter(copy.clone());
        assert!(copy == rows, "I42: at {commit}, a reader has {copy:?} for {rows:?}");
    }
    Ok(())
}
