//! Runs the register's requests on a thread, so that its disk, DNS and handshakes never block the loop.
//!
//! Requests run one at a time and in order. That includes those that the leader has abandoned, because it
//! learns their outcome from a later read.
//!
//! A serving epoch sends no requests, so the idle thread probes a shared register. The status then shows an
//! outage or a rollback before a recovery needs the register.
//!
//! Dropping [`RegisterThread`] cancels a request to a server, and waits for a write to a file.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Result;
use bytes::Bytes;
use common::register::{RegisterAnswer, RegisterOutcome, RegisterRequest};
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;

use crate::clock::elapsed_ms;
use crate::register::{Register, RegisterOptions, RegisterUrl, Secret};
use crate::worker::Worker;

/// Requests that wait; the leader has one at a time, and gives a few up while a server hangs.
const REQUESTS_MAX: usize = 16;
/// Answers that wait for the loop.
const ANSWERS_MAX: usize = 16;
/// How long a server is left alone before the thread asks it whether it is there.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// The register as the loop sees it.
pub(super) struct RegisterThread {
    requests: mpsc::Sender<RegisterRequest>,
    answers: mpsc::Receiver<RegisterAnswer>,
    /// Answers that need no register.
    refusals: VecDeque<RegisterAnswer>,
    kind: &'static str,
    place: String,
    history: Arc<Mutex<History>>,
    _worker: Worker,
}

/// How the register has answered so far.
#[derive(Debug, Default)]
struct History {
    answers: u64,
    reach: Reach,
    /// When `reach` became what it is.
    since: Option<Instant>,
    last_error: Option<Failed>,
    /// The value of the last probe, until the loop takes it or a request outdates it.
    probed: Option<Bytes>,
}

/// What the last answer says.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum Reach {
    #[default]
    Unasked,
    Reachable,
    Unreachable,
}

#[derive(Debug)]
struct Failed {
    code: &'static str,
    what: String,
    at: Instant,
}

/// The register's thread has ended, which it never does by itself.
#[derive(Debug)]
pub(super) struct Ended;

impl RegisterThread {
    /// Opens the register and starts its thread.
    pub(super) fn start(
        options: &RegisterOptions,
        password_file: Option<PathBuf>,
        directory: &Path,
    ) -> Result<Self> {
        // A pipe can be read only once.
        let password_file = password_file.filter(|path| path.is_file());
        let register = Register::open(options, directory)?;
        let place = match &register {
            Register::Postgres(postgres) => postgres.url().to_string(),
            _ => options.url.to_string(),
        };
        let (requests, asked) = mpsc::channel(REQUESTS_MAX);
        let (answered, answers) = mpsc::channel(ANSWERS_MAX);
        let history = Arc::new(Mutex::new(History::default()));
        let shared = Arc::clone(&history);
        // The file answers from memory.
        let probe = if options.url == RegisterUrl::File { None } else { Some(PROBE_INTERVAL) };
        let _worker = Worker::start("register", async move || {
            serve(register, password_file, asked, answered, probe, &shared).await;
        })?;
        let kind = options.url.kind();
        Ok(Self { requests, answers, refusals: VecDeque::new(), kind, place, history, _worker })
    }

    /// Submits a request; [`RegisterThread::answer`] brings the answer. What there is no room for is
    /// unavailable.
    pub(super) fn ask(&mut self, request: RegisterRequest) -> Result<(), Ended> {
        match self.requests.try_send(request) {
            Ok(()) => {}
            Err(TrySendError::Full(RegisterRequest { id, .. })) => {
                let what = "earlier register requests are still pending".to_owned();
                let outcome = RegisterOutcome::Unavailable(what);
                self.refusals.push_back(RegisterAnswer { id, outcome });
            }
            Err(TrySendError::Closed(_)) => return Err(Ended),
        }
        Ok(())
    }

    /// The next answer. May be dropped and called again.
    pub(super) async fn answer(&mut self) -> RegisterAnswer {
        if let Some(refusal) = self.refusals.pop_front() {
            return refusal;
        }
        match self.answers.recv().await {
            Some(answer) => answer,
            None => std::future::pending().await,
        }
    }

    pub(super) fn take_probed(&self) -> Option<Bytes> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner).probed.take()
    }

    /// For `status`.
    pub(super) fn report(&self) -> status::Register {
        let history = self.history.lock().unwrap_or_else(PoisonError::into_inner);
        let last_error = history.last_error.as_ref().map(|failed| status::LastError {
            code: failed.code.to_owned(),
            what: failed.what.clone(),
            ago_ms: elapsed_ms(failed.at),
        });
        status::Register {
            kind: self.kind.to_owned(),
            at: self.place.clone(),
            state: history.reach.name().to_owned(),
            since_ms: history.since.map(elapsed_ms),
            answers: history.answers,
            last_error,
        }
    }
}

async fn serve(
    mut register: Register,
    password_file: Option<PathBuf>,
    mut asked: mpsc::Receiver<RegisterRequest>,
    answered: mpsc::Sender<RegisterAnswer>,
    probe: Option<Duration>,
    history: &Mutex<History>,
) {
    let take = |outcome: &RegisterOutcome, probed| {
        let mut history = history.lock().unwrap_or_else(PoisonError::into_inner);
        history.take(outcome);
        history.probed = probed;
    };
    loop {
        // While the file is being replaced, the last password stays.
        let password =
            password_file.as_deref().and_then(|path| Secret::load(Some(path), "").ok()?);
        if let Some(password) = password.filter(|password| !password.reveal().is_empty()) {
            register.set_password(&password);
        }
        let request = tokio::select! {
            biased;
            request = asked.recv() => request,
            // A probe that is dropped half-way has changed nothing.
            outcome = look_after(&mut register, probe) => {
                match &outcome {
                    RegisterOutcome::Value(_, value) => take(&outcome, Some(value.clone())),
                    _ => take(&outcome, None),
                }
                continue;
            }
        };
        let Some(RegisterRequest { id, op }) = request else { return };
        let outcome = register.apply(op).await;
        take(&outcome, None);
        if answered.send(RegisterAnswer { id, outcome }).await.is_err() {
            return;
        }
    }
}

/// A read after a while; never, without one.
async fn look_after(register: &mut Register, after: Option<Duration>) -> RegisterOutcome {
    match after {
        Some(after) => tokio::time::sleep(after).await,
        None => std::future::pending().await,
    }
    register.probe().await
}

impl History {
    fn take(&mut self, outcome: &RegisterOutcome) {
        let (code, what) = match outcome {
            RegisterOutcome::Unavailable(what) => ("register_unavailable", what),
            RegisterOutcome::Indeterminate(what) => ("register_indeterminate", what),
            RegisterOutcome::Value(..) | RegisterOutcome::Written(_) | RegisterOutcome::Lost => {
                self.answers += 1;
                if self.enter(Reach::Reachable) == Reach::Unreachable {
                    tracing::warn!("the register is reachable again");
                }
                return;
            }
        };
        if self.enter(Reach::Unreachable) != Reach::Unreachable {
            tracing::warn!("{code}: {what}");
        }
        self.last_error = Some(Failed { code, what: what.clone(), at: Instant::now() });
    }

    /// What it was before.
    fn enter(&mut self, reach: Reach) -> Reach {
        if self.reach != reach {
            self.since = Some(Instant::now());
        }
        std::mem::replace(&mut self.reach, reach)
    }
}

impl Reach {
    const fn name(self) -> &'static str {
        match self {
            Self::Unasked => "unasked",
            Self::Reachable => "reachable",
            Self::Unreachable => "unreachable",
        }
    }
}

#[cfg(test)]
mod tests {
    use common::register::RegisterOp;
    use serde_json::{Value, json};

    use super::*;

    fn run(test: impl Future<Output = ()>) {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(test);
    }

    #[test]
    fn a_register_that_is_silent_holds_nobody_up() {
        run(async {
            // Takes connections, and that is all.
            let silent = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
            let port = silent.local_addr().unwrap().port();
            let url = format!("postgres://me:hunter2@127.0.0.1:{port}/db?timeout_ms=60000");
            let options = RegisterOptions::new(url.parse().unwrap());
            let mut register = RegisterThread::start(&options, None, Path::new("")).unwrap();
            // One is being asked and as many as may wait are waiting; the next are refused.
            for id in 0..REQUESTS_MAX as u64 + 3 {
                assert!(register.ask(RegisterRequest { id, op: RegisterOp::Read }).is_ok());
            }
            let answer = register.answer().await;
            assert!(answer.id >= REQUESTS_MAX as u64, "{answer:?}");
            assert!(matches!(answer.outcome, RegisterOutcome::Unavailable(_)), "{answer:?}");
            let report = json!(register.report());
            assert_eq!(report["at"], format!("postgres://me@127.0.0.1:{port}/db"));
            assert_eq!((&report["answers"], &report["last_error"]), (&json!(0), &Value::Null));
            // Ends at once, long before the minute is over: the test would hang.
        });
    }

    #[test]
    fn answers_come_in_order_and_failures_are_reported() {
        run(async {
            let directory = tempfile::tempdir().unwrap();
            let mut register =
                RegisterThread::start(&RegisterOptions::default(), None, directory.path()).unwrap();
            for id in 0..3 {
                assert!(register.ask(RegisterRequest { id, op: RegisterOp::Read }).is_ok());
            }
            for id in 0..3 {
                assert_eq!(register.answer().await.id, id);
            }
            let report = json!(register.report());
            assert_eq!((&report["kind"], &report["answers"]), (&json!("file"), &json!(3)));
            drop(register);
            // Nobody listens on that port.
            let gone = std::net::TcpListener::bind(("127.0.0.1", 0)).unwrap();
            let port = gone.local_addr().unwrap().port();
            drop(gone);
            let url = format!("postgres://me:hunter2@127.0.0.1:{port}/db");
            let options = RegisterOptions::new(url.parse().unwrap());
            let mut register = RegisterThread::start(&options, None, directory.path()).unwrap();
            assert!(register.ask(RegisterRequest { id: 7, op: RegisterOp::Read }).is_ok());
            let answer = register.answer().await;
            assert!(matches!(answer.outcome, RegisterOutcome::Unavailable(_)), "{answer:?}");
            let report = json!(register.report());
            assert_eq!(report["state"], "unreachable");
            assert_eq!(report["last_error"]["code"], "register_unavailable");
            let report = report.to_string();
            assert!(!report.contains("hunter2"), "{report}");
        });
    }
}
