//! Counters: rows whose value is a signed 64-bit integer in decimal.

use std::sync::{Arc, Weak};

use crate::range::owned;
use crate::{Bytes, Code, Conflict, Database, Error, Result, Table, Transaction};

impl Database {
    /// Adds to a counter, exactly once, and returns the sum. The row's value is a signed 64-bit integer in
    /// decimal, and a missing row counts as 0.
    ///
    /// Concurrent calls for one row share a transaction, so they do not conflict. Fails with
    /// [`Code::Malformed`] for any other value, and with [`Code::LimitExceeded`] if the sum would overflow.
    /// If this future is dropped, the add may still commit.
    pub async fn add(&self, table: &Table, key: impl AsRef<[u8]>, amount: i64) -> Result<i64> {
        let key = owned(key);
        let shared = (self.clone(), table.clone(), key.clone());
        let commit = |amounts: Vec<Weak<i64>>| async move {
            let (db, table, key, amounts) = (&shared.0, &shared.1, &shared.2, &amounts);
            db.run(|tx| async move { add_each(&tx, table, key, amounts).await }).await
        };
        let amount = Arc::new(amount);
        self.0.adds.run(self, (table, &key), Arc::downgrade(&amount), commit).await?
    }
}

/// Adds the amounts with one put, and returns the sum after each. Those that fail are left out of the put.
///
/// Each caller holds its amount while it waits. One that gives up after the read and then writes the row
/// makes this attempt conflict, and the next one leaves its amount out.
pub async fn add_each(
    tx: &Transaction,
    table: &Table,
    key: &Bytes,
    amounts: &[Weak<i64>],
) -> Result<Vec<Result<i64>>> {
    let stored = tx.get(table, key).await?;
    let mut written: Option<Bytes> = None;
    let mut sums = Vec::with_capacity(amounts.len());
    for amount in amounts {
        let next = match amount.upgrade() {
            Some(amount) => sum((table, key), written.as_deref().or(stored.as_deref()), *amount),
            None => Err(Error::new(Code::TimedOut, "the caller gave up")),
        };
        sums.push(next.inspect(|sum| written = Some(sum.to_string().into())));
    }
    if let Some(value) = written {
        tx.put(table, key, value)?;
    }
    Ok(sums)
}

pub(crate) fn sum((table, key): (&Table, &[u8]), value: Option<&[u8]>, amount: i64) -> Result<i64> {
    let number = value.map_or(Some(0), |text| str::from_utf8(text).ok()?.parse::<i64>().ok());
    let refuse = |code, why| {
        let row =
            Conflict::Key { table: table.stream.name.clone(), key: Bytes::copy_from_slice(key) };
        Error::new(code, format!("cannot add {amount} to {row}: {why}"))
    };
    let number =
        number.ok_or_else(|| refuse(Code::Malformed, "it is not a 64-bit integer in decimal"))?;
    number.checked_add(amount).ok_or_else(|| refuse(Code::LimitExceeded, "the sum would overflow"))
}
