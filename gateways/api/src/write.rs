//! Append and Transact, and the response of any write.

use core::time::Duration;
use std::collections::BTreeMap;

use bytes::Bytes;
use client::PullFrom;
use futures_util::future::{Either, select};
use millrace_client::{Committed, Offset, Position, Result, RunOptions, StreamId, Transaction};

use crate::changes::{Change, Changes};
use crate::conditions::Condition;
use crate::outcome::OutcomeRow;
use crate::read::position_text;
use crate::v1::{AppendRequest, Query, StreamOffset, TransactRequest, WriteResponse};
use crate::{Caller, Gateway, Permission, malformed};

/// A repeat is answered without its offsets after this time, as when they are in an archive that is down.
const OFFSETS_WAIT: Duration = Duration::from_secs(3);

/// An outcome, with its position if an earlier call has stored it.
pub(crate) type Decided = (WriteResponse, Option<Position>);

/// A request that is valid, and permitted for its caller.
pub(crate) struct Transact<'a> {
    pub(crate) conditions: Vec<Condition<'a>>,
    pub(crate) reads: &'a [Query],
    pub(crate) changes: Changes<'a>,
}

impl Gateway {
    pub async fn append(
        &self,
        caller: &dyn Caller,
        request: AppendRequest,
    ) -> Result<WriteResponse> {
        let AppendRequest { request_id, appends } = request;
        if appends.is_empty() {
            return Err(malformed("appends is empty"));
        }
        self.transact(caller, TransactRequest { request_id, appends, ..<_>::default() }).await
    }

    pub async fn transact(
        &self,
        caller: &dyn Caller,
        request: TransactRequest,
    ) -> Result<WriteResponse> {
        let checked = &Transact::new(caller, &request)?;
        let changes = &checked.changes;
        let decide = || async {
            let row = self.outcome_row(caller, changes.id(&request.request_id), &request).await?;
            let row = row.as_ref();
            let decided = if let Some((table, key, amount)) = checked.only_add() {
                Box::pin(self.add(table, key, amount, row)).await?
            } else if let Some(committed) = self.commit_directly(checked, row).await? {
                committed
            } else {
                Box::pin(self.decide_once(row, |tx| self.attempt(caller, tx, checked))).await?
            };
            if let (Some(_), (outcome, None)) = (row, &decided.value) {
                caller.count_stored(prost::Message::encoded_len(outcome));
            }
            Ok(decided)
        };
        let mut decided = self.with_names(decide).await?;
        // With the position of a shared transaction, a condition would overlook the later adds in it.
        if checked.only_add().is_some() {
            return Ok(take_outcome(&mut decided).0);
        }
        Ok(self.respond(decided, changes).await)
    }

    async fn attempt(
        &self,
        caller: &dyn Caller,
        tx: Transaction,
        Transact { conditions, reads, changes }: &Transact<'_>,
    ) -> Result<WriteResponse> {
        let mut outcome = WriteResponse {
            failed_conditions: self.failed_conditions(&tx, conditions).await?,
            results: self.run_queries(caller, &tx, reads).await?,
            ..WriteResponse::default()
        };
        outcome.results.iter_mut().for_each(|result| result.ranges.clear());
        if !reads.is_empty() {
            caller.reserve(prost::Message::encoded_len(&outcome))?;
        }
        if outcome.failed_conditions.is_empty() {
            changes.apply(self, &tx, &mut outcome).await?;
        } else {
            // A refusal holds at its read version, so storing it need not conflict with later writes.
            outcome.version = tx.forget_reads().await?.0;
        }
        Ok(outcome)
    }

    /// Runs a transaction and stores its outcome, unless the row has one.
    pub(crate) async fn decide_once<F>(
        &self,
        row: Option<&OutcomeRow>,
        decide: impl Fn(Transaction) -> F,
    ) -> Result<Committed<Decided>>
    where
        F: Future<Output = Result<WriteResponse>>,
    {
        let decide = &decide;
        let body = |tx: Transaction| async move {
            if let Some(row) = row
                && let Some((outcome, position)) = row.read(&tx).await?
            {
                return Ok((outcome, Some(position)));
            }
            let outcome = decide(tx.clone()).await?;
            row.map_or(Ok(()), |row| row.write(&tx, &outcome))?;
            Ok((outcome, None))
        };
        self.db.run_with(RunOptions::new(), body).await
    }

    /// It cannot fail, because the outcome is decided.
    pub(crate) async fn respond(
        &self,
        mut committed: Committed<Decided>,
        changes: &Changes<'_>,
    ) -> WriteResponse {
        let (mut response, earlier) = take_outcome(&mut committed);
        if response.committed && !response.is_repeat {
            changes.count_deleted();
        }
        let Some(position) = earlier.or(committed.position()).filter(|_| response.committed) else {
            return response;
        };
        response.position = position_text(position);
        let mut streams = Vec::new();
        for name in &changes.names {
            let Ok(stream) = self.stream(name).await else { break };
            streams.push(stream);
        }
        let mut found = BTreeMap::new();
        if response.is_repeat {
            let find =
                || self.find_offsets(streams.iter().map(|stream| stream.id()).collect(), position);
            let limit = self.db.clock().sleep(OFFSETS_WAIT);
            if let Either::Left((Ok(offsets), _)) =
                select(Box::pin(self.db.retrying(find)), limit).await
            {
                found = offsets;
            }
        }
        response.offsets.extend(streams.iter().filter_map(|stream| {
            let offset = committed.offset(stream).or(found.get(&stream.id()).copied())?;
            Some(StreamOffset { stream: stream.name().to_owned(), offset: offset.0 })
        }));
        response
    }

    async fn find_offsets(
        &self,
        streams: Vec<StreamId>,
        position: Position,
    ) -> Result<BTreeMap<StreamId, Offset>, client::Error> {
        let from = PullFrom::after(streams, position.version.minus_saturating(1)).bytes_max(1);
        let pulled = self.db.session().reader(from).await?.next(position.version).await?;
        let runs = pulled.batches.iter().flat_map(|batch| batch.runs());
        Ok(runs
            .filter(|run| run.position == position)
            .map(|run| (run.stream, run.offset))
            .collect())
    }
}

impl<'a> Transact<'a> {
    fn new(caller: &'a dyn Caller, request: &'a TransactRequest) -> Result<Self> {
        let TransactRequest { conditions, reads, writes, appends, part, .. } = request;
        let conditions =
            conditions.iter().map(|one| Condition::new(caller, one)).collect::<Result<_>>()?;
        reads.iter().try_for_each(|query| caller.require(Permission::Read(&query.table)))?;
        let changes =
            part.iter().try_fold(Changes::new(caller, writes, appends)?, Changes::with_part)?;
        Ok(Self { conditions, reads, changes })
    }

    /// The table, key and amount of a request that has nothing else.
    fn only_add(&self) -> Option<(&'a str, &'a Bytes, i64)> {
        match (&self.changes.writes[..], self.changes.appends, &self.conditions[..], self.reads) {
            (&[(table, Change::Add(key, amount))], [], [], []) if self.changes.part.is_none() => {
                Some((table, key, amount))
            }
            _ => None,
        }
    }
}

/// The response without its position and offsets.
fn take_outcome(committed: &mut Committed<Decided>) -> Decided {
    let (mut response, earlier) = core::mem::take(&mut committed.value);
    response.is_repeat = earlier.is_some();
    if response.version == 0 {
        response.version = earlier.map_or(committed.version, |position| position.version).0;
    }
    (response, earlier)
}
