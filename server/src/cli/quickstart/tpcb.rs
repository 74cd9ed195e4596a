//! pgbench's TPC-B-like transactions: what a capture holds, and what the database ended with.

use std::collections::BTreeMap;
use std::io::BufRead;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::{Map, Value};

use crate::cli::exit::Failure;
use crate::ingest::input;
use crate::ingest::wal2json::{SourceTransaction, Transactions};

const SAMPLE: &[u8] = include_bytes!("../../../../tests/data/tpcb-1000.jsonl.zst");
const SAMPLE_ROWS: &[u8] = include_bytes!("../../../../tests/data/tpcb-1000.rows.csv");

/// The tables that keep a balance: short name, table, key column, balance column.
pub(super) const BALANCES: [(&str, &str, &str, &str); 3] = [
    ("accounts", "public.pgbench_accounts", "aid", "abalance"),
    ("tellers", "public.pgbench_tellers", "tid", "tbalance"),
    ("branches", "public.pgbench_branches", "bid", "bbalance"),
];
pub(super) const HISTORY: &str = "public.pgbench_history";

/// A capture and what it must lead to.
pub(super) struct Capture {
    /// The transactions that changed something, in the upstream's order.
    pub(super) transactions: Vec<SourceTransaction>,
    /// Short table name and key, to balance.
    pub(super) expected: BTreeMap<(String, u64), i64>,
}

/// What a transaction does, without the values that it happened to read.
#[derive(Clone, Copy, Debug)]
pub(super) struct Transfer {
    pub(super) account: u64,
    pub(super) teller: u64,
    pub(super) branch: u64,
    pub(super) delta: i64,
}

impl Capture {
    pub(super) fn open(capture: &Path, rows: &Path) -> Result<Self> {
        let name = |path: &Path| path.display().to_string();
        Ok(Self {
            transactions: read_transactions(input::open(capture)?).context(name(capture))?,
            expected: read_balances(input::open(rows)?).context(name(rows))?,
        })
    }

    /// The sample that comes with the program.
    pub(super) fn sample() -> Result<Self> {
        let transactions = read_transactions(input::from_reader(SAMPLE)?)?;
        Ok(Self { transactions, expected: read_balances(SAMPLE_ROWS)? })
    }
}

fn read_transactions(capture: impl BufRead) -> Result<Vec<SourceTransaction>> {
    let mut transactions = Transactions::new(capture).collect::<Result<Vec<_>>>()?;
    transactions.retain(|transaction| !transaction.changes.is_empty());
    ensure!(!transactions.is_empty(), Failure::refused("the capture has no transactions"));
    Ok(transactions)
}

fn read_balances(rows: impl BufRead) -> Result<BTreeMap<(String, u64), i64>> {
    let mut balances = BTreeMap::new();
    for (number, line) in (1_u64..).zip(rows.lines()) {
        let line = line.with_context(|| format!("line {number}"))?;
        let fields: Vec<&str> =
            line.trim_start_matches('\u{feff}').split(',').map(str::trim).collect();
        if let [table, key, balance] = fields[..]
            && let (Ok(key), Ok(balance)) = (key.parse(), balance.parse())
        {
            balances.insert((table.to_owned(), key), balance);
        } else if fields != [""] {
            let cause =
                format!("line {number}: expected table,key,balance with integers, found {line:?}");
            return Err(Failure::refused(cause).into());
        }
    }
    Ok(balances)
}

impl Transfer {
    /// What a transaction of the capture does: its history row says it all.
    pub(super) fn of(transaction: &SourceTransaction) -> Result<Self> {
        let rows = transaction.changes.iter();
        let mut history = rows.filter(|change| change.table == HISTORY);
        let row =
            history.next().with_context(|| format!("xid {}: no history row", transaction.xid))?;
        let number = |name: &str| integer(&row.columns, name);
        let key = |name: &str| number(name).and_then(|key| Ok(u64::try_from(key)?));
        Ok(Self {
            account: key("aid")?,
            teller: key("tid")?,
            branch: key("bid")?,
            delta: number("delta")?,
        })
    }
}

/// An integer column of a row.
pub(super) fn integer(row: &Map<String, Value>, name: &str) -> Result<i64> {
    row.get(name).and_then(Value::as_i64).with_context(|| format!("no integer {name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sample_is_whole() {
        let capture = Capture::sample().unwrap();
        assert_eq!(capture.transactions.len(), 1000);
        let sum = |table: &str| -> i64 {
            capture
                .expected
                .iter()
                .filter(|(row, _)| row.0 == table)
                .map(|(_, balance)| balance)
                .sum()
        };
        let deltas: i64 =
            capture.transactions.iter().map(|source| Transfer::of(source).unwrap().delta).sum();
        for table in ["accounts", "tellers", "branches"] {
            assert_eq!(sum(table), deltas, "{table}");
        }
    }
}
