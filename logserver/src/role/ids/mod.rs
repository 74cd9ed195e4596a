//! Looks up transactions by idempotency id, so that a client can learn the outcome of a commit (I16).
//!
//! A proxy puts one record into the block of [`StreamId::IDS`] for each transaction that carried an id:
//!
//! ```text
//! put  key    16 bytes, the id               the section's index is the transaction's index in the batch
//!      value  for each of its sections: u64 stream | u32 ordinal | u32 count      little-endian
//!      header the id's owner, if it has one
//! ```
//!
//! `ordinal` is the number of records that earlier transactions of the batch wrote to that stream. The
//! block's first offset plus the ordinal is the section's first offset.
//!
//! Memory holds only each id and its version, for `id_life_versions` (the id TTL). The record is read when a
//! `FindId` needs it. The server trims the id stream itself.

mod known;
mod reload;
mod scopes;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::{Buf, Bytes};
use common::message::{FindId, FoundId, FoundSection, IdFound};
use common::record::{RecordRef, visit_records};
use common::{
    Code, Cx, Endpoint, IdScope, IdempotencyId, InjectedBug, Note, Peer, Position, StreamId, Time,
    Version,
};

use self::reload::IdReload;
use self::scopes::Scopes;
use super::LogServer;
use super::epoch::Epochs;
use super::lookup::Then;
use super::repair::block::Finder;
use crate::log::index::BlockRef;
use crate::log::store::disk_index::Found;
use crate::log::{Log, ReadFailure, ReadId};
use crate::timer::LogTimer;

/// Bytes of a section's entry in a record's value.
const SECTION_BYTES: usize = 16;
/// The maximum number of `FindId` requests that read from disk at once.
const READING_MAX: usize = 64;
/// The id stream is trimmed this many times per id TTL.
const TRIMS_A_LIFE: u64 = 16;

/// A `FindId` that waits for its version to become visible, or for the reload to end.
#[derive(Clone, Debug)]
struct Waiting {
    from: Endpoint,
    find: FindId,
    deadline: Time,
}

/// A `FindId` whose id was found, and which needs the id's record.
#[derive(Clone, Debug)]
pub(super) struct Asked {
    pub(super) from: Endpoint,
    pub(super) find: FindId,
    through: Version,
    block: BlockRef,
}

/// The ids of recent transactions.
#[derive(Clone, Debug, Default)]
pub(super) struct Ids {
    known: Scopes,
    /// The scope of each connected client, from `set_id_scope`.
    askers: BTreeMap<Peer, IdScope>,
    /// The ids that were on disk when the log was opened and are not in `known` yet.
    pub(super) reload: IdReload,
    reading: BTreeMap<ReadId, Asked>,
    /// Keyed by the awaited version and a serial number.
    waiting: BTreeMap<(Version, u64), Waiting>,
    deadlines: BTreeSet<(Time, (Version, u64))>,
    next: u64,
    armed: Option<Time>,
    trimmed_through: Version,
    /// Ids at or below this version could not be read.
    forgotten_through: Version,
}

impl Ids {
    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(super) fn count(&self) -> usize {
        self.known.len()
    }

    pub(super) fn is_reading(&self, read: ReadId) -> bool {
        self.reading.contains_key(&read)
    }

    pub(super) fn waiting_count(&self) -> usize {
        self.waiting.len()
    }

    /// Adds a pushed or copied block of ids. During a reload it is queued, to keep the version order.
    pub(super) fn take(&mut self, cx: &mut Cx<'_>, version: Version, body: &Bytes) {
        if !self.is_reloading() {
            return self.enter(cx, version, body);
        }
        self.reload.push_behind(version, body);
        // Each queued block has at least one id. At `ids_max` blocks, they would evict all the ids that are
        // still to be reloaded, so the reload stops.
        if self.reload.behind_count() as u64 >= cx.knobs.ids_max
            && let Some(last) = self.reload.give_up()
        {
            self.forget_through(last);
        }
    }

    /// Adds a block's ids to `known`.
    pub(super) fn enter(&mut self, cx: &mut Cx<'_>, version: Version, body: &Bytes) {
        let mut ids = BTreeMap::<IdScope, Vec<_>>::new();
        let add = |_, id, record: RecordRef<'_>| {
            ids.entry(IdScope::from_headers(record.headers())).or_default().push(id)
        };
        if let Err(what) = parse_block(body, add) {
            self.forget_through(version);
            let detail = format!("the block of ids at {version}: {what}");
            return cx.note(Note::Warning { code: "bad_ids", detail });
        }
        self.known.enter(cx.knobs, version, &ids);
    }

    pub(super) fn forget_asker(&mut self, client: Peer) {
        self.askers.remove(&client);
    }

    fn scope_of(&self, from: Endpoint, id: IdempotencyId) -> IdScope {
        self.askers.get(&from.peer()).map(|scope| scope.of(id)).unwrap_or_default()
    }

    fn find(&self, from: Endpoint, id: IdempotencyId, through: Version) -> Option<Version> {
        self.known.find(self.scope_of(from, id), id, through)
    }

    /// Forgets the ids above `version`, whose versions were dropped from the log.
    pub(super) fn drop_above(&mut self, version: Version) {
        self.known.drop_above(version);
        self.reload.drop_above(version);
    }

    /// Records that the ids at or below `version` may be incomplete.
    pub(super) fn forget_through(&mut self, version: Version) {
        self.forgotten_through = self.forgotten_through.max(version);
    }

    pub(super) fn handle_timer(&mut self, cx: &mut Cx<'_>, log: &Log, epochs: &Epochs) {
        self.armed = None;
        while let Some((deadline, key)) = self.deadlines.first().copied() {
            if deadline > cx.now {
                break;
            }
            self.deadlines.remove(&(deadline, key));
            let waiting = self.waiting.remove(&key).expect("a deadline is of a request");
            let (at_least, limit) = (waiting.find.at_least, log.served_limit());
            let detail = match self.reload.left() {
                None => format!("{at_least} is not known committed; the log is at {limit}"),
                Some((from, to)) => format!("ids from {from} to {to} are being read back"),
            };
            epochs.refuse(cx, waiting.from, waiting.find.request, Code::Recovering, detail);
        }
    }

    pub(super) fn check(&self) {
        self.known.check();
        self.reload.check();
        assert_eq!(self.deadlines.len(), self.waiting.len(), "each request has a deadline");
    }

    pub(super) fn arm(&mut self, cx: &mut Cx<'_>) {
        let first = self.deadlines.first().map(|(deadline, _)| *deadline);
        if first == self.armed {
            return;
        }
        self.armed = first;
        match first {
            Some(deadline) => cx.arm(LogTimer::Finds.key(), deadline),
            None => cx.disarm(LogTimer::Finds.key()),
        }
    }
}

impl LogServer {
    /// Sets the scope in which a client's idempotency ids are looked up, until it disconnects.
    pub fn set_id_scope(&mut self, client: Peer, scope: IdScope) {
        self.ids.askers.insert(client, scope);
    }

    pub(super) fn handle_find_id(&mut self, cx: &mut Cx<'_>, from: Endpoint, find: FindId) {
        let limit = self.log.served_limit();
        if limit < find.at_least && cx.has_bug(InjectedBug::FindTooEarly) {
            let (found, forgotten_through) = (None, Version::ZERO);
            let (request, through) = (find.request, find.at_least);
            let answer = IdFound { request, found, through, forgotten_through };
            return cx.send(from, self.epochs.current(), answer);
        }
        if limit >= find.at_least && !self.ids.is_reloading() {
            return self.answer_find(cx, from, find, limit);
        }
        if self.ids.waiting.len() as u64 >= cx.knobs.pulls_waiting_max {
            let detail = format!("{} lookups of ids wait", self.ids.waiting.len());
            return self.epochs.refuse(cx, from, find.request, Code::Overloaded, detail);
        }
        let deadline = cx.now.plus(Duration::from_millis(cx.knobs.pull_wait_ms_max));
        let key = (find.at_least, self.ids.next);
        self.ids.next += 1;
        self.ids.deadlines.insert((deadline, key));
        self.ids.waiting.insert(key, Waiting { from, find, deadline });
    }

    /// Responds to the `FindId` requests that waited for a version at or below `limit`.
    pub(super) fn wake_finds(&mut self, cx: &mut Cx<'_>, limit: Version) {
        if self.ids.is_reloading() {
            return;
        }
        while let Some(first) = self.ids.waiting.first_entry().filter(|e| e.key().0 <= limit) {
            let (key, Waiting { from, find, deadline }) = first.remove_entry();
            self.ids.deadlines.remove(&(deadline, key));
            self.answer_find(cx, from, find, limit);
        }
    }

    /// Responds to a `FindId`, after reading the id's record if necessary.
    fn answer_find(&mut self, cx: &mut Cx<'_>, from: Endpoint, find: FindId, through: Version) {
        if let Err((code, detail)) = self.epochs.check_assigned(&[StreamId::IDS]) {
            return self.epochs.refuse(cx, from, find.request, code, detail);
        }
        // A recovery may still replace the versions above `through`.
        let Some(version) = self.ids.find(from, find.id, through) else {
            return self.tell_found(cx, from, find, None, through);
        };
        let block = match self.log.store().block(StreamId::IDS, version) {
            Ok(Some(block)) => block,
            Ok(None) => {
                return self.tell_found(cx, from, find, None, through);
            }
            Err(missing) => {
                return self.suspend_request(cx, missing, (from, self.epochs.current()), find);
            }
        };
        let asked = Asked { from, find, through, block };
        if let Some(body) = self.log.tail().body(StreamId::IDS, version) {
            let body = body.contiguous();
            return self.tell_asked(cx, asked, body);
        }
        if self.ids.reading.len() >= READING_MAX {
            let detail = format!("{READING_MAX} lookups of ids read");
            return self.epochs.refuse(cx, from, find.request, Code::Overloaded, detail);
        }
        let read = self.log.read(cx, vec![(StreamId::IDS, block)]);
        self.ids.reading.insert(read, asked);
    }

    /// Handles the completion of the read of an id's block.
    pub(super) fn handle_id_read(
        &mut self,
        cx: &mut Cx<'_>,
        read: ReadId,
        result: Result<Vec<Bytes>, Vec<ReadFailure>>,
    ) {
        let asked = self.ids.reading.remove(&read).expect("a request has read");
        match result {
            Ok(mut bodies) => {
                let body = bodies.pop().expect("one block was read");
                self.tell_asked(cx, asked, body);
            }
            // The client retries: the block may be repaired by then, or another replica responds.
            Err(failures) => {
                self.repairs.find_damage(cx, &self.log, &failures, Finder::Ids);
                let (to, request) = (asked.from, asked.find.request);
                self.epochs.refuse(cx, to, request, Code::Recovering, failures[0].to_string());
            }
        }
    }

    /// Responds to a `FindId` with the id's record in `body`.
    pub(super) fn tell_asked(&mut self, cx: &mut Cx<'_>, asked: Asked, body: Bytes) {
        let Asked { from, find, through, block } = asked;
        // The id may have been dropped or trimmed during the read.
        if self.ids.find(from, find.id, through) != Some(block.version) {
            return self.answer_find(cx, from, find, through.min(self.log.served_limit()));
        }
        match found_in(&self.log, find.id, &block, &body) {
            Ok(found) => self.tell_found(cx, from, find, found, through),
            Err(missing) => {
                self.lookups.seek(cx, &mut self.log, missing, Then::Tell { asked, body })
            }
        }
    }

    /// Sends the result. An application's id is reported as unused only if no unexpired id of its scope was
    /// evicted or unreadable, because that id might have been the requested one.
    fn tell_found(
        &mut self,
        cx: &mut Cx<'_>,
        to: Endpoint,
        FindId { request, id, .. }: FindId,
        found: Option<FoundId>,
        through: Version,
    ) {
        let scope = self.ids.scope_of(to, id);
        let expired = self.ids.trimmed_through.max(self.log.store().trimmed_through(StreamId::IDS));
        let (unread, evicted) = (self.ids.forgotten_through, self.ids.known.evicted_through(scope));
        if found.is_none() && scope.is_application && evicted > expired {
            let detail = format!(
                "this principal's idempotency ids through {evicted} were evicted, so a repeat cannot be \
                 ruled out; application_ids_max is {}",
                cx.knobs.application_ids_max
            );
            return self.epochs.refuse(cx, to, request, Code::LimitExceeded, detail);
        }
        if found.is_none() && scope.is_application && unread > expired {
            let detail = format!("idempotency ids through {unread} could not be read");
            return self.epochs.refuse(cx, to, request, Code::Corrupt, detail);
        }
        let forgotten_through = expired.max(unread).max(evicted);
        cx.send(to, self.epochs.current(), IdFound { request, found, through, forgotten_through });
    }

    /// Forgets the expired ids and trims their stream, so that their segments can be recycled.
    pub(super) fn forget_old_ids(&mut self, cx: &mut Cx<'_>, limit: Version) {
        let life = cx.knobs.id_life_versions;
        let through = self.log.meta().versions_before(limit, life);
        if through.0 < self.ids.trimmed_through.0 + life / TRIMS_A_LIFE {
            return;
        }
        if self.copying.follower().is_some() {
            // During catch-up, trims arrive with the copied versions.
            return;
        }
        self.ids.trimmed_through = through;
        self.ids.known.expire_through(through);
        self.begin_trim(cx, None, StreamId::IDS, through);
    }
}

/// Visits each id of a block with its transaction index and its record. After an error, the caller must
/// discard the ids visited so far.
fn parse_block(
    body: &Bytes,
    mut visit: impl FnMut(u16, IdempotencyId, RecordRef<'_>),
) -> Result<(), String> {
    let mut checked = Ok(());
    let parsed = visit_records(body, |index, record| {
        let RecordRef { key, value, .. } = record;
        match key.try_into() {
            Ok(id) if value.len().is_multiple_of(SECTION_BYTES) => {
                visit(index, IdempotencyId(id), record)
            }
            Ok(_) => checked = Err(format!("a value of {} bytes", value.len())),
            Err(_) => checked = Err(format!("an id of {} bytes", key.len())),
        }
    });
    parsed.map_err(|error| error.to_string()).and(checked)
}

/// The position and offsets that a block records for `id`.
fn found_in(
    log: &Log,
    id: IdempotencyId,
    block: &BlockRef,
    body: &Bytes,
) -> Found<Option<FoundId>> {
    let mut found = None;
    let parsed = parse_block(body, |index, of, record| {
        if of == id {
            found = Some((index, Bytes::copy_from_slice(record.value)));
        }
    });
    parsed.expect("it was parsed when it was entered");
    let Some((index, mut value)) = found else { return Ok(None) };
    let mut named = Vec::with_capacity(value.len() / SECTION_BYTES);
    while value.has_remaining() {
        let (stream, ordinal, _) = (value.get_u64_le(), value.get_u32_le(), value.get_u32_le());
        named.push((StreamId(stream), ordinal));
    }
    let streams: Vec<StreamId> = named.iter().map(|(stream, _)| *stream).collect();
    let blocks = log.store().blocks_at(block.version, &streams)?;
    let sections = named.into_iter().zip(blocks).map(|((stream, ordinal), records)| {
        let base_offset = records.map(|records| records.base_offset.plus(u64::from(ordinal)));
        FoundSection { stream, base_offset }
    });
    let position = Position { version: block.version, index };
    let commit_time = block.commit_time;
    Ok(Some(FoundId { position, commit_time, sections: sections.collect() }))
}
