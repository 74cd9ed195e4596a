//! When a session's transactions begin, fail and end.

use core::time::Duration;
use std::sync::Arc;

use millrace_client::Code;
use millrace_client::gateway::Losses;
use tokio::sync::Notify;

use crate::error::{Error, Result, fail};
use crate::execute::{self, Description, Reply, Request};
use crate::runtime::{Instant, timeout};
use crate::settings::Settings;
use crate::syntax::{Copy, Dml, Statement};
use crate::table::{Catalog, Definition};
use crate::transaction::{Then, Transaction};
use crate::value::Kind;

/// A later transaction is not taken for the retry of one that has failed with 40001.
const RETRY_TIME_MAX: Duration = Duration::from_secs(10);

pub(crate) struct Session {
    catalog: Arc<Catalog>,
    timeout: Duration,
    settings: Settings,
    /// Outside a block, it lasts until the end of the query or the next Sync.
    transaction: Option<Transaction>,
    /// Of the last transaction, if it failed with 40001, and when that was.
    lost: Option<(Losses, Instant)>,
    pub(crate) block: Block,
    pub(crate) cancel: Arc<Notify>,
}

/// The state of BEGIN ... COMMIT.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Block {
    None,
    Open,
    Failed,
}

impl Session {
    pub(crate) fn new(catalog: Arc<Catalog>, settings: Settings, timeout: Duration) -> Self {
        Self {
            catalog,
            timeout,
            settings,
            transaction: None,
            lost: None,
            block: Block::None,
            cancel: Arc::default(),
        }
    }

    /// `then` applies outside a block. After an error, call [`Self::fail`].
    pub(crate) async fn execute(&mut self, request: Request, mut then: Then) -> Result<Reply> {
        use Statement::*;
        self.check_usable(&request.statement)?;
        match (&*request.statement, self.block) {
            (Rollback, _) | (Commit, Block::Failed) => {
                self.block = Block::None;
                self.transaction = None;
                return Ok("ROLLBACK".into());
            }
            (Commit, _) => {
                self.block = Block::None;
                then = Then::Commit;
            }
            (Savepoint(_) | Release(_) | RollbackTo(_), Block::None) => {
                fail!("25P01", "savepoints can only be used in transaction blocks")
            }
            (Begin(_) | RollbackTo(_), _) => self.block = Block::Open,
            (Flush { .. } | DiscardAll, _) if self.has_statements() => {
                fail!("25001", "this statement cannot run inside a transaction")
            }
            (Flush { consumer, tables }, _) => {
                interruptible(Box::pin(self.flush(consumer, tables)), self.interrupt()).await?
            }
            _ => {}
        }
        if self.block != Block::None {
            then = Then::Continue;
        }
        let interrupt = self.interrupt();
        let transaction = self.transaction();
        let result = transaction.run(request, then, interrupt).await;
        if result.as_ref().is_err_and(|error| error.state == "40001") {
            self.lost = Some((transaction.losses().urgent(), Instant::now()));
        }
        let reply = result?;
        if let Some(ended) = self.transaction.take_if(|_| then == Then::Commit) {
            self.lost.take_if(|_| ended.has_used_tables());
            self.settings = ended.state.session_settings;
        }
        Ok(reply)
    }

    /// Commits a transaction that is not in a block.
    pub(crate) async fn sync(&mut self) -> Result<()> {
        self.pause();
        if self.block == Block::None && self.transaction.is_some() {
            Box::pin(self.execute(Request::new(Statement::Commit, 0), Then::Commit)).await?;
        }
        Ok(())
    }

    /// The client waits for replies. A statement that it has only prepared must not read at that time.
    pub(crate) fn pause(&mut self) {
        if !self.has_statements() {
            self.transaction = None;
        }
        self.transaction.iter_mut().for_each(Transaction::release_unused_version);
    }

    pub(crate) fn fail(&mut self) {
        match self.block {
            Block::None => self.transaction = None,
            _ => self.block = Block::Failed,
        }
    }

    pub(crate) async fn describe(
        &mut self,
        statement: &Statement,
        parameters: Vec<Kind>,
    ) -> Result<Description> {
        self.check_usable(statement)?;
        let table = match statement {
            Statement::Dml(Dml { table: Some(table), .. }) => {
                Some(self.definition(&table.name).await?)
            }
            _ => None,
        };
        execute::describe(table.as_deref(), self.settings(), statement, parameters)
    }

    pub(crate) async fn column_count(&mut self, copy: &Copy) -> Result<usize> {
        let table = self.definition(&copy.table).await?;
        // The upload follows.
        self.pause();
        table.check_writable()?;
        Ok(table.targets(&copy.columns)?.len())
    }

    pub(crate) fn settings(&self) -> &Settings {
        self.transaction.as_ref().map_or(&self.settings, |of| &of.state.settings)
    }

    pub(crate) fn savepoint_count(&self) -> usize {
        self.transaction.as_ref().map_or(0, |of| of.state.savepoint_count())
    }

    pub(crate) fn check_usable(&self, statement: &Statement) -> Result<()> {
        if self.block == Block::Failed
            && !matches!(
                statement,
                Statement::Commit | Statement::Rollback | Statement::RollbackTo(_)
            )
        {
            fail!(
                "25P02",
                "current transaction is aborted, commands ignored until end of transaction block"
            );
        }
        Ok(())
    }

    /// It covers the commits of all sessions, because a pool may have used another one.
    async fn flush(&self, consumer: &str, names: &[String]) -> Result<()> {
        let db = &self.catalog.db;
        let version = db.latest_version().await?;
        let mut tables = self.catalog.typed_tables().await?;
        if let Some(name) = names.iter().find(|name| tables.iter().all(|of| of.name() != *name)) {
            fail!("42P01", "relation \"{name}\" does not exist");
        }
        tables.retain(|table| names.is_empty() || names.iter().any(|name| name == table.name()));
        let mut has_cursor = false;
        for table in &tables {
            match db.wait_applied(consumer, &[table], version).await {
                Ok(()) => has_cursor = true,
                Err(error)
                    if names.is_empty()
                        && matches!(error.code(), Code::UnknownCursor | Code::UnknownStream) => {}
                Err(error) if error.code() == Code::TimedOut => fail!("57014", "{error}"),
                Err(error) => return Err(error.into()),
            }
        }
        if !has_cursor {
            fail!("42704", "the consumer \"{consumer}\" has no cursor in any table");
        }
        Ok(())
    }

    /// Within the transaction, so that an execution which follows at once needs no second read version.
    async fn definition(&mut self, name: &str) -> Result<Arc<Definition>> {
        let interrupt = self.interrupt();
        interruptible(self.transaction().definition(name), interrupt).await
    }

    fn transaction(&mut self) -> &mut Transaction {
        self.transaction.get_or_insert_with(|| {
            self.lost.take_if(|(_, at)| at.elapsed() > RETRY_TIME_MAX);
            let losses = self.lost.as_ref().map(|(losses, _)| losses.clone()).unwrap_or_default();
            Transaction::new(self.catalog.clone(), &self.settings, self.timeout, losses)
        })
    }

    fn has_statements(&self) -> bool {
        self.transaction.as_ref().is_some_and(Transaction::has_statements)
    }

    /// Completes when the statement that begins now must stop.
    pub(crate) fn interrupt(&self) -> impl Future<Output = Error> + use<> {
        let cancelled = self.cancel.clone().notified_owned();
        let limit = self.settings().statement_timeout;
        async move {
            match limit {
                None => cancelled.await,
                Some(limit) => {
                    if timeout(limit, cancelled).await.is_err() {
                        return Error::new("57014", "canceling statement due to statement timeout");
                    }
                }
            }
            Error::new("57014", "canceling statement due to user request")
        }
    }
}

async fn interruptible<T>(
    work: impl Future<Output = Result<T>>,
    interrupt: impl Future<Output = Error>,
) -> Result<T> {
    tokio::select! {
        biased;
        result = work => result,
        error = interrupt => Err(error),
    }
}
