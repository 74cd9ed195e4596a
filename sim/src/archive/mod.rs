//! Runs with an archive: a faulty bucket, two archivers whose duties overlap, and log servers with small disk
//! budgets.
//!
//! ```text
//! ARCHIVERS --> bucket <-- nodes' reads <-- CHECKER: seeks and pulls old records all along, and at the end
//!                  ^----------------------------'    reads and restores the archive itself
//! ```

mod bucket;
mod checker;
mod claims;
mod reads_key;

use core::cell::{Cell, RefCell};
use core::time::Duration;
use std::rc::Rc;

use archive::{Archiver, Bucket, ErrorKind, Reader, Runtime, Settings};
use common::archive::{Eviction, Request, Response};
use common::{InjectedBugs, Knobs, Message, NodeId, Prng, WallTime};
use node::{ArchiveRequestId, Node, Surroundings};

use self::bucket::{Connection, LOCATION, Server};
pub(crate) use self::claims::Claim;
pub(crate) use self::reads_key::ReadsKey;
use crate::oracle::Violation;
use crate::random::log_uniform;
use crate::tasks::{Executor, Tasks};
use crate::workload::FIRST_CLIENT;

pub(crate) const ARCHIVERS: [NodeId; 2] = [NodeId(FIRST_CLIENT + 91), NodeId(FIRST_CLIENT + 92)];
pub(crate) const CHECKER: NodeId = NodeId(FIRST_CLIENT + 93);

/// What the run and its processes share.
pub(crate) struct Archive {
    pub(crate) server: Rc<RefCell<Server>>,
    settings: Settings,
    bugs: InjectedBugs,
    may_rot: bool,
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

/// The part of a node's shell that carries out requests to the archive.
pub(crate) struct Reads {
    archive: Rc<Archive>,
    executor: Rc<Executor>,
    reader: Reader,
    responses: Rc<RefCell<Vec<(ArchiveRequestId, Response)>>>,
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
            duties,
            is_due,
            is_checked,
            read_count,
            evictions,
            claims,
            violation,
        })
    }

    /// The tasks of `node`, if it is an archiver or the checker.
    pub(crate) fn start_process(self: Rc<Self>, node: NodeId, rng: &mut Prng) -> Option<Tasks> {
        let index = ARCHIVERS.iter().position(|archiver| *archiver == node);
        if index.is_none() && node != CHECKER {
            return None;
        }
        let (tasks, session) = Tasks::new(rng);
        let executor = tasks.executor.clone();
        let Some(index) = index else {
            tasks
                .executor
                .spawn(Box::pin(checker::Checker { archive: self, session, executor }.run()));
            return Some(tasks);
        };
        let reader = self.reader(node, LOCATION, rng.below(1 << 20));
        let mut archiver = Archiver::new(session, reader, executor.clone(), self.settings.clone());
        tasks.executor.spawn(Box::pin(async move {
            loop {
                let mut pause = self.settings.poll_interval();
                if !self.duties.get()[index] {
                    archiver.resign();
                } else if let Ok(wanted) =
                    archiver.step().await.inspect_err(|error| self.judge(error))
                {
                    pause = wanted;
                }
                executor.sleep(pause).await;
            }
        }));
        Some(tasks)
    }

    fn bucket(&self, node: NodeId, location: &str) -> Rc<dyn Bucket> {
        Rc::new(Connection { server: self.server.clone(), node, location: location.to_owned() })
    }

    fn reader(&self, node: NodeId, location: &str, cache_bytes: u64) -> Reader {
        Reader::new(self.bucket(node, location), cache_bytes).with_bugs(self.bugs)
    }

    /// No fault of the bucket may leave an error that lasts.
    fn judge(&self, error: &archive::Error) {
        let rule = match error.kind {
            _ if error.is_transient() => return,
            ErrorKind::Diverged => "I21.diverged",
            _ => "I22.unreadable",
        };
        self.fail(rule, error.to_string());
    }

    fn fail(&self, rule: &'static str, detail: String) {
        self.violation.borrow_mut().get_or_insert(Violation { rule, detail });
    }

    fn count(&self, what: &'static str) {
        *self.server.borrow_mut().counts.entry(what).or_default() += 1;
    }
}

impl Reads {
    pub(crate) fn new(archive: Rc<Archive>, node: NodeId, rng: &mut Prng) -> Self {
        let reader = archive.reader(node, LOCATION, *rng.pick(&[0, 100 << 10, 10 << 20]));
        Self {
            archive,
            executor: Rc::new(Executor::new(Prng::new(rng.next()))),
            reader,
            responses: Rc::default(),
        }
    }

    /// Notes the evictions that a node may adopt from a message.
    pub(crate) fn note_message(&self, node: NodeId, message: &Message) {
        if let Message::CopiedWithEvictions(copied) = message {
            self.archive
                .evictions
                .borrow_mut()
                .extend(copied.evictions.iter().map(|eviction| (node, *eviction)));
        }
    }

    /// Passes requests and responses on until all wait.
    pub(crate) fn run(&self, node: &mut Node, s: &mut Surroundings<'_>) {
        loop {
            while let Some((id, request)) = node.take_archive_request() {
                self.start(id, request);
            }
            self.executor.run(s.now, s.wall);
            let responses = self.responses.take();
            if responses.is_empty() {
                return;
            }
            for (id, response) in responses {
                if let Response::Checked(_, evictions) = &response {
                    self.archive
                        .evictions
                        .borrow_mut()
                        .extend(evictions.iter().map(|of| (node.peer().node, *of)));
                }
                node.handle_archive_response(s, id, response);
            }
        }
    }

    fn start(&self, id: ArchiveRequestId, request: Request) {
        let (archive, reader, responses) =
            (self.archive.clone(), self.reader.clone(), self.responses.clone());
        // Instead of a poll. The reader's manifest is often outdated.
        let refreshes =
            matches!(request, Request::Check(_)) && self.executor.random().is_multiple_of(2);
        self.executor.spawn(Box::pin(async move {
            if refreshes {
                reader.refresh().await.unwrap_or_else(|error| archive.judge(&error));
            }
            let response = reader.respond(&request).await.inspect_err(|error| archive.judge(error));
            let through =
                if let Ok(Response::Blocks(through, _)) = response { Some(through) } else { None };
            responses.borrow_mut().push((id, response.unwrap_or_else(Response::from)));
            if let Some(through) = through {
                reader.read_ahead(&request, through).await;
            }
        }));
    }
}

impl Drop for Reads {
    fn drop(&mut self) {
        self.executor.stop();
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

impl core::fmt::Debug for Reads {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "reads of manifest {}", self.reader.manifest_number())
    }
}
