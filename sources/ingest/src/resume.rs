//! Decides which transactions of the input are already in the log.
//!
//! | stored position | skipped | evidence that the input belongs to the source |
//! |---|---|---|
//! | LSN | transactions at or below it | xid at that LSN, first LSN, commit times |
//! | fingerprint | the first `chained` transactions and their repeats | their hash chain |
//! | format 1 | the first `ordinal` transactions | xid of the last one |
//!
//! A capture that gained LSNs midway has both: the fingerprint covers the part before the first LSN.

use std::collections::{BTreeSet, VecDeque};

use common::{Code, Refusal};

use crate::change::UpstreamTransaction;
use crate::fingerprint::fingerprint;
use crate::lsn::Lsn;
use crate::position::{FORGOTTEN, FORMAT, Gap, Position};

/// How many transactions back a repeat is recognized in a capture with xids but no LSNs.
pub(crate) const REPEAT_WINDOW_MAX: usize = 1 << 18;
/// Commit times follow LSN order only roughly. A larger inversion indicates a different database.
pub(crate) const CLOCK_SKEW_US_MAX: i64 = 10_000_000;

/// What to do with a transaction.
#[must_use]
pub(crate) enum Decision {
    /// It is empty, or already in the log.
    Skip,
    /// Commit it with this position, whose excess gaps go into the history.
    Commit(Position),
    /// It is the one that a format 1 position points to. Store only this position.
    Upgrade(Position),
}

/// Tracks the position through the input.
pub(crate) struct Resume {
    current: Position,
    /// The gaps before those of `current`, in order.
    earlier_gaps: Vec<Gap>,
    /// No transaction has been read yet.
    is_at_start: bool,
    /// None of this file has been read yet.
    is_at_file_start: bool,
    /// A stored position whose count of transactions the input has not reached yet.
    target: Option<Position>,
    /// The last transaction of this file was below the current LSN.
    is_replaying: bool,
    /// The input has reached the stored LSN.
    has_caught_up: bool,
    recent: BTreeSet<u128>,
    recent_order: VecDeque<u128>,
}

impl Resume {
    pub(crate) fn new(stored: Position, earlier_gaps: Vec<Gap>) -> Self {
        let (current, target) = if stored.lsn.is_some() {
            (stored, None)
        } else {
            let upgraded = stored.began_in_format_1();
            let start = Position { format: Some(FORMAT), upgraded, ..Position::default() };
            (start, (stored.ordinal > 0).then_some(stored))
        };
        Self {
            has_caught_up: current.lsn.is_none(),
            current,
            earlier_gaps,
            is_at_start: true,
            is_at_file_start: true,
            target,
            is_replaying: false,
            recent: BTreeSet::new(),
            recent_order: VecDeque::new(),
        }
    }

    /// The highest LSN so far.
    pub(crate) const fn lsn(&self) -> Option<Lsn> {
        self.current.lsn
    }

    /// Starts the next file. Files that are already in the log may be left out before it.
    pub(crate) const fn next_file(&mut self) {
        (self.is_replaying, self.is_at_file_start) = (false, true);
    }

    pub(crate) fn decide(
        &mut self,
        transaction: &UpstreamTransaction,
    ) -> Result<Decision, Refusal> {
        let has_both = self.current.lsn.is_some() && self.current.fingerprint.is_some();
        if std::mem::take(&mut self.is_at_start) && has_both && transaction.lsn.is_none() {
            self.target = Some(std::mem::take(&mut self.current));
        }
        let was_caught_up = self.has_caught_up;
        let is_new = match transaction.lsn {
            Some(lsn) => self.advance_by_lsn(transaction, lsn)?,
            None => self.advance_by_fingerprint(transaction)?,
        };
        self.is_at_file_start = false;
        self.current.ordinal =
            self.current.ordinal.saturating_add((is_new || was_caught_up).into());
        if is_new {
            self.current.xid = transaction.xid;
            self.current.time_us = self.current.time_us.max(transaction.commit_time_us);
        }
        match self.target.take() {
            Some(target) => self.approach(target, transaction),
            None if is_new && !transaction.changes.is_empty() => {
                let position = self.current.clone();
                self.earlier_gaps.extend(self.current.take_excess_gaps());
                Ok(Decision::Commit(position))
            }
            None => Ok(Decision::Skip),
        }
    }

    /// Whether transactions were skipped that cannot be verified until the input reaches the position.
    pub(crate) const fn is_unverified(&self) -> bool {
        self.target.is_some() && !self.is_at_start
    }

    /// Checks at the end of the input that the skipped transactions were the source's own.
    pub(crate) fn finish(&self) -> Result<(), Refusal> {
        let Some(target) = self.target.as_ref().filter(|_| self.is_unverified()) else {
            return Ok(());
        };
        let (read, stored) = self.progress(target);
        Err(not_a_replay(&format!("it ends at transaction {read} and the source is at {stored}")))
    }

    fn advance_by_lsn(
        &mut self,
        transaction: &UpstreamTransaction,
        lsn: Lsn,
    ) -> Result<bool, Refusal> {
        if let Some(last) = self.current.lsn {
            self.check_history(transaction, lsn, last)?;
            self.check_gaps(transaction, lsn)?;
            if lsn > last && !self.has_caught_up {
                self.add_gap(&transaction.origin, last, lsn);
            } else if lsn > last && self.is_at_file_start {
                // Every rotation leaves such a gap, so it gets no warning.
                self.current.gaps.push((last, lsn));
            }
            self.is_replaying = lsn < last;
            self.has_caught_up |= lsn >= last;
            if lsn <= last {
                return Ok(false);
            }
        }
        if self.current.ordinal == 0 {
            self.current.first_lsn = Some(lsn);
        }
        self.current.lsn = Some(lsn);
        self.current.xid = transaction.xid;
        // A capture that is restarted with LSNs repeats transactions that it wrote without them.
        Ok(self.recent.is_empty() || !self.recent.contains(&transaction.fingerprint()))
    }

    /// LSNs are not consecutive, so only later input can show whether the gap has transactions.
    fn add_gap(&mut self, origin: &str, last: Lsn, next: Lsn) {
        tracing::warn!(
            "{origin}: the input does not contain the source's LSN {last} and continues at {next}; any \
             transactions between them are not ingested. Pass rotated files too, oldest first"
        );
        self.current.gaps.push((last, next));
    }

    /// Refuses a transaction that an earlier run missed: storing it now would break the commit order.
    fn check_gaps(&self, transaction: &UpstreamTransaction, lsn: Lsn) -> Result<(), Refusal> {
        let around = |gaps: &[Gap]| {
            gaps.get(gaps.partition_point(|(_, to)| *to <= lsn))
                .copied()
                .filter(|(from, _)| *from < lsn)
        };
        let gap = around(&self.earlier_gaps).or_else(|| around(&self.current.gaps));
        let Some((from, to)) = gap.filter(|_| !transaction.changes.is_empty()) else {
            return Ok(());
        };
        if from == FORGOTTEN {
            let cause = format!(
                "the source no longer knows whether it has ingested the transaction at LSN {lsn}"
            );
            return Err(mismatch(&cause, &format!("Leave out the files that begin before {to}")));
        }
        let cause = format!(
            "the transaction at LSN {lsn} was never ingested, because the source went from {from} to {to}"
        );
        let remedy =
            "Ingest all files with a new --source and --prefix, or leave it out to accept the loss";
        Err(mismatch(&cause, remedy))
    }

    /// Refuses a transaction that cannot be part of the history that led to the LSN `last`.
    fn check_history(
        &self,
        transaction: &UpstreamTransaction,
        lsn: Lsn,
        last: Lsn,
    ) -> Result<(), Refusal> {
        let (xid, last_xid) = (transaction.xid, self.current.xid);
        let times = transaction.commit_time_us.zip(self.current.time_us);
        let is_later =
            times.is_some_and(|(time, latest)| time.saturating_sub(latest) > CLOCK_SKEW_US_MAX);
        let cause = if lsn > last && self.is_replaying {
            format!("it passes the source's LSN {last} without a commit there")
        } else if lsn == last && xid != last_xid && xid != 0 && last_xid != 0 {
            format!("LSN {lsn} has xid {xid}, but had xid {last_xid} when it was ingested")
        } else if lsn <= last && is_later {
            format!("LSN {lsn} is not above the source's LSN {last}, but committed later")
        } else if Some(lsn) < self.current.first_lsn && !transaction.changes.is_empty() {
            format!("LSN {lsn} precedes the source's first transaction and was never ingested")
        } else {
            return Ok(());
        };
        Err(mismatch(&cause, "Ingest files oldest first, and use one --source for each database"))
    }

    fn advance_by_fingerprint(
        &mut self,
        transaction: &UpstreamTransaction,
    ) -> Result<bool, Refusal> {
        let own = transaction.fingerprint();
        if self.recent.contains(&own) {
            return Ok(false);
        }
        if let Some(last) = self.current.lsn {
            let cause = format!("the transaction has no LSN and the source is at LSN {last}");
            return Err(mismatch(&cause, "Capture with -o include-lsn=1"));
        }
        let before = self.current.fingerprint.take().unwrap_or_default();
        let chain = format!("{:032x}", fingerprint([before.as_bytes(), &own.to_be_bytes()]));
        self.current.first_fingerprint.get_or_insert_with(|| chain.clone());
        self.current.fingerprint = Some(chain);
        *self.current.chained.get_or_insert(0) += 1;
        // Without an xid, equal content does not imply a repeat.
        if transaction.xid == 0 {
            return Ok(true);
        }
        self.recent.insert(own);
        if self.recent_order.len() == REPEAT_WINDOW_MAX
            && let Some(oldest) = self.recent_order.pop_front()
        {
            self.recent.remove(&oldest);
        }
        self.recent_order.push_back(own);
        Ok(true)
    }

    /// The transactions read, and those that `target` covers. Only format 1 counts repeats.
    fn progress(&self, target: &Position) -> (u64, u64) {
        match target.format {
            None => (self.current.ordinal, target.ordinal),
            Some(_) => (self.current.chain_length(), target.chain_length()),
        }
    }

    /// Handles a transaction that the stored position covers by count.
    fn approach(
        &mut self,
        target: Position,
        transaction: &UpstreamTransaction,
    ) -> Result<Decision, Refusal> {
        if target.format.is_some() && target.first_fingerprint != self.current.first_fingerprint {
            return Err(not_a_replay("it begins with a different transaction"));
        }
        let (read, stored) = self.progress(&target);
        // The chain ends at the first LSN.
        if read < stored && (target.format.is_none() || transaction.lsn.is_none()) {
            self.target = Some(target);
            return Ok(Decision::Skip);
        }
        match target.format {
            None if transaction.xid == target.xid => {
                if target.xid == 0 {
                    tracing::warn!(
                        "{}: the stored position has no xid, so {stored} transactions were skipped \
                         unverified. If this is not the original capture, they are not in the log",
                        transaction.origin
                    );
                }
                Ok(Decision::Upgrade(self.current.clone()))
            }
            Some(_) if target.fingerprint == self.current.fingerprint => {
                self.current = Position { chained: Some(stored), ..target };
                Ok(Decision::Skip)
            }
            _ => Err(not_a_replay(&format!(
                "its first {stored} transactions are not those ingested"
            ))),
        }
    }
}

fn not_a_replay(cause: &str) -> Refusal {
    let remedy = "The stored position has no LSN (see -o include-lsn=1), so pass all files of the capture, \
                  oldest first. If this input has only new transactions, use a new --source";
    mismatch(cause, remedy)
}

fn mismatch(cause: &str, remedy: &str) -> Refusal {
    Refusal::new(Code::Malformed, format!("the input does not match the source: {cause}. {remedy}"))
}
