//! Resolving: sends every version to every resolver, with the ranges in its key shard, and combines the
//! verdicts.
//!
//! `cut` splits the ranges. In a conflict report, the index after the client's last read range stands for the
//! idempotency id. The other system keys are not reported.
//!
//! Verdicts may arrive in any order, but batches are decided in version order. A transaction commits if every
//! resolver accepts it, no earlier commit of its lane has failed, and the proxy finds no conflict in the
//! checks that resolvers have left to it (see `settle`).

use bytes::BytesMut;
use common::message::{CommitOutcome, Resolve, Resolved, Settlement, Verdict};
use common::{
    Code, Cx, Endpoint, Gather, Gathered, InjectedBug, Mark, Note, OwnWrites, Refusal, Shares,
    Version,
};

use crate::Proxy;
use crate::admission::lane_broken;
use crate::batch::{Pair, Phase, Transaction};
use crate::cut::{ARENA_BYTES_USUAL, ShardSplitter, system_keys, with_keys};

/// The resolvers' responses for a batch.
#[derive(Clone, Debug)]
pub(crate) struct Resolution {
    answers: Gather<usize, Resolved>,
}

impl Resolution {
    pub(crate) fn has(&self, place: usize) -> bool {
        self.answers.answered().any(|(answered, _)| answered == place)
    }

    pub(crate) fn silent(&self) -> impl Iterator<Item = usize> + '_ {
        self.answers.silent()
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.answers.is_enough()
    }
}

impl Proxy {
    /// Sends the batches that have their versions to the resolvers, in the order of their numbers.
    pub(crate) fn resolve_ready(&mut self, cx: &mut Cx<'_>) {
        for place in 0..self.batches.len() {
            match (self.batches[place].phase, self.batches[place].pair) {
                (Phase::Versioning, Some(pair)) => self.resolve(cx, place, pair),
                (Phase::Versioning, None) => return,
                _ => {}
            }
        }
    }

    fn resolve(&mut self, cx: &mut Cx<'_>, place: usize, pair: Pair) {
        let resolver_count = self.plan.resolvers.len();
        self.refuse_deleted(cx, place);
        let batch = &mut self.batches[place];
        for transaction in &mut batch.transactions {
            refuse_future(cx, transaction, pair.version);
        }
        let moved = batch.moved.take();
        let answers = Gather::new(0..resolver_count, resolver_count);
        batch.resolution = Some(Resolution { answers });
        batch.enter(Phase::Resolving, cx.now);
        if resolver_count > 1 {
            self.take_move(cx, moved, pair.version);
            let moved_at = self.shares.moved_before(pair.version);
            let epoch = self.plan.epoch;
            cx.note(Note::CutByShares { epoch, version: pair.version, moved_at });
        }
        for resolver in 0..resolver_count {
            let settlements = self.settlements.unsent(resolver);
            self.ask_resolver(cx, place, resolver, settlements);
        }
        self.settlements.sent(cx.now);
    }

    /// Sends a batch to one resolver. A resent request has the same transactions, but its settlements and
    /// `answered` may differ.
    pub(crate) fn ask_resolver(
        &self,
        cx: &mut Cx<'_>,
        place: usize,
        resolver: usize,
        settlements: Vec<Settlement>,
    ) {
        let answered = self.answered_through(|batch| {
            batch.resolution.as_ref().is_some_and(|resolution| resolution.has(resolver))
        });
        let batch = &self.batches[place];
        let Pair { previous, version, .. } = batch.pair.expect("the batch has its version");
        assert!(answered < version, "{answered} is behind {version}");
        let cutter = ShardSplitter::new(cx, &self.shares, resolver, version);
        let mut arena = BytesMut::with_capacity(batch.transactions.len() * ARENA_BYTES_USUAL);
        let transactions = batch.transactions.iter();
        let message = Resolve {
            previous_version: previous,
            version,
            answered,
            settlements,
            transactions: transactions.map(|one| cutter.transaction(cx, &mut arena, one)).collect(),
        };
        cx.send(self.plan.resolvers[resolver].resolver, self.plan.epoch, message);
    }

    pub(crate) fn handle_resolved(&mut self, from: Endpoint, resolved: Resolved) {
        let resolver = self.plan.resolvers.iter().position(|share| share.resolver == from);
        let (Some(resolver), Some(place)) = (resolver, self.batch_place(resolved.version)) else {
            return;
        };
        let batch = &mut self.batches[place];
        assert_eq!(
            resolved.verdicts.len(),
            batch.transactions.len(),
            "{from:?} decides each transaction of {}",
            resolved.version
        );
        let Some(resolution) = &mut batch.resolution else { return };
        match resolution.answers.answer(resolver, resolved) {
            Gathered::Enough | Gathered::Waiting | Gathered::Ignored => {}
            Gathered::More => unreachable!("all are needed"),
        }
    }

    /// Decides the batches that have all verdicts, strictly in the order of their versions.
    pub(crate) fn judge_ready(&mut self, cx: &mut Cx<'_>) {
        for place in 0..self.batches.len() {
            let batch = &self.batches[place];
            let is_complete = batch.resolution.as_ref().is_some_and(Resolution::is_complete);
            match (batch.phase, batch.pair) {
                (Phase::Pushing | Phase::Replying, _) => {}
                (Phase::Resolving, Some(pair)) if is_complete => {
                    self.judge(cx, place, pair.version)
                }
                _ => return,
            }
        }
    }

    /// Decides each transaction of a batch, in order. A commit's writes can conflict with later transactions.
    /// A failure breaks its lane for all later commits, in this batch and in later ones.
    fn judge(&mut self, cx: &mut Cx<'_>, place: usize, version: Version) {
        assert!(self.judged < version, "{version} is judged after {}", self.judged);
        self.judged = version;
        let resolution =
            self.batches[place].resolution.take().expect("the batch has been resolved");
        let is_open = self.settlements.are_needed();
        if is_open {
            self.settlements.own.begin(version);
        }
        for index in 0..self.batches[place].transactions.len() {
            let transaction = &self.batches[place].transactions[index];
            // A transaction that was refused before resolving keeps that outcome.
            let mut failed = transaction.failed.clone();
            if failed.is_none() {
                let own = &mut self.settlements.own;
                failed = combine(cx, &self.shares, &resolution, (transaction, index), own, version);
            }
            if failed.is_none() && self.is_lane_broken(transaction) {
                failed = Some(lane_broken());
            }
            if failed.is_none() && is_open {
                let writes = with_keys(&transaction.request.writes, &system_keys(transaction));
                self.settlements.own.commit(writes);
            }
            let (client, request) = (transaction.client, transaction.request.request);
            if let (Some(order), true) = (transaction.request.lane, failed.is_some()) {
                self.break_lane(cx, client, order, request);
            }
            self.batches[place].transactions[index].failed = failed;
        }
        let batch = &mut self.batches[place];
        let commits = batch.transactions.iter().map(|transaction| transaction.failed.is_none());
        let settled = resolution.answers.answered().map(|(_, resolved)| resolved.settled);
        self.settlements.take(version, commits, settled, cx.now);
        batch.resolution = Some(resolution);
        batch.enter(Phase::Pushing, cx.now);
        self.pace.note_decided(cx.now.since(batch.entered[Phase::Versioning as usize]));
    }
}

/// Combines a transaction's verdicts into its failure, or `None` if there is none. Too old takes precedence
/// over a conflict, as it does on a single resolver.
fn combine(
    cx: &mut Cx<'_>,
    shares: &Shares,
    resolution: &Resolution,
    (transaction, index): (&Transaction, usize),
    own: &mut OwnWrites,
    version: Version,
) -> Option<CommitOutcome> {
    let heard = if cx.has_bug(InjectedBug::FirstVerdict) { 1 } else { usize::MAX };
    let request = &transaction.request;
    let (mut is_conflict, mut is_left, mut ranges) = (false, false, Vec::new());
    for (resolver, resolved) in resolution.answers.answered().take(heard) {
        match &resolved.verdicts[index] {
            Verdict::Committed => {}
            Verdict::Yours => is_left = true,
            Verdict::TooOld => return Some(CommitOutcome::TooOld { version }),
            Verdict::Conflict { ranges: local } => {
                is_conflict = true;
                if !local.is_empty() {
                    let cutter = ShardSplitter::new(cx, shares, resolver, version);
                    let indexes = cutter.read_indexes(transaction);
                    ranges.extend(local.iter().filter_map(|read| indexes.get(*read as usize)));
                }
            }
        }
    }
    // A report must list every conflicting read. A resolver that found a conflict does not also say `Yours`,
    // so check this proxy's own writes in that case too.
    let wants_own = is_left || (is_conflict && request.report_conflicts);
    if wants_own && !cx.has_bug(InjectedBug::OwnIgnored) {
        let met = own_conflicts(transaction, own);
        if is_left {
            cx.mark(if met.is_empty() { Mark::OwnConflictVoid } else { Mark::OwnConflict });
        }
        is_conflict |= !met.is_empty();
        if request.report_conflicts {
            ranges.extend(met);
        }
    }
    if !is_conflict {
        return None;
    }
    let named = request.reads.len() + usize::from(request.id.is_some());
    ranges.retain(|range| (*range as usize) < named);
    // A range that spans several key shards is reported once.
    ranges.sort_unstable();
    ranges.dedup();
    Some(CommitOutcome::Conflict { version, ranges })
}

/// The indexes of the reads that conflict with this proxy's commits that are not yet settled at every
/// resolver.
fn own_conflicts(transaction: &Transaction, own: &mut OwnWrites) -> Vec<u32> {
    if own.is_empty() {
        return Vec::new();
    }
    let request = &transaction.request;
    let reads = with_keys(&request.reads, &system_keys(transaction));
    let met = (0..).zip(reads.iter()).filter(|(_, read)| own.meets(*read, request.read_version));
    met.map(|(index, _)| index).collect()
}

/// Refuses a transaction with reads whose read version is at or above the batch's version. No proxy can have
/// issued that read version.
fn refuse_future(cx: &mut Cx<'_>, transaction: &mut Transaction, version: Version) {
    let request = &transaction.request;
    let has_reads = !request.reads.is_empty() || !system_keys(transaction).is_empty();
    if has_reads && request.read_version >= version {
        cx.mark(Mark::FutureVersion);
        let detail = format!(
            "read version {} must be below the commit version {version}",
            request.read_version
        );
        let refusal = Refusal::new(Code::FutureVersion, detail);
        transaction.failed = Some(CommitOutcome::Refused(refusal));
    }
}
