//! Reads where a stream ends, so that an append can depend on it (I31).

use client::PullFrom;
use client::handle::SessionHandle;
use common::internal::{Feature, Selector};
use futures_util::TryFutureExt;
use futures_util::future::try_join;

use super::version::retry_if_abandoned;
use super::{Attempt, Transaction};
use crate::{Code, Offset, Result, Stream, StreamId, Version};

impl Transaction {
    /// The offset that the stream's next record gets. Any concurrent append to it is a conflict.
    ///
    /// ```no_run
    /// # use millrace_client::*;
    /// # async fn example(db: Database, order: Stream) -> Result<()> {
    /// db.run(async |tx| {
    ///     if tx.next_offset(&order).await? != Offset(3) {
    ///         return Err(Error::abort("the order has changed"));
    ///     }
    ///     tx.append(&order, "shipped")
    /// })
    /// .await
    /// # }
    /// ```
    pub async fn next_offset(&self, stream: &Stream) -> Result<Offset> {
        let Attempt { db, deadline, .. } = &*self.attempt;
        let id = self.keep_error(stream.id_in(db))?;
        loop {
            let version = self.current_version().await?;
            let read = next_offset_at(&db.0.session, id, version).map_err(retry_if_abandoned);
            let stored = db.until(*deadline, "a stream's offset", Box::pin(read)).await.flatten();
            let accepted = self.update(|open| {
                let stored = stored?;
                let is_accepted = open.accepts(version, self.isolation);
                Ok(is_accepted.then(|| open.buffer.next_offset(stream, stored, self.isolation)))
            });
            if let Some(offset) = accepted? {
                return Ok(offset);
            }
        }
    }
}

async fn next_offset_at(
    session: &SessionHandle,
    stream: StreamId,
    version: Version,
) -> Result<Offset, client::Error> {
    let (states, catalog) = try_join(
        session.describe_at(vec![stream], version),
        session.look_up(vec![Selector::Id(stream)]),
    )
    .await?;
    catalog.check_position(version)?;
    if !catalog.contains(stream) {
        return Err(client::Error::new(
            Code::UnknownStream,
            format!("stream {stream} was deleted"),
        ));
    }
    session.require(Feature::NextOffset).await?;
    let state = states[0];
    if state.last_version <= version {
        return Ok(state.next_offset);
    }
    let mut reader = session.reader(PullFrom::after(vec![stream], version).bytes_max(1)).await?;
    let first_run = match reader.next(state.last_version).await {
        // A principal may write to a stream that it cannot read.
        Err(error) if matches!(error.code(), Code::Trimmed | Code::PermissionDenied) => None,
        pulled => pulled?.batches.iter().flat_map(|batch| batch.runs()).next(),
    };
    let changed =
        || client::Error::new(Code::TooOld, format!("{stream} has changed since {version}"));
    Ok(first_run.ok_or_else(changed)?.offset)
}
