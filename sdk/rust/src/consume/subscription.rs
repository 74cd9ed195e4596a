//! Reading under a durable cursor, and waiting for another process's checkpoint.

use core::pin::Pin;
use core::task::{Context, Poll, ready};
use std::sync::{Arc, Mutex};

use client::PullFrom;
use futures_util::{StreamExt, TryStreamExt, stream};

use super::cursors::Cursors;
use super::deleted::forget_replaced;
use super::prefix::covering_positions;
use super::reset::is_reset_due;
use super::subscribe::{Opened, Origin};
use super::{Batch, Pull};
use crate::{Code, Database, Error, Result, Stream, StreamId, Version, lock};

/// A `futures::Stream` of whole versions that resumes after its last checkpoint. It ends only after an error.
///
/// Versions after the checkpoint are delivered again after a restart. To apply each exactly once, store the
/// version with its effects, and subscribe with [`Start::After`](super::Start::After) that version.
#[derive(Debug)]
pub struct Subscription {
    pull: Pull,
    checkpointer: Checkpointer,
    streams: Vec<Stream>,
    whole_after: Version,
    begins_unfinished: bool,
    warning: Option<String>,
    pub(super) origin: Origin,
}

/// Checkpoints a [`Subscription`] from another task, or after a stream combinator has taken it.
#[derive(Clone, Debug)]
pub struct Checkpointer(Arc<Mutex<Delivered>>);

/// A reset replaces both.
#[derive(Clone, Debug)]
struct Delivered {
    cursors: Cursors,
    through: Version,
}

impl Database {
    /// Creates or moves a consumer's cursors without reading. An engine that checkpoints rarely can report
    /// under a second name what it has applied in memory, for [`Database::wait_applied`].
    pub async fn mark_applied(
        &self,
        consumer: &str,
        streams: &[&Stream],
        version: Version,
    ) -> Result<()> {
        self.latest_at_least(version).await?;
        self.cursors(consumer, streams)?.open(version).await
    }

    /// Checkpoints for a consumer in another process.
    #[doc(hidden)]
    pub async fn advance_cursors(
        &self,
        consumer: &str,
        streams: &[&Stream],
        version: Version,
    ) -> Result<()> {
        self.latest_at_least(version).await?;
        self.cursors(consumer, streams)?.advance_remote(version).await
    }

    /// Like [`Database::advance_cursors`], also for all of the consumer's cursors under `prefix`.
    #[doc(hidden)]
    pub async fn advance_prefix(
        &self,
        consumer: &str,
        streams: &[&Stream],
        prefix: &str,
        version: Version,
    ) -> Result<()> {
        self.latest_at_least(version).await?;
        self.cursors(consumer, streams)?.advance_prefix(prefix, version).await
    }

    /// Like [`Database::unsubscribe`], also for the consumer's cursors and position under `prefix`.
    #[doc(hidden)]
    pub async fn unsubscribe_prefix(
        &self,
        consumer: &str,
        streams: &[&Stream],
        prefix: &str,
    ) -> Result<()> {
        self.cursors(consumer, streams)?.remove_prefix(prefix).await
    }

    /// Removes a consumer's or a service's cursors, so that they no longer retain records. With its last one
    /// under a prefix, the consumer also loses its position there.
    pub async fn unsubscribe(&self, consumer: &str, streams: &[&Stream]) -> Result<()> {
        let cursors = self.cursors(consumer, streams)?;
        cursors.remove().await?;
        let successors = streams.iter().filter(|of| of.is_table() && of.may_be_successor);
        match Box::pin(forget_replaced(&cursors, &Vec::from_iter(successors.map(|of| of.id)))).await
        {
            // Such a consumer starts over with `skip_deleted_through`.
            Err(error) if error.code() == Code::PermissionDenied => {}
            forgotten => forgotten?,
        }
        super::prefix::forget(self, consumer, streams).await
    }

    /// Waits until a consumer has checkpointed every record of these streams through `version`, for up to
    /// [`Limits::timeout`](crate::Limits::timeout). A frontend then reads its own writes from that consumer.
    pub async fn wait_applied(
        &self,
        consumer: &str,
        streams: &[&Stream],
        version: Version,
    ) -> Result<()> {
        let cursors = self.cursors(consumer, streams)?;
        let applied = async {
            loop {
                match self.wait_for_checkpoint(&cursors, streams, version).await {
                    // The cursor has moved on since it was read.
                    Err(error) if error.code() == Code::Trimmed => {}
                    result => return result,
                }
            }
        };
        let awaited = format!("consumer {consumer:?} to apply {version}");
        self.until(self.deadline(self.0.limits.timeout), &awaited, applied).await?
    }

    async fn wait_for_checkpoint(
        &self,
        cursors: &Cursors,
        streams: &[&Stream],
        version: Version,
    ) -> Result<()> {
        let from = PullFrom::after(vec![StreamId::RETENTION], self.latest_version().await?);
        let mut changes = self.0.session.reader(from).await?;
        while self.lags(cursors, streams, version).await? {
            changes.next(Version::ZERO).await?;
        }
        Ok(())
    }

    /// A cursor below `version` does not lag if its stream has no record in between.
    async fn lags(&self, cursors: &Cursors, streams: &[&Stream], version: Version) -> Result<bool> {
        for (stream, stored) in cursors.stored().await? {
            let Some(through) = stored.position else {
                let will_read = covering_positions(cursors, streams).await?.contains_key(&stream);
                return if will_read { Ok(true) } else { Err(cursors.unknown(stream).into()) };
            };
            if stored.snapshot.is_some() {
                return Ok(true);
            }
            if through < version {
                let from = PullFrom::after(vec![stream], through).bytes_max(1);
                let pulled = self.0.session.reader(from).await?.next(version).await?;
                if pulled.batches.first().is_some_and(|batch| batch.version <= version) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    fn cursors(&self, consumer: &str, streams: &[&Stream]) -> Result<Cursors> {
        let ids = streams.iter().map(|stream| stream.id_in(self)).collect::<Result<Vec<_>>>()?;
        Cursors::new(self, consumer, ids.into_iter())
    }
}

impl Subscription {
    /// Waits for the next version. Dropping the future loses nothing.
    pub async fn next_batch(&mut self) -> Result<Batch> {
        let ended = || Error::new(Code::Malformed, "the subscription has failed; subscribe again");
        self.try_next().await?.ok_or_else(ended)
    }

    /// Records durably that everything through `version` is applied and may be deleted. Fails with
    /// [`Code::FutureVersion`] if that version has not been delivered, and with [`Code::CursorMoved`] if
    /// another consumer has advanced the cursor.
    pub async fn checkpoint(&self, version: Version) -> Result<()> {
        self.checkpointer.checkpoint(version).await
    }

    /// A handle that checkpoints without borrowing the subscription.
    #[must_use]
    pub fn checkpointer(&self) -> Checkpointer {
        self.checkpointer.clone()
    }

    /// The version after which the next batch comes.
    #[must_use]
    pub fn position(&self) -> Version {
        self.checkpointer.delivered()
    }

    /// The streams that it began with. [`Batch::created`] names the later ones.
    #[must_use]
    pub fn streams(&self) -> &[Stream] {
        &self.streams
    }

    /// With [`Start::Oldest`](super::Start::Oldest), the streams whose oldest records were gone when the
    /// consumer began there, until its first checkpoint. A stream that begins with its snapshot is not among
    /// them.
    #[must_use]
    pub fn trimmed_streams(&self) -> &[StreamId] {
        self.pull.trimmed_streams()
    }

    /// Only batches through this version [may be partial](Batch::may_be_partial). Together they give each
    /// table's rows at this version.
    #[must_use]
    pub const fn whole_after(&self) -> Version {
        self.whole_after
    }

    /// [`Batch::is_unfinished`] for the version after which it began.
    #[must_use]
    pub const fn begins_unfinished(&self) -> bool {
        self.begins_unfinished
    }

    /// Set if a subscription by prefix cannot retain new streams and dropped tables, or if a restore may have
    /// lost a table under it. It is also logged through `tracing`.
    #[must_use]
    pub fn warning(&self) -> Option<&str> {
        self.warning.as_deref()
    }

    pub(super) fn new(opened: Opened) -> Self {
        let Opened {
            cursors,
            streams,
            pull,
            after,
            whole_after,
            begins_unfinished,
            warning,
            origin,
            ..
        } = opened;
        let checkpointer = Checkpointer(Arc::new(Delivered { cursors, through: after }.into()));
        Self { pull, checkpointer, streams, whole_after, begins_unfinished, warning, origin }
    }

    /// Delivers the batches that `wrap` makes of its own.
    pub(super) fn wrap<S>(mut self, wrap: impl FnOnce(Pull, Checkpointer) -> S) -> Self
    where
        S: futures_util::Stream<Item = Result<Batch>> + Send + 'static,
    {
        let trimmed_streams = self.trimmed_streams().to_vec();
        let own = core::mem::replace(&mut self.pull, Pull::of(stream::empty(), Vec::new()));
        self.pull = Pull::of(wrap(own, self.checkpointer()), trimmed_streams);
        self
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        lock(&self.checkpointer.0).cursors.release();
    }
}

impl Checkpointer {
    /// See [`Subscription::checkpoint`].
    pub async fn checkpoint(&self, version: Version) -> Result<()> {
        let Delivered { cursors, through: delivered } = lock(&self.0).clone();
        if version > delivered {
            let detail = format!(
                "cannot checkpoint {version}: the subscription has read through {delivered}"
            );
            return Err(Error::new(Code::FutureVersion, detail));
        }
        if version < cursors.rows_at {
            let detail =
                format!("{version} is partial: the rows at the start end at {}", cursors.rows_at);
            return Err(Error::new(Code::Malformed, detail));
        }
        match cursors.advance(version).await {
            // The reset comes next, and its checkpoint covers this one.
            Err(error) if Box::pin(is_reset_due(&cursors, &error)).await => Ok(()),
            advanced => advanced,
        }
    }

    pub(super) fn delivered(&self) -> Version {
        lock(&self.0).through
    }

    pub(super) fn cursors(&self) -> Cursors {
        lock(&self.0).cursors.clone()
    }

    /// For a subscription that was opened again, and continues after `through`.
    pub(super) fn replace(&self, cursors: Cursors, through: Version) {
        let delivered = &mut *lock(&self.0);
        cursors.succeed(&delivered.cursors);
        *delivered = Delivered { cursors, through };
    }
}

impl futures_util::Stream for Subscription {
    type Item = Result<Batch>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let next = ready!(self.pull.poll_next_unpin(cx));
        if let Some(Ok(batch)) = &next {
            let delivered = &mut *lock(&self.checkpointer.0);
            delivered.cursors.note_delivered(batch);
            delivered.through = batch.version;
        }
        Poll::Ready(next)
    }
}
