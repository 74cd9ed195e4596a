//! Sessions in the simulator: a committed transaction's replies are those of a serial run in commit order,
//! however often it was replayed (I40), and whichever frontend has changed their tables (I41).
//!
//! Each transaction inserts its number into a journal, whose records give that order.

use core::cell::RefCell;
use core::pin::Pin;
use core::time::Duration;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use millrace_client::{PullOptions, Start, Version};
use millrace_sim::runtime::{enter, find_bug};
use millrace_sim::{Force, Sim, Simulation};

use crate::error::{Cause, Result};
use crate::execute::Request;
use crate::runtime::timeout;
use crate::session::Session;
use crate::settings::Settings;
use crate::syntax::parse;
use crate::table::Catalog;
use crate::transaction::Then;
use crate::value::Zone;

const COMMIT_COUNT: usize = 25;
const KEY_COUNT: u64 = 3;
/// Longer than the simulator's outages, so that a statement could be repeated after one.
const TIMEOUT: Duration = Duration::from_mins(2);
const UNKNOWN_OUTCOME: &str = "08007";
const DUPLICATE_KEY: &str = "23505";

type History = Rc<RefCell<Vec<Attempt>>>;
/// The version and the number of each committed transaction.
type Order = Vec<(Version, usize)>;
type Frontend<'a> = Pin<Box<dyn Future<Output = ()> + 'a>>;

/// A transaction as its client saw it.
#[derive(Debug)]
struct Attempt {
    statements: Vec<Statement>,
    /// A crash or an unknown outcome can take the last one.
    replies: Vec<String>,
    outcome: Outcome,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Unknown,
    Aborted,
    /// Before the transaction of this number began.
    Committed {
        before: usize,
    },
}

#[derive(Clone, Copy, Debug)]
enum Statement {
    Scan,
    Select(u64),
    Add(u64),
    Delete(u64),
    /// After a savepoint, to which the client returns if the key exists.
    Insert(u64),
    /// An upsert, which is blind until a column is added.
    Put(u64),
    AddColumn,
    /// Drops the table, and creates it again.
    Replace,
}

#[derive(Default)]
struct Model {
    rows: BTreeMap<u64, usize>,
    added_columns: usize,
}

#[test]
fn replayed_transactions_are_strictly_serializable() {
    Simulation::new().seeds(0..8).run(scenario);
}

#[test]
fn the_waiters_of_a_hot_row_commit_in_groups_that_are_strictly_serializable() {
    Simulation::new().seeds(0..8).run(async |sim| {
        let (history, order) = run_frontends(&sim, run_hot_sessions).await?;
        let has_added = |(_, number): &&(Version, usize)| {
            history[*number].replies.first().is_some_and(|reply| reply == "UPDATE 1")
        };
        let versions = Vec::from_iter(order.iter().filter(has_added).map(|(version, _)| version));
        assert!(versions.windows(2).any(|pair| pair[0] == pair[1]), "no group in {order:?}");
        Ok(())
    });
}

#[test]
fn injected_bugs_are_found() {
    for bug in [
        "replay_unchecked",
        "errors_not_replayed",
        "unknown_outcome_replayed",
        "definitions_outside_transaction",
    ] {
        let (seed, message) = find_bug(bug, scenario).expect(bug);
        assert!(message.contains("I40"), "{bug}, seed {seed}: {message}");
    }
}

async fn scenario(sim: Sim) -> millrace_sim::Result {
    run_frontends(&sim, run_one_session).await.map(drop)
}

/// Returns the checked history, and its order.
async fn run_frontends(
    sim: &Sim,
    run: for<'a> fn(&'a Sim, &'a History) -> Frontend<'a>,
) -> millrace_sim::Result<(Vec<Attempt>, Order)> {
    let mut session = connect(sim);
    let create = "CREATE TABLE IF NOT EXISTS journal (id int PRIMARY KEY); \
        CREATE TABLE IF NOT EXISTS t (k int PRIMARY KEY, v int)";
    enter(sim, repeat(&mut session, create)).await;
    while retain_journal(sim).await.is_err() {}
    let history = History::default();
    let frontends = ["a", "b", "c"].map(|name| {
        let history = history.clone();
        sim.start(name, async move |sim| {
            enter(&sim, run(&sim, &history)).await;
            Ok(())
        })
    });
    for frontend in frontends {
        frontend.join().await;
    }
    sim.end_faults();
    // It has a position in the order too, because a transaction of unknown outcome may still commit.
    while !enter(sim, attempt(&mut session, &history, vec![Statement::Scan], true)).await {}
    let order = commit_order(sim).await?;
    check(&history.borrow(), &Vec::from_iter(order.iter().map(|(_, number)| *number)));
    Ok((history.take(), order))
}

fn run_one_session<'a>(sim: &'a Sim, history: &'a History) -> Frontend<'a> {
    Box::pin(run_client(sim, history, COMMIT_COUNT, &[]))
}

/// Each of their transactions first changes a row that no other statement deletes.
fn run_hot_sessions<'a>(sim: &'a Sim, history: &'a History) -> Frontend<'a> {
    Box::pin(async move {
        let insert = vec![Statement::Put(KEY_COUNT)];
        while !attempt(&mut connect(sim), history, insert.clone(), true).await {}
        let run =
            || Box::pin(run_client(sim, history, 4 * COMMIT_COUNT, &[Statement::Add(KEY_COUNT)]));
        tokio::join!(run(), run(), run(), run(), run());
    })
}

async fn run_client(sim: &Sim, history: &History, commit_count: usize, first: &[Statement]) {
    let mut session = connect(sim);
    let is_committed = |of: &&Attempt| matches!(of.outcome, Outcome::Committed { .. });
    while history.borrow().iter().filter(is_committed).count() < commit_count {
        let is_block = !sim.random().is_multiple_of(4);
        let drawn = (0..=sim.random() % 3).map(|_| Statement::draw(sim, is_block));
        let drawn = drawn.filter(|of| first.is_empty() || !matches!(of, Statement::Replace));
        let statements = first.iter().copied().chain(drawn).collect();
        match sim.random() % 60 {
            0 => sim.force(Force::UnknownOutcome),
            1 => sim.force(Force::Failover),
            _ => {}
        }
        let run = attempt(&mut session, history, statements, is_block);
        // Some clients disconnect, while others of their group stay.
        if first.is_empty() || !sim.random().is_multiple_of(8) {
            run.await;
        } else if timeout(Duration::from_micros(sim.random() % 50_000), run).await.is_err() {
            session = connect(sim);
        }
    }
}

/// Returns whether it has committed. Outside a block, the last statement commits before its reply is sent.
async fn attempt(
    session: &mut Session,
    history: &History,
    statements: Vec<Statement>,
    is_block: bool,
) -> bool {
    let number = history.borrow().len();
    history.borrow_mut().push(Attempt {
        statements: statements.clone(),
        replies: Vec::new(),
        outcome: Outcome::Unknown,
    });
    let run = async {
        let begin = if is_block { "BEGIN;" } else { "" };
        execute(session, &format!("{begin} INSERT INTO journal VALUES ({number})"), Then::Continue)
            .await?;
        for (count, statement) in (1..).zip(&statements) {
            let then = if count == statements.len() { Then::Commit } else { Then::Continue };
            let reply = match execute(session, &statement.sql(number, count), then).await {
                Err(error) if error.state == DUPLICATE_KEY => {
                    execute(session, "ROLLBACK TO s", then).await?;
                    DUPLICATE_KEY.to_owned()
                }
                reply => reply?,
            };
            history.borrow_mut()[number].replies.push(reply);
        }
        if is_block {
            execute(session, "COMMIT", Then::Commit).await?;
        }
        Ok(())
    };
    let result: Result<()> = run.await;
    let outcome = match &result {
        Ok(()) => Outcome::Committed { before: history.borrow().len() },
        Err(error) if error.state == UNKNOWN_OUTCOME => Outcome::Unknown,
        Err(_) => Outcome::Aborted,
    };
    history.borrow_mut()[number].outcome = outcome;
    execute(session, "ROLLBACK", Then::Commit).await.expect("a rollback is local");
    result.inspect_err(|error| assert_ne!(error.cause, Cause::Statement, "I40: {error:?}")).is_ok()
}

/// Compaction would remove the order.
async fn retain_journal(sim: &Sim) -> millrace_client::Result<()> {
    let journal = sim.db().existing_table("journal").await?;
    sim.db().subscribe("oracle", &[journal.stream()], Start::Oldest).await.map(drop)
}

async fn commit_order(sim: &Sim) -> millrace_sim::Result<Order> {
    let journal = sim.db().existing_table("journal").await?;
    let mut pull = sim.db().pull(&[journal.stream()], PullOptions::new()).await?;
    let mut order = Vec::new();
    while let Some(batch) = pull.next_batch().await? {
        for found in batch.records {
            let row = serde_json::from_slice::<BTreeMap<&str, usize>>(&found.record.value)?;
            order.push((found.position.version, row["id"]));
        }
    }
    Ok(order)
}

fn check(history: &[Attempt], order: &[usize]) {
    for (number, attempt) in history.iter().enumerate() {
        let count = order.iter().filter(|other| **other == number).count();
        let is_true = match attempt.outcome {
            Outcome::Unknown => count <= 1,
            Outcome::Aborted => count == 0,
            Outcome::Committed { before } => {
                count == 1
                    && order
                        .iter()
                        .take_while(|other| **other != number)
                        .all(|other| *other < before)
            }
        };
        assert!(is_true, "I40: {number} is {attempt:?}, but the order is {order:?}");
    }
    let mut model = Model::default();
    for &number in order {
        let Attempt { statements, replies, .. } = &history[number];
        let serial =
            Vec::from_iter(statements.iter().map(|statement| statement.apply(number, &mut model)));
        assert!(serial.starts_with(replies), "I40: {statements:?} got {replies:?}, not {serial:?}");
    }
}

fn connect(sim: &Sim) -> Session {
    Session::new(Arc::new(Catalog::new(sim.db().clone())), Settings::new([]).unwrap(), TIMEOUT)
}

async fn repeat(session: &mut Session, sql: &str) {
    while let Err(error) = execute(session, sql, Then::Commit).await {
        assert_ne!(error.cause, Cause::Statement, "{error:?}");
    }
}

/// Returns the last statement's tag, the number of its columns, and the values that are not null.
async fn execute(session: &mut Session, sql: &str, then: Then) -> Result<String> {
    let mut words = Vec::new();
    for statement in parse(sql)? {
        let result = Box::pin(session.execute(Request::new(statement, 0), then)).await;
        let reply = result.inspect_err(|_| session.fail())?;
        words = vec![reply.tag];
        words.extend((!reply.fields.is_empty()).then(|| format!("({})", reply.fields.len())));
        let values = reply.rows.iter().flatten().filter(|value| !value.is_null());
        words.extend(values.map(|value| value.to_text(Zone::UTC)));
    }
    Ok(words.join(" "))
}

impl Statement {
    fn draw(sim: &Sim, is_block: bool) -> Self {
        let key = sim.random() % KEY_COUNT;
        match sim.random() % 12 {
            0 => Self::Scan,
            1 | 2 => Self::Select(key),
            3 | 4 => Self::Delete(key),
            5..8 if is_block => Self::Insert(key),
            8 => Self::AddColumn,
            9 if is_block && key == 0 => Self::Replace,
            10 => Self::Put(key),
            _ => Self::Add(key),
        }
    }

    fn sql(self, number: usize, count: usize) -> String {
        match self {
            Self::Scan => "SELECT * FROM t ORDER BY k".to_owned(),
            Self::Select(key) => format!("SELECT * FROM t WHERE k = {key}"),
            Self::Add(key) => format!("UPDATE t SET v = v + {number} WHERE k = {key}"),
            Self::Delete(key) => format!("DELETE FROM t WHERE k = {key}"),
            Self::Insert(key) => format!("SAVEPOINT s; INSERT INTO t VALUES ({key}, {number})"),
            Self::Put(key) => {
                format!(
                    "INSERT INTO t VALUES ({key}, {number}) ON CONFLICT (k) DO UPDATE SET v = excluded.v"
                )
            }
            Self::AddColumn => format!("ALTER TABLE t ADD COLUMN c{number}_{count} int"),
            Self::Replace => "DROP TABLE t; CREATE TABLE t (k int PRIMARY KEY, v int)".to_owned(),
        }
    }

    /// Returns the reply.
    fn apply(self, number: usize, model: &mut Model) -> String {
        let Model { rows, added_columns } = model;
        let select = |first, last| {
            let found = Vec::from_iter(rows.range(first..=last).map(|(k, v)| format!(" {k} {v}")));
            format!("SELECT {} ({}){}", found.len(), 2 + *added_columns, found.concat())
        };
        match self {
            Self::Scan => select(0, KEY_COUNT),
            Self::Select(key) => select(key, key),
            Self::Add(key) => {
                rows.entry(key).and_modify(|value| *value += number);
                format!("UPDATE {}", u8::from(rows.contains_key(&key)))
            }
            Self::Delete(key) => format!("DELETE {}", u8::from(rows.remove(&key).is_some())),
            Self::Insert(key) if rows.contains_key(&key) => DUPLICATE_KEY.to_owned(),
            Self::Insert(key) | Self::Put(key) => {
                rows.insert(key, number);
                "INSERT 0 1".to_owned()
            }
            Self::AddColumn => {
                *added_columns += 1;
                "ALTER TABLE".to_owned()
            }
            Self::Replace => {
                *model = Model::default();
                "CREATE TABLE".to_owned()
            }
        }
    }
}
