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
//! A deletion waits like a creation. A lagging view still admits writes to the deleted stream, which
//! `deletions` then refuses. Proxies of later epochs trust their view only once it has reached the recovery
//! version.
//!
//! A waiting transaction delays only the later transactions of its lane.

mod assign;
mod follower;
pub(crate) mod server;

use std::collections::{BTreeMap, BTreeSet};

use common::catalog::{Catalog, DELETIONS_MAX, Entry, Fork, snapshot_owner};
use common::internal::{NewStream, skips_ids};
use common::message::{CommitOutcome, CommitRequest, EpochPlan, Pulled};
use common::record::decode_records;
use common::retention::{BULK_CHANGES_MAX, Change, Subject, Value};
use common::{Code, Cx, Endpoint, InjectedBug, Mark, Note, Refusal, StreamId, Version};

use self::assign::{StreamIds, exclude_lower};
use self::follower::CatalogFollower;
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

/// The catalog through a version, and the transactions that wait for a later one.
#[derive(Clone, Debug)]
pub(crate) struct CatalogView {
    pub(crate) follower: CatalogFollower,
    waiters: BTreeMap<u64, Waiter>,
    /// The waiters' known `needs`, with their tickets.
    by_version: BTreeSet<(Version, u64)>,
    next_ticket: u64,
    ids: StreamIds,
}

/// Streams that one transaction may create.
const DEFINITIONS_MAX: usize = 4096;
/// Catalog records per transaction: each deleted stream may have five companions.
pub(crate) const RECORDS_MAX: usize = 6 * DELETIONS_MAX;

impl CatalogView {
    pub(crate) fn new(plan: &EpochPlan) -> Self {
        Self {
            follower: CatalogFollower::new(plan),
            waiters: BTreeMap::new(),
            by_version: BTreeSet::new(),
            next_ticket: 0,
            ids: StreamIds::default(),
        }
    }

    pub(crate) const fn get(&self) -> &Catalog {
        &self.follower.replica.catalog
    }

    pub(crate) const fn through(&self) -> Version {
        self.follower.replica.through
    }

    pub(crate) fn waiting(&self) -> impl Iterator<Item = &Transaction> {
        self.waiters.values().map(|waiter| &waiter.transaction)
    }

    /// The lowest version after the view that a waiting transaction needs.
    fn wanted(&self) -> Option<Version> {
        self.by_version.iter().map(|(needs, _)| *needs).find(|needs| *needs > self.through())
    }

    fn knows(&self, transaction: &Transaction, stream: StreamId) -> bool {
        let creates = |definition: &Entry| definition.stream == stream;
        self.get().contains(stream) || transaction.definitions.iter().any(creates)
    }

    /// Refuses a creation whose key or id is already used. Even a lagging view is enough for that.
    fn existing(&self, transaction: &Transaction) -> Option<Refusal> {
        let mut creations = transaction
            .definitions
            .iter()
            .filter(|entry| entry.is_creation() && entry.stream != StreamId::ZERO);
        creations.find_map(|entry| self.get().check_unused(entry).err())
    }

    fn unknown(&self, transaction: &Transaction) -> Option<StreamId> {
        let cleanups = transaction.changes.iter().filter(|change| is_cleanup(change));
        let cleaned = cleanups.map(|change| change.stream).filter(|id| !self.get().is_deleted(*id));
        let written = written_streams(transaction, self.get());
        written.chain(cleaned).find(|id| !self.knows(transaction, *id))
    }

    pub(crate) fn refusal_of_unknown(&self, stream: StreamId) -> Refusal {
        let detail = if self.get().is_deleted(stream) {
            format!("stream {stream} was deleted")
        } else {
            format!("stream {stream} does not exist at {}", self.through())
        };
        Refusal::new(Code::UnknownStream, detail)
    }

    /// The verdict on a transaction for which the view has caught up.
    fn verdict(&mut self, transaction: &mut Transaction) -> Result<(), Refusal> {
        if let Some(new) = NewStream::from_request(&transaction.request) {
            self.ids.assign(&self.follower.replica.catalog, &new, &mut transaction.request);
            (transaction.definitions, transaction.changes) = what_it_changes(&transaction.request)?;
        } else if let Some(first) = transaction.definitions.first()
            && skips_ids(&transaction.request)
        {
            exclude_lower(self.get(), first.stream, &mut transaction.request);
        }
        // A deletion frees its name for a creation later in the transaction.
        let mut catalog = self.get().clone();
        for entry in &transaction.definitions {
            catalog.check(entry)?;
            if entry.is_deletion() {
                catalog.apply(&entry.to_record())?;
            }
        }
        crate::schemas::check(self.get(), transaction)?;
        self.unknown(transaction).map_or(Ok(()), |stream| Err(self.refusal_of_unknown(stream)))
    }
}

impl Proxy {
    /// Runs the catalog check: the transaction passes, is refused, or waits for the view.
    pub(crate) fn approach_gate(
        &mut self,
        cx: &mut Cx<'_>,
        mut transaction: Transaction,
    ) -> CatalogCheck {
        match what_it_changes(&transaction.request) {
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
        let needs_replay = self.catalog.through() < self.plan.recovery_version
            && !transaction.request.sections.is_empty();
        if !needs_replay
            && transaction.definitions.is_empty()
            && self.catalog.unknown(&transaction).is_none()
            && crate::schemas::check(self.catalog.get(), &transaction).is_ok()
            && !crate::typed_keys::has_unknown_table(self.catalog.get(), &transaction.request)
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
        transaction.checked_at = self.catalog.through();
        let catalog = self.catalog.get();
        crate::typed_keys::convert(cx.knobs, catalog, &mut transaction.request);
        let mut positions = transaction.changes.iter().filter_map(Change::position);
        let checked = positions.try_for_each(|position| catalog.check_position(position));
        if let Err(refusal) =
            checked.and_then(|()| crate::tables::enforce(cx, catalog, &mut transaction))
        {
            return self.refuse_at_gate(cx, transaction, refusal);
        }
        if !cx.knobs.plants.is_active_in_log(common::LogBug::AppendsUndeclared) {
            crate::ends::declare(&mut self.key_arena, &mut transaction.request);
        }
        self.adopt_priority_request(cx, &transaction);
        self.delay_or_gather(cx, transaction);
    }

    pub(crate) fn refuse_at_gate(
        &mut self,
        cx: &mut Cx<'_>,
        transaction: Transaction,
        refusal: Refusal,
    ) {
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
        self.catalog.by_version.insert((needs, ticket));
    }

    /// Finishes the check of each waiting transaction whose version the view has reached.
    pub(crate) fn release_gate(&mut self, cx: &mut Cx<'_>) {
        if self.catalog.by_version.is_empty() {
            return;
        }
        let reached = ..=(self.catalog.through(), u64::MAX);
        let ready = self.catalog.by_version.extract_if(reached, |_| true);
        for ticket in BTreeSet::from_iter(ready.map(|(_, ticket)| ticket)) {
            // An earlier iteration may have broken this transaction's lane. That does not remove it from
            // `waiters`: it is refused when its batch closes.
            let Some(waiter) = self.catalog.waiters.remove(&ticket) else { continue };
            let mut transaction = waiter.transaction;
            let verdict = self.catalog.verdict(&mut transaction);
            self.late(cx, transaction, verdict);
        }
        self.catalog.follower.hurry(cx, self.catalog.wanted());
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
        let mut leaving = Vec::from_iter(leaving.map(|(_, waiter)| waiter.transaction));
        leaving.extend(self.delays.take(selects));
        let CatalogView { waiters, by_version, .. } = &mut self.catalog;
        by_version.retain(|(_, ticket)| waiters.contains_key(ticket));
        for transaction in &leaving {
            if let Some(order) = transaction.request.lane {
                self.leave_gate(transaction.client, order);
            }
        }
        leaving
    }

    pub(crate) fn pull_catalog(&mut self, cx: &mut Cx<'_>) {
        self.catalog.follower.pull(cx, self.catalog.wanted());
    }

    pub(crate) fn handle_pulled(&mut self, cx: &mut Cx<'_>, from: Endpoint, pulled: &Pulled) {
        match self.catalog.follower.handle_pulled(cx, from, pulled) {
            Ok(true) => self.pull_catalog(cx),
            Ok(false) => {}
            Err(detail) => cx.note(Note::Warning { code: "corrupt_catalog", detail }),
        }
    }

    pub(crate) fn retry_catalog(&mut self, cx: &mut Cx<'_>) {
        self.catalog.follower.retry(cx, self.catalog.wanted());
    }

    pub(crate) fn check_catalog(&self) {
        let view = &self.catalog;
        assert!(view.waiters.keys().all(|ticket| *ticket < view.next_ticket));
        let ready = |waiter: &Waiter| waiter.needs.is_some_and(|needs| needs <= view.through());
        assert!(!view.waiters.values().any(ready), "somebody waits for {} in vain", view.through());
        for (ticket, waiter) in &view.waiters {
            let is_asked = self.reads.asks_for(*ticket);
            assert!(waiter.needs.is_some() || is_asked, "{ticket} waits and nobody asks");
        }
    }
}

/// The streams that a transaction needs to be live.
pub(crate) fn written_streams(
    transaction: &Transaction,
    catalog: &Catalog,
) -> impl Iterator<Item = StreamId> {
    let changes = transaction.changes.iter();
    let changes = changes.filter(|of| !is_cleanup(of) && !advances_in_deleted_table(of, catalog));
    let sections = transaction.request.sections.iter().map(|section| section.stream);
    sections.chain(changes.map(|change| change.stream))
}

/// Whether a deleted stream takes the change.
fn is_cleanup(change: &Change) -> bool {
    change.value.is_none() || change.subject == Subject::Floor
}

/// A consumer may finish a dropped table and its snapshot.
fn advances_in_deleted_table(change: &Change, catalog: &Catalog) -> bool {
    let owner = catalog.deleted_name(change.stream).and_then(snapshot_owner);
    matches!(change.value, Some(Value::Cursor(_)))
        && catalog.may_be_deleted_table(owner.unwrap_or(change.stream))
}

/// The streams that a transaction creates or deletes, and its retention changes.
pub(crate) fn what_it_changes(
    request: &CommitRequest,
) -> Result<(Vec<Entry>, Vec<Change>), Refusal> {
    if let Some(new) = NewStream::from_request(request) {
        return Ok((vec![new.to_entry()], Vec::new()));
    }
    let (mut start, mut found, mut changes) = (0, Vec::<Entry>::new(), Vec::new());
    let (mut names, mut streams) = (BTreeSet::new(), BTreeSet::new());
    for section in &request.sections {
        let bytes = section.bytes as usize;
        let of_system = || {
            let records = request.payload.slice(start, bytes);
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
                    if (!new.is_deletion() && !names.insert(new.key.clone()))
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
