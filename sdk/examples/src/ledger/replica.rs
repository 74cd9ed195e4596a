//! The ledger's state in SQLite, with the high-water mark that it corresponds to.

use anyhow::Result;
use millrace_client::{Update, Version};
use rusqlite::{Connection, OptionalExtension};

use super::Entry;

/// With `NORMAL`, a power failure can undo the last updates and their mark. That is safe only because the
/// stream is retained forever; otherwise use `FULL`.
const SCHEMA: &str = "
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = NORMAL;
    CREATE TABLE IF NOT EXISTS accounts (name TEXT PRIMARY KEY, balance INTEGER CHECK (balance >= 0));
    CREATE TABLE IF NOT EXISTS entries (id INTEGER PRIMARY KEY, payer TEXT, payee TEXT, amount INTEGER);
    CREATE TABLE IF NOT EXISTS feed AS SELECT 0 AS mark;";

pub(super) struct Replica(Connection);

impl Replica {
    pub(super) fn open(name: &str) -> Result<Self> {
        let connection = Connection::open(format!("{name}.sqlite"))?;
        connection.execute_batch(SCHEMA)?;
        Ok(Self(connection))
    }

    /// Stores the entries and the mark atomically, so a restart neither skips nor repeats an entry.
    pub(super) fn apply(&mut self, update: &Update) -> Result<()> {
        let sql = self.0.unchecked_transaction()?;
        let mut debit = self.0.prepare("UPDATE accounts SET balance = ?2 WHERE name = ?1")?;
        let mut credit = self.0.prepare(
            "INSERT INTO accounts VALUES (?1, ?2) ON CONFLICT DO UPDATE SET balance = balance + ?2",
        )?;
        let mut insert = self.0.prepare("INSERT INTO entries VALUES (?, ?, ?, ?)")?;
        for delivered in update.batches.iter().flat_map(|batch| &batch.records) {
            let Entry { id, from, to, amount } = serde_json::from_slice(&delivered.record.value)?;
            if let Some((from, remaining)) = &from {
                debit.execute((from, remaining))?;
            }
            credit.execute((&to, amount))?;
            insert.execute((id, from.map(|(name, _)| name), to, amount))?;
        }
        sql.execute("UPDATE feed SET mark = ?", [i64::try_from(update.mark.0)?])?;
        Ok(sql.commit()?)
    }

    pub(super) fn mark(&self) -> Result<Version> {
        Ok(Version(self.number("SELECT mark FROM feed")?.try_into()?))
    }

    pub(super) fn contains(&self, id: i64) -> Result<bool> {
        Ok(self.0.prepare("SELECT 1 FROM entries WHERE id = ?")?.exists([id])?)
    }

    pub(super) fn balance(&self, account: &str) -> Result<i64> {
        let mut select = self.0.prepare("SELECT balance FROM accounts WHERE name = ?")?;
        Ok(select.query_row([account], |row| row.get(0)).optional()?.unwrap_or(0))
    }

    /// The number of entries, the sum of all balances and a checksum of both tables.
    pub(super) fn audit(&self) -> Result<String> {
        let snapshot = self.0.unchecked_transaction()?;
        let entries = self.number("SELECT count(*) FROM entries")?;
        let sum = self.number("SELECT coalesce(sum(balance), 0) FROM accounts")?;
        let mut checksum = 0;
        for query in [
            "SELECT json_array(name, balance) FROM accounts ORDER BY name",
            "SELECT json_array(id, payer, payee, amount) FROM entries ORDER BY id",
        ] {
            for row in snapshot.prepare(query)?.query_map([], |row| row.get::<_, String>(0))? {
                checksum = crc32c::crc32c_append(checksum, row?.as_bytes());
            }
        }
        Ok(format!("{entries} entries, sum {sum}, checksum {checksum:08x}"))
    }

    fn number(&self, query: &str) -> Result<i64> {
        Ok(self.0.query_row(query, [], |row| row.get(0))?)
    }
}
