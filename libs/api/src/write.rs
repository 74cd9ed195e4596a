//! Append, Transact and Commit.

use core::mem::take;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use client::PullFrom;
use futures_util::future::{Either, select};
use millrace_client::{
    Code, Committed, Offset, Op, Position, Record, Result, RunOptions, StreamId, Transaction,
    Version,
};

use crate::outcome::OutcomeRow;
use crate::read::position_text;
use crate::v1::{
    AppendRequest, CommitRequest, Event, StreamOffset, TransactRequest, Write, WriteResponse,
};
use crate::{Caller, Gateway, Permission, malformed};

/// A repeat is answered without its offsets after this time, as when they are in an archive that is down.
const OFFSETS_WAIT: Duration = Duration::from_secs(3);

/// An outcome, with its position if an earlier call has stored it.
type Decided = (WriteResponse, Option<Position>);

/// The version at which a call's first attempt reads.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FirstRead {
    Latest,
    /// It needs no round trip. The resolvers prove the reads current, so only a commit counts (I29).
    LastCommit,
}

#[derive(Clone, Copy)]
struct Changes<'a>(&'a [Write], &'a [Event]);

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
        let TransactRequest { request_id, conditions, reads, writes, appends } = &request;
        let changes = Changes(writes, appends);
        let read_tables =
            || conditions.iter().map(|of| &of.table).chain(reads.iter().map(|of| &of.table));
        // A condition reveals values too.
        changes.check(caller, read_tables())?;
        let first_read = changes.first_read(request_id, read_tables());
        let decide = |tx: Transaction| async move {
            let mut outcome = WriteResponse {
                failed_conditions: self.failed_conditions(&tx, conditions).await?,
                results: self.run_queries(&tx, reads).await?,
                ..WriteResponse::default()
            };
            outcome.results.iter_mut().for_each(|result| result.ranges.clear());
            if !reads.is_empty() {
                caller.reserve(prost::Message::encoded_len(&outcome))?;
            }
            outcome.committed = outcome.failed_conditions.is_empty();
            if outcome.committed {
                self.apply(&tx, changes).await?;
            }
            Ok(outcome)
        };
        self.with_names(|| async {
            let row = self.outcome_row(caller, changes.id(request_id), &request).await?;
            let committed = self.decide_once(row.as_ref(), first_read, decide).await?;
            if let (Some(_), (outcome, None)) = (row, &committed.value) {
                caller.count_stored(prost::Message::encoded_len(outcome));
            }
            Ok(self.respond(committed.value.clone(), &committed, changes).await)
        })
        .await
    }

    pub async fn commit(
        &self,
        caller: &dyn Caller,
        request: CommitRequest,
    ) -> Result<WriteResponse> {
        let changes = Changes(&request.writes, &request.appends);
        changes.check(caller, request.ranges.iter().map(|of| &of.table))?;
        // Without the ranges, a commit that was meant to be checked would overwrite blindly.
        if (request.read_version == 0) != request.ranges.is_empty() {
            return Err(malformed("give both read_version and ranges, or neither"));
        }
        self.with_names(|| self.commit_checked(caller, &request, changes)).await
    }

    async fn commit_checked(
        &self,
        caller: &dyn Caller,
        request: &CommitRequest,
        changes: Changes<'_>,
    ) -> Result<WriteResponse> {
        let row = self.outcome_row(caller, changes.id(&request.request_id), request).await?;
        let (row, mut read_version) = (row.as_ref(), Version(request.read_version));
        if read_version > Version::ZERO {
            self.check_version(read_version).await?;
        }
        if let Some(row) = row {
            let stored = self
                .db
                .run_with(RunOptions::new(), |tx| async move { row.read(&tx).await })
                .await?;
            if let Some((outcome, position)) = stored.value.clone() {
                return Ok(self.respond((outcome, Some(position)), &stored, changes).await);
            }
            // At its own version, a late commit would search all newer outcomes for its id.
            let is_late =
                read_version < stored.version.minus_saturating(self.db.knobs().life_versions);
            if request.ranges.is_empty()
                || stored.version < read_version
                || (is_late
                    && self.are_unchanged(&request.ranges, read_version, stored.version).await?)
            {
                read_version = stored.version;
            }
        }
        let outcome = WriteResponse { committed: true, ..WriteResponse::default() };
        let mut attempts = self.db.attempts(RunOptions::new());
        let tx = attempts.begin().await?;
        if read_version > Version::ZERO {
            tx.read_at(Ok(read_version))?;
        }
        for range in &request.ranges {
            self.declare(&tx, range).await?;
        }
        self.apply(&tx, changes).await?;
        row.map_or(Ok(()), |row| row.write(&tx, &outcome))?;
        let reason = match attempts.commit_once().await {
            Ok(committed) => return Ok(self.respond((outcome, None), &committed, changes).await),
            Err(error)
                if error.is_retryable()
                    && matches!(error.code(), Code::Conflict | Code::TooOld) =>
            {
                error.to_string()
            }
            Err(error) => return Err(error),
        };
        // The conflict may be with a copy of this request.
        let refuse =
            |_| core::future::ready(Ok(WriteResponse { reason: reason.clone(), ..<_>::default() }));
        let committed = self.decide_once(row, FirstRead::Latest, refuse).await?;
        Ok(self.respond(committed.value.clone(), &committed, changes).await)
    }

    /// Runs a transaction and stores its outcome, unless the row has one.
    async fn decide_once<F>(
        &self,
        row: Option<&OutcomeRow>,
        first_read: FirstRead,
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
        let mut attempts = self.db.attempts(RunOptions::new());
        let mut tries_last_commit = first_read == FirstRead::LastCommit;
        loop {
            let tx = attempts.begin().await?;
            let may_be_stale = take(&mut tries_last_commit) && tx.read_at_last_commit()?;
            let result = body(tx).await;
            let writes = |(outcome, earlier): &Decided| outcome.committed && earlier.is_none();
            if may_be_stale && result.as_ref().is_ok_and(|decided| !writes(decided)) {
                continue;
            }
            match attempts.finish(result).await {
                Ok(Some(committed)) => return Ok(committed),
                Err(error) if !may_be_stale || error.is_outcome_unknown() => return Err(error),
                Ok(None) | Err(_) => {}
            }
        }
    }

    async fn apply(&self, tx: &Transaction, Changes(writes, appends): Changes<'_>) -> Result<()> {
        for Write { table, key, value, .. } in writes {
            let (table, key) = (self.table(table).await?, key.as_ref().expect("it was checked"));
            match value {
                Some(value) => tx.put(&table, key, value)?,
                None => tx.delete(&table, key)?,
            }
        }
        for event in appends {
            tx.append_record(&self.stream(&event.stream).await?, &record_of(event))?;
        }
        Ok(())
    }

    /// It cannot fail, because the outcome is decided.
    async fn respond<T>(
        &self,
        (mut response, earlier): Decided,
        committed: &Committed<T>,
        changes: Changes<'_>,
    ) -> WriteResponse {
        response.is_repeat = earlier.is_some();
        response.version = earlier.map_or(committed.version, |position| position.version).0;
        let Some(position) = earlier.or(committed.position()).filter(|_| response.committed) else {
            return response;
        };
        response.position = position_text(position);
        let mut streams = Vec::new();
        for name in changes.names() {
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

impl<'a> Changes<'a> {
    fn check(self, caller: &dyn Caller, mut read: impl Iterator<Item = &'a String>) -> Result<()> {
        read.try_for_each(|table| caller.require(Permission::Read(table)))?;
        self.names().into_iter().try_for_each(|name| caller.require(Permission::Write(name)))?;
        if self.0.iter().any(|write| write.key.is_none() || write.value.is_some() == write.delete) {
            return Err(malformed("a write needs key, and either value or delete"));
        }
        if self
            .1
            .iter()
            .any(|event| event.delete && (event.key.is_none() || !event.value.is_empty()))
        {
            return Err(malformed("an event with delete needs a key and no value"));
        }
        Ok(())
    }

    /// A commit notices the deletion of a table only if it writes to it (I27).
    fn first_read(self, request_id: &str, read: impl Iterator<Item = &'a String>) -> FirstRead {
        let (written, mut read) = (self.names(), read.peekable());
        let reads = read.peek().is_some() || !self.id(request_id).is_empty();
        let is_checked = reads && read.all(|table| written.contains(table));
        if is_checked { FirstRead::LastCommit } else { FirstRead::Latest }
    }

    /// A request that changes nothing stores no outcome: its caller may have no permission to write.
    const fn id(self, request_id: &str) -> &str {
        if self.0.is_empty() && self.1.is_empty() { "" } else { request_id }
    }

    fn names(self) -> BTreeSet<&'a String> {
        self.0.iter().map(|of| &of.table).chain(self.1.iter().map(|of| &of.stream)).collect()
    }
}

fn record_of(event: &Event) -> Record {
    let op = match event.key {
        None => Op::Append,
        Some(_) if event.delete => Op::Delete,
        Some(_) => Op::Put,
    };
    let headers = event.headers.iter().map(|of| (of.name.clone(), of.value.clone())).collect();
    Record {
        op,
        key: event.key.clone().unwrap_or_default(),
        value: event.value.clone(),
        event_time_us: event.event_time_us,
        headers,
    }
}
