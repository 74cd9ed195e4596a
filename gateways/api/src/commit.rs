//! Commit: the end of one attempt of an interactive transaction.

use core::time::Duration;

use millrace_client::gateway::RemoteAttempt;
use millrace_client::{Code, Committed, Result, StreamId, Transaction, Version};

use crate::changes::Changes;
use crate::outcome::Stored;
use crate::v1::{CommitRequest, WriteResponse};
use crate::write::Decided;
use crate::{Caller, Gateway, Permission, malformed};

impl Gateway {
    pub async fn commit(
        &self,
        caller: &dyn Caller,
        mut request: CommitRequest,
    ) -> Result<WriteResponse> {
        // It is no part of the request's hash, because nodes of 0.3.0 drop it from a gRPC request.
        let token = core::mem::take(&mut request.retry_token);
        request.ranges.iter().try_for_each(|of| caller.require(Permission::Read(&of.table)))?;
        let changes = Changes::new(caller, &request.writes, &request.appends)?;
        // Without the ranges, a commit that was meant to be checked would overwrite blindly.
        if (request.read_version == 0) != request.ranges.is_empty() {
            return Err(malformed("give both read_version and ranges, or neither"));
        }
        let decided =
            self.with_names(|| self.decide_commit(caller, &request, &token, &changes)).await?;
        Ok(self.respond(decided, &changes).await)
    }

    async fn decide_commit(
        &self,
        caller: &dyn Caller,
        request: &CommitRequest,
        token: &str,
        changes: &Changes<'_>,
    ) -> Result<Committed<Decided>> {
        let CommitRequest { request_id, ranges, .. } = request;
        changes.check_spellings(self, ranges).await?;
        let row = self.outcome_row(caller, changes.id(request_id), request).await?;
        let (row, mut read_version) = (row.as_ref(), Version(request.read_version));
        let apply = |tx: Transaction| async move {
            let mut outcome = WriteResponse::default();
            changes.apply(self, &tx, &mut outcome).await.map(|()| outcome)
        };
        if ranges.is_empty() {
            return self.decide_once(row, apply).await;
        }
        self.check_version(read_version).await?;
        let mut latest = read_version;
        if let Some(row) = row {
            latest = match self.stored_outcome(row).await? {
                Stored::Outcome(decided) => return Ok(*decided),
                Stored::NothingAt(version) => version,
            };
            // At its own version, a late commit would search all newer outcomes for its id.
            let is_late = read_version < latest.minus_saturating(self.db.knobs().life_versions);
            if latest < read_version
                || (is_late && self.are_unchanged(ranges, read_version, latest).await?)
            {
                read_version = latest;
            }
        } else if !token.is_empty() {
            latest = self.db.latest_version().await?;
        }
        let took = Duration::from_micros(latest.0.saturating_sub(read_version.0));
        // As in the SDKs, only a table's writers can make others wait.
        let writable = ranges
            .iter()
            .filter(|of| !token.is_empty() && caller.allows(Permission::Write(&of.table)));
        let tables = writable.map(|range| StreamId(range.table_id)).collect();
        let (mut attempt, tx) = RemoteAttempt::begin(&self.db, token, took, tables).await?;
        tx.read_at(Ok(read_version))?;
        for range in ranges {
            self.declare(&tx, range).await?;
        }
        let commit = async {
            let outcome = apply(tx.clone()).await?;
            row.map_or(Ok(()), |row| row.write(&tx, &outcome))?;
            Result::<_>::Ok(attempt.commit(&tx).await?.with_value((outcome, None)))
        };
        let reason = match commit.await {
            Err(error)
                if error.is_retryable()
                    && matches!(error.code(), Code::Conflict | Code::TooOld) =>
            {
                error.to_string()
            }
            ended => return ended,
        };
        // The conflict may be with a copy of this request.
        let refusal = WriteResponse { reason, retry_token: attempt.token(), ..<_>::default() };
        let decided = self.decide_once(row, |_| core::future::ready(Ok(refusal.clone()))).await?;
        if decided.value.1.is_none() {
            Box::pin(attempt.wait()).await.into_iter().for_each(|of| caller.keep_reservation(of));
        }
        Ok(decided)
    }
}
