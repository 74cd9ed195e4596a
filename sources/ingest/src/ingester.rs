//! Ownership of a source, and pipelined commits of records together with their position.
//!
//! ```text
//! claim    read and write <source>/owner ---------------> version V
//! resume   pull the position stream through V ----------> position p
//! commit   read <source>/owner, add records + position -> one commit each, on one ordered lane
//! ```
//!
//! - Commits of a previous owner conflict on the owner key.
//! - After a failed commit, no later commit of the lane succeeds. So the stored position says exactly which
//!   transactions are in the log.
//! - An acknowledged commit proves ownership, so the read version advances. After a pause longer than the
//!   conflict window, the next commit fails as `too_old` and the source must be claimed again.
//! - A live source also logs each takeover, so that a fenced ingester exits instead of claiming again.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use client::Transaction;
use client::async_client::{Client, CommitFuture, Lane};
use common::{Code, Refusal, StreamId, Version};

use crate::position::{FORMAT, Position, position_stream};
use crate::retry::{client_code, retry};
use crate::streams::{describe, ensure_internal, ensure_stream, scan};
use crate::wal2json::SourceTransaction;

/// Commits in flight.
pub(crate) const PIPELINE_MAX: usize = 64;
pub(crate) const OWNER_KEY: &str = "owner";
const POSITION_KEY: &str = "position";

/// An upstream, and the streams it is ingested into.
#[derive(Clone, Debug)]
pub struct Source {
    /// The name under which the position is stored. One ingester at a time owns it.
    pub name: String,
    /// The prefix of the tables' stream names.
    pub prefix: String,
    /// Whether to trim superseded positions to free disk space.
    pub trims_positions: bool,
}

/// An ingester that owns its source.
pub struct Ingester<'a> {
    client: &'a Client,
    source: &'a Source,
    streams: BTreeMap<String, StreamId>,
    position_stream: StreamId,
    lane: Lane,
    /// No other ingester has claimed the source up to this version.
    owned_through: Version,
    stored: Position,
    /// The version of the commit that wrote `stored`.
    stored_at: Version,
    in_flight: VecDeque<(Position, Instant, CommitFuture)>,
    takeover: Option<Takeover>,
}

/// The stream that logs takeovers. It has none after this ingester's, up to `checked_through`.
#[derive(Clone, Copy)]
struct Takeover {
    stream: StreamId,
    checked_through: Version,
}

impl<'a> Ingester<'a> {
    /// Takes over the source and reads its position. Waits through recoveries.
    ///
    /// # Errors
    /// When the cluster stays unavailable, or the stored position is invalid or trimmed.
    pub async fn claim(client: &'a Client, source: &'a Source) -> Result<Self> {
        let name = position_stream(&source.name);
        let positions = retry(|| ensure_stream(client, &name)).await?;
        let ingester =
            retry(|| Self::try_claim(client, source, positions, Version::ZERO, None)).await?;
        if let Some(format) = ingester.stored.format.filter(|format| *format > FORMAT) {
            let detail = format!(
                "the position has format {format}, which belongs to a live database; use another --source"
            );
            return Err(Refusal::new(Code::SourceMismatch, detail).into());
        }
        Ok(ingester)
    }

    /// Like [`Self::claim`], but also puts `owner` into `stream`, which ends the previous ingester.
    pub(crate) async fn take_over(
        client: &'a Client,
        source: &'a Source,
        stream: StreamId,
        owner: &str,
    ) -> Result<Self> {
        let positions = ensure_internal(client, &position_stream(&source.name)).await?;
        let announce = || async {
            let mut transaction = source.claim_at(client.read_version().await?);
            transaction.put(stream, OWNER_KEY, owner.to_owned());
            Ok(client.commit(transaction).await?.position.version)
        };
        let takeover = Takeover { stream, checked_through: retry(announce).await? };
        retry(|| Self::try_claim(client, source, positions, Version::ZERO, Some(takeover))).await
    }

    /// Fails as `locked` after another ingester's takeover.
    pub(crate) async fn check_owner(&mut self) -> Result<()> {
        let (client, Some(takeover)) = (self.client, &mut self.takeover) else { return Ok(()) };
        let known = *takeover;
        takeover.checked_through = retry(|| known.check(client)).await?;
        Ok(())
    }

    /// The ordinal of the last source transaction in the log.
    #[must_use]
    pub const fn position(&self) -> u64 {
        self.stored.ordinal
    }

    /// Submits a transaction after the earlier ones, unless it is empty or its ordinal is already in the log.
    /// Calls `acknowledged` with the latency of each commit that completes meanwhile.
    ///
    /// # Errors
    /// The first failed commit; no later one has committed. Claim the source again to continue.
    pub async fn take(
        &mut self,
        transaction: &SourceTransaction,
        acknowledged: &mut impl FnMut(Duration),
    ) -> Result<()> {
        let SourceTransaction { ordinal, xid, ref changes } = *transaction;
        if changes.is_empty() || ordinal <= self.position() {
            return Ok(());
        }
        let last = self.in_flight.back().map_or(0, |(position, ..)| position.ordinal);
        ensure!(ordinal > last, "transaction {ordinal} was submitted after transaction {last}");
        while self.in_flight.len() >= PIPELINE_MAX {
            acknowledged(self.next_acknowledgement().await?);
        }
        let mut records = Transaction::new();
        for change in changes {
            records.record(self.stream_of(&change.table).await?, &change.record);
        }
        self.submit(records, Position { ordinal, xid, ..Position::default() }).await;
        Ok(())
    }

    /// Waits for all commits in flight.
    ///
    /// # Errors
    /// As [`Ingester::take`].
    pub async fn finish(&mut self, acknowledged: &mut impl FnMut(Duration)) -> Result<()> {
        while !self.in_flight.is_empty() {
            acknowledged(self.next_acknowledgement().await?);
        }
        Ok(())
    }

    pub(crate) const fn stored(&self) -> &Position {
        &self.stored
    }

    /// The stream of the position, and the version at which it was stored.
    pub(crate) const fn stored_in(&self) -> (StreamId, Version) {
        (self.position_stream, self.stored_at)
    }

    /// Claims the source again, which fences the commits in flight. Only positions from the last known one
    /// on are read, so a long position stream cannot make every claim outlast the conflict window.
    pub(crate) async fn reclaim(&mut self) -> Result<()> {
        let after = self.stored_at.minus_saturating(1);
        let claimed = retry(|| {
            Self::try_claim(self.client, self.source, self.position_stream, after, self.takeover)
        })
        .await?;
        *self = Self { streams: std::mem::take(&mut self.streams), ..claimed };
        Ok(())
    }

    /// Makes the transaction fail if another ingester has claimed the source.
    pub(crate) fn as_owner(&self, mut transaction: Transaction) -> Transaction {
        transaction
            .read_version(self.owned_through)
            .read_point(&self.source.conflict_key(OWNER_KEY));
        transaction.write_point(&self.source.conflict_key(POSITION_KEY));
        transaction
    }

    /// Like [`Self::as_owner`], at a current read version if the source logs its takeovers.
    pub(crate) async fn begin_as_owner(&mut self) -> Result<Transaction> {
        self.check_owner().await?;
        let checked = self.takeover.map(|takeover| takeover.checked_through);
        self.owned_through = self.owned_through.max(checked.unwrap_or_default());
        Ok(self.as_owner(Transaction::new()))
    }

    pub(crate) async fn submit(&mut self, transaction: Transaction, position: Position) {
        let mut transaction = self.as_owner(transaction);
        // The stored position resolves an unknown outcome, so no idempotency id is needed.
        transaction.at_most_once();
        transaction.put(self.position_stream, POSITION_KEY, position.encode());
        let sent = Instant::now();
        let verdict = self.lane.submit(transaction).await;
        self.in_flight.push_back((position, sent, verdict));
    }

    /// Waits for the oldest commit in flight, and returns its latency. Cancel safe.
    pub(crate) async fn next_acknowledgement(&mut self) -> Result<Duration> {
        let (.., verdict) = self.in_flight.front_mut().expect("a commit is in flight");
        let outcome = verdict.await;
        let (position, sent, _) = self.in_flight.pop_front().expect("it was just awaited");
        self.stored_at = outcome?.position.version;
        self.stored = position;
        // A later claim in the same batch has the same version, so ownership is certain only below it.
        self.owned_through = self.owned_through.max(self.stored_at.minus_saturating(1));
        Ok(sent.elapsed())
    }

    pub(crate) async fn stream_of(&mut self, table: &str) -> Result<StreamId> {
        if let Some(stream) = self.streams.get(table) {
            return Ok(*stream);
        }
        let name = format!("{}{table}", self.source.prefix);
        let stream = retry(|| ensure_stream(self.client, &name)).await?;
        self.streams.insert(table.to_owned(), stream);
        Ok(stream)
    }

    pub(crate) async fn trim_positions(&self) {
        if self.source.trims_positions && self.stored_at > Version::ZERO {
            // A failure only costs disk space.
            let _ = self
                .client
                .handle()
                .trim_up_to(self.position_stream, self.stored_at.minus_saturating(1))
                .await;
        }
    }

    async fn try_claim(
        client: &'a Client,
        source: &'a Source,
        positions: StreamId,
        after: Version,
        takeover: Option<Takeover>,
    ) -> Result<Self> {
        let name = position_stream(&source.name);
        let read_version = match takeover {
            Some(takeover) => takeover.check(client).await?,
            None => client.read_version().await?,
        };
        let claimed = client.commit(source.claim_at(read_version)).await?.position.version;
        let (value, stored_at) = last_position(client, (positions, &name), after, claimed).await?;
        let stored = value.as_deref().map(Position::decode).transpose().context(name)?;
        let ingester = Self {
            client,
            source,
            streams: BTreeMap::new(),
            position_stream: positions,
            lane: client.ordered_lane().await?,
            owned_through: claimed,
            stored: stored.unwrap_or_default(),
            stored_at,
            in_flight: VecDeque::new(),
            takeover,
        };
        ingester.trim_positions().await;
        Ok(ingester)
    }
}

impl Takeover {
    /// A current read version, if no other ingester has taken over by then.
    async fn check(self, client: &Client) -> Result<Version> {
        let through = client.read_version().await?;
        scan(client, self.stream, self.checked_through, through, |found| {
            if found.record.key == OWNER_KEY {
                return Err(Refusal::new(
                    Code::Locked,
                    "another ingester has taken over the source",
                )
                .into());
            }
            Ok(())
        })
        .await?;
        Ok(through)
    }
}

impl Source {
    fn claim_at(&self, read_version: Version) -> Transaction {
        let (owner, mut transaction) = (self.conflict_key(OWNER_KEY), Transaction::new());
        transaction.read_version(read_version).read_point(&owner).write_point(&owner);
        transaction
    }

    fn conflict_key(&self, name: &str) -> Vec<u8> {
        format!("ingest/{}/{name}", self.name).into_bytes()
    }
}

/// The last position in `(after, claimed]`, and its version. The claim must be repeated if another ingester
/// trims the stream meanwhile.
async fn last_position(
    client: &Client,
    (positions, name): (StreamId, &str),
    after: Version,
    claimed: Version,
) -> Result<(Option<Bytes>, Version)> {
    let conflict = || {
        client::Error::new(Code::Conflict, format!("another ingester has trimmed {name}")).into()
    };
    let mut last = (None, Version::ZERO);
    let read = scan(client, positions, after, claimed, |found| {
        last = (Some(found.record.value), found.position.version);
        Ok(())
    });
    match read.await {
        Err(error) if client_code(&error) == Some(Code::Trimmed) => return Err(conflict()),
        read => read?,
    }
    if last.0.is_some() {
        return Ok(last);
    }
    let state = describe(client, positions).await?;
    if state.last_version > claimed {
        return Err(conflict());
    }
    if state.trimmed_through > Version::ZERO {
        let detail = format!(
            "the position in {name} has been trimmed, so transactions could be stored twice. Use a new \
             --source with only new transactions, or a new --source and --prefix with the whole capture"
        );
        return Err(Refusal::new(Code::Trimmed, detail).into());
    }
    Ok(last)
}
