//! Runs with an archive: a faulty bucket, two archivers whose duties overlap, and log servers with small disk
//! budgets.
//!
//! ```text
//! ARCHIVERS --> bucket <-- nodes' reads <-- CHECKER: seeks and pulls old records all along, and at the end
//!                  ^----------------------------'    reads and restores the archive itself
//! ```

mod backup_shell;
mod backups;
mod bucket;
mod checker;
mod claims;
mod mistakes;
mod reads;
mod restores;

use core::cell::{Cell, RefCell};
use core::time::Duration;
use std::collections::BTreeMap;
use std::rc::Rc;

use archive::internal::{Home, Location, Member, Upkeep};
use archive::{Archiver, Bucket, ErrorKind, Reader, Runtime, Settings};
use client::handle::SessionHandle;
use common::archive::Eviction;
use common::{Code, InjectedBugs, Knobs, NodeId, Prng, Version, WallTime};

use self::backups::Backups;
use self::bucket::{Connection, LOCATION, Server};
pub(crate) use self::claims::Claim;
use self::mistakes::Mistakes;
pub(crate) use self::reads::Reads;
use crate::oracle::Violation;
use crate::random::log_uniform;
use crate::tasks::{Executor, Tasks};
use crate::workload::FIRST_CLIENT;

pub(crate) const ARCHIVERS: [NodeId; 2] = [NodeId(FIRST_CLIENT + 91), NodeId(FIRST_CLIENT + 92)];
pub(crate) const CHECKER: NodeId = NodeId(FIRST_CLIENT + 93);
pub(crate) const CLONE: NodeId = NodeId(FIRST_CLIENT + 94);
/// That of all processes of the original cluster.
const HOME: Option<Home> = Some(Home { directory: 1, address: 0, fork: 0 });

/// What the run and its processes share.
pub(crate) struct Archive {
    pub(crate) server: Rc<RefCell<Server>>,
    settings: Settings,
    bugs: InjectedBugs,
    may_rot: bool,
    page_entries_max: usize,
    pub(crate) mistakes: Mistakes,
    backups: Option<Backups>,
    /// The newest acknowledged commit, according to the oracles.
    pub(crate) acknowledged: Cell<Version>,
    /// The last report of each live node, and the checker's at the end.
    members: RefCell<BTreeMap<NodeId, Member>>,
    /// Whether each archiver takes itself to be on duty.
    pub(crate) duties: Cell<[bool; 2]>,
    /// Set when the workload has ended, and the checker should finish.
    pub(crate) is_due: Cell<bool>,
    pub(crate) is_checked: Cell<bool>,
    /// The checker's reads that have advanced, or found the archive closer to the end.
    pub(crate) read_count: Cell<u64>,
    /// The evictions that nodes may carry out, until the oracles have taken them.
    pub(crate) evictions: RefCell<Vec<(NodeId, Eviction)>>,
    pub(crate) claims: RefCell<Vec<Claim>>,
    pub(crate) violation: RefCell<Option<Violation>>,
}

impl Archive {
    pub(crate) fn draw(prng: &mut Prng, knobs: &Knobs, may_rot: bool) -> Rc<Self> {
        let mut settings = Settings::default();
        settings.interval = Duration::from_millis(log_uniform(prng, 40, 500));
        settings.purge_interval = settings.interval * *prng.pick(&[1, 3, 10, 1000]);
        settings.object_bytes = log_uniform(prng, 4 << 10, 1 << 20);
        (settings.merge_count, settings.streams_max) =
            (prng.between(2, 5) as usize, prng.between(2, 16) as usize);
        let server = Rc::new(Server::new(Prng::new(prng.next())).into());
        let (is_due, is_checked, read_count, evictions, claims, violation) = Default::default();
        let (bugs, duties) = (knobs.plants, [true, false].into());
        Rc::new(Self {
            server,
            settings,
            bugs,
            may_rot,
            page_entries_max: *prng.pick(&[3, 8, 64]),
            mistakes: Mistakes::draw(prng),
            backups: Backups::draw(prng),
            acknowledged: Cell::default(),
            members: RefCell::default(),
            duties,
            is_due,
            is_checked,
            read_count,
            evictions,
            claims,
            violation,
        })
    }

    /// The tasks of `node`, if it is an archiver, the clone or the checker.
    pub(crate) fn start_process(self: Rc<Self>, node: NodeId, rng: &mut Prng) -> Option<Tasks> {
        let index = ARCHIVERS.iter().position(|archiver| *archiver == node);
        if index.is_none() && ![CHECKER, CLONE].contains(&node) {
            return None;
        }
        let (mut tasks, session) = Tasks::new(rng);
        let executor = tasks.executor.clone();
        if let Some(index) = index {
            executor.spawn(Box::pin(self.clone().run_backups(
                node,
                session.clone(),
                executor.clone(),
            )));
            tasks.executor.spawn(Box::pin(self.archive(index, session, executor)));
        } else if node == CLONE {
            self.start_clone(&mut tasks, session);
        } else {
            executor.spawn(Box::pin(self.clone().damage_objects(executor.clone())));
            executor.spawn(Box::pin(self.clone().copy_with_lag(executor.clone())));
            tasks
                .executor
                .spawn(Box::pin(checker::Checker { archive: self, session, executor }.run()));
        }
        Some(tasks)
    }

    async fn archive(self: Rc<Self>, index: usize, session: SessionHandle, executor: Rc<Executor>) {
        let reader = self.reader(ARCHIVERS[index], LOCATION, executor.random() % (1 << 20));
        Location(&reader).set_page_entries_max(self.page_entries_max);
        let mut archiver =
            Archiver::new(session, reader.clone(), executor.clone(), self.settings.clone());
        let idle = self.settings.poll_interval();
        // A node runs it beside the archiver, and an embedding program within its steps.
        let upkeep =
            (!executor.random().is_multiple_of(4)).then(|| Upkeep::take_from(&mut archiver));
        let keep_up = async {
            let Some(mut upkeep) = upkeep else { return };
            loop {
                executor
                    .sleep(
                        upkeep.step().await.inspect_err(|error| self.judge(error)).unwrap_or(idle),
                    )
                    .await;
            }
        };
        let archive = async {
            loop {
                let mut pause = idle;
                if self.duties.get()[index] {
                    self.tell_members(ARCHIVERS[index], &reader);
                    pause = archiver
                        .step()
                        .await
                        .inspect_err(|error| self.judge(error))
                        .unwrap_or(idle);
                } else {
                    archiver.resign();
                }
                executor.sleep(pause).await;
            }
        };
        futures_util::future::join(keep_up, archive).await;
    }

    fn tell_members(&self, node: NodeId, reader: &Reader) {
        let mut members = vec![Member { home: HOME, ..Member::default() }];
        let all = self.members.borrow();
        members.extend(
            all.iter().filter(|(other, _)| **other != node).map(|(_, member)| member.clone()),
        );
        Location(reader).set_members(members);
    }

    fn bucket(&self, node: NodeId, location: &str) -> Rc<dyn Bucket> {
        Rc::new(self.connection(node, location))
    }

    fn connection(&self, node: NodeId, location: &str) -> Connection {
        Connection { server: self.server.clone(), node, location: location.to_owned() }
    }

    fn reader(&self, node: NodeId, location: &str, cache_bytes: u64) -> Reader {
        Reader::new(self.bucket(node, location), cache_bytes).with_bugs(self.bugs)
    }

    /// No fault of the bucket may leave an error that lasts. Objects that were damaged on purpose must be
    /// repaired by the end.
    fn judge(&self, error: &archive::Error) {
        let rule = match error.kind {
            _ if error.is_transient() || self.mistakes.explain(error) => return,
            ErrorKind::Diverged => "I21.diverged",
            _ => "I22.unreadable",
        };
        self.fail(rule, error.to_string());
    }

    fn judge_pull(&self, error: &client::Error) {
        let is_rot = error.code() == Code::Corrupt && self.may_rot;
        let is_passing = [Code::Trimmed, Code::TimedOut, Code::Recovering, Code::NotEnoughReplicas];
        if !error.is_retryable() && !is_passing.contains(&error.code()) && !is_rot {
            self.fail("archive.pull", error.to_string());
        }
    }

    fn fail(&self, rule: &'static str, detail: String) {
        self.violation.borrow_mut().get_or_insert(Violation { rule, detail });
    }

    fn count(&self, what: &'static str) {
        *self.server.borrow_mut().counts.entry(what).or_default() += 1;
    }
}

impl Runtime for Executor {
    fn now(&self) -> Duration {
        Self::now(self).since(common::Time::ZERO)
    }

    fn wall(&self) -> WallTime {
        Self::wall(self)
    }

    fn random(&self) -> u64 {
        Self::random(self)
    }
}

impl core::fmt::Debug for Archive {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "{:?}", self.settings)
    }
}
