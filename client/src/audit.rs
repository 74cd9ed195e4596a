//! Reads and trims the audit stream. The `audit` crate decodes its records.

use common::{Code, StreamId, Version};

use crate::handle::{SessionHandle, unexpected_response};
use crate::session::Response;
use crate::{Error, PullFrom, TrimState};

/// Pulls in a row that may be refused as trimmed while the stream's description shows no new trim.
const STALE_TRIMS_MAX: u32 = 8;

/// What a reader of the audit stream finds next.
#[derive(Clone, Copy, Debug)]
pub enum AuditItem<'a> {
    /// The records through this version are trimmed.
    Trimmed(Version),
    /// The value of the record of this version.
    Record(Version, &'a [u8]),
}

impl SessionHandle {
    /// Visits the audit stream above `after`, until a record reaches `through` or the log is known beyond
    /// `committed`, a read version: if that is a recovery transaction, only the next record accounts for it.
    /// A trim that overtakes the reader is visited too.
    ///
    /// # Errors
    /// The first error of a pull or of `visit`.
    pub async fn read_audit<E: From<Error>>(
        &self,
        (mut after, through): (Version, Version),
        committed: Version,
        mut visit: impl FnMut(AuditItem<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let (streams, mut stale_trims) = (vec![StreamId::AUDIT], 0);
        while after <= committed {
            let states = self.describe_at(streams.clone(), committed).await?;
            let trimmed = states.first().map_or(after, |state| state.trimmed_through);
            if trimmed > after {
                visit(AuditItem::Trimmed(trimmed))?;
                (after, stale_trims) = (trimmed, 0);
            }
            let mut reader = self.reader(PullFrom::after(streams.clone(), after)).await?;
            while after <= committed {
                let pulled = match reader.next(committed.plus(1)).await {
                    Err(error)
                        if error.code() == Code::Trimmed && stale_trims < STALE_TRIMS_MAX =>
                    {
                        stale_trims += 1;
                        break;
                    }
                    pulled => pulled?,
                };
                for run in pulled.batches.iter().flat_map(|batch| batch.runs()) {
                    for record in run.records() {
                        visit(AuditItem::Record(run.position.version, record?.1.value))?;
                    }
                    if run.position.version >= through {
                        return Ok(());
                    }
                }
                after = pulled.through;
            }
        }
        Ok(())
    }

    /// See [`Session::trim_audit`](crate::session::Session::trim_audit).
    ///
    /// # Errors
    /// [`Code::TimedOut`] unless every replica has persisted the trim in time.
    pub async fn trim_audit(&self, through: Version) -> Result<TrimState, Error> {
        match self.request(move |session, cx, call| session.trim_audit(cx, call, through)).await? {
            Response::Trimmed(state) => Ok(state),
            other => Err(unexpected_response(&other)),
        }
    }
}
