//! The register as one row of a PostgreSQL database.
//!
//! ```text
//! millrace_register      name text primary key | revision bigint, from 1 | value bytea
//!
//! read                   SELECT revision, value WHERE name = me           no row: revision 0
//! cas at 0               INSERT (me, 1, value) ON CONFLICT DO NOTHING     1 row: written, 0: lost
//! cas at r               UPDATE ... SET revision = r + 1
//!                               WHERE name = me AND revision = r          1 row: written, 0: lost
//! ```
//!
//! One statement is one transaction, and its commit comes after the count of rows: only `ReadyForQuery`,
//! which tokio-postgres waits for, makes the count a fact. A statement that the server refuses with an
//! ERROR was rolled back; a FATAL may come after the commit. A server that is read-only (a standby would be
//! behind) is not connected to.
//!
//! With synchronous replication, a commit waits for the standby and keeps its row lock meanwhile. If that
//! wait is cut short, the row becomes visible without being replicated. So a read proves nothing about the
//! standby; *written* does, for this write and all earlier ones.
//!
//! A failover can drop such a row, and another writer can then reuse its revision. So a compare-and-set also
//! compares the value that this object last read or wrote at the expected revision.

use std::error::Error as _;
use std::ffi::OsString;
use std::fmt;
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use common::register::{RegisterOp, RegisterOutcome, Revision};
use db_connect::libpq::{self, Settings, process_environment};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};
use tokio_postgres::config::LoadBalanceHosts;
use tokio_postgres::config::SslMode;
use tokio_postgres::error::{Severity, SqlState};
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{AsyncMessage, Client, Error, NoTls, Row};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::{RegisterOptions, RegisterSetupError, RegisterUrl, Secret, ServerUrl, describe};

/// How often a read is tried: the first connection may have been dead for long.
const READ_ATTEMPTS: usize = 2;

const FIND_TABLE: &str = "SELECT to_regclass('millrace_register') IS NOT NULL";
const MAKE_TABLE: &str = "CREATE TABLE IF NOT EXISTS millrace_register \
     (name text PRIMARY KEY, revision bigint NOT NULL, value bytea NOT NULL)";
/// Session settings, which override the server's, the role's and `options`:
///
/// - `synchronous_commit` is at least `on`. It is always set, so that a reload cannot weaken it.
/// - `lock_timeout` ends a backend's wait for a commit that is stuck on the standby. A waiting backend does
///   not notice that its client has left, so each retry would use up a connection slot.
/// - `statement_timeout` is off: it would leave the outcome of a write open.
/// - `client_min_messages` lets the warning about a canceled replication wait through.
const SETTINGS: &str = "SELECT set_config('statement_timeout', '0', false), \
     set_config('lock_timeout', $1, false), set_config('client_min_messages', 'warning', false), \
     set_config('synchronous_commit', CASE current_setting('synchronous_commit') \
     WHEN 'remote_apply' THEN 'remote_apply' ELSE 'on' END, false)";
const READ: &str = "SELECT revision, value FROM millrace_register WHERE name = $1";
const LACKS_STANDBY: &str = "SELECT 1 WHERE current_setting('synchronous_standby_names') <> '' \
     AND NOT EXISTS (SELECT 1 FROM pg_stat_replication)";
/// Rolled back, so it never waits for a standby with the row locked. `NAME` is replaced by hex digits,
/// because one request with several statements takes no parameters.
const TRIAL_WRITE: &str = "BEGIN; UPDATE millrace_register SET revision = revision, value = value \
     WHERE name IN (SELECT name FROM millrace_register \
     WHERE name = convert_from(decode('NAME', 'hex'), 'UTF8') FOR UPDATE SKIP LOCKED); ROLLBACK";
const FIRST_WRITE: &str = "INSERT INTO millrace_register (name, revision, value) \
     VALUES ($1, $2, $3) ON CONFLICT (name) DO NOTHING RETURNING revision";
const WRITE: &str = "UPDATE millrace_register SET revision = $2, value = $3 \
     WHERE name = $1 AND revision = $2 - 1 AND ($4 IS NULL OR value = $4) RETURNING revision";
const REPLACE: &str = "INSERT INTO millrace_register AS stored (name, revision, value) \
     VALUES ($1, $2, $3) ON CONFLICT (name) DO UPDATE SET value = $3, revision = CASE \
     WHEN stored.revision BETWEEN 1 AND (1::bigint << 62) THEN stored.revision + 1 ELSE $2 END \
     RETURNING revision";

/// A register in PostgreSQL.
pub struct PostgresRegister {
    settings: Settings,
    /// Index of the server to try first.
    first: usize,
    name: String,
    timeout: Duration,
    link: Option<Link>,
    /// What the caller last read or wrote.
    seen: Option<(Revision, Bytes)>,
}

/// A connection and the task that drives it.
struct Link {
    client: Client,
    driver: JoinHandle<()>,
    /// The server has stopped waiting for the standby. It reports that commit as a success, with a warning.
    is_unreplicated: Arc<AtomicBool>,
}

impl Drop for Link {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

impl fmt::Debug for PostgresRegister {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresRegister").field("name", &self.name).finish_non_exhaustive()
    }
}

impl PostgresRegister {
    /// Reads libpq's environment variables and files. Connects at the first request.
    ///
    /// # Errors
    /// See [`RegisterSetupError`].
    pub fn new(url: &ServerUrl, own: &RegisterOptions) -> Result<Self, RegisterSetupError> {
        Self::with_environment(url, own, &process_environment)
    }

    /// Like [`Self::new`], but looks variables up in `environment` instead of the process's.
    ///
    /// # Errors
    /// See [`RegisterSetupError`].
    pub fn with_environment(
        url: &ServerUrl,
        own: &RegisterOptions,
        environment: &dyn Fn(&str) -> Option<OsString>,
    ) -> Result<Self, RegisterSetupError> {
        let settings =
            Settings::resolve(url, own.password.as_ref(), own.tls.as_ref(), environment)?;
        let first = match settings.servers[0].config.get_load_balance_hosts() {
            LoadBalanceHosts::Disable => 0,
            _ => std::process::id() as usize % settings.servers.len(),
        };
        Ok(Self {
            settings,
            first,
            name: own.cluster.clone(),
            timeout: url.timeout()?,
            link: None,
            seen: None,
        })
    }

    /// The URL in effect, with the parts that came from the environment.
    #[must_use]
    pub fn url(&self) -> RegisterUrl {
        RegisterUrl::Postgres(self.settings.url.clone())
    }

    /// Carries out one operation.
    pub async fn apply(&mut self, op: RegisterOp) -> RegisterOutcome {
        let deadline = Instant::now() + self.timeout;
        let outcome = match &op {
            RegisterOp::Read => self.read(deadline).await,
            RegisterOp::Cas { expect, value } => self.write(deadline, *expect, value).await,
        };
        if let (RegisterOutcome::Value(revision, value), _)
        | (RegisterOutcome::Written(revision), RegisterOp::Cas { value, .. }) = (&outcome, &op)
        {
            self.seen = Some((*revision, value.clone()));
        }
        outcome
    }

    /// A read that does not change what the next compare-and-set expects. It fails while a write would.
    pub(super) async fn probe(&mut self) -> RegisterOutcome {
        let deadline = Instant::now() + self.timeout;
        let outcome = self.read(deadline).await;
        let Some(link) = &self.link else { return outcome };
        let name = String::from_iter(self.name.bytes().map(|byte| format!("{byte:02x}")));
        let trial = async {
            link.client.batch_execute(&TRIAL_WRITE.replace("NAME", &name)).await?;
            // The role may lack the right to read that view.
            Ok::<_, Error>(link.client.query_typed(LACKS_STANDBY, &[]).await.unwrap_or_default())
        };
        let failure = match timeout_at(deadline, trial).await {
            Ok(Ok(rows)) if rows.is_empty() => return outcome,
            Ok(Ok(_)) => {
                let what = "writes need a synchronous standby, and none is connected";
                return RegisterOutcome::Unavailable(what.to_owned());
            }
            Ok(Err(error)) => describe(&error),
            Err(_) => self.silence(),
        };
        self.link = None;
        RegisterOutcome::Unavailable(failure)
    }

    pub(super) fn set_password(&mut self, password: &Secret) {
        for server in &mut self.settings.servers {
            server.config.password(password.reveal());
        }
    }

    async fn read(&mut self, deadline: Instant) -> RegisterOutcome {
        let mut failure = String::new();
        for _ in 0..READ_ATTEMPTS {
            match timeout_at(deadline, self.read_once()).await {
                Ok(Ok((revision, value))) => return RegisterOutcome::Value(revision, value),
                Ok(Err(error)) => failure = error,
                Err(_) => failure = self.silence(),
            }
            self.link = None;
        }
        RegisterOutcome::Unavailable(failure)
    }

    async fn read_once(&mut self) -> Result<(Revision, Bytes), String> {
        let name = self.name.clone();
        let client = &self.connect().await?.client;
        let rows = client.query_typed(READ, &[(&name, Type::TEXT)]).await;
        let rows = rows.map_err(|error| describe(&error))?;
        let Some(row) = rows.first() else { return Ok((Revision(0), Bytes::new())) };
        let value: &[u8] = row.try_get(1).map_err(|error| describe(&error))?;
        Ok((revision_of(row)?, Bytes::copy_from_slice(value)))
    }

    async fn write(
        &mut self,
        deadline: Instant,
        expect: Revision,
        value: &[u8],
    ) -> RegisterOutcome {
        // A revision that the column can't hold was never written.
        let Some(next) = i64::try_from(expect.0).ok().and_then(|revision| revision.checked_add(1))
        else {
            return RegisterOutcome::Lost;
        };
        let statement = if expect == Revision(0) { FIRST_WRITE } else { WRITE };
        let seen = self.seen.clone().filter(|(revision, _)| *revision == expect);
        let expected = seen.as_ref().map(|(_, value)| &value[..]);
        self.commit(deadline, statement, next, value, expected).await
    }

    /// Writes the row whatever its revision is.
    pub(super) async fn replace(&mut self, value: &[u8]) -> RegisterOutcome {
        self.commit(Instant::now() + self.timeout, REPLACE, 1, value, None).await
    }

    async fn commit(
        &mut self,
        deadline: Instant,
        statement: &str,
        next: i64,
        value: &[u8],
        expected: Option<&[u8]>,
    ) -> RegisterOutcome {
        let (name, silence) = (self.name.clone(), self.silence());
        let link = match timeout_at(deadline, self.connect()).await {
            Ok(Ok(link)) => link,
            Ok(Err(error)) => return RegisterOutcome::Unavailable(error),
            Err(_) => return RegisterOutcome::Unavailable(silence),
        };
        // From here on the statement may be on its way.
        let values: [(&(dyn ToSql + Sync), Type); 4] = [
            (&name, Type::TEXT),
            (&next, Type::INT8),
            (&value, Type::BYTEA),
            (&expected, Type::BYTEA),
        ];
        let outcome = match timeout_at(deadline, link.client.query_typed(statement, &values)).await
        {
            Ok(Ok(_)) if link.is_unreplicated.load(Ordering::Acquire) => {
                let what = "the wait for the synchronous standby was canceled";
                RegisterOutcome::Indeterminate(what.to_owned())
            }
            Ok(Ok(rows)) => match rows.as_slice() {
                [] => return RegisterOutcome::Lost,
                [row] => match revision_of(row) {
                    Ok(revision) => return RegisterOutcome::Written(revision),
                    Err(what) => RegisterOutcome::Indeterminate(what),
                },
                _ => RegisterOutcome::Indeterminate(format!(
                    "{} rows have the same cluster name",
                    rows.len()
                )),
            },
            Ok(Err(error)) if error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) => {
                let hint = "an earlier write may be waiting for a synchronous standby";
                RegisterOutcome::Unavailable(format!("{} ({hint})", describe(&error)))
            }
            Ok(Err(error)) if is_rolled_back(&error) => {
                RegisterOutcome::Unavailable(describe(&error))
            }
            Ok(Err(error)) => RegisterOutcome::Indeterminate(describe(&error)),
            Err(_) => RegisterOutcome::Indeterminate(silence),
        };
        self.link = None;
        outcome
    }

    /// A connection that was alive a moment ago, with the table in place.
    async fn connect(&mut self) -> Result<&Link, String> {
        let link = match self.link.take().filter(|link| !link.client.is_closed()) {
            Some(link) => link,
            None => {
                let link = self.dial().await?;
                // Half, so that the server's definite refusal arrives before the deadline.
                prepare(&link.client, self.timeout / 2).await.map_err(|error| describe(&error))?;
                link
            }
        };
        Ok(self.link.insert(link))
    }

    /// Tries each server in turn until one accepts writes.
    async fn dial(&mut self) -> Result<Link, String> {
        let Settings { servers, tls, .. } = &self.settings;
        let mut failures = Vec::new();
        for _ in servers {
            let index = self.first;
            // Advanced beforehand: if this server hangs, the next request starts with another.
            self.first = (index + 1) % servers.len();
            let mut config = servers[index].config.clone();
            let mut tls_failure = None;
            for &mode in servers[index].attempts {
                config.ssl_mode(mode);
                let connected = match tls.clone().map(MakeRustlsConnect::new) {
                    Some(tls) => config.connect(tls).await.map(Link::drive),
                    None => config.connect(NoTls).await.map(Link::drive),
                };
                let error = match connected {
                    Ok(link) => {
                        if let Some(failure) = &tls_failure {
                            libpq::warn_of_plaintext(failure);
                        }
                        self.first = index;
                        return Ok(link);
                    }
                    Err(error) => error,
                };
                failures.push(describe(&error));
                tls_failure = (mode == SslMode::Prefer).then(|| describe(&error));
                if !may_depend_on_tls(&error) {
                    break;
                }
            }
        }
        failures.dedup();
        Err(failures.join("; "))
    }

    fn silence(&self) -> String {
        format!("no response within {} ms", self.timeout.as_millis())
    }
}

fn revision_of(row: &Row) -> Result<Revision, String> {
    match row.try_get::<_, i64>(0).map_err(|error| describe(&error))? {
        revision @ 1.. => Ok(Revision(revision.cast_unsigned())),
        other => Err(format!("corrupt_register: the row's revision ({other}) must be at least 1")),
    }
}

/// Whether the handshake or the login failed, as opposed to the server being unreachable or read-only.
fn may_depend_on_tls(error: &Error) -> bool {
    // The server is starting, stopping or full.
    if error.code().is_some_and(|state| matches!(state.code().get(..2), Some("53" | "57"))) {
        return false;
    }
    let cause = error.source().and_then(|cause| cause.downcast_ref::<io::Error>());
    cause.is_none_or(|cause| {
        matches!(
            cause.kind(),
            ErrorKind::InvalidData
                | ErrorKind::InvalidInput
                | ErrorKind::UnexpectedEof
                | ErrorKind::ConnectionReset
                | ErrorKind::BrokenPipe
        )
    })
}

impl Link {
    fn drive<T>(
        (client, mut connection): (Client, tokio_postgres::Connection<tokio_postgres::Socket, T>),
    ) -> Self
    where
        T: tokio_postgres::tls::TlsStream + Unpin + Send + 'static,
    {
        let is_unreplicated = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_unreplicated);
        // How the connection ends is told to whoever waits for an answer.
        let driver = tokio::spawn(async move {
            while let Some(Ok(message)) = poll_fn(|cx| connection.poll_message(cx)).await {
                // The warning has no SQLSTATE of its own and its text is localized. It precedes the response.
                if let AsyncMessage::Notice(notice) = message
                    && notice.routine() == Some("SyncRepWaitForLSN")
                {
                    flag.store(true, Ordering::Release);
                }
            }
        });
        Self { client, driver, is_unreplicated }
    }
}

async fn prepare(client: &Client, lock_timeout: Duration) -> Result<(), Error> {
    client.query_typed(SETTINGS, &[(&lock_timeout.as_millis().to_string(), Type::TEXT)]).await?;
    let has_table: bool = client.query_typed_one(FIND_TABLE, &[]).await?.try_get(0)?;
    if has_table {
        return Ok(());
    }
    match client.execute_typed(MAKE_TABLE, &[]).await {
        // Two that make it at once collide in the catalog.
        Err(error)
            if [Some(&SqlState::UNIQUE_VIOLATION), Some(&SqlState::DUPLICATE_TABLE)]
                .contains(&error.code()) =>
        {
            Ok(())
        }
        made => made.map(|_| ()),
    }
}

/// Whether the server has said that it did not do it: an ERROR (not a FATAL) of a class that comes up
/// before the commit. Canceling and shutting down are not among them.
fn is_rolled_back(error: &Error) -> bool {
    const CLASSES: [&str; 9] = ["22", "23", "25", "26", "28", "40", "42", "53", "55"];
    let Some(error) = error.as_db_error() else { return false };
    let class = error.code().code().get(..2).unwrap_or_default();
    error.parsed_severity() == Some(Severity::Error)
        && CLASSES.contains(&class)
        && *error.code() != SqlState::T_R_STATEMENT_COMPLETION_UNKNOWN
}
