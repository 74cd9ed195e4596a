//! The retry loop.
//!
//! An attempt is repeated only once it is known not to have committed; the session resolves lost replies
//! (I16). Callers on a hot key take turns within a process (`queue`), and one that keeps losing reserves its
//! keys in the cluster (`reservation`). Both affect only who wins, never correctness. The waiters of one
//! key may also commit together (`group`).
//!
//! The rare steps are boxed, because every call would otherwise allocate and copy room for them.

mod combiner;
mod direct;
mod group;
mod new_ids;
mod queue;
mod refresh;
mod remote;
mod reservation;

use core::pin::pin;
use core::time::Duration;
use std::collections::BTreeSet;

use common::{Backoff, IdempotencyId, Refusal};
use futures_util::future::BoxFuture;

pub use self::combiner::Combiner;
pub use self::direct::DirectAttempt;
use self::group::{Group, Invitation};
pub(crate) use self::new_ids::NewIds;
pub(crate) use self::queue::Queues;
use self::queue::{Grouping, Turn, Woken};
pub(crate) use self::refresh::reads_hold;
use self::refresh::{Refreshed, refresh};
pub use self::remote::RemoteAttempt;
pub use self::reservation::{Losses, Reservation};
use crate::range::ConflictRange;
use crate::transaction::{Buffer, check_cause};
use crate::{
    Code, Database, Error, Offset, Position, Result, Service, Stream, StreamId, Transaction,
    Version, lock,
};

/// A commit that takes longer has waited for the cluster, which says nothing about the next attempt.
const COMMIT_TIME_MAX: Duration = Duration::from_millis(250);
const CONFLICT_BACKOFF_MS_MAX: u64 = 10;
/// Of one attempt.
const RESERVATIONS_MAX: usize = 8;

/// Options of one transaction.
#[derive(Clone, Copy, Debug, Default)]
#[must_use]
pub struct RunOptions {
    timeout: Option<Duration>,
    id: Option<IdempotencyId>,
}

/// A transaction that has committed.
#[derive(Clone, Debug)]
pub struct Committed<T = ()> {
    /// What the closure returned.
    pub value: T,
    /// The commit version; the read version if nothing was written.
    pub version: Version,
    /// How often the closure ran.
    pub attempts: u32,
    /// An earlier call had committed under the same [id](RunOptions::idempotency_id). This one stored
    /// nothing, and has that call's version and offsets.
    pub is_repeat: bool,
    index: Option<u16>,
    offsets: Vec<(StreamId, Option<Offset>)>,
}

/// The steps of [`Database::run`], for a body that does not fit a closure.
///
/// ```no_run
/// # use millrace_client::*;
/// # async fn example(db: Database, table: Table) -> Result<()> {
/// let mut attempts = db.attempts(RunOptions::new());
/// let committed = loop {
///     let tx = attempts.begin().await?;
///     let result = tx.delete_range(&table, Range::all()).await;
///     if let Some(committed) = attempts.finish(result).await? {
///         break committed;
///     }
/// };
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Attempts {
    db: Database,
    service: Option<Service>,
    id: Option<IdempotencyId>,
    timeout: Duration,
    deadline: Duration,
    count: u32,
    /// The open attempt, and when it began.
    current: Option<(Transaction, Duration)>,
    /// What the open attempt has taken in another process.
    time_before: Duration,
    failure: Option<Failure>,
    backoff: Backoff,
    /// Set once the transaction has queued; it does so only once, so it waits for nobody while others wait.
    turn: Option<Option<Turn>>,
    grouping: Grouping,
    /// Set if the open or the next attempt is for a group.
    invitation: Option<Box<Invitation>>,
    losses: Losses,
    /// For the open or the next attempt.
    reservations: Vec<Reservation>,
    /// It continues the [`Losses`] of an earlier transaction, and has yet to reserve.
    is_continued: bool,
}

#[derive(Debug)]
struct Failure {
    error: Error,
    /// A conflicting range that the transaction also writes.
    hot: Option<ConflictRange>,
}

impl Database {
    /// Runs `body` as a strictly serializable transaction, and commits it exactly once.
    ///
    /// After a conflict or a failure, `body` may run again until [`Limits::timeout`](crate::Limits::timeout),
    /// so it should have no other effects. Only an attempt with read or write locks must end within 5 s.
    /// If this future is dropped, nothing more is sent, but a commit that was already sent may still succeed.
    pub async fn run<T, F>(&self, body: impl FnMut(Transaction) -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        Ok(self.run_with(RunOptions::new(), body).await?.value)
    }

    /// Like [`Database::run`], with options, and returns the version and offsets too.
    pub async fn run_with<T, F>(
        &self,
        options: RunOptions,
        body: impl FnMut(Transaction) -> F,
    ) -> Result<Committed<T>>
    where
        F: Future<Output = Result<T>>,
    {
        self.attempts(options).run(body).await
    }

    /// Starts a retry loop that the caller drives.
    #[must_use]
    pub fn attempts(&self, options: RunOptions) -> Attempts {
        Attempts::new(self, None, options)
    }
}

impl Attempts {
    /// Begins the next attempt, after a wait if the last one failed. Fails once the timeout has passed.
    pub async fn begin(&mut self) -> Result<Transaction> {
        self.leave_group();
        self.abandon();
        let db = self.db.clone();
        loop {
            if self.failure.is_some() || self.is_continued {
                let _timed_out = db.until(self.deadline, "a retry", self.wait()).await;
            }
            if let Some(failure) = self.failure.as_ref().filter(|_| self.is_overdue()) {
                self.reservations.clear();
                self.invitation = None;
                return Err(self.give_up(&failure.error));
            }
            let (transaction, began) = (Transaction::begin(&db, self.deadline), db.0.clock.now());
            if let Some(invitation) = &mut self.invitation {
                transaction
                    .inherit(invitation.read_version, core::mem::take(&mut invitation.writes))?;
            }
            // Tables must stay readable at the feed's position.
            let _guard = self.service.as_ref().map(|_| db.0.read_versions.hold_latest());
            if let Some(service) = &self.service
                && let Err(error) = transaction.read_at(service.catch_up(self.deadline).await)
            {
                self.retry_after(error.into())?;
                continue;
            }
            self.count += 1;
            self.current = Some((transaction.clone(), began));
            return Ok(transaction);
        }
    }

    /// Ends the attempt, and commits it if its body's `result` is `Ok`. `None` means: begin again.
    pub async fn finish<T>(&mut self, result: Result<T>) -> Result<Option<Committed<T>>> {
        let (transaction, began) = self
            .current
            .take()
            .ok_or_else(|| Error::new(Code::Malformed, "no attempt has begun"))?;
        // The later members of its group read at its version.
        let _guard = self.turn.as_ref().and_then(|_| transaction.hold_read_version());
        let mut ended = transaction.end();
        if transaction.has_names() {
            ended = Box::pin(transaction.check_ended(ended, result.is_ok())).await;
        }
        let outcome = match (ended, result) {
            (ended, result) if self.invitation.is_some() => {
                Box::pin(self.finish_in_group(ended, result)).await
            }
            (Ok(buffer), _) if self.id.is_some() && buffer.read_version.is_some() => {
                let detail =
                    "a transaction with an idempotency id cannot read: store the id in a row";
                Err(Error::new(Code::Malformed, detail))
            }
            (Ok(mut buffer), Ok(value)) => {
                let committed = self.commit_or_retry(&mut buffer, began).await;
                committed.map(|committed| Some(committed?.with_value(value)))
            }
            // The feed may have changed the database under the body, so its refusal is checked too.
            (Ok(buffer), Err(error)) if self.service.is_some() => {
                match self.commit_or_retry(&mut buffer.without_writes(), began).await {
                    Ok(None) => Ok(None),
                    _ => Err(error),
                }
            }
            // Whatever the body made of it.
            (Err(error), _) if error.is_retryable() => {
                self.retry_after(error.into()).map(|()| None)
            }
            (_, Err(error)) | (Err(error), _) => Err(error),
        };
        if !matches!(outcome, Ok(None)) {
            (self.turn, self.failure) = (None, None);
            self.losses = Losses::default();
        }
        self.reservations.clear();
        outcome
    }

    /// The conflicts so far, for [`Attempts::after`].
    #[doc(hidden)]
    #[must_use]
    pub fn losses(&self) -> Losses {
        self.losses.clone()
    }

    /// Continues a transaction that its caller has started over.
    #[doc(hidden)]
    #[must_use]
    pub fn after(mut self, losses: Losses) -> Self {
        self.is_continued = losses.is_starving();
        self.losses = losses;
        self
    }

    /// Lets it commit in a group with the other waiters of a hot key. An attempt may then read rows that
    /// never commit, so the caller must show nothing of it before [`Attempts::finish`] returns a commit or
    /// [`Attempts::leave_group`] false.
    #[doc(hidden)]
    #[must_use]
    pub const fn in_groups(mut self) -> Self {
        self.grouping = Grouping::Allowed;
        self
    }

    /// Returns whether the open attempt was for a group. Begin again then.
    #[doc(hidden)]
    pub fn leave_group(&mut self) -> bool {
        let has_left = self.invitation.take().is_some();
        if has_left {
            self.grouping = Grouping::Failed;
        }
        has_left
    }

    /// Reserves the open attempt's noted reads, until an attempt finishes. Returns whether that has added
    /// keys. They may have changed before, so begin again then.
    #[doc(hidden)]
    pub async fn reserve_reads(&mut self) -> Result<bool> {
        let Some((tx, _)) =
            self.current.as_ref().filter(|_| self.reservations.len() < RESERVATIONS_MAX)
        else {
            return Ok(false);
        };
        // It would wait for its own.
        let is_reserved = |range: &ConflictRange| {
            let mut own = self.reservations.iter().flat_map(|of| &of.ranges);
            own.any(|of| of.borrowed().overlaps(range.borrowed()))
        };
        let reads = tx.take_noted_reads()?.into_iter().filter(|range| !is_reserved(range));
        let (id, ranges) = (Reservation::new_id(&self.db), reservation::within_limits(reads, []));
        let taken = Reservation::take(&self.db, id, ranges, Duration::MAX).await.ok().flatten();
        let has_added = taken.is_some();
        self.reservations.extend(taken);
        Ok(has_added)
    }

    /// Commits the open attempt, for a caller that has a retry loop of its own.
    #[doc(hidden)]
    pub async fn commit_once(mut self) -> Result<Committed> {
        self.try_commit().await?
    }

    /// The outer error allows another attempt.
    async fn try_commit(&mut self) -> Result<Result<Committed>> {
        // It cannot wait for a turn.
        self.turn = Some(None);
        let ended = self.finish(Ok(())).await.transpose();
        ended.ok_or_else(|| self.failure.take().expect("a retry follows a failure").error)
    }

    pub(crate) fn new(db: &Database, service: Option<Service>, options: RunOptions) -> Self {
        let timeout = options.timeout.unwrap_or(db.0.limits.timeout);
        Self {
            db: db.clone(),
            service,
            id: options.id,
            timeout,
            deadline: db.deadline(timeout),
            count: 0,
            current: None,
            time_before: Duration::ZERO,
            failure: None,
            backoff: Backoff::default(),
            turn: None,
            grouping: Grouping::Never,
            invitation: None,
            losses: Losses::default(),
            reservations: Vec::new(),
            is_continued: false,
        }
    }

    pub(crate) async fn run<T, F>(
        mut self,
        mut body: impl FnMut(Transaction) -> F,
    ) -> Result<Committed<T>>
    where
        F: Future<Output = Result<T>>,
    {
        loop {
            let result = body(self.begin().await?).await;
            if let Some(committed) = self.finish(result).await? {
                return Ok(committed);
            }
        }
    }

    /// Any end but a commit leaves the last failure in place, so that the next attempt waits for its turn.
    async fn finish_in_group<T>(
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

    fn commit_or_retry<'a>(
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

    fn retry_after(&mut self, failure: Failure) -> Result<()> {
        if !failure.error.is_retryable() {
            return Err(failure.error);
        }
        // If the deadline cut the attempt short, the earlier failure says more.
        let is_cut_short = self.is_overdue() && failure.error.code() == Code::TimedOut;
        if !is_cut_short || self.failure.is_none() {
            self.failure = Some(failure);
        }
        Ok(())
    }

    fn wait(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let (db, patience) = (&self.db, self.patience());
            self.is_continued = false;
            if !self.reservations.is_empty() {
                return;
            }
            if let Some(Failure { error, hot }) = &self.failure {
                if error.conflicts.is_empty() {
                    return db.back_off(&mut self.backoff, db.0.knobs.client_backoff_ms_max).await;
                }
                if let (None, Some(hot)) = (&self.turn, hot) {
                    let is_first = db.0.queues.len(hot).is_none();
                    let woken = db.0.queues.wait(hot.clone(), self.grouping);
                    match db.until(patience, "a turn", woken).await {
                        Ok(Woken::Invited(invitation)) => self.invitation = Some(invitation.into()),
                        Ok(Woken::Turn(turn)) => self.turn = Some(Some(turn)),
                        Err(_) => self.turn = Some(None),
                    }
                    // A group empties its queue, so a pause here would precede most groups.
                    if !is_first || self.grouping != Grouping::Never {
                        return;
                    }
                }
                if !self.losses.is_starving() {
                    return db.back_off(&mut self.backoff, CONFLICT_BACKOFF_MS_MAX).await;
                }
            }
            let reserved = self.losses.reserve(db, Reservation::new_id(db));
            self.reservations.extend(db.until(patience, "a turn", reserved).await.ok().flatten());
        })
    }

    /// Waiting for other transactions must not use up the whole timeout.
    fn patience(&self) -> Duration {
        self.deadline.saturating_sub(self.timeout / 4)
    }

    /// A definite answer is worth waiting past the deadline: long enough for the session's own timeout.
    fn extended_deadline(&self) -> Duration {
        self.deadline
            .max(self.db.deadline(Duration::from_millis(2 * self.db.0.knobs.client_timeout_ms)))
    }

    fn is_overdue(&self) -> bool {
        self.db.0.clock.now() >= self.deadline
    }

    fn give_up(&self, last: &Error) -> Error {
        let detail = format!(
            "gave up after {} attempts in {:?}: {}",
            self.count,
            self.timeout,
            last.detail()
        );
        let mut error = Error::new(last.code(), detail);
        error.conflicts.clone_from(&last.conflicts);
        error
    }

    fn abandon(&mut self) {
        if let Some((transaction, _)) = self.current.take() {
            drop(transaction.end());
        }
    }
}

impl Drop for Attempts {
    fn drop(&mut self) {
        self.abandon();
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self { error, hot: None }
    }
}

impl RunOptions {
    /// The defaults.
    pub fn new() -> Self {
        Self::default()
    }

    /// Replaces [`Limits::timeout`](crate::Limits::timeout). The closure is never interrupted, and a commit
    /// that was sent gets at least 10 s for its answer.
    pub const fn timeout(self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self }
    }

    /// Commits at most once under this id, across the calls and processes of one principal, for ten minutes.
    /// A repeated call gets the first commit's version and offsets, or [`Code::IdReused`] if it writes to
    /// other streams. [`Database::new_idempotency_id`] makes the cheapest ids.
    ///
    /// The transaction cannot read, because a repeated call would see the first one's writes and decide
    /// otherwise. Let such a transaction check for its id in a row, and write that row.
    pub const fn idempotency_id(self, id: [u8; 16]) -> Self {
        Self { id: Some(IdempotencyId(id)), ..self }
    }
}

impl<T> Committed<T> {
    /// Its place in the commit order. `None` if nothing was written.
    #[must_use]
    pub fn position(&self) -> Option<Position> {
        Some(Position { version: self.version, index: self.index? })
    }

    /// The offset of the transaction's first record in a stream. `None` if it wrote none, or if the reply was
    /// lost and the record could not be located afterwards.
    #[must_use]
    pub fn offset(&self, stream: &Stream) -> Option<Offset> {
        self.offsets.iter().find(|(id, _)| *id == stream.id)?.1
    }

    #[doc(hidden)]
    pub fn with_value<U>(self, value: U) -> Committed<U> {
        let Self { version, attempts, is_repeat, index, offsets, .. } = self;
        Committed { value, version, attempts, is_repeat, index, offsets }
    }
}

async fn send(
    db: &Database,
    request: client::Transaction,
    deadline: Duration,
) -> Result<client::Committed, client::Error> {
    await_commit(db, pin!(db.0.session.commit(request)), deadline).await
}

async fn await_commit(
    db: &Database,
    commit: impl Future<Output = Result<client::Committed, client::Error>> + Unpin,
    deadline: Duration,
) -> Result<client::Committed, client::Error> {
    let sent = db.until(deadline, "the commit's outcome", commit).await;
    sent.map_err(|error| client::Error::Unknown(Refusal::new(Code::TimedOut, error.detail())))?
}
