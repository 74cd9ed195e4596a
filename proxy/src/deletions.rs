//! Keeps a write from committing after the deletion of its stream (I27).
//!
//! The catalog check comes before a transaction has a version, and its view may lag. So a proxy names a
//! batch's deletions in its version request, and the sequencer passes them on with every proxy's next
//! version. Those deletions may still fail. A write to such a stream is therefore refused as retryable until
//! the view has reached them.
//!
//! A change of a table's key counts as a deletion here, because it voids the check of a row (I34).

use std::collections::{BTreeSet, VecDeque};

use common::catalog::{Catalog, Entry, Kind};
use common::internal::Deletions;
use common::message::CommitOutcome;
use common::{Code, Cx, LogBug, Mark, Refusal, StreamId, Version};

use crate::batch::{Batch, Transaction};
use crate::catalog::written_streams;
use crate::{Proxy, schemas};

/// Further replies are merged into the last one.
const UNSEEN_MAX: usize = 64;
/// The view needs about one commit's time.
const RETRY_AFTER_MS: u32 = 5;

/// What the sequencer has told this proxy.
#[derive(Clone, Debug, Default)]
pub(crate) struct ToldDeletions {
    /// Those that the view has not reached, oldest first.
    unseen: VecDeque<Deletions>,
    /// A transaction that was checked by a view of this version needs no second check.
    latest: Version,
}

impl ToldDeletions {
    fn add(&mut self, deletions: Deletions) {
        self.latest = deletions.through;
        match self.unseen.get_mut(UNSEEN_MAX - 1) {
            Some(last) => last.extend(deletions),
            None => self.unseen.push_back(deletions),
        }
    }

    fn forget_through(&mut self, seen: Version) {
        while self.unseen.pop_front_if(|of| of.through <= seen).is_some() {}
    }

    fn unseen_version(&self, stream: StreamId) -> Option<Version> {
        self.unseen.iter().rfind(|of| of.contains(stream)).map(|of| of.through)
    }
}

impl Batch {
    pub(crate) fn announced_streams(&self, cx: &Cx<'_>) -> Vec<StreamId> {
        self.transactions.iter().flat_map(|of| of.announced_streams(cx)).collect()
    }
}

impl Transaction {
    /// The streams that it deletes or gives another key, which the other proxies must hear of.
    fn announced_streams(&self, cx: &Cx<'_>) -> impl Iterator<Item = StreamId> + use<'_> {
        let has_bug = cx.knobs.plants.is_active_in_log(LogBug::KeyChangeUnannounced);
        let is_told = move |of: &&Entry| of.is_deletion() || (schemas::changes_key(of) && !has_bug);
        self.definitions.iter().filter(is_told).map(|of| of.stream)
    }
}

impl Proxy {
    /// Removes the transactions that a deletion has overtaken from a batch that is about to be resolved.
    pub(crate) fn refuse_deleted(&mut self, cx: &mut Cx<'_>, place: usize) {
        if let Some(deletions) = self.batches[place].deletions.take() {
            self.deletions.add(deletions);
        }
        self.deletions.forget_through(self.catalog.through());
        let transactions = &mut self.batches[place].transactions;
        if transactions
            .iter()
            .all(|of| of.checked_at >= self.deletions.latest && of.definitions.is_empty())
        {
            return;
        }
        // A transaction that replaces a table has copied only the rows from before it.
        let mut deleted = BTreeSet::new();
        let dropped = dropped_tables(transactions, self.catalog.get());
        for transaction in core::mem::take(transactions) {
            let written = Vec::from_iter(written_streams(&transaction, self.catalog.get()));
            let refusal = written.into_iter().find_map(|id| {
                let mut own = transaction.definitions.iter().filter(|of| of.is_deletion());
                let is_overtaken = deleted.contains(&id)
                    || (dropped.contains(&id) && own.all(|of| of.stream != id));
                self.deletion_refusal(cx, id).or_else(|| is_overtaken.then(|| being_deleted(id)))
            });
            let is_outdated = transaction.checked_at < self.deletions.latest;
            let refusal = refusal.or_else(|| {
                is_outdated
                    .then(|| schemas::check_records(self.catalog.get(), &transaction).err())?
            });
            match refusal {
                Some(refusal) => {
                    cx.mark(Mark::DeletionOvertook);
                    self.finish(cx, transaction, CommitOutcome::Refused(refusal));
                }
                None => {
                    deleted.extend(transaction.announced_streams(cx));
                    self.batches[place].transactions.push(transaction);
                }
            }
        }
    }

    fn deletion_refusal(&mut self, cx: &mut Cx<'_>, stream: StreamId) -> Option<Refusal> {
        if self.catalog.get().is_deleted(stream) {
            return Some(self.catalog.refusal_of_unknown(stream));
        }
        let version = self.deletions.unseen_version(stream)?;
        // A deletion that fails writes no record, which would end the long poll.
        self.catalog.follower.hurry(cx, Some(version));
        Some(being_deleted(stream))
    }
}

/// The tables that a batch deletes. They take no earlier write of that batch either, because their consumers
/// stop before its version (I42). A deletion in a lane keeps its order.
fn dropped_tables(transactions: &[Transaction], catalog: &Catalog) -> BTreeSet<StreamId> {
    let unordered = transactions.iter().filter(|of| of.request.lane.is_none());
    let deletions = unordered.flat_map(|of| &of.definitions).filter(|of| of.is_deletion());
    deletions.map(|of| of.stream).filter(|id| catalog.kind(*id) == Some(Kind::Table)).collect()
}

fn being_deleted(stream: StreamId) -> Refusal {
    Refusal::later(
        Code::Overloaded,
        format!("stream {stream} is being deleted or replaced"),
        RETRY_AFTER_MS,
    )
}

#[test]
fn a_view_that_lags_far_keeps_every_deletion_in_bounded_entries() {
    let mut told = ToldDeletions::default();
    (1..=100).for_each(|n| told.add(Deletions::new(Version(n), vec![StreamId(n)])));
    assert_eq!(told.unseen.len(), UNSEEN_MAX);
    told.forget_through(Version(70));
    let versions = [63, 64, 100, 101].map(|id| told.unseen_version(StreamId(id)));
    assert_eq!(versions, [None, Some(Version(100)), Some(Version(100)), None]);
}
