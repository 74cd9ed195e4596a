//! Requests that only add to one row. Concurrent ones share a transaction, with an outcome for each.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::future::join_all;
use millrace_client::gateway::{Combiner, add_each};
use millrace_client::{Committed, Result, RunOptions, Table, Transaction};

use crate::Gateway;
use crate::outcome::{OutcomeRow, Stored};
use crate::v1::WriteResponse;
use crate::write::Decided;

pub(crate) type Adds = Combiner<Add, Committed<Added>>;
/// `None` if an earlier request of the transaction has the same id.
type Added = Option<Result<Decided>>;

pub(crate) struct Add {
    /// Gone once the caller has given up.
    amount: Weak<i64>,
    row: Option<OutcomeRow>,
}

impl Gateway {
    pub(crate) async fn add(
        &self,
        table: &str,
        key: &Bytes,
        amount: i64,
        row: Option<&OutcomeRow>,
    ) -> Result<Committed<Decided>> {
        let added = self.add_with_others(table, key, amount, row).await;
        // A repeat has its outcome, whatever becomes of the others or of the table.
        if let (Err(_), Some(row)) = (&added, row)
            && let Ok(Stored::Outcome(stored)) = self.stored_outcome(row).await
        {
            return Ok(*stored);
        }
        added
    }

    async fn add_with_others(
        &self,
        table: &str,
        key: &Bytes,
        amount: i64,
        row: Option<&OutcomeRow>,
    ) -> Result<Committed<Decided>> {
        let table = self.table(table).await?;
        let amount = Arc::new(amount);
        loop {
            let shared = (self.db.clone(), table.clone(), key.clone());
            let commit = |adds: Vec<Add>| async move {
                let (db, table, key) = shared;
                let mut all =
                    db.run_with(RunOptions::new(), |tx| decide(tx, &table, &key, &adds)).await?;
                let outcomes = core::mem::take(&mut all.value);
                Ok(outcomes.into_iter().map(|own| all.clone().with_value(own)).collect())
            };
            let add = Add { amount: Arc::downgrade(&amount), row: row.cloned() };
            let mut committed = self.adds.run(&self.db, (&table, key), add, commit).await?;
            if let Some(decided) = committed.value.take() {
                return Ok(committed.with_value(decided?));
            }
        }
    }
}

async fn decide(tx: Transaction, table: &Table, key: &Bytes, adds: &[Add]) -> Result<Vec<Added>> {
    let mut outcomes = join_all(adds.iter().map(|add| add.stored_outcome(&tx))).await;
    let mut ids = BTreeSet::new();
    let mut new = Vec::from_iter(adds.iter().zip(&mut outcomes));
    new.retain(|(add, stored)| {
        stored.is_none() && add.row.as_ref().is_none_or(|row| ids.insert(&row.key))
    });
    let amounts = Vec::from_iter(new.iter().map(|(add, _)| add.amount.clone()));
    let sums = add_each(&tx, table, key, &amounts).await?;
    for ((add, own), sum) in new.into_iter().zip(sums) {
        let outcome =
            sum.map(|sum| WriteResponse { committed: true, sums: vec![sum], ..<_>::default() });
        if let (Some(row), Ok(outcome)) = (&add.row, &outcome) {
            row.write(&tx, outcome)?;
        }
        *own = Some(outcome.map(|outcome| (outcome, None)));
    }
    Ok(outcomes)
}

impl Add {
    async fn stored_outcome(&self, tx: &Transaction) -> Option<Result<Decided>> {
        let stored = self.row.as_ref()?.read(tx).await.transpose()?;
        Some(stored.map(|(outcome, position)| (outcome, Some(position))))
    }
}
