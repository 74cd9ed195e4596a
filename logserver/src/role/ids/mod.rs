//! Which transaction had which idempotency id: the log's word on what became of a commit (I16).
//!
//! A proxy puts one record into the block of [`StreamId::IDS`] for each transaction that carried an id:
//!
//! ```text
//! put  key    16 bytes, the id               the section's index is the transaction's place in the batch
//!      value  for each of its sections: u64 stream | u32 ordinal | u32 count      little-endian
//!      header the id's owner, if it has one
//! ```
//!
//! `ordinal` is how many records of that stream earlier transactions of the same batch have: the block's
//! first offset plus the ordinal is the section's first offset. Ids are remembered for `id_life_versions`,
//! each with its version; the rest is read when somebody asks. The server trims their stream itself.

mod known;
mod reload;
mod scopes;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::{Buf, Bytes};
use common::message::{FindId, FoundId, FoundSection, IdFound};
use common::record::{Record, records, sections};
use common::{
    Code, Cx, Endpoint, IdScope, IdempotencyId, InjectedBug, Note, Peer, Position, StreamId, Time,
    Version,
};

use self::reload::IdReload;
use self::scopes::Scopes;
use super::lookup::Then;
use super::repair::block::Finder;
use super::{FINDS, LogServer};
use crate::log::disk_index::Found;
use crate::log::index::BlockRef;
use crate::log::{ReadFailure, ReadId};

/// Bytes of a section's entry in a record's value.
const SECTION_BYTES: usize = 16;
/// Questions that read what their id stands for, at most.
const READING_MAX: usize = 64;
/// The stream of ids is trimmed in so many steps a life.
const TRIMS_A_LIFE: u64 = 16;

/// A question that waits until enough is committed.
#[derive(Clone, Debug)]
struct Waiting {
    from: Endpoint,
    find: FindId,
    deadline: Time,
}

/// A question that waits for the disk.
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
    /// Of the connected clients that have asked.
    askers: BTreeMap<Peer, IdScope>,
    /// What was found when the log was opened and is not entered yet.
    pub(super) reload: IdReload,
    reading: BTreeMap<ReadId, Asked>,
    /// By what they wait for.
    waiting: BTreeMap<(Version, u64), Waiting>,
    deadlines: BTreeSet<(Time, (Version, u64))>,
    next: u64,
    armed: Option<Time>,
    trimmed_through: Version,
    /// Ids at or below this version could not be read.
    forgotten_through: Version,
}

impl Ids {
    pub(super) fn count(&self) -> usize {
        self.known.len()
    }

    pub(super) fn is_reading(&self, read: ReadId) -> bool {
        self.reading.contains_key(&read)
    }

    pub(super) fn waiting_count(&self) -> usize {
        self.waiting.len()
    }

    /// Enters a block of ids that was pushed or copied: behind those that are still to be recalled.
    pub(super) fn take(&mut self, cx: &mut Cx<'_>, version: Version, body: &Bytes) {
        if !self.is_recalling() {
            return self.enter(cx, version, body);
        }
        self.reload.push_behind(version, body);
        // Each has an id at least: all that is left would be forgotten for them.
        if self.reload.behind_count() as u64 >= cx.knobs.ids_max
            && let Some(last) = self.reload.give_up()
        {
            self.forget_through(last);
        }
    }

    /// Enters a block of ids.
    pub(super) fn enter(&mut self, cx: &mut Cx<'_>, version: Version, body: &Bytes) {
        let mut ids = BTreeMap::<IdScope, Vec<_>>::new();
        let add =
            |_, id, record: Record| ids.entry(IdScope::from_record(&record)).or_default().push(id);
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

    /// Versions above `version` are no part of history.
    pub(super) fn drop_above(&mut self, version: Version) {
        self.known.drop_above(version);
        self.reload.drop_above(version);
    }

    /// The ids at or below are not known any more.
    pub(super) fn forget_through(&mut self, version: Version) {
        self.forgotten_through = self.forgotten_through.max(version);
    }

    pub(super) fn check(&self) {
        self.known.check();
        self.reload.check();
        assert_eq!(self.deadlines.len(), self.waiting.len(), "each question has a deadline");
    }

    pub(super) fn arm(&mut self, cx: &mut Cx<'_>) {
        let first = self.deadlines.first().map(|(deadline, _)| *deadline);
        if first == self.armed {
            return;
        }
        self.armed = first;
        match first {
            Some(deadline) => cx.arm(FINDS, deadline),
            None => cx.disarm(FINDS),
        }
    }
}

impl LogServer {
    /// Tells whose idempotency ids a client looks up, until it disconnects.
    pub fn set_id_scope(&mut self, client: Peer, scope: IdScope) {
        self.ids.askers.insert(client, scope);
    }

    pub(super) fn handle_find_id(&mut self, cx: &mut Cx<'_>, from: Endpoint, find: FindId) {
        let limit = self.served_limit();
        if limit < find.at_least && cx.has_bug(InjectedBug::FindTooEarly) {
            let (found, forgotten_through) = (None, Version::ZERO);
            let (request, through) = (find.request, find.at_least);
            let answer = IdFound { request, found, through, forgotten_through };
            return cx.send(from, self.epoch(), answer);
        }
        if limit >= find.at_least && !self.ids.is_recalling() {
            return self.answer_find(cx, from, find, limit);
        }
        if self.ids.waiting.len() as u64 >= cx.knobs.pulls_waiting_max {
            let detail = format!("{} questions after ids wait", self.ids.waiting.len());
            return self.refuse(cx, from, find.request, Code::Overloaded, detail);
        }
        let deadline = cx.now.plus(Duration::from_millis(cx.knobs.pull_wait_ms_max));
        let key = (find.at_least, self.ids.next);
        self.ids.next += 1;
        self.ids.deadlines.insert((deadline, key));
        self.ids.waiting.insert(key, Waiting { from, find, deadline });
    }

    /// Answers the questions that waited for a version up to `limit`.
    pub(super) fn wake_finds(&mut self, cx: &mut Cx<'_>, limit: Version) {
        if self.ids.is_recalling() {
            return;
        }
        while let Some(first) = self.ids.waiting.first_entry().filter(|e| e.key().0 <= limit) {
            let (key, Waiting { from, find, deadline }) = first.remove_entry();
            self.ids.deadlines.remove(&(deadline, key));
            self.answer_find(cx, from, find, limit);
        }
    }

    pub(super) fn handle_finds_timer(&mut self, cx: &mut Cx<'_>) {
        self.ids.armed = None;
        while let Some((deadline, key)) = self.ids.deadlines.first().copied() {
            if deadline > cx.now {
                break;
            }
            self.ids.deadlines.remove(&(deadline, key));
            let waiting = self.ids.waiting.remove(&key).expect("a deadline is of a question");
            let (at_least, limit) = (waiting.find.at_least, self.served_limit());
            let detail = match self.ids.reload.left() {
                None => format!("{at_least} is not known committed; the log is at {limit}"),
                Some((from, to)) => format!("ids from {from} to {to} are being read back"),
            };
            self.refuse(cx, waiting.from, waiting.find.request, Code::Recovering, detail);
        }
    }

    /// Answers, or reads first what the id stands for.
    fn answer_find(&mut self, cx: &mut Cx<'_>, from: Endpoint, find: FindId, through: Version) {
        if let Err((code, detail)) = self.judge_share(&[StreamId::IDS]) {
            return self.refuse(cx, from, find.request, code, detail);
        }
        // What is above may still be replaced.
        let Some(version) = self.ids.find(from, find.id, through) else {
            return self.tell_found(cx, from, find, None, through);
        };
        let block = match self.log.block(StreamId::IDS, version) {
            Ok(Some(block)) => block,
            Ok(None) => return self.tell_found(cx, from, find, None, through),
            Err(missing) => return self.hear_later(cx, missing, (from, self.epoch()), find),
        };
        let asked = Asked { from, find, through, block };
        if let Some(body) = self.log.tail().body(StreamId::IDS, version) {
            let body = body.contiguous();
            return self.tell_asked(cx, asked, body);
        }
        if self.ids.reading.len() >= READING_MAX {
            let detail = format!("{READING_MAX} questions after ids read");
            return self.refuse(cx, from, find.request, Code::Overloaded, detail);
        }
        let read = self.log.read(cx, vec![(StreamId::IDS, block)]);
        self.ids.reading.insert(read, asked);
    }

    /// The disk has answered what an id stands for.
    pub(super) fn handle_id_read(
        &mut self,
        cx: &mut Cx<'_>,
        read: ReadId,
        result: Result<Vec<Bytes>, Vec<ReadFailure>>,
    ) {
        let asked = self.ids.reading.remove(&read).expect("a question has read");
        match result {
            Ok(mut bodies) => {
                let body = bodies.pop().expect("one block was read");
                self.tell_asked(cx, asked, body);
            }
            // It is mended, or another log server knows.
            Err(failures) => {
                self.find_damage(cx, &failures, Finder::Ids);
                let (to, request) = (asked.from, asked.find.request);
                self.refuse(cx, to, request, Code::Recovering, failures[0].to_string());
            }
        }
    }

    /// Tells what the block of an id says of it.
    pub(super) fn tell_asked(&mut self, cx: &mut Cx<'_>, asked: Asked, body: Bytes) {
        let Asked { from, find, through, block } = asked;
        // Meanwhile it may have been dropped or trimmed.
        if self.ids.find(from, find.id, through) != Some(block.version) {
            return self.answer_find(cx, from, find, through.min(self.served_limit()));
        }
        match self.found_in(find.id, &block, &body) {
            Ok(found) => self.tell_found(cx, from, find, found, through),
            Err(missing) => self.seek(cx, missing, Then::Tell { asked, body }),
        }
    }

    /// What a block says of an id.
    fn found_in(
        &self,
        id: IdempotencyId,
        block: &BlockRef,
        body: &Bytes,
    ) -> Found<Option<FoundId>> {
        let mut found = None;
        let parsed = parse_block(body, |index, of, record| {
            if of == id {
                found = Some((index, record.value));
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
        let blocks = self.log.blocks_at(block.version, &streams)?;
        let sections = named.into_iter().zip(blocks).map(|((stream, ordinal), records)| {
            let base_offset = records.map(|records| records.base_offset.plus(u64::from(ordinal)));
            FoundSection { stream, base_offset }
        });
        let position = Position { version: block.version, index };
        let commit_time = block.commit_time;
        Ok(Some(FoundId { position, commit_time, sections: sections.collect() }))
    }

    /// An application's id counts as unused only if none that might be it has left before its time.
    fn tell_found(
        &mut self,
        cx: &mut Cx<'_>,
        to: Endpoint,
        FindId { request, id, .. }: FindId,
        found: Option<FoundId>,
        through: Version,
    ) {
        let scope = self.ids.scope_of(to, id);
        let expired = self.ids.trimmed_through.max(self.log.index().trimmed_through(StreamId::IDS));
        let (unread, evicted) = (self.ids.forgotten_through, self.ids.known.evicted_through(scope));
        if found.is_none() && scope.is_application && evicted > expired {
            let detail = format!(
                "this principal's idempotency ids through {evicted} were evicted, so a repeat cannot be \
                 ruled out; application_ids_max is {}",
                cx.knobs.application_ids_max
            );
            return self.refuse(cx, to, request, Code::LimitExceeded, detail);
        }
        if found.is_none() && scope.is_application && unread > expired {
            let detail = format!("idempotency ids through {unread} could not be read");
            return self.refuse(cx, to, request, Code::Corrupt, detail);
        }
        let forgotten_through = expired.max(unread).max(evicted);
        cx.send(to, self.epoch(), IdFound { request, found, through, forgotten_through });
    }

    /// Forgets ids whose life is over, so that the segments that hold them can go.
    pub(super) fn forget_old_ids(&mut self, cx: &mut Cx<'_>, limit: Version) {
        let life = cx.knobs.id_life_versions;
        let through = self.log.versions_before(limit, life);
        if through.0 < self.ids.trimmed_through.0 + life / TRIMS_A_LIFE {
            return;
        }
        if self.follower.is_some() {
            // The trims of its share come with the copies.
            return;
        }
        self.ids.trimmed_through = through;
        self.ids.known.expire_through(through);
        self.begin_trim(cx, None, StreamId::IDS, through);
    }
}

/// Visits the ids of a block with the index and the record of each; all of them have been checked or none is
/// of use.
fn parse_block(
    body: &Bytes,
    mut visit: impl FnMut(u16, IdempotencyId, Record),
) -> Result<(), String> {
    for section in sections(body).map_err(|error| error.to_string())? {
        for record in records(&section.records) {
            let record = record.map_err(|error| error.to_string())?;
            let Record { key, value, .. } = &record;
            let id = <[u8; 16]>::try_from(&key[..])
                .map_err(|_| format!("an id of {} bytes", key.len()))?;
            if !value.len().is_multiple_of(SECTION_BYTES) {
                return Err(format!("a value of {} bytes", value.len()));
            }
            visit(section.index, IdempotencyId(id), record);
        }
    }
    Ok(())
}
