//! One served table: its rows once they are loaded, and the reads that wait for their version.

use core::time::Duration;

use client::Error;
use common::catalog::Fork;
use common::message::{ReadRows, Rows};
use common::wire::FRAME_BYTES_MAX;
use common::{Code, StreamId, Version};
use futures_channel::{mpsc, oneshot};

use crate::lag::{Lag, LagMeter};
use crate::rows::VersionedRows;

/// A read that has waited this long is refused, and its client asks another node.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// More would take the places of the reads of other tables.
const WAITING_FOR_LOAD_MAX: usize = 32;
/// A response ends with the row that exceeds this size.
const PAGE_BYTES_MAX: u64 = 1 << 20;

pub(crate) type Reply = oneshot::Sender<Result<Rows, Error>>;

pub(crate) struct Table {
    /// `None` until the snapshot is loaded.
    pub(crate) rows: Option<VersionedRows>,
    /// `rows` has all records through this version.
    pub(crate) through: Version,
    /// Below this version it is still catching up.
    pub(crate) loading_through: Version,
    /// The last version of its snapshot stream. A trim up to about there follows within a minute.
    pub(crate) compacted_at: Version,
    pub(crate) priority_stream: Option<StreamId>,
    /// See [`Rows::catalog_version`].
    pub(crate) catalog_version: Option<Version>,
    pub(crate) is_typed: bool,
    pub(crate) forks: Vec<Fork>,
    /// Why the table cannot be served.
    pub(crate) failure: Option<Error>,
    /// An error of the engine during a read, for the follower.
    pub(crate) damage: Option<Error>,
    pub(crate) needed_at: Duration,
    pub(crate) lag: LagMeter,
    /// With the time of arrival.
    waiting: Vec<(ReadRows, Reply, Duration)>,
    wake_follower: mpsc::Sender<()>,
}

impl Table {
    pub(crate) fn new(wake_follower: mpsc::Sender<()>, now: Duration) -> Self {
        Self {
            rows: None,
            through: Version::ZERO,
            loading_through: Version::ZERO,
            compacted_at: Version::ZERO,
            priority_stream: None,
            catalog_version: None,
            is_typed: false,
            forks: Vec::new(),
            failure: None,
            damage: None,
            needed_at: now,
            lag: LagMeter::default(),
            waiting: Vec::new(),
            wake_follower,
        }
    }

    pub(crate) fn read(&mut self, mut read: ReadRows, reply: Reply, now: Duration) {
        read.query.bytes_max = read.query.bytes_max.min(PAGE_BYTES_MAX);
        self.needed_at = now;
        self.answer_or_wait((read, reply, now), now);
    }

    /// Answers the waiting reads that are ready or have waited too long.
    pub(crate) fn answer(&mut self, now: Duration) {
        for waiting in core::mem::take(&mut self.waiting) {
            self.answer_or_wait(waiting, now);
        }
    }

    /// Has the follower start the next merge once the engine's work has ended, also without further writes.
    pub(crate) fn continue_merges(&mut self) {
        if self.rows.as_ref().is_some_and(VersionedRows::has_finished_work) {
            let _woken_already = self.wake_follower.try_send(());
        }
    }

    /// A load is no backlog: its writers have not caused it, and another node may serve them meanwhile.
    pub(crate) fn set_backlog(&mut self, has_more: bool) {
        self.lag.has_backlog = has_more && !self.is_loading();
    }

    /// `latest` is needed only with a backlog.
    pub(crate) fn sample_lag(
        &mut self,
        id: StreamId,
        now: Duration,
        latest: Version,
    ) -> Option<Lag> {
        let rows = self.rows.as_ref().filter(|_| !self.is_loading());
        let excess_run_count = rows.map_or(0, VersionedRows::excess_run_count);
        self.lag.sample(id, now, (self.through, latest), excess_run_count)
    }

    fn is_loading(&self) -> bool {
        self.rows.is_none() || self.through < self.loading_through
    }

    /// The lowest version that a read waits for.
    pub(crate) fn wanted(&self) -> Option<Version> {
        self.waiting.iter().map(|(read, ..)| read.version).min()
    }

    fn answer_or_wait(&mut self, (read, reply, since): (ReadRows, Reply, Duration), now: Duration) {
        let result = self.try_read(&read, now).or_else(|| self.failure.clone().map(Err));
        let has_room = !self.is_loading() || self.waiting.len() < WAITING_FOR_LOAD_MAX;
        if result.is_none() && has_room && now < since + WAIT_MAX {
            let _woken_already = self.wake_follower.try_send(());
            return self.waiting.push((read, reply, since));
        }
        let loading = || {
            Err(Error::new(
                Code::Overloaded,
                format!("the node has not loaded {} through {}", read.table, read.version),
            ))
        };
        let _cancelled = reply.send(result.unwrap_or_else(loading));
    }

    fn try_read(&mut self, read: &ReadRows, now: Duration) -> Option<Result<Rows, Error>> {
        let rows =
            self.rows.as_mut().filter(|_| read.version <= self.through && self.damage.is_none())?;
        if let Err(refusal) =
            self.forks.iter().try_for_each(|fork| fork.check_position(read.version))
        {
            return Some(Err(refusal.into()));
        }
        // No stored key starts like JSON, so the client would silently find no row.
        if self.is_typed
            && read.query.end.iter().chain([&read.query.begin]).any(|key| key.starts_with(b"["))
        {
            let detail =
                "this client cannot read a typed table by key; use the API or a current SDK";
            return Some(Err(Error::new(Code::Malformed, detail)));
        }
        match rows.read(&read.query, read.version) {
            // Partial puts can make a row grow beyond any record.
            Ok(rows) if rows.bytes() + PAGE_BYTES_MAX as usize > FRAME_BYTES_MAX => {
                let detail = format!("a row does not fit a frame of {FRAME_BYTES_MAX} bytes");
                Some(Err(Error::new(Code::LimitExceeded, detail)))
            }
            Ok(mut page) => {
                // A get may succeed at a version that is gone.
                if !read.query.is_key() {
                    rows.scans.note_page(&page, read.version, self.through, now);
                }
                page.request = read.request;
                page.priority_stream = self.priority_stream;
                page.catalog_version = self.catalog_version;
                Some(Ok(page))
            }
            Err(error) if error.code() == Code::TooOld => Some(Err(error)),
            Err(error) => {
                self.damage = Some(error);
                None
            }
        }
    }
}
