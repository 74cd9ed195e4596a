//! A SQL transaction on the SDK's attempts. Start here to write a frontend of your own.
//!
//! Statements read at one version and keep their writes in memory, and the cluster checks those reads when
//! it commits. After a conflict or a failover, all statements are *replayed* in a new attempt. If each gives
//! the reply that the client already has, the client would have sent the same statements, so the new attempt
//! may commit. The SDK allows one only when the last is known not to have committed.

use core::pin::pin;
use core::time::Duration;
use std::hash::{BuildHasher, Hash, Hasher, RandomState};
use std::sync::{Arc, LazyLock};

use bytes::BytesMut;
use chrono::{DateTime, NaiveDateTime};
use millrace_client::gateway::{Losses, row_id};
use millrace_client::{Attempts, RunOptions};

use crate::error::{Cause, Error, Result, check_limit};
use crate::execute::{Context, Reply, Request, State};
use crate::expr::Environment;
use crate::limits::HISTORY_BYTES_MAX;
use crate::memory::Reservation;
use crate::runtime::{Instant, has_bug, now_us, random, sleep};
use crate::settings::Settings;
use crate::syntax::{Action, Dml, Statement};
use crate::table::{Catalog, Definition, Names};

const PAUSE_MAX: Duration = Duration::from_millis(100);

pub(crate) struct Transaction {
    catalog: Arc<Catalog>,
    timeout: Duration,
    began: NaiveDateTime,
    first_settings: Settings,
    /// The statements that were answered, with digests of their replies.
    history: Vec<(Step, Digest)>,
    history_bytes: usize,
    history_memory: Reservation,
    attempts: Attempts,
    /// `None` if the next statement needs a replay first.
    attempt: Option<millrace_client::Transaction>,
    table_use: TableUse,
    pub(crate) state: State,
}

/// What follows a statement, before its reply is sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Then {
    Continue,
    /// The client has not seen the reply, so a replay may change it.
    Commit,
}

/// What depends on the read version so far.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum TableUse {
    None,
    Described,
    Executed,
}

struct Step {
    request: Request,
    /// Of its new rows.
    first_id: u128,
}

type Digest = u64;

impl Transaction {
    /// `losses` are those of the session's last transaction, if the client may be retrying that.
    pub(crate) fn new(
        catalog: Arc<Catalog>,
        settings: &Settings,
        timeout: Duration,
        losses: Losses,
    ) -> Self {
        Self {
            attempts: new_attempts(&catalog, losses),
            catalog,
            timeout,
            began: DateTime::from_timestamp_micros(now_us()).unwrap_or_default().naive_utc(),
            first_settings: settings.clone(),
            history: Vec::new(),
            history_bytes: 0,
            history_memory: Reservation::default(),
            attempt: None,
            table_use: TableUse::None,
            state: State::new(settings),
        }
    }

    pub(crate) async fn run(
        &mut self,
        request: Request,
        then: Then,
        interrupt: impl Future<Output = Error>,
    ) -> Result<Reply> {
        let history_bytes = self.history_bytes + request.bytes();
        if then == Then::Continue {
            check_limit("bytes of a transaction's statements", history_bytes, HISTORY_BYTES_MAX)?;
        }
        if !matches!(*request.statement, Statement::Commit | Statement::RollbackTo(_)) {
            self.history_memory.grow_to(history_bytes)?;
        }
        let step = Step { request, first_id: row_id::first(now_us() as u64, random()) };
        let started = Instant::now();
        let mut interrupt = pin!(interrupt);
        loop {
            let mut result = tokio::select! {
                biased;
                error = &mut interrupt => Err(error.with(Cause::Other)),
                result = self.execute_for_reply(&step, then) => result,
            };
            // A commit is not interrupted, because its outcome would be unknown.
            if result.is_ok() && then == Then::Commit {
                match self.commit().await {
                    Ok(true) => return result,
                    Ok(false) => continue,
                    Err(error) => result = Err(error),
                }
            }
            let Err(Error { cause: cause @ (Cause::Transient | Cause::Other), .. }) = result else {
                self.history_bytes = history_bytes;
                if result.is_ok() || !has_bug("errors_not_replayed") {
                    self.history.push((step, digest_of(&result)));
                }
                return result;
            };
            if !self.prepare_retry(cause, started).await {
                return result;
            }
        }
    }

    /// What the next statement would see of a table.
    pub(crate) async fn definition(&mut self, name: &str) -> Result<Arc<Definition>> {
        let started = Instant::now();
        self.table_use = self.table_use.max(TableUse::Described);
        loop {
            let find = async {
                let tx = self.current_attempt().await?;
                let (names, mut tables) =
                    (Names { catalog: &self.catalog, tx: &tx }, self.state.tables.clone());
                let found = tables.open(names, name).await.map(|of| of.definition.clone());
                checked(&tx, found).await
            };
            match find.await {
                Err(error) if error.cause != Cause::Statement => {
                    if !self.prepare_retry(error.cause, started).await {
                        return Err(error);
                    }
                }
                result => return result,
            }
        }
    }

    /// Drops a read version that only descriptions have used, because the client may now pause.
    pub(crate) fn release_unused_version(&mut self) {
        if self.table_use == TableUse::Described {
            self.table_use = TableUse::None;
            self.end_attempt();
        }
    }

    pub(crate) const fn has_statements(&self) -> bool {
        !self.history.is_empty()
    }

    pub(crate) fn has_used_tables(&self) -> bool {
        self.table_use == TableUse::Executed
    }

    pub(crate) fn losses(&self) -> Losses {
        self.attempts.losses()
    }

    /// Returns false if the failure is final.
    async fn prepare_retry(&mut self, cause: Cause, started: Instant) -> bool {
        self.end_attempt();
        let retries = cause == Cause::Transient && started.elapsed() < self.timeout;
        if retries {
            sleep(started.elapsed().min(PAUSE_MAX)).await;
        }
        retries
    }

    fn end_attempt(&mut self) {
        self.attempt = None;
        self.state.forget_rows();
        self.attempts = new_attempts(&self.catalog, self.losses());
    }

    /// A replay in a group reads rows that have yet to commit, so its reply counts only with that commit.
    async fn execute_for_reply(&mut self, step: &Step, then: Then) -> Result<Reply> {
        loop {
            let result = self.execute(step, then).await;
            if self.commits(then, &result) || !self.attempts.leave_group() {
                return result;
            }
            self.attempt = None;
        }
    }

    fn commits(&self, then: Then, result: &Result<Reply>) -> bool {
        then == Then::Commit && result.is_ok() && self.state.tables.is_changed()
    }

    async fn execute(&mut self, step: &Step, then: Then) -> Result<Reply> {
        let mut tx = self.current_attempt().await?;
        let is_for_update = matches!(
            *step.request.statement,
            Statement::Dml(Dml { action: Action::Select { is_for_update: true, .. }, .. })
        );
        if is_for_update {
            tx.note_reads()?;
        }
        let mut result = step.execute(&mut self.state, &self.catalog, &tx, self.began).await;
        // The rows may have changed while it waited for them.
        if is_for_update
            && then == Then::Continue
            && result.is_ok()
            && Box::pin(self.attempts.reserve_reads()).await?
        {
            self.attempt = None;
            tx = Box::pin(self.current_attempt()).await?;
            result = Box::pin(step.execute(&mut self.state, &self.catalog, &tx, self.began)).await;
        }
        if !self.state.tables.is_empty() {
            self.table_use = TableUse::Executed;
        }
        if self.commits(then, &result) { result } else { checked(&tx, result).await }
    }

    async fn current_attempt(&mut self) -> Result<millrace_client::Transaction> {
        let tx = match self.attempt.take() {
            Some(tx) => tx,
            None => self.replay().await?,
        };
        Ok(self.attempt.insert(tx).clone())
    }

    async fn replay(&mut self) -> Result<millrace_client::Transaction> {
        self.state.forget_rows();
        let tx = self.attempts.begin().await?;
        let mut state = State::new(&self.first_settings);
        for (step, sent) in &self.history {
            let result = step.execute(&mut state, &self.catalog, &tx, self.began).await;
            match checked(&tx, result).await {
                Err(error) if error.cause != Cause::Statement => return Err(error),
                result if digest_of(&result) == *sent || has_bug("replay_unchecked") => {}
                _ => {
                    let why = "could not serialize access: a concurrent commit has changed an earlier result";
                    return Err(Error::new("40001", why).with(Cause::Other));
                }
            }
        }
        self.state = state;
        Ok(tx)
    }

    /// Returns false if it needs a replay.
    async fn commit(&mut self) -> Result<bool> {
        let tx = self.attempt.take().expect("a statement has just run");
        if !self.state.tables.is_changed() {
            return Ok(true);
        }
        if let Err(error) = self.state.tables.apply(&tx).await {
            if self.attempts.leave_group() {
                return Ok(false);
            }
            return checked(&tx, Err(error)).await;
        }
        let Some(committed) = self.attempts.finish(Ok(())).await? else { return Ok(false) };
        self.state.session_settings.commit_version = Some(committed.version);
        Ok(true)
    }
}

impl Step {
    async fn execute(
        &self,
        state: &mut State,
        catalog: &Catalog,
        tx: &millrace_client::Transaction,
        now: NaiveDateTime,
    ) -> Result<Reply> {
        let environment = &Environment::new(state.settings.zone, now, self.first_id);
        state.execute(Context { catalog, tx, environment }, &self.request).await
    }
}

fn new_attempts(catalog: &Catalog, losses: Losses) -> Attempts {
    catalog.db.attempts(RunOptions::new()).after(losses).in_groups()
}

/// A result that the client may see: it does not rest on an outdated definition (I41).
async fn checked<T>(tx: &millrace_client::Transaction, result: Result<T>) -> Result<T> {
    tx.check_tables().await?;
    result
}

/// An error counts too: after a savepoint, the client may have acted on it.
fn digest_of(result: &Result<Reply>) -> Digest {
    // Its key is secret, so no writer can choose a row that collides.
    static SIP_HASH: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    let mut hasher = SIP_HASH.build_hasher();
    match result {
        Err(error) => error.message.hash(&mut hasher),
        Ok(Reply { tag, fields, rows, .. }) => {
            tag.hash(&mut hasher);
            for (name, of) in fields {
                let (kind, modifier) = of.description();
                (name, kind as u8, modifier).hash(&mut hasher);
            }
            let mut encoded = BytesMut::new();
            for (value, (_, of)) in rows.iter().flat_map(|row| row.iter().zip(fields)) {
                encoded.clear();
                value.write_field(of.kind, None, &mut encoded);
                hasher.write(&encoded);
            }
        }
    }
    hasher.finish()
}
