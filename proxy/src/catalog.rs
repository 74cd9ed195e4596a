//! The catalog check: before a transaction joins a batch, it is checked against the proxy's *view*, a local
//! copy of the catalog that may lag. Identifiers call this check the gate.
//!
//! ```text
//!  log server --CATALOG, v..through--> view
//!                                       |
//!  transaction --> all streams known? --yes--> gather
//!                   | no, or it creates or deletes one
//!                   v
//!                  a new liveness check returns R --> waits until through >= R --> known now?
//! ```
//!
//! A transaction with an unknown stream waits for a fresh read version R. Any creation that was acknowledged
//! before the transaction arrived is at or below R. So a stream that is still unknown when the view reaches R
//! does not exist, and the transaction is refused.
//!
//! A transaction that creates streams also waits until the view has reached its read version. The check then
//! sees every creation through that version. A later creation causes a conflict, because the proxy adds keys
//! for the stream's name and id to the transaction's reads and writes.
//!
//! A deletion waits like a creation. A lagging view still admits writes to the deleted stream, so the client
//! makes every proxy of the epoch catch up before it reports success. Proxies of later epochs trust their
//! view only once it has reached the recovery version.
//!
//! A waiting transaction delays only the later transactions of its lane.

use std::collections::{BTreeMap, BTreeSet};

use common::catalog::{Catalog, DELETIONS_MAX, Entry, Fork, KAFKA_STATE};
use common::message::{CommitOutcome, EpochPlan, Pull, Pulled};
use common::record::{decode_block, decode_records};
use common::retention::{BULK_CHANGES_MAX, Change, Subject};
use common::{
    Code, Cx, Endpoint, Filter, InjectedBug, Mark, Note, Refusal, RequestId, StreamId, Time,
    Version,
};

use crate::Proxy;
use crate::batch::Transaction;
use crate::read_version::Requester;

/// The immediate result of the catalog check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub(crate) enum CatalogCheck {
    /// The transaction has passed or was refused.
    Open,
    /// The transaction waits for the view.
    Waits,
}

/// A transaction that waits for the view.
#[derive(Clone, Debug)]
struct Waiter {
    transaction: Transaction,
    /// The version that the view must reach; `None` until the liveness check ends.
    needs: Option<Version>,
}

/// The catalog through a version, and the state of the pull that keeps it current.
#[derive(Clone, Debug)]
pub(crate) struct CatalogView {
    pub(crate) catalog: Catalog,
    /// Inclusive.
    pub(crate) through: Version,
    /// The replicas of the catalog stream, in order of preference.
    holders: Vec<Endpoint>,
    /// The index in `holders` of the replica to pull from.
    holder: usize,
    /// The id of the latest pull. A response to an earlier pull is accepted too if it extends the view,
    /// because a round trip may take longer than the retransmission timeout.
    request: RequestId,
    is_pulling: bool,
    /// A transaction has started to wait for a version after the view. The outstanding long poll would
    /// respond too late, so a pull without a wait must replace it.
    is_urgent: bool,
    sent_at: Time,
    waits_for_ms: u64,
    waiters: BTreeMap<u64, Waiter>,
    next_ticket: u64,
}

/// Streams that one transaction may create.
const DEFINITIONS_MAX: usize = 4096;
/// Catalog records per transaction: each deleted stream may have four companions.
pub(crate) const RECORDS_MAX: usize = 5 * DELETIONS_MAX;

/// An epoch's pulls are numbered from its own range: room for 2^40 of them, and for 2^24 epochs.
const PULLS_OF_EPOCH_BITS: u32 = 40;

impl CatalogView {
    pub(crate) fn new(plan: &EpochPlan) -> Self {
        let places = plan.holders(StreamId::CATALOG);
        Self {
            catalog: Catalog::default(),
            through: Version::ZERO,
            holders: places.into_iter().map(|place| plan.log_servers[place]).collect(),
            holder: 0,
            request: RequestId(plan.epoch.0 << PULLS_OF_EPOCH_BITS),
            is_pulling: false,
            is_urgent: false,
            sent_at: Time::ZERO,
            waits_for_ms: 0,
            waiters: BTreeMap::new(),
            next_ticket: 0,
        }
    }

    pub(crate) fn waiting(&self) -> impl Iterator<Item = &Transaction> {
        self.waiters.values().map(|waiter| &waiter.transaction)
    }

    /// The lowest version that a waiting transaction needs.
    fn wanted(&self) -> Option<Version> {
        self.waiters.values().filter_map(|waiter| waiter.needs).min()
    }

    fn knows(&self, transaction: &Transaction, stream: StreamId) -> bool {
        let creates = |definition: &Entry| definition.stream == stream;
        self.catalog.contains(stream) || transaction.definitions.iter().any(creates)
    }

    /// Refuses a creation whose key or id is already used. Even a lagging view is enough for that.
    fn existing(&self, transaction: &Transaction) -> Option<Refusal> {
        let mut creations = transaction.definitions.iter().filter(|entry| entry.is_creation());
        creations.find_map(|entry| self.catalog.check_unused(entry).err())
    }

    fn unknown(&self, transaction: &Transaction) -> Option<StreamId> {
        let is_cleanup = |change: &Change| {
            (change.value.is_none() || change.subject == Subject::Floor)
                && self.catalog.is_deleted(change.stream)
        };
        let changes = transaction.changes.iter().filter(|change| !is_cleanup(change));
        let sections = transaction.request.sections.iter().map(|section| section.stream);
        let mut named = sections.chain(changes.map(|change| change.stream));
        named.find(|stream| !self.knows(transaction, *stream))
    }

    /// The verdict on a transaction for which the view has caught up.
    fn verdict(&self, transaction: &Transaction) -> Result<(), Refusal> {
        transaction.definitions.iter().try_for_each(|entry| self.catalog.check(entry))?;
        let Some(stream) = self.unknown(transaction) else { return Ok(()) };
        let detail = if self.catalog.is_deleted(stream) {
            format!("stream {stream} was deleted")
        } else {
            format!("stream {stream} does not exist at {}", self.through)
        };
        Err(Refusal::new(Code::UnknownStream, detail))
    }
}

impl Proxy {
    /// Runs the catalog check: the transaction passes, is refused, or waits for the view.
    pub(crate) fn approach_gate(
        &mut self,
        cx: &mut Cx<'_>,
        mut transaction: Transaction,
    ) -> CatalogCheck {
        match what_it_changes(&transaction) {
            Ok((definitions, changes)) => {
                transaction.definitions = definitions;
                if !cx.has_bug(InjectedBug::RetentionUnordered) {
                    transaction.changes = changes;
                }
            }
            Err(refusal) => {
                self.refuse_at_gate(cx, transaction, refusal);
                return CatalogCheck::Open;
            }
        }
        let reserved = || crate::audit::refuse_name(cx.knobs, &transaction);
        if let Some(refusal) = self.catalog.existing(&transaction).or_else(reserved) {
            self.refuse_at_gate(cx, transaction, refusal);
            return CatalogCheck::Open;
        }
        // A partial replay may have a stream's creation without its deletion.
        let needs_replay = self.catalog.through < self.plan.recovery_version
            && !transaction.request.sections.is_empty();
        if !needs_replay
            && transaction.definitions.is_empty()
            && self.catalog.unknown(&transaction).is_none()
        {
            self.pass_gate(cx, transaction);
            return CatalogCheck::Open;
        }
        cx.mark(Mark::CatalogWait);
        let ticket = self.catalog.next_ticket;
        self.catalog.next_ticket += 1;
        self.catalog.waiters.insert(ticket, Waiter { transaction, needs: None });
        self.reads.ask(Requester::CatalogCheck { ticket });
        CatalogCheck::Waits
    }

    fn pass_gate(&mut self, cx: &mut Cx<'_>, mut transaction: Transaction) {
        let catalog = &self.catalog.catalog;
        let mut positions = transaction.changes.iter().filter_map(Change::position);
        let checked = positions.try_for_each(|position| catalog.check_position(position));
        if let Err(refusal) =
            checked.and_then(|()| crate::tables::enforce(cx, catalog, &mut transaction))
        {
            return self.refuse_at_gate(cx, transaction, refusal);
        }
        if self.catalog.catalog.find(KAFKA_STATE).is_some() {
            crate::ends::declare(&mut transaction.request);
        }
        if let Some(order) = transaction.request.lane {
            self.leave_gate(transaction.client, order);
        }
        self.gather(cx, transaction);
    }

    fn refuse_at_gate(&mut self, cx: &mut Cx<'_>, transaction: Transaction, refusal: Refusal) {
        if let Some(order) = transaction.request.lane {
            self.leave_gate(transaction.client, order);
        }
        self.finish(cx, transaction, CommitOutcome::Refused(refusal));
    }

    /// Sets the version that a waiting transaction needs. `version` is the result of a liveness check that
    /// started after the transaction arrived.
    pub(crate) fn gate_proven(&mut self, cx: &mut Cx<'_>, ticket: u64, version: Version) {
        let Some(waiter) = self.catalog.waiters.get_mut(&ticket) else { return };
        let mut needs = version;
        if !waiter.transaction.definitions.is_empty() {
            let read_version = waiter.transaction.request.read_version;
            if read_version > version.plus(cx.knobs.life_versions) {
                let waiter = self.catalog.waiters.remove(&ticket).expect("just seen");
                cx.mark(Mark::FutureVersion);
                let detail = format!(
                    "read version {read_version} is ahead of the latest known version {version}"
                );
                let refusal = Refusal::new(Code::FutureVersion, detail);
                return self.late(cx, waiter.transaction, Err(refusal));
            }
            needs = needs.max(read_version);
        }
        waiter.needs = Some(needs);
        self.catalog.is_urgent |= needs > self.catalog.through;
    }

    /// Finishes the check of each waiting transaction whose version the view has reached.
    pub(crate) fn release_gate(&mut self, cx: &mut Cx<'_>) {
        let through = self.catalog.through;
        let is_ready = |waiter: &Waiter| waiter.needs.is_some_and(|needs| needs <= through);
        let ready: Vec<u64> = self
            .catalog
            .waiters
            .iter()
            .filter(|(_, waiter)| is_ready(waiter))
            .map(|(ticket, _)| *ticket)
            .collect();
        for ticket in ready {
            // An earlier iteration may have broken this transaction's lane. That does not remove it from
            // `waiters`: it is refused when its batch closes.
            let Some(waiter) = self.catalog.waiters.remove(&ticket) else { continue };
            let transaction = waiter.transaction;
            let verdict = self.catalog.verdict(&transaction);
            self.late(cx, transaction, verdict);
        }
        if core::mem::take(&mut self.catalog.is_urgent) {
            self.pull(cx, 0);
        }
    }

    /// Passes or refuses a transaction that has waited, then resumes its lane.
    fn late(&mut self, cx: &mut Cx<'_>, transaction: Transaction, verdict: Result<(), Refusal>) {
        let (client, lane) = (transaction.client, transaction.request.lane);
        match verdict {
            Ok(()) => self.pass_gate(cx, transaction),
            Err(refusal) => self.refuse_at_gate(cx, transaction, refusal),
        }
        if let Some(order) = lane {
            self.drain_lane(cx, client, order.lane);
        }
    }

    /// Removes the waiting transactions of the selected clients. The caller empties their lanes.
    pub(crate) fn take_from_gate(
        &mut self,
        selects: &impl Fn(Endpoint) -> bool,
    ) -> Vec<Transaction> {
        let leaving =
            self.catalog.waiters.extract_if(.., |_, waiter| selects(waiter.transaction.client));
        let leaving: Vec<Transaction> = leaving.map(|(_, waiter)| waiter.transaction).collect();
        for transaction in &leaving {
            if let Some(order) = transaction.request.lane {
                self.leave_gate(transaction.client, order);
            }
        }
        leaving
    }

    /// Pulls the catalog records after the view. While a transaction waits, the long poll is short, because
    /// the transaction needs the watermark to advance even if there are no new records.
    pub(crate) fn pull_catalog(&mut self, cx: &mut Cx<'_>) {
        let patience = match self.catalog.wanted() {
            Some(_) => cx.knobs.retransmit_ms / 4,
            None => u64::MAX,
        };
        self.pull(cx, cx.knobs.catalog_wait_ms.min(patience).max(1));
    }

    fn pull(&mut self, cx: &mut Cx<'_>, wait_ms: u64) {
        let view = &mut self.catalog;
        view.waits_for_ms = wait_ms;
        // A pull with the same id replaces the one that waits at the log server.
        if !view.is_pulling {
            view.request = view.request.plus(1);
        }
        view.is_pulling = true;
        view.sent_at = cx.now;
        let pull = Pull {
            request: view.request,
            streams: vec![StreamId::CATALOG],
            after: view.through,
            bytes_max: u32::try_from(cx.knobs.pull_bytes_max).unwrap_or(u32::MAX),
            wait_ms: u32::try_from(view.waits_for_ms).unwrap_or(u32::MAX),
            want: Version::ZERO,
            filter: Filter::new(),
        };
        cx.send(view.holders[view.holder], self.plan.epoch, pull);
    }

    pub(crate) fn handle_pulled(&mut self, cx: &mut Cx<'_>, from: Endpoint, pulled: Pulled) {
        let view = &mut self.catalog;
        // The previous epoch's proxy may have had the same address, so ignore responses to its pulls.
        let is_ours = (self.plan.epoch.0 << PULLS_OF_EPOCH_BITS..=view.request.0)
            .contains(&pulled.request.0)
            && view.holders.contains(&from);
        let is_last = view.is_pulling && pulled.request == view.request;
        let is_news = pulled.through > pulled.after;
        if !is_ours || pulled.after != view.through || !(is_last || is_news) {
            return;
        }
        assert!(pulled.through >= pulled.after, "{} after {}", pulled.through, pulled.after);
        view.is_pulling = false;
        if let Err(detail) = apply_pulled(&mut view.catalog, &pulled) {
            // Another replica may be intact. The next tick pulls from it.
            view.holder = (view.holder + 1) % view.holders.len();
            return cx.note(Note::Warning { code: "corrupt_catalog", detail });
        }
        view.through = pulled.through;
        // Avoid a busy loop with a log server that responds early and without progress. The next tick pulls
        // again.
        let waited = cx.now.since(view.sent_at).as_millis() >= u128::from(view.waits_for_ms);
        if pulled.through > pulled.after || waited {
            self.pull_catalog(cx);
        }
    }

    /// Starts a pull if none is outstanding, or retries an overdue one at the next replica.
    pub(crate) fn retry_catalog(&mut self, cx: &mut Cx<'_>) {
        let view = &mut self.catalog;
        let patience_ms = view.waits_for_ms + cx.knobs.retransmit_ms;
        let waited = cx.now.since(view.sent_at);
        if !view.is_pulling {
            self.pull_catalog(cx);
        } else if waited.as_millis() >= u128::from(patience_ms) {
            cx.mark(Mark::Retransmit);
            view.holder = (view.holder + 1) % view.holders.len();
            self.pull_catalog(cx);
        }
    }

    pub(crate) fn check_catalog(&self) {
        let view = &self.catalog;
        assert!(view.waiters.keys().all(|ticket| *ticket < view.next_ticket));
        let ready = |waiter: &Waiter| waiter.needs.is_some_and(|needs| needs <= view.through);
        assert!(!view.waiters.values().any(ready), "somebody waits for {} in vain", view.through);
        for (ticket, waiter) in &view.waiters {
            let is_asked = self.reads.asks_for(*ticket);
            assert!(waiter.needs.is_some() || is_asked, "{ticket} waits and nobody asks");
        }
    }
}

/// The streams that a transaction creates or deletes, and its retention changes.
fn what_it_changes(transaction: &Transaction) -> Result<(Vec<Entry>, Vec<Change>), Refusal> {
    let (mut start, mut found, mut changes) = (0, Vec::<Entry>::new(), Vec::new());
    let (mut names, mut streams) = (BTreeSet::new(), BTreeSet::new());
    for section in &transaction.request.sections {
        let bytes = section.bytes as usize;
        let of_system = || {
            let records = transaction.request.payload.slice(start, bytes);
            let records =
                decode_records(&records.expect("admission control has checked the sections"));
            records.expect("admission control has checked the records")
        };
        match section.stream {
            StreamId::CATALOG if section.record_count as usize > RECORDS_MAX => {
                let detail = format!(
                    "the transaction has {} catalog records; the limit is {RECORDS_MAX}",
                    section.record_count
                );
                return Err(Refusal::new(Code::LimitExceeded, detail));
            }
            StreamId::CATALOG => {
                for record in of_system() {
                    if Fork::is_in(&record) {
                        return Err(Refusal::new(Code::Malformed, "only a restore records a fork"));
                    }
                    let new = Entry::from_record(&record)?;
                    if !names.insert(new.key.clone())
                        || new.reused_name().is_some_and(|name| !names.insert(name.to_owned()))
                        || !streams.insert(new.stream)
                    {
                        let name = new.name.unwrap_or(new.key);
                        let detail =
                            format!("the transaction defines {name} or {} twice", new.stream);
                        return Err(Refusal::new(Code::Malformed, detail));
                    }
                    found.push(new);
                }
            }
            StreamId::RETENTION if section.record_count as usize > BULK_CHANGES_MAX => {
                let detail = format!(
                    "the transaction has {} retention changes; the limit is {BULK_CHANGES_MAX}",
                    section.record_count
                );
                return Err(Refusal::new(Code::LimitExceeded, detail));
            }
            StreamId::RETENTION => {
                for record in of_system() {
                    changes.push(Change::from_record(&record)?);
                }
            }
            _ => {}
        }
        start += bytes;
    }
    let created = found.iter().filter(|entry| entry.is_creation()).count();
    if created > DEFINITIONS_MAX {
        let detail =
            format!("the transaction creates {created} streams; the limit is {DEFINITIONS_MAX}");
        return Err(Refusal::new(Code::LimitExceeded, detail));
    }
    Ok((found, changes))
}

/// Applies the records of a response, checked against the blocks' checksums.
fn apply_pulled(catalog: &mut Catalog, pulled: &Pulled) -> Result<(), String> {
    let mut start = 0;
    for block in &pulled.blocks {
        let bytes = block.bytes as usize;
        let body = pulled.payload.slice(start, bytes).ok_or("a block is truncated")?;
        start += bytes;
        if block.stream != StreamId::CATALOG {
            return Err(format!("{} was not requested", block.stream));
        }
        if crc32c::crc32c(&body) != block.checksum {
            return Err(format!("checksum mismatch at {}", block.base_offset));
        }
        for record in decode_block(&body).map_err(|error| error.to_string())? {
            catalog.apply(&record).map_err(|refusal| refusal.to_string())?;
        }
    }
    Ok(())
}
