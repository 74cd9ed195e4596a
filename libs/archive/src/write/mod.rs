//! The archiver: a client of the cluster that copies its history to the bucket.
//!
//! ```text
//! on duty --> compare the histories --> claim a term --.
//!   .--------------------------------------------------'
//!   v
//! capture --object full, or interval over--> commit --> one step of maintenance --> capture
//! ```
//!
//! It only reads from the cluster, so commits and trims never wait for it.

mod capture;
mod maintain;
mod writer;

use core::time::Duration;
use std::rc::Rc;

use client::handle::SessionHandle;

use self::capture::Capture;
pub(crate) use self::capture::is_expiring;
pub(crate) use self::maintain::rewrite;
pub(crate) use self::writer::Writer;
use crate::{Error, ErrorKind, Reader, Result, Runtime};

/// The longest pause between two looks at the cluster, for each request that describes its streams.
const POLL_MAX: Duration = Duration::from_secs(1);

/// How an archiver works.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Settings {
    /// The time between two commits while no object fills up.
    pub interval: Duration,
    /// The time between two purges. Trimmed records stay for one to two of these.
    pub purge_interval: Duration,
    /// The size at which an object is closed.
    pub object_bytes: u64,
    /// How many small objects are merged into one.
    pub merge_count: usize,
    /// The most streams in one request to the cluster.
    pub streams_max: usize,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            interval: Duration::from_mins(1),
            purge_interval: Duration::from_hours(1),
            object_bytes: 64 << 20,
            merge_count: 64,
            streams_max: 10_000,
        }
    }
}

impl Settings {
    /// How often the cluster, or the bucket's newest manifest, is looked at.
    #[must_use]
    pub fn poll_interval(&self) -> Duration {
        POLL_MAX.min(self.interval / 4)
    }
}

/// Copies a cluster's history to its archive.
pub struct Archiver {
    session: SessionHandle,
    reader: Reader,
    runtime: Rc<dyn Runtime>,
    settings: Settings,
    term: Option<Term>,
}

/// The state of an archiver that has taken over.
struct Term {
    writer: Writer,
    capture: Capture,
    committed_at: Duration,
    maintenance: maintain::Maintenance,
}

impl Archiver {
    /// An archiver of the session's cluster, to the reader's bucket.
    #[must_use]
    pub const fn new(
        session: SessionHandle,
        reader: Reader,
        runtime: Rc<dyn Runtime>,
        settings: Settings,
    ) -> Self {
        Self { session, reader, runtime, settings, term: None }
    }

    /// Takes over if it has not, and does a bounded amount of work. Returns how long to pause before the next
    /// step. After an error, call it again a while later.
    pub async fn step(&mut self) -> Result<Duration> {
        let mut term = match self.term.take() {
            Some(term) => term,
            None => self.take_over().await?,
        };
        let result = self.work(&mut term).await;
        let has_ended =
            |error: &Error| matches!(error.kind, ErrorKind::Fenced | ErrorKind::Diverged);
        self.term = (!result.as_ref().is_err_and(has_ended)).then_some(term);
        result
    }

    /// The names of the holds that keep it from deleting objects.
    #[must_use]
    pub fn holds(&self) -> &[String] {
        self.term.as_ref().map_or(&[], |term| &term.writer.holds)
    }

    /// Ends its term, because another node is on duty. That node pulls the uncommitted blocks again.
    pub fn resign(&mut self) {
        self.term = None;
    }

    /// The comparison comes first, so that a node of another cluster cannot fence the right archiver.
    async fn take_over(&self) -> Result<Term> {
        let snapshot = self.reader.refresh_snapshot().await?;
        let capture = Capture::resume(&self.session, &self.settings, &snapshot).await?;
        let writer = Writer::claim(&self.reader, &self.runtime, snapshot, capture.history).await?;
        let maintenance = maintain::Maintenance::default();
        Ok(Term { writer, capture, committed_at: self.runtime.now(), maintenance })
    }

    async fn work(&self, term: &mut Term) -> Result<Duration> {
        let Term { writer, capture, committed_at, maintenance } = term;
        let (settings, now) = (&self.settings, self.runtime.now());
        writer.finish_commit().await?;
        // Its failure must not stop the capture: the credentials may not allow deletions.
        let deleted = writer.delete_uncommitted().await;
        let is_due = now >= *committed_at + settings.interval;
        let snapshot = writer.snapshot();
        let captured =
            capture.advance(&self.session, settings, &snapshot, self.runtime.wall()).await;
        // What was captured before an error is as good.
        if (is_due || capture.full_object_count(settings) > 0)
            && !captured.as_ref().is_err_and(|of| !of.is_transient())
        {
            let mut next = capture.upload(writer, settings).await?;
            maintenance.begin_purge_if_due(
                &mut next,
                settings,
                self.runtime.wall(),
                self.reader.bugs(),
            );
            writer.begin_commit(next, Vec::new()).await?;
            capture.clear();
            *committed_at = now;
            writer.finish_commit().await?;
        }
        let is_behind = captured? == capture::Progress::Behind;
        deleted?;
        if maintenance.step(writer, settings).await? == maintain::Work::Done && !is_behind {
            let requests = 1 + snapshot.streams.iter().count() / settings.streams_max;
            return Ok(settings.interval.min(settings.poll_interval() * requests as u32));
        }
        Ok(Duration::ZERO)
    }
}
