//! A client that seeks and pulls old records during the run. At the end it reads everything through the
//! cluster, from the archive, and from restores.

use core::cell::RefCell;
use core::time::Duration;
use std::collections::BTreeMap;
use std::rc::Rc;

use archive::Reader;
use archive::internal::{Checked, Location, verify_archive};
use client::handle::SessionHandle;
use client::{Error, PullFrom, Pulled};
use common::archive::{ArchivedBlock, Read, Request, Response};
use common::message::{Place, StreamState};
use common::{Offset, StreamId, Version, WallTime};
use futures_util::future::try_join_all;

use super::bucket::LOCATION;
use super::claims::{Claim, Fact};
use super::restores::Loss;
use super::{Archive, CHECKER};
use crate::tasks::Executor;

pub(super) const PAUSE_MAX: Duration = Duration::from_millis(100);
pub(super) const CACHE_BYTES: u64 = 10 << 20;
/// Each attempt reads from the start, which counts as progress, so their number needs a limit of its own.
const LAST_CHECK_FAILURES_MAX: u32 = 20;

pub(super) struct Checker {
    pub(super) archive: Rc<Archive>,
    pub(super) session: SessionHandle,
    pub(super) executor: Rc<Executor>,
}

impl Checker {
    pub(super) async fn run(self) {
        // It gets no later manifest, like a node whose polls fail.
        let outdated = self.archive.reader(CHECKER, LOCATION, 0);
        while !self.archive.is_due.get() {
            self.executor.pause(PAUSE_MAX).await;
            if outdated.status().objects < 2 {
                outdated.refresh().await.unwrap_or_else(|error| self.archive.judge(&error));
            }
            self.sample().await.unwrap_or_else(|error| self.archive.judge_pull(&error));
        }
        let furthest = RefCell::default();
        let (version, states) = loop {
            match self.pull_all(&furthest).await {
                Ok(all) => break all,
                Err(error) => self.archive.judge_pull(&error),
            }
            self.executor.pause(PAUSE_MAX).await;
        };
        self.wait_until_archived(version).await;
        self.wait_until_repaired().await;
        let mut failure_count = 0;
        while let Err(error) = self.check_archive(&outdated, version, &states).await {
            self.archive.judge(&error);
            self.pause_after_failure(&mut failure_count, &error).await;
        }
        while let Err(error) = self.check_backups().await {
            self.archive.judge_backup(&error);
            self.pause_after_failure(&mut failure_count, &error).await;
        }
        self.archive.is_checked.set(true);
    }

    async fn pause_after_failure(&self, count: &mut u32, error: &impl ToString) {
        *count += 1;
        if *count > LAST_CHECK_FAILURES_MAX {
            self.archive.fail("archive.unreadable", error.to_string());
        }
        self.executor.pause(PAUSE_MAX).await;
    }

    /// Seeks a random place of a stream, and pulls one response of some streams from there.
    async fn sample(&self) -> Result<(), Error> {
        let (version, mut states) = self.describe().await?;
        states.retain(|state| state.first_offset < state.next_offset && self.below(3) > 0);
        let Some(&StreamState { stream, first_offset, next_offset, last_version, bytes, .. }) =
            states.first()
        else {
            return Ok(());
        };
        // A seek ends at what its log server knows to be committed.
        self.session.describe_at(vec![stream], last_version).await?;
        let asked = first_offset.plus(self.below(next_offset.since(first_offset)));
        let (after, offset) = self.seek(stream, Place::Offset(asked)).await?;
        // A trim may have passed the target meanwhile.
        if offset <= asked {
            self.claim("archive.seek", stream, Fact::Seek(asked, offset));
        }
        self.seek(stream, Place::Bytes(self.below(bytes + 1))).await?;
        states.retain(|state| state.trimmed_through <= after);
        states.truncate(self.archive.settings.streams_max);
        let streams = Vec::from_iter(states.iter().map(|state| state.stream));
        if !streams.is_empty() && after < version {
            let (_, time) =
                self.take(&streams, &self.reader(&streams, after).await?.next(version).await?);
            self.seek(stream, Place::Time(time)).await?;
        }
        Ok(())
    }

    /// A repeated attempt counts as progress only beyond the `furthest` offsets of the earlier ones.
    async fn pull_all(
        &self,
        furthest: &RefCell<BTreeMap<StreamId, Offset>>,
    ) -> Result<(Version, Vec<StreamState>), Error> {
        let (version, states) = self.describe().await?;
        let pull = async |state: &StreamState| {
            let (streams, mut after) = ([state.stream], state.trimmed_through);
            let mut reader = self.reader(&streams, after).await?;
            while after < version {
                let pulled = reader.next(version).await?;
                after = self.take(&streams, &pulled).0;
                let last = pulled.batches.iter().flat_map(|batch| &batch.blocks).last();
                let known = furthest.borrow().get(&state.stream).copied();
                if let Some(block) = last.filter(|of| Some(of.base_offset) > known) {
                    furthest.borrow_mut().insert(state.stream, block.base_offset);
                    self.archive.read_count.update(|count| count + 1);
                }
            }
            Ok::<_, Error>(())
        };
        try_join_all(states.iter().map(pull)).await?;
        Ok((version, states))
    }

    async fn describe(&self) -> Result<(Version, Vec<StreamState>), Error> {
        let version = self.session.read_version().await?;
        let streams = self
            .session
            .catalog(|catalog| Vec::from_iter(catalog.iter().map(|(_, id)| id)))
            .await?;
        let mut states = Vec::new();
        for some in streams.chunks(self.archive.settings.streams_max) {
            states.extend(self.session.describe_at(some.to_vec(), version).await?);
        }
        states.sort_by_key(|state| state.stream);
        for state in &states {
            self.claim(
                "I13.start",
                state.stream,
                Fact::Position(state.trimmed_through, state.first_offset),
            );
            self.claim(
                "I12.end",
                state.stream,
                Fact::Position(state.last_version, state.next_offset),
            );
        }
        Ok((version, states))
    }

    async fn seek(&self, stream: StreamId, place: Place) -> Result<(Version, Offset), Error> {
        let (version, offset) = self.session.locate(stream, place).await?;
        self.claim("archive.seek", stream, Fact::Position(version, offset));
        Ok((version, offset))
    }

    async fn reader(
        &self,
        streams: &[StreamId],
        after: Version,
    ) -> Result<client::handle::Reader, Error> {
        self.session.reader(PullFrom::after(streams.to_vec(), after).raw()).await
    }

    /// Returns the watermark and the last commit time of one response.
    fn take(&self, streams: &[StreamId], pulled: &Pulled) -> (Version, WallTime) {
        for &stream in streams {
            let blocks = pulled
                .batches
                .iter()
                .flat_map(|batch| &batch.blocks)
                .filter(|of| of.stream == stream);
            let blocks =
                blocks.map(|block| (block.version, (block.base_offset, block.record_count)));
            self.claim(
                "O11.old",
                stream,
                Fact::Blocks(pulled.after, pulled.through, blocks.collect()),
            );
        }
        (pulled.through, pulled.batches.last().map_or(WallTime(0), |batch| batch.commit_time))
    }

    /// Waits until a restore would include `version`.
    async fn wait_until_archived(&self, version: Version) {
        let reader = self.archive.reader(CHECKER, LOCATION, CACHE_BYTES);
        let (mut archived, mut has_restored) = (Version::ZERO, false);
        let mut is_archived = async || {
            reader.refresh().await?;
            let before = core::mem::replace(&mut archived, reader.status().version);
            self.archive
                .read_count
                .update(|count| count + u64::from(before < archived.min(version)));
            if archived < version {
                return Ok(false);
            }
            let consistent = reader.consistent_version().await?;
            // Such a restore uses an earlier manifest.
            if (Version(1)..version).contains(&consistent)
                && !core::mem::replace(&mut has_restored, true)
            {
                self.hold_and_restore(&reader, None, Loss::None).await?;
            }
            Ok(consistent >= version)
        };
        while !is_archived().await.inspect_err(|error| self.archive.judge(error)).unwrap_or(false) {
            self.executor.pause(PAUSE_MAX).await;
        }
    }

    /// Reports damaged objects as a node does, because the scrub may be far from them.
    async fn wait_until_repaired(&self) {
        let reader = self.archive.reader(CHECKER, LOCATION, CACHE_BYTES);
        let mut furthest = Version::ZERO;
        loop {
            let mut is_whole = true;
            let note = |span: Checked| {
                span.damage.iter().for_each(|error| self.archive.judge(error));
                is_whole &= span.damage.is_empty();
                if is_whole && furthest < span.through {
                    furthest = span.through;
                    self.archive.read_count.update(|count| count + 1);
                }
            };
            let verified =
                verify_archive(&reader, note).await.inspect_err(|error| self.archive.judge(error));
            if verified.is_ok() && is_whole {
                self.archive.members.borrow_mut().remove(&CHECKER);
                return;
            }
            let member = Location(&reader).member();
            self.archive.members.borrow_mut().insert(CHECKER, member);
            self.executor.sleep(self.archive.settings.interval).await;
        }
    }

    async fn check_archive(
        &self,
        outdated: &Reader,
        version: Version,
        states: &[StreamState],
    ) -> archive::Result<()> {
        // Merges and purges have deleted objects that its manifest lists.
        let end = outdated.status().version.min(version);
        for state in states {
            self.read_all(outdated, state.stream, state.trimmed_through, end, "I21.outdated")
                .await?;
        }
        let reader = self.archive.reader(CHECKER, LOCATION, CACHE_BYTES);
        reader.refresh().await?;
        for state in states {
            self.read_all(&reader, state.stream, state.trimmed_through, version, "I21.archived")
                .await?;
        }
        let newest = states.iter().map(|state| state.last_version).max().unwrap_or(version);
        self.check_restores(&reader, newest).await
    }

    pub(super) async fn read_all(
        &self,
        reader: &Reader,
        stream: StreamId,
        mut after: Version,
        end: Version,
        rule: &'static str,
    ) -> archive::Result<()> {
        while after < end {
            let read = Read::new(vec![(stream, after)], end, 1 << (8 + self.below(12)));
            match reader.respond(&Request::Read(read)).await? {
                Response::Blocks(through, blocks) => {
                    self.claim(
                        rule,
                        stream,
                        Fact::Blocks(after, through, blocks.iter().map(entry_of).collect()),
                    );
                    self.archive.read_count.update(|count| count + u64::from(through > after));
                    after = through;
                }
                // Another replica may have a trim that the described one lacks. The trims' oracle has seen
                // it.
                Response::Trimmed(trim) => {
                    self.claim(rule, stream, Fact::Position(trim.through, trim.first_offset));
                    self.check_trimmed(stream, trim.first_offset).await?;
                    after = trim.through;
                }
                other => panic!("a read got {other:?}"),
            }
        }
        Ok(())
    }

    /// Fails unless some replica has a trim that the archive has.
    async fn check_trimmed(&self, stream: StreamId, first_offset: Offset) -> Result<(), Error> {
        let replication =
            self.session.with(|session, _| session.view().map(|view| view.replication)).await?;
        for replica in 0..replication.unwrap_or(1) {
            let states =
                self.session.describe_replica(vec![stream], Version::ZERO, replica.into()).await?;
            if states[0].first_offset >= first_offset {
                return Ok(());
            }
        }
        // The only replica with the trim may have lost its disk since.
        let floor = self.session.retention(stream).await?.floor;
        self.claim("I24.purged", stream, Fact::Reaches(floor, first_offset));
        Ok(())
    }

    pub(super) fn claim(&self, rule: &'static str, stream: StreamId, fact: Fact) {
        self.archive.claims.borrow_mut().push(Claim { rule, stream, fact });
    }

    pub(super) fn below(&self, bound: u64) -> u64 {
        self.executor.rng.borrow_mut().below(bound)
    }
}

pub(super) const fn entry_of(block: &ArchivedBlock) -> (Version, (Offset, u32)) {
    (block.version, (block.entry.base_offset, block.entry.record_count))
}
