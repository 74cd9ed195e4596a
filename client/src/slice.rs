//! Finite, filtered reads of one stream, such as a time slice.

use common::message::StreamState;
use common::{Filter, Offset, StreamId, Version};

use crate::handle::{Reader, SessionHandle};
use crate::{Batch, Error, PullFrom, snapshot};

/// The matching records that a stream held when [`SessionHandle::slice`] was called, in commit order.
#[derive(Debug)]
pub struct Slice {
    reader: Reader,
    position: Version,
    through: Version,
    is_trimmed: bool,
}

impl SessionHandle {
    /// Reads a stream from its trim position through the latest committed version. With
    /// [`Filter::within`], log servers skip what their time index excludes.
    /// Fails with `trimmed` if the oldest records are in a snapshot.
    pub async fn slice(&self, stream: StreamId, filter: Filter) -> Result<Slice, Error> {
        let (slice, state) = self.open_slice(stream, filter).await?;
        snapshot::check_pull_is_whole(self, &state).await.map(|()| slice)
    }

    /// Like [`SessionHandle::slice`], but leaves out a snapshot's records.
    pub async fn slice_after_snapshot(
        &self,
        stream: StreamId,
        filter: Filter,
    ) -> Result<Slice, Error> {
        Ok(self.open_slice(stream, filter).await?.0)
    }

    async fn open_slice(
        &self,
        stream: StreamId,
        filter: Filter,
    ) -> Result<(Slice, StreamState), Error> {
        let through = self.read_version().await?;
        let state = self.describe_at(vec![stream], through).await?.remove(0);
        self.check_not_deleted(vec![stream]).await?;
        let position = state.trimmed_through;
        let reader = self.reader(PullFrom::after(vec![stream], position).filter(filter)).await?;
        let is_trimmed = state.first_offset > Offset::ZERO;
        Ok((Slice { reader, position, through, is_trimmed }, state))
    }
}

impl Slice {
    /// Whether the stream's oldest records are gone. Some of them may have matched.
    #[must_use]
    pub const fn is_trimmed(&self) -> bool {
        self.is_trimmed
    }

    /// The next versions, or `None` at the end. [`Batch::records`] returns their matching records, which
    /// may be none. Dropping this future loses nothing.
    ///
    /// # Errors
    /// As [`Reader::next`]; `trimmed` if a trim overtakes the slice.
    pub async fn next(&mut self) -> Result<Option<Vec<Batch>>, Error> {
        if self.position >= self.through {
            return Ok(None);
        }
        let mut pulled = self.reader.next(self.through).await?;
        self.position = pulled.through;
        pulled.batches.retain(|batch| batch.version <= self.through);
        Ok(Some(pulled.batches).filter(|batches| !batches.is_empty()))
    }
}
