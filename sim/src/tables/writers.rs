//! Random transactions on a few keys, and blind writes that declare no conflict range.

use bytes::Bytes;
use futures_util::future::try_join_all;
use millrace_client::{Result, RunOptions, Table, Transaction, Version};

use super::history::{Call, Outcome, Scan, Step};
use super::{Application, Connection};

const KEYS: u64 = 12;

impl Application {
    pub(super) async fn transact(&self, open: &Connection) -> Result<()> {
        let call = self.workload.history.borrow_mut().begin();
        let result = match self.below(7) {
            0 => self.write_blindly(open, call).await,
            1 | 2 => Box::pin(self.call_gateway(&open.gateway, call)).await,
            _ => self.run_transaction(open, call).await,
        };
        let outcome = match &result {
            Ok(outcome) => *outcome,
            Err(error) if error.is_outcome_unknown() => {
                self.count("tables.unknown_outcomes");
                Outcome::Unknown
            }
            Err(_) => Outcome::NotCommitted,
        };
        self.workload.history.borrow_mut().end(call, outcome);
        result.map(drop)
    }

    async fn write_blindly(&self, open: &Connection, call: Call) -> Result<Outcome> {
        let (key, value, table) = (self.key(), self.value(), open.table.stream().id());
        let mut transaction = client::Transaction::new();
        match value.clone() {
            Some(value) => transaction.put(table, key.clone(), value),
            None => transaction.delete(table, key.clone()),
        };
        let attempt =
            self.workload.history.borrow_mut().record(call, vec![Step::Write(key, value)], None);
        transaction.append(open.journal.id(), (attempt as u64).to_be_bytes().to_vec());
        Ok(Outcome::Committed(self.session.commit(transaction).await?.position.version, attempt))
    }

    async fn run_transaction(&self, open: &Connection, call: Call) -> Result<Outcome> {
        let options = RunOptions::new().timeout(self.ticks(10) * 20);
        let committed = open.db.run_with(options, async |tx| {
            let mut steps = Vec::new();
            for _ in 0..=self.below(4) {
                steps.push(self.step(&tx, &open.table).await?);
            }
            if self.below(10) == 0 {
                steps.extend(self.read_late(&tx, &open.table).await?);
            }
            let writes =
                steps.iter().any(|step| matches!(step, Step::Write(..) | Step::DeleteRange(..)));
            let reads = steps.iter().any(|step| !matches!(step, Step::Write(..)));
            let version: Option<Version> =
                if reads { Some(tx.read_version().await?) } else { None };
            let attempt = self.workload.history.borrow_mut().record(call, steps, version);
            if writes {
                tx.append(&open.journal, (attempt as u64).to_be_bytes())?;
            }
            self.think().await;
            Ok(writes.then_some(attempt))
        });
        let committed = committed.await?;
        self.count(if committed.attempts > 1 {
            "tables.retried_transactions"
        } else {
            "tables.transactions"
        });
        Ok(committed.value.map_or(Outcome::NotCommitted, |attempt| {
            Outcome::Committed(committed.version, attempt)
        }))
    }

    /// Some attempts outlast the conflict window, the table server's history and the trim of their table.
    pub(super) async fn think(&self) {
        self.executor.sleep(self.ticks(if self.below(30) == 0 { 300 } else { 2 })).await;
    }

    /// Concurrent reads, of which the late ones may advance the read version.
    async fn read_late(&self, tx: &Transaction, table: &Table) -> Result<Vec<Step>> {
        self.executor.sleep(self.ticks(100)).await;
        let read = async |_| {
            let (key, scan) = (self.key(), self.scan());
            self.executor.sleep(self.ticks(2)).await;
            Ok(match self.below(3) {
                0 => Step::Get(key.clone(), tx.get(table, key).await?),
                1 => self.get_many(tx, table).await?,
                _ => Step::Scan(tx.scan(table, scan.range()).await?, scan),
            })
        };
        try_join_all((0..3).map(read)).await
    }

    async fn step(&self, tx: &Transaction, table: &Table) -> Result<Step> {
        let (key, scan) = (self.key(), self.scan());
        Ok(match self.below(12) {
            0..2 => Step::Get(key.clone(), tx.get(table, key).await?),
            2 => self.get_many(tx, table).await?,
            3 => Step::SnapshotGet(key.clone(), tx.snapshot().get(table, key).await?),
            4..6 => Step::Scan(tx.scan(table, scan.range()).await?, scan),
            6 => Step::DeleteRange(tx.delete_range(table, scan.range()).await?, scan),
            _ => {
                let value = self.value();
                match &value {
                    Some(value) => tx.put(table, &key, value)?,
                    None => tx.delete(table, &key)?,
                }
                Step::Write(key, value)
            }
        })
    }

    /// Sometimes of more keys than a transaction may declare. Nobody writes the further ones.
    async fn get_many(&self, tx: &Transaction, table: &Table) -> Result<Step> {
        let further_count = if self.below(10) == 0 { 100_u8 } else { 0 };
        let further =
            (0..further_count).map(|number| [&self.key()[..], b"+", &[number]].concat().into());
        let keys = Vec::from_iter((0..=self.below(4)).map(|_| self.key()).chain(further));
        Ok(Step::GetMany(keys.clone(), tx.get_many(table, keys).await?))
    }

    pub(super) fn scan(&self) -> Scan {
        let (begin, end) = (self.key(), self.key());
        let end = (end >= begin).then_some(end);
        Scan { begin, end, limit: self.below(KEYS / 2) as usize, is_reverse: self.below(2) == 0 }
    }

    /// Includes direct successors, where range ends go wrong.
    pub(super) fn key(&self) -> Bytes {
        let number = self.below(KEYS) as usize;
        Bytes::copy_from_slice(&[b'a' + number as u8 / 2, 0][..=number % 2])
    }

    /// Some values are large enough to split a snapshot into chunks.
    pub(super) fn value(&self) -> Option<Bytes> {
        let copies = if self.below(4) == 0 { 60 } else { 1 };
        (self.below(5) > 0).then(|| self.below(1 << 32).to_string().repeat(copies).into())
    }
}
