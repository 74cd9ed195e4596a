//! Batching: collects transactions, closes them into a batch, and defines the batch and its phases.
//!
//! ```text
//!  burst:   t1 t2 t3 | zero-delay timer      an idle proxy closes when the burst is over
//!  busy:    t4 t5 t6 t7 ...                  with a full pipeline, it closes when another batch leaves
//!  paced:   t4 t5 t6 | flushed                a small batch waits for the last push; see `pace`
//!  full:    batch_transactions_max, batch_bytes_max: closes at once
//! ```

use core::borrow::Borrow;
use std::collections::VecDeque;

use bytes::Bytes;
use common::catalog::Entry;
use common::internal::Deletions;
use common::message::{CommitOutcome, CommitRequest};
use common::retention::Change;
use common::transaction::{validate, validate_appends, validate_batch};
use common::{
    Cx, Endpoint, IdScope, Knobs, Mark, Message, Refusal, ShareMove, StreamId, Time, Version,
    WallTime,
};
use smallvec::SmallVec;

use crate::admission::{Charge, lane_broken};
use crate::blocks::Blocks;
use crate::prepare::Prepared;
use crate::push::Pushed;
use crate::resolve::Resolution;
use crate::{BATCH, Proxy};

/// The phase of a batch. Spans, metrics and time-outs use these names.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Phase {
    /// The batch is collecting transactions.
    Batching,
    /// The batch waits for its version.
    Versioning,
    /// The batch waits for the resolvers' verdicts.
    Resolving,
    /// The batch waits for its turn to be pushed, or for the log servers.
    Pushing,
    /// The batch is durable on all log servers.
    Replying,
}

impl Phase {
    /// The phase's name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Batching => "Batching",
            Self::Versioning => "Versioning",
            Self::Resolving => "Resolving",
            Self::Pushing => "Pushing",
            Self::Replying => "Replying",
        }
    }
}

/// A commit request that has no outcome yet.
#[derive(Clone, Debug)]
pub(crate) struct Transaction {
    pub(crate) client: Endpoint,
    pub(crate) request: Box<CommitRequest>,
    pub(crate) form: Form,
    pub(crate) id_scope: IdScope,
    pub(crate) arrived: Time,
    /// Its part of `proxy_bytes_max`.
    pub(crate) charge: Charge,
    /// Whether it counts towards the rates of throttled tables.
    pub(crate) is_throttled: bool,
    /// The streams that it creates or deletes.
    pub(crate) definitions: Vec<Entry>,
    /// Its changes to the retention of streams.
    pub(crate) changes: Vec<Change>,
    /// The version of the view by which it passed the catalog check.
    pub(crate) checked_at: Version,
    /// Why it does not commit, as soon as that is known.
    pub(crate) failed: Option<CommitOutcome>,
    /// For each section, the number of records that earlier sections of the batch have for the same stream.
    pub(crate) ordinals: SmallVec<[u32; 2]>,
    pub(crate) prepared: Option<Box<Prepared>>,
}

/// What the sections of a request are.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Form {
    /// The parts of one transaction.
    Single,
    /// A transaction each. Admission control and resolvers treat them as one.
    Appends,
    /// As `Appends`, with the index of each section's transaction.
    Batch(Vec<u16>),
    /// As `Single`, with the batches that some were translated from, by stream.
    Kafka(Vec<(StreamId, Bytes)>),
}

impl Form {
    /// `None` unless the message has a request with its records.
    pub(crate) fn split(message: Message) -> Option<(Box<CommitRequest>, Self)> {
        Some(match message {
            Message::CommitRequest(request) => (request, Self::Single),
            Message::AppendBatch(batch) => (Box::new(batch.request), Self::Appends),
            Message::CommitBatch(batch) => (Box::new(batch.request), Self::Batch(batch.indexes)),
            Message::KafkaCommit(commit) => (Box::new(commit.request), Self::Kafka(commit.batches)),
            _ => return None,
        })
    }

    pub(crate) fn validate(&self, request: &CommitRequest, knobs: &Knobs) -> Result<(), Refusal> {
        match self {
            Self::Single | Self::Kafka(_) => validate(request, knobs),
            Self::Batch(indexes) => validate_batch(request, indexes, knobs),
            Self::Appends => validate_appends(request, knobs),
        }
    }

    /// The index of a section's transaction in its validated request.
    pub(crate) fn index_of(&self, section: usize) -> u16 {
        match self {
            Self::Single | Self::Kafka(_) => 0,
            Self::Appends => u16::try_from(section).expect("within batch_transactions_max"),
            Self::Batch(indexes) => indexes[section],
        }
    }

    /// The memory that it takes beside the request.
    pub(crate) fn bytes(&self) -> u64 {
        let Self::Kafka(batches) = self else { return 0 };
        batches.iter().map(|entry| (size_of_val(entry) + entry.1.len()) as u64).sum()
    }

    pub(crate) fn kafka_batches(&self, stream: StreamId) -> Option<Bytes> {
        let Self::Kafka(batches) = self else { return None };
        Some(batches[batches.binary_search_by_key(&stream, |(of, _)| *of).ok()?].1.clone())
    }
}

impl Transaction {
    /// The positions that it takes in its version.
    pub(crate) fn position_count(&self) -> u16 {
        let last = self.request.sections.len().checked_sub(1).filter(|_| self.failed.is_none());
        1 + last.map_or(0, |last| self.form.index_of(last))
    }

    /// Its blocks are already compressed, so no other transaction can join them.
    fn needs_own_batch(&self) -> bool {
        self.prepared.as_ref().is_some_and(|of| of.has_blocks())
    }
}

/// Pairs each transaction of a batch with the index of its first position.
pub(crate) fn with_indexes<T: Borrow<Transaction>>(
    transactions: impl IntoIterator<Item = T>,
) -> impl Iterator<Item = (u16, T)> {
    transactions.into_iter().scan(0, |next, transaction| {
        let index = *next;
        *next += transaction.borrow().position_count();
        Some((index, transaction))
    })
}

/// The sequencer's response: a batch's link in the version chain.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Pair {
    pub(crate) previous: Version,
    pub(crate) version: Version,
    pub(crate) commit_time: WallTime,
}

/// The transactions that commit as one version.
#[derive(Clone, Debug)]
pub(crate) struct Batch {
    pub(crate) number: u64,
    pub(crate) phase: Phase,
    /// When the phase began.
    pub(crate) since: Time,
    /// When each phase up to this one began.
    pub(crate) entered: [Time; Phase::Replying as usize + 1],
    /// When its requests were last sent.
    pub(crate) sent_at: Time,
    /// How often its requests of this phase were resent.
    pub(crate) resend_count: u32,
    /// When probes first showed that the requests of this phase have arrived or are lost.
    pub(crate) arrived_at: Option<Time>,
    pub(crate) transactions: Vec<Transaction>,
    /// Set once the sequencer has responded.
    pub(crate) pair: Option<Pair>,
    /// The shard move that came with its version. It is applied when the batch enters Resolving.
    pub(crate) moved: Option<ShareMove>,
    /// The deletions that came with its version. They are applied at the same time.
    pub(crate) deletions: Option<Deletions>,
    /// In Resolving and after.
    pub(crate) resolution: Option<Resolution>,
    /// Its push waits, because its version is too far ahead of the known committed version.
    pub(crate) is_held: bool,
    pub(crate) blocks: Blocks,
    /// In Pushing, once its turn has come.
    pub(crate) pushed: Option<Pushed>,
}

impl Batch {
    pub(crate) fn version(&self) -> Option<Version> {
        self.pair.map(|pair| pair.version)
    }

    pub(crate) fn enter(&mut self, phase: Phase, now: Time) {
        assert!(phase > self.phase, "batch {}: {:?} -> {phase:?}", self.number, self.phase);
        self.phase = phase;
        self.since = now;
        self.entered[phase as usize] = now;
        (self.sent_at, self.resend_count) = (now, 0);
        self.arrived_at = None;
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.transactions.iter().map(|one| one.charge.bytes()).sum()
    }
}

/// The transactions that wait for the next batch.
#[derive(Clone, Debug, Default)]
pub(crate) struct Gathering {
    pub(crate) transactions: VecDeque<Transaction>,
    pub(crate) bytes: u64,
    /// The `BATCH` timer is armed.
    is_armed: bool,
    /// The burst is over, so the batch may close.
    is_due: bool,
    /// The batch would have closed if the pipeline had had room.
    is_held: bool,
    pub(crate) closed_at: Time,
    /// The transactions that it has ever taken.
    pub(crate) count: u64,
}

impl Proxy {
    /// Queues a transaction that has passed admission control and the catalog check.
    pub(crate) fn gather(&mut self, cx: &mut Cx<'_>, transaction: Transaction) {
        self.count_load(&transaction);
        let gathering = &mut self.gathering;
        gathering.count += 1;
        gathering.bytes += transaction.charge.bytes();
        gathering.transactions.push_back(transaction);
        if !gathering.is_armed && !gathering.is_due {
            gathering.is_armed = true;
            cx.arm(BATCH, cx.now);
        }
    }

    pub(crate) fn handle_burst_over(&mut self) {
        self.gathering.is_armed = false;
        self.gathering.is_due = !self.gathering.transactions.is_empty();
    }

    /// Closes batches while the next one is due or full, and the pipeline has room.
    pub(crate) fn close_ready(&mut self, cx: &mut Cx<'_>) {
        loop {
            let Gathering { transactions, bytes, is_due, .. } = &self.gathering;
            let is_full = transactions.len() as u64 >= cx.knobs.batch_transactions_max
                || *bytes >= cx.knobs.batch_bytes_max;
            if transactions.is_empty() || !(*is_due || is_full) {
                return;
            }
            if !is_full && self.is_paced(cx) {
                return;
            }
            let is_unsettled = self.settlements.len() as u64 >= cx.knobs.settlements_max;
            // Always allow one batch, because settlements are confirmed only in responses to a batch.
            if is_unsettled && !self.batches.is_empty() {
                return cx.mark(Mark::SettlementsFull);
            }
            if self.batches.len() as u64 >= cx.knobs.batches_in_flight_max {
                if !core::mem::replace(&mut self.gathering.is_held, true) {
                    cx.mark(Mark::PipelineFull);
                }
                return;
            }
            self.gathering.is_held = false;
            if is_full {
                cx.mark(Mark::BatchFull);
            }
            let transactions = self.take_gathered(cx);
            if !transactions.is_empty() {
                self.open_batch(cx, transactions);
            }
        }
    }

    /// Takes the next batch's transactions, and refuses those whose lane has broken in the meantime.
    fn take_gathered(&mut self, cx: &mut Cx<'_>) -> Vec<Transaction> {
        let count = self.gathering.transactions.len().min(cx.knobs.batch_transactions_max as usize);
        let (mut taken, mut bytes) = (Vec::with_capacity(count), 0);
        let mut room = cx.knobs.batch_transactions_max;
        while bytes < cx.knobs.batch_bytes_max
            && self.gathering.transactions.front().is_some_and(|next| {
                u64::from(next.position_count()) <= room
                    && taken.first().is_none_or(|first: &Transaction| {
                        !first.needs_own_batch() && !next.needs_own_batch()
                    })
            })
            && let Some(transaction) = self.gathering.transactions.pop_front()
        {
            let charged = transaction.charge.bytes();
            self.gathering.bytes -= charged;
            if self.is_lane_broken(&transaction) {
                self.finish(cx, transaction, lane_broken());
                continue;
            }
            room -= u64::from(transaction.position_count());
            bytes += charged;
            taken.push(transaction);
        }
        if self.gathering.transactions.is_empty() {
            self.gathering.is_due = false;
            assert_eq!(self.gathering.bytes, 0, "bytes of an empty gathering");
        }
        taken
    }

    /// Numbers a new batch and requests its version. Batches pass through the phases in the order of their
    /// numbers.
    pub(crate) fn open_batch(&mut self, cx: &mut Cx<'_>, transactions: Vec<Transaction>) {
        assert!(transactions.len() <= 65_535, "{} in a batch", transactions.len());
        let number = self.next_number;
        self.next_number += 1;
        self.gathering.closed_at = cx.now;
        self.batches.push_back(Batch {
            number,
            phase: Phase::Versioning,
            since: cx.now,
            entered: [cx.now; _],
            sent_at: cx.now,
            resend_count: 0,
            arrived_at: None,
            transactions,
            pair: None,
            moved: None,
            deletions: None,
            resolution: None,
            is_held: false,
            blocks: Blocks::Unbuilt,
            pushed: None,
        });
        self.ask_version(cx, &self.batches[self.batches.len() - 1]);
    }

    /// Asserts that numbers are consecutive, no batch overtakes another, and version pairs ascend.
    pub(crate) fn check_batches(&self) {
        let mut below = self.replied;
        for (batch, number) in self.batches.iter().rev().zip((1..self.next_number).rev()) {
            assert_eq!(batch.number, number, "numbers of batches are dense");
        }
        for (one, next) in self.batches.iter().zip(self.batches.iter().skip(1)) {
            assert!(
                one.phase >= next.phase && (one.pushed.is_some() || next.pushed.is_none()),
                "batch {} in {:?} is overtaken by {} in {:?}",
                one.number,
                one.phase,
                next.number,
                next.phase
            );
        }
        for pair in self.batches.iter().filter_map(|batch| batch.pair) {
            let Pair { previous, version, .. } = pair;
            assert!(
                below <= previous && previous < version,
                "I1: {below}, {previous} -> {version}"
            );
            below = version;
        }
    }
}
