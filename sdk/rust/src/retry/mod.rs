//! The retry loop.
//!
//! An attempt is repeated only once it is known not to have committed; the session resolves lost replies
//! (I16). Callers on a hot key take turns within a process (`queue`), and one that keeps losing reserves its
//! keys in the cluster (`reservation`). Both affect only who wins, never correctness. The waiters of one
//! key may also commit together (`group`).
//!
//! The rare steps are boxed, because every call would otherwise allocate and copy room for them.

mod combiner;
mod commit;
mod committed;
mod direct;
mod group;
mod new_ids;
mod options;
mod queue;
mod refresh;
mod remote;
mod reservation;

use core::time::Duration;

use common::{Backoff, IdempotencyId};
use futures_util::future::BoxFuture;

pub use self::combiner::Combiner;
pub use self::committed::Committed;
pub use self::direct::DirectAttempt;
use self::group::Invitation;
pub(crate) use self::new_ids::NewIds;
pub use self::options::RunOptions;
pub(crate) use self::queue::Queues;
use self::queue::{Grouping, Turn, Woken};
pub(crate) use self::refresh::reads_hold;
pub use self::remote::RemoteAttempt;
pub use self::reservation::{Losses, Reservation};
use crate::range::ConflictRange;
use crate::{Code, Database, Error, Result, Service, Transaction};

const CONFLICT_BACKOFF_MS_MAX: u64 = 10;
/// Of one attempt.
const RESERVATIONS_MAX: usize = 8;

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
