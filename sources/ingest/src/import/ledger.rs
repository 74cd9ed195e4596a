//! Import positions. The stream `__import/ID` has one key for each file that went into stream `ID`.
//!
//! Every batch commits together with its file's position, and reads and writes a conflict key that is
//! derived from the file's first row. So of two processes that import the same rows, only one continues.
//!
//! A put must not replace a live writer's value. So before each batch of puts, the stream's length must equal
//! the imported rows, and the commit conflicts with any declared write to the stream's keys.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use client::snapshot::{self, Compaction};
use client::{Client, Error, Transaction, conflict_key, conflict_key_end};
use common::catalog::import_name;
use common::{Code, Offset, Refusal, StreamId, Version};

use super::options::Import;
use super::plan::{Batch, Plan};
use super::position::{Position, Unchecked};
use crate::retry::retry;
use crate::streams::ensure_internal;

/// Bounds the positions that the next run has to read.
const COMMITS_PER_COMPACTION: u64 = 1024;

/// Commits the batches of one file.
pub(super) struct Ledger<'a> {
    client: &'a Client,
    target: StreamId,
    stream: StreamId,
    position: Position,
    /// The other files with the same first row, which the plan has ruled out.
    others: Vec<Position>,
    /// Both were current at this version.
    version: Option<Version>,
    commit_count: u64,
    /// Whether a record from anything but an import stops this one.
    is_exclusive: bool,
    /// The imported rows of all other files.
    other_rows: u64,
    /// Records that this import did not expect precede its last commit.
    is_preceded: AtomicBool,
}

/// The current positions of a target stream.
pub(super) async fn read(client: &Client, target: StreamId) -> Result<Vec<Position>> {
    let name = import_name(target);
    let Some(stream) = client.find_stream(&name).await? else { return Ok(Vec::new()) };
    let mut live = client.live_view([stream]).await?;
    live.reach(client.read_version().await?).await.with_context(|| name.clone())?;
    let version = live.view().through();
    let stored = live.view().scan(stream, b"", None, version)?;
    let positions: Result<_, _> = stored.map(|(_, value)| Position::decode(&value)).collect();
    positions.context(name)
}

/// Like [`read`], but fails if the stream has records that no import has written.
pub(super) async fn positions_if_alone(client: &Client, target: StreamId) -> Result<Vec<Position>> {
    // In this order, the positions cover all imported records that the length includes.
    let length = length(client, target).await?;
    let positions = read(client, target).await?;
    if length > Some(total_rows(&positions)) {
        let detail = "the stream has records of other writers, whose values the import could replace with \
                      older ones; accept that with --overwrite";
        bail!(Refusal::new(Code::Conflict, detail));
    }
    Ok(positions)
}

async fn length(client: &Client, target: StreamId) -> Result<Option<u64>> {
    Ok(client.describe_streams([target]).await?.first().map(|state| state.next_offset.0))
}

/// Fails if another process has imported rows of the plan's file since the plan was made.
pub(super) async fn check_unchanged(client: &Client, target: StreamId, plan: &Plan) -> Result<()> {
    let current = plan.start.find_in(read(client, target).await?);
    if current != plan.start.find_in(plan.earlier.clone()) {
        bail!(concurrent_import());
    }
    Ok(())
}

fn concurrent_import() -> Refusal {
    let detail = "another process has imported rows of this file; run again when it has ended";
    Refusal::new(Code::Conflict, detail)
}

pub(super) fn total_rows(positions: &[Position]) -> u64 {
    positions.iter().map(|position| position.prefix.rows).sum()
}

impl<'a> Ledger<'a> {
    pub(super) async fn open(
        client: &'a Client,
        target: StreamId,
        plan: &Plan,
        import: &Import,
    ) -> Result<Self> {
        let name = import_name(target);
        let stream = ensure_internal(client, &name).await?;
        let mut position = plan.start.clone();
        let (_, others) = position.find_in(plan.earlier.clone());
        let (is_exclusive, other_rows) =
            (import.is_exclusive(), total_rows(&plan.earlier) - position.prefix.rows);
        let unchecked = position
            .unchecked
            .unwrap_or(Unchecked { after_rows: position.prefix.rows, other_rows });
        position.set_unchecked((!import.allows_overlap).then_some(unchecked));
        Ok(Self {
            client,
            target,
            stream,
            position,
            others,
            version: None,
            commit_count: 0,
            is_exclusive,
            other_rows,
            is_preceded: AtomicBool::new(false),
        })
    }

    /// Returns the number of rows.
    pub(super) async fn commit(&mut self, batch: &Batch) -> Result<u64> {
        let known_rows = self.other_rows + self.position.prefix.rows;
        let has_grown = retry(|| self.length_if_exclusive()).await? > Some(known_rows);
        let attempt = match self.version.filter(|_| !has_grown) {
            Some(version) => Some(self.commit_at(version, batch).await),
            None => None,
        };
        self.version = Some(match attempt {
            Some(Ok(version)) => version,
            // The stored position shows what happened, and a permanent error occurs again.
            failed => {
                let is_unknown = matches!(failed, Some(Err(Error::Unknown(_))));
                retry(|| self.verify_and_commit(batch, is_unknown)).await?
            }
        });
        let rows = batch.prefix.rows - self.position.prefix.rows;
        self.position.prefix = batch.prefix;
        self.commit_count += 1;
        if self.commit_count.is_multiple_of(COMMITS_PER_COMPACTION) {
            self.compact().await;
        }
        Ok(rows)
    }

    /// The unchecked rows, if another import may have stored some of them too.
    pub(super) async fn concurrent_rows(&self) -> Result<Option<Unchecked>> {
        let Some(unchecked) = self.position.unchecked else { return Ok(None) };
        let positions = retry(|| read(self.client, self.target)).await?;
        let own_rows = self.position.find_in(positions.clone()).0.rows;
        Ok((total_rows(&positions) - own_rows > unchecked.other_rows).then_some(unchecked))
    }

    /// Records that no later run has to check the stored rows.
    pub(super) async fn mark_checked(&mut self) -> Result<()> {
        self.position.set_unchecked(None);
        // No row is written, so other writers do not matter.
        self.is_exclusive = false;
        self.commit(&Batch { records: Bytes::new(), prefix: self.position.prefix }).await.map(drop)
    }

    /// A failure, such as a conflict with another importer's compaction, only leaves more to read.
    pub(super) async fn compact(&self) {
        let settings = Compaction::default();
        if let Err(error) = snapshot::compact(self.client.handle(), self.stream, &settings).await {
            tracing::debug!("the import positions were not compacted: {error}");
        }
    }

    /// A write without conflict keys can slip in before any commit, also the last.
    pub(super) async fn check_last_commit(&self) -> Result<()> {
        if self.is_exclusive && self.is_preceded.load(Ordering::Relaxed) {
            retry(|| self.positions_if_alone()).await?;
        }
        Ok(())
    }

    async fn positions_if_alone(&self) -> Result<Vec<Position>> {
        match self.is_exclusive {
            true => positions_if_alone(self.client, self.target).await,
            false => read(self.client, self.target).await,
        }
    }

    async fn verify_and_commit(&self, batch: &Batch, is_unknown: bool) -> Result<Version> {
        let version = self.client.read_version().await?;
        let (stored, others) = self.position.find_in(self.positions_if_alone().await?);
        if others == self.others && stored == self.position.prefix {
            return Ok(self.commit_at(version, batch).await?);
        }
        if is_unknown && stored == batch.prefix {
            return Ok(version);
        }
        bail!(concurrent_import())
    }

    async fn length_if_exclusive(&self) -> Result<Option<u64>> {
        if !self.is_exclusive {
            return Ok(None);
        }
        length(self.client, self.target).await
    }

    async fn commit_at(&self, read_version: Version, batch: &Batch) -> Result<Version, Error> {
        let position = Position { prefix: batch.prefix, ..self.position.clone() };
        let lock = conflict_key(self.stream, &position.first_row.to_be_bytes());
        let key = format!("{:032x}.{}", position.first_row, position.ordinal);
        let mut transaction = Transaction::new();
        transaction.read_version(read_version).read_point(&lock).write_point(&lock);
        if self.is_exclusive {
            transaction.read(&conflict_key(self.target, b""), &conflict_key_end(self.target));
        }
        if !batch.records.is_empty() {
            transaction.append_encoded(self.target, batch.records.clone());
        }
        transaction.put(
            self.stream,
            key,
            serde_json::to_vec(&position).expect("plain data encodes"),
        );
        let committed = self.client.commit(transaction).await?;
        let first = committed.offsets.iter().find(|(stream, _)| *stream == self.target);
        let expected = Offset(self.other_rows + self.position.prefix.rows);
        self.is_preceded
            .store(first.is_none_or(|(_, at)| *at != Some(expected)), Ordering::Relaxed);
        Ok(committed.position.version)
    }
}
