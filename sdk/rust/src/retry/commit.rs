//! Commits one attempt, alone or in a group, and notes what it has lost on.

use core::pin::pin;
use core::time::Duration;
use std::collections::BTreeSet;

use common::{Backoff, Refusal};
use futures_util::future::BoxFuture;

use super::group::Group;
use super::queue::Grouping;
use super::refresh::{Refreshed, refresh};
use super::{Attempts, Committed, Failure};
use crate::transaction::{Buffer, check_cause};
use crate::{Code, Database, Error, Position, Result, StreamId, lock};

/// A commit that takes longer has waited for the cluster, which says nothing about the next attempt.
const COMMIT_TIME_MAX: Duration = Duration::from_millis(250);

impl Attempts {
    /// Any end but a commit leaves the last failure in place, so that the next attempt waits for its turn.
    pub(super) async fn finish_in_group<T>(
        &mut self,
        ended: Result<Buffer>,
        result: Result<T>,
    ) -> Result<Option<Committed<T>>> {
        let invitation = self.invitation.take().expect("the attempt is for a group");
        self.grouping = Grouping::Failed;
        match (ended, result) {
            (Ok(buffer), Ok(value)) if buffer.fits_group() => {
                let committed =
                    invitation.accept(&self.db, buffer, self.extended_deadline()).await?;
                Ok(committed.map(|of| self.note_commit(of, false).with_value(value)))
            }
            _ => Ok(None),
        }
    }

    pub(super) fn commit_or_retry<'a>(
        &'a mut self,
        buffer: &'a mut Buffer,
        began: Duration,
    ) -> BoxFuture<'a, Result<Option<Committed>>> {
        Box::pin(async move {
            let failure = match self.commit(buffer, began).await {
                Ok(committed) => return Ok(Some(committed)),
                Err(failure) => failure,
            };
            let cause = check_cause(&self.db, &buffer.names, &failure.error).await;
            self.retry_after(cause.err().map_or(failure, Failure::from)).map(|()| None)
        })
    }

    async fn commit(&mut self, buffer: &mut Buffer, began: Duration) -> Result<Committed, Failure> {
        let attempts = self.count;
        if buffer.is_read_only() {
            let version = match buffer.read_version {
                Some(version) => version,
                None => self.db.latest_version().await?,
            };
            return Ok(Committed {
                value: (),
                version,
                attempts,
                is_repeat: false,
                index: None,
                offsets: Vec::new(),
            });
        }
        for table in buffer.tables_with_ttl.values() {
            let enabled = Box::pin(table.enable_ttls(&self.db));
            self.db.until(self.extended_deadline(), "the catalog", enabled).await??;
        }
        let ranges_max = self.db.0.knobs.transaction_ranges_max;
        buffer.merge_reads((ranges_max as usize).saturating_sub(buffer.names.len()));
        if self.grouping != Grouping::Never && (self.id.is_some() || !buffer.fits_group()) {
            self.grouping = Grouping::Never;
        }
        // The queue may be waiting for this transaction.
        if self.turn.is_none()
            && self.reservations.is_empty()
            && let Some(index) = buffer.highest_written(|_, range| self.db.0.queues.len(range))
        {
            let error = Error::new(Code::Conflict, "earlier transactions wait for the same key");
            return Err(self.lose(error, buffer, &[index as u32]));
        }
        let may_lead = self.grouping != Grouping::Never && self.reservations.is_empty();
        let group = match &self.turn {
            Some(Some(turn)) if may_lead => Box::pin(Group::gather(&self.db, turn, buffer)).await,
            _ => None,
        };
        let mut request = buffer.take_request(
            ranges_max.saturating_sub(self.reservations.len() as u64),
            self.db.0.knobs.key_bytes_max as usize,
        );
        if let Some(group) = group {
            let committed = Box::pin(group.commit(&self.db, request, self.extended_deadline()));
            let committed = committed.await.map_err(Error::from)?;
            // The next attempt learns whether the cause was its own.
            self.grouping = Grouping::Never;
            let lost = || Error::new(Code::Conflict, "its group of transactions has not committed");
            return Ok(self.note_commit(committed.ok_or_else(lost)?, false));
        }
        for reservation in &self.reservations {
            request.write_point(&reservation.id.key());
        }
        if request.record_count_of(StreamId::CATALOG) > 0 {
            buffer.names.iter().for_each(|entry| self.db.0.catalog.forget(&entry.name));
        }
        let repeat = self.id.map(|id| {
            match lock(&self.db.0.new_ids).take(id, self.db.0.clock.now()) {
                Some(unused_through) => request.unused_idempotency_id(id, unused_through),
                None => request.idempotency_id(id),
            }
            .watch_repeat()
        });
        let closure_took = self.time_before + self.db.0.clock.now().saturating_sub(began);
        let sent_at = self.db.0.clock.now();
        let error = match self.send_refreshing(buffer, request).await {
            Ok(committed) => {
                let is_repeat = repeat.is_some_and(|repeat| repeat.happened());
                return Ok(self.note_commit(committed, is_repeat));
            }
            // Another creation has taken the id or the name. The next attempt finds out which.
            Err(error) if error.code() == Code::StreamExists => {
                client::Error::new(Code::Conflict, &error.refusal().detail)
            }
            Err(error) => error,
        };
        let client::Error::Retry { conflicts, .. } = &error else {
            return Err(Error::from(error).into());
        };
        let conflicts = conflicts.clone();
        let failure = self.lose(error.into(), buffer, &conflicts);
        if !failure.error.conflicts.is_empty() {
            let waited = self.db.0.clock.now().saturating_sub(sent_at);
            self.losses.add_conflict(closure_took + waited.min(COMMIT_TIME_MAX));
        }
        Err(failure)
    }

    fn note_commit(&self, committed: client::Committed, is_repeat: bool) -> Committed {
        let client::Committed { position: Position { version, index }, offsets, .. } = committed;
        if !is_repeat {
            lock(&self.db.0.new_ids).note_commit(version, self.db.0.clock.now());
        }
        Committed {
            value: (),
            version,
            attempts: self.count,
            is_repeat,
            offsets,
            index: Some(index),
        }
    }

    /// Notes the reads with these indexes as lost.
    fn lose(&mut self, mut error: Error, buffer: &mut Buffer, indexes: &[u32]) -> Failure {
        let is_lost = BTreeSet::from_iter(indexes.iter().map(|index| *index as usize));
        // In the longest queue, it meets most of the transactions that it could lose to.
        let hot = buffer.highest_written(|index, range| {
            let waiter_count = self.db.0.queues.len(range);
            (waiter_count.is_some() || is_lost.contains(&index)).then_some(waiter_count)
        });
        let reads = Vec::from_iter(&buffer.reads);
        let lost = Vec::from_iter(indexes.iter().filter_map(|index| reads.get(*index as usize)));
        if !lost.is_empty() {
            self.losses.add_ranges(lost.iter().map(|(range, _)| *range));
        }
        error.conflicts = lost.iter().map(|(_, read)| read.to_conflict()).collect();
        Failure { error, hot: hot.map(|index| reads[index].0.clone()) }
    }

    /// Sends the request again at a fresh read version, for as long as its reads hold.
    async fn send_refreshing(
        &self,
        buffer: &Buffer,
        mut request: client::Transaction,
    ) -> Result<client::Committed, client::Error> {
        // A lock leaves no record, and only the read version protects a mark.
        if buffer.reads_locks()
            || buffer.has_marks
            || (buffer.reads.is_empty()
                && buffer.names.is_empty()
                && request.record_count_of(StreamId::CATALOG) == 0)
        {
            return send(&self.db, request, self.extended_deadline()).await;
        }
        let (db, extended) = (&self.db, self.extended_deadline());
        let (mut version, mut backoff) =
            (buffer.read_version.unwrap_or_default(), Backoff::default());
        loop {
            let error = match send(db, request.clone(), self.extended_deadline()).await {
                Err(error) if error.is_retryable() && error.code() != Code::Conflict => error,
                outcome => return outcome,
            };
            // The closure alone may have taken longer than the timeout.
            let deadline = if error.code() == Code::TooOld { extended } else { self.deadline };
            let refreshed = async {
                db.back_off(&mut backoff, db.0.knobs.client_backoff_ms_max).await;
                db.retrying(|| refresh(db, buffer, version)).await
            };
            match db.until(deadline, "a fresh read version", Box::pin(refreshed)).await.flatten() {
                Ok(Refreshed::At(fresh)) => version = fresh,
                Ok(Refreshed::Conflict(index)) => {
                    let refusal =
                        Refusal::new(Code::Conflict, format!("a row has changed since {version}"));
                    return Err(client::Error::Retry { refusal, conflicts: vec![index as u32] });
                }
                Ok(Refreshed::Impossible) | Err(_) => return Err(error),
            }
            request.read_version(version);
        }
    }

    /// A definite answer is worth waiting past the deadline: long enough for the session's own timeout.
    fn extended_deadline(&self) -> Duration {
        self.deadline
            .max(self.db.deadline(Duration::from_millis(2 * self.db.0.knobs.client_timeout_ms)))
    }
}

pub(super) async fn send(
    db: &Database,
    request: client::Transaction,
    deadline: Duration,
) -> Result<client::Committed, client::Error> {
    await_commit(db, pin!(db.0.session.commit(request)), deadline).await
}

pub(super) async fn await_commit(
    db: &Database,
    commit: impl Future<Output = Result<client::Committed, client::Error>> + Unpin,
    deadline: Duration,
) -> Result<client::Committed, client::Error> {
    let sent = db.until(deadline, "the commit's outcome", commit).await;
    sent.map_err(|error| client::Error::Unknown(Refusal::new(Code::TimedOut, error.detail())))?
}
