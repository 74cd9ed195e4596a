//! The work of an archiver that has taken over: it captures, commits, and maintains the objects in between.

use core::time::Duration;
use std::collections::VecDeque;

use common::{LogBug, Version};

use super::maintain::{Work, adopt, merge};
use super::pending::{Pending, last_fork};
use super::purge::Purge;
use super::repair::Repair;
use super::{Context, Writer};
use crate::capture::{Capture, Step, Target, all_streams, is_expiring};
use crate::format::manifest::{History, Manifest};
use crate::{Error, ErrorKind, Result, hold};

/// The spans of a backlog that are kept in memory and uploaded at once.
const UPLOADS_MAX: usize = 4;

pub(crate) struct Term {
    pub(crate) writer: Writer,
    capture: Capture,
    pending: Pending,
    /// The first commit is due at once, so that short terms make progress too.
    commit_at: Duration,
    /// Each commit of the capture makes all due. One that fails waits for the next, and delays no other.
    due: VecDeque<Task>,
    repair: Repair,
    purge: Purge,
    adopted_through: Version,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Task {
    Repair,
    Purge,
    Adopt,
    Merge,
}

/// How a round has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Progress {
    Current,
    Behind,
    Overtaken,
}

impl Term {
    /// The checks come first, so that a node of another cluster cannot fence the right archiver.
    pub(crate) async fn take_over(cx: &Context) -> Result<Self> {
        let Context { session, reader, runtime, settings } = cx;
        let members = reader.members();
        let snapshot = reader.listed_snapshot().await?;
        let manifest = &snapshot.manifest;
        let location = reader.bucket().location();
        reader.check_not_moved(manifest)?;
        let log_id = session.log_id().await?.unwrap_or(0);
        let history = History { log_id, fork: session.catalog(last_fork).await? };
        check_history(manifest, history)?;
        if !reader.has_bug(LogBug::ArchiveOwnerIgnored) {
            members.check_owner(manifest, &location)?;
        }
        members.check_location(manifest, &location)?;
        let mut capture = Capture::new(
            session.clone(),
            settings.streams_max,
            manifest.version,
            manifest.consistent_from,
        );
        let archived = Pending::new(snapshot.clone(), history, settings.object_bytes);
        check_last_block(cx, &mut capture, &archived).await?;
        let writer = Writer::claim(reader, runtime, snapshot, history).await?;
        Ok(Self {
            pending: Pending::new(writer.snapshot(), history, settings.object_bytes),
            writer,
            capture,
            commit_at: Duration::ZERO,
            due: Task::ALL.into(),
            repair: Repair::default(),
            purge: Purge::default(),
            adopted_through: Version::ZERO,
        })
    }

    /// Returns how long to pause.
    pub(crate) async fn step(&mut self, cx: &Context) -> Result<Duration> {
        self.writer.finish_commit().await?;
        self.writer.abandon_uncommitted().await;
        let now = cx.runtime.now();
        let captured = match self.capture_round(cx).await {
            Err(error) if !error.is_transient() => return Err(error),
            // What was captured before an error is as good.
            captured => captured,
        };
        let snapshot = self.writer.snapshot();
        let archived = if snapshot.manifest.is_consistent() {
            snapshot.manifest.version
        } else {
            Version::ZERO
        };
        let unarchived = archived.plus(1)..=self.capture.position();
        let is_due = now >= self.commit_at
            || self.pending.full_span_count() > 0
            || cx.reader.members().0.iter().any(|member| unarchived.contains(&member.awaited));
        if is_due {
            self.begin_commit(cx, captured == Ok(Progress::Current)).await?;
            self.commit_at = now + cx.settings.interval;
            self.writer.finish_commit().await?;
        }
        let is_behind = captured? == Progress::Behind;
        if self.maintain(cx).await? == Work::More || is_behind {
            return Ok(Duration::ZERO);
        }
        let requests = 1 + snapshot.streams.len() / cx.settings.streams_max;
        Ok(cx.settings.interval.min(cx.settings.poll_interval() * requests as u32))
    }

    /// Runs one round, until `UPLOADS_MAX` spans are full.
    async fn capture_round(&mut self, cx: &Context) -> Result<Progress> {
        let Self { capture, pending, .. } = self;
        let began = cx.runtime.wall();
        if pending.history.log_id == 0 {
            // Until a stream exists, any cluster could take this archive for its own.
            pending.history.log_id = cx.session.log_id().await?.unwrap_or(0);
        }
        if pending.full_span_count() > 0 {
            return Ok(Progress::Behind);
        }
        if pending.history.log_id != 0 {
            let mut round = capture.begin_round(pending).await?;
            loop {
                match capture.next(&mut round, pending).await? {
                    Step::Blocks(blocks) => pending.push(blocks),
                    Step::Overtaken(_) => return Ok(Progress::Overtaken),
                    Step::Complete => break,
                }
                if pending.full_span_count() >= UPLOADS_MAX {
                    return Ok(Progress::Behind);
                }
            }
        }
        pending.time = began;
        Ok(Progress::Current)
    }

    async fn begin_commit(&mut self, cx: &Context, is_current: bool) -> Result<()> {
        let mut next = self.pending.upload(&self.writer, self.capture.position()).await?;
        // The next commit tries again, and the capture reports a cluster that does not respond.
        let _postponed = self.purge.begin_if_due(cx, &mut self.capture, &mut next).await;
        let source = &self.writer.snapshot().manifest;
        if is_current && !source.source.is_empty() && self.has_replaced_source(cx) {
            hold::release_in(&cx.reader, core::slice::from_ref(&source.source), source).await;
            next.manifest.source.clear();
        }
        let next = self.writer.begin_commit(next).await?;
        self.pending = Pending::new(next, self.pending.history, cx.settings.object_bytes);
        let idle = Vec::from_iter(Task::ALL.into_iter().filter(|task| !self.due.contains(task)));
        self.due.extend(idle);
        Ok(())
    }

    /// Whether every node reads its evicted blocks from this archive.
    fn has_replaced_source(&self, cx: &Context) -> bool {
        let members = cx.reader.members();
        let shared = members.shared_version(&self.writer.snapshot().manifest);
        members.0.iter().all(|member| member.evicted < shared)
    }

    /// Nothing is changed while the archive is not consistent, because a restore then needs an earlier
    /// manifest.
    async fn maintain(&mut self, cx: &Context) -> Result<Work> {
        let writer = &mut self.writer;
        while writer.snapshot().manifest.is_consistent()
            && let Some(task) = self.due.pop_front()
        {
            let work = match task {
                Task::Repair => self.repair.step(cx, &mut self.capture, writer).await,
                Task::Purge => self.purge.step(writer, &cx.settings).await,
                Task::Adopt => adopt(writer, &cx.settings, &mut self.adopted_through).await,
                Task::Merge => merge(writer, &cx.settings).await,
            };
            if work? == Work::More {
                self.due.push_back(task);
                return Ok(Work::More);
            }
        }
        Ok(Work::Done)
    }
}

impl Task {
    const ALL: [Self; 4] = [Self::Repair, Self::Purge, Self::Adopt, Self::Merge];
}

fn check_history(manifest: &Manifest, history: History) -> Result<()> {
    if manifest.history.log_id == 0 || manifest.history == history {
        Ok(())
    } else if manifest.history.log_id == history.log_id {
        Err(ErrorKind::Diverged.with(
            "a restore or salvage lies between the cluster and the archive, so it needs a new location; \
            see `millrace archive fork`",
        ))
    } else {
        Err(Error::diverged("the first streams of the cluster and of the archive differ"))
    }
}

/// A cluster that has lost commits, or whose copy has archived its own, lacks the newest archived block.
async fn check_last_block(cx: &Context, capture: &mut Capture, archived: &Pending) -> Result<()> {
    // The position was served, so it is durable on all log servers, and no read version is below it (I11).
    let now = cx.session.read_version().await?;
    if now < capture.position() {
        return Err(Error::diverged(format!(
            "the archive is at {}, the cluster at {now}",
            capture.position()
        )));
    }
    let mut states = capture.describe(&cx.session.catalog(all_streams).await?, now).await?;
    states.retain(|state| {
        !is_expiring(state.stream) && archived.copied(state.stream).is_comparable(state)
    });
    let newest = states.into_iter().max_by_key(|state| archived.copied(state.stream).last_version);
    Ok(capture.compare(newest.as_slice(), archived).await?)
}
