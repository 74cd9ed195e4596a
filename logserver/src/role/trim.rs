//! Handles `Trim`, `Describe` and `Locate`. A trim is persisted before any data is removed (I13).
//!
//! A *ticket* is the value of the meta write counter at which a change is durable.

use std::collections::{BTreeMap, VecDeque};

use common::message::{Describe, Described, Locate, Located, StreamState, Trim, Trimmed};
use common::{
    Code, Cx, Endpoint, Epoch, InjectedBug, Mark, Note, Offset, RequestId, Role, StreamId, Version,
};

use super::LogServer;
use super::lookup::Then;
use crate::log::disk_index::Missing;

/// The maximum number of trims that wait to be persisted.
const TRIMS_WAITING_MAX: usize = 16_384;

/// A trim that waits to be persisted.
#[derive(Clone, Debug)]
struct Waiting {
    /// The meta write that contains the trim.
    ticket: u64,
    /// `None` if the server started the trim itself.
    asker: Option<(Endpoint, RequestId)>,
    stream: StreamId,
    through: Version,
    first_offset: Offset,
}

/// The trims that wait to be persisted. They complete in queue order.
#[derive(Clone, Debug, Default)]
pub(super) struct Trims {
    waiting: VecDeque<Waiting>,
    /// Each stream's latest waiting trim: its ticket, its version, and the first offset that remains.
    latest: BTreeMap<StreamId, (u64, Version, Offset)>,
}

impl Trims {
    pub(super) fn waiting_count(&self) -> usize {
        self.waiting.len()
    }
}

impl LogServer {
    pub(super) fn handle_trim(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        epoch: Epoch,
        trim: Trim,
    ) {
        if !trim.stream.is_trimmed_by_clients() {
            let detail = format!("{} is the system's", trim.stream);
            return self.refuse(cx, from, trim.request, Code::SystemStream, detail);
        }
        // A returning log server must not miss a trim. So no trim is accepted from a lock until the next
        // `Serve`, and after that only from clients that know the new epoch, and thus its log servers.
        if !self.serves() {
            let detail = "no epoch serves here";
            return self.refuse(cx, from, trim.request, Code::Recovering, detail);
        }
        if epoch < self.epoch() {
            let detail = format!("{epoch} is over, {} has other log servers", self.epoch());
            return self.refuse(cx, from, trim.request, Code::WrongEpoch, detail);
        }
        if self.follower.is_some() {
            let detail = "this log server catches up: others have its share";
            return self.refuse(cx, from, trim.request, Code::NotHere, detail);
        }
        if let Err((code, detail)) = self.check_assigned(&[trim.stream]) {
            return self.refuse(cx, from, trim.request, code, detail);
        }
        if self.trims.waiting.len() >= TRIMS_WAITING_MAX {
            let detail = format!("{} trims wait", self.trims.waiting.len());
            return self.refuse(cx, from, trim.request, Code::Overloaded, detail);
        }
        // A recovery may still replace versions above the served limit.
        let through = trim.through.min(self.served_limit());
        let through =
            if cx.has_bug(InjectedBug::TrimFurther) { self.served_limit() } else { through };
        if cx.has_bug(InjectedBug::TrimUnpersisted) {
            self.answer_trim(cx, Some((from, trim.request)), trim.stream, through);
            return self.begin_trim(cx, None, trim.stream, through);
        }
        self.begin_trim(cx, Some((from, trim.request)), trim.stream, through);
    }

    /// Applies another replica's trim, which block repair has discovered: the client's request reached that
    /// replica but not this one. The trim was allowed by a commit, so it is valid here too.
    pub(super) fn trim_like_another(
        &mut self,
        cx: &mut Cx<'_>,
        stream: StreamId,
        through: Version,
    ) {
        // The conditions for a client's trim apply: see `handle_trim`.
        let is_taken = self.serves()
            && self.follower.is_none()
            && stream.is_trimmed_by_clients()
            && self.trims.waiting.len() < TRIMS_WAITING_MAX;
        if is_taken {
            cx.mark(Mark::TrimmedLikeAnother);
            self.begin_trim(cx, None, stream, through.min(self.served_limit()));
        }
    }

    /// Resumes the server's own trim after an index lookup, if trims are still allowed.
    pub(super) fn trim_if_served(&mut self, cx: &mut Cx<'_>, stream: StreamId, through: Version) {
        if self.serves() && self.follower.is_none() {
            self.begin_trim(cx, None, stream, through);
        }
    }

    /// Trims `stream`, for a client or for the server itself.
    pub(super) fn begin_trim(
        &mut self,
        cx: &mut Cx<'_>,
        asker: Option<(Endpoint, RequestId)>,
        stream: StreamId,
        through: Version,
    ) {
        // A waiting trim of the same stream that reaches at least as far covers this one.
        let on_its_way =
            self.trims.latest.get(&stream).filter(|latest| latest.1 >= through).copied();
        let latest = match on_its_way {
            Some(latest) => latest,
            None => match self.log.persist_trim(stream, through) {
                Ok(Some((ticket, first_offset))) => (ticket, through, first_offset),
                Ok(None) => return self.answer_trim(cx, asker, stream, through),
                Err(missing) => return self.trim_later(cx, missing, asker, (stream, through)),
            },
        };
        let (ticket, through, first_offset) = latest;
        self.trims.latest.insert(stream, (ticket, through, first_offset));
        self.trims.waiting.push_back(Waiting { ticket, asker, stream, through, first_offset });
    }

    /// Trims a stream to the given state, such as another replica's. Returns the ticket.
    pub(super) fn adopt_trim(&mut self, state: &StreamState) -> u64 {
        let StreamState { stream, trimmed_through: through, first_offset, .. } = *state;
        let ticket = self.log.persist_adopted_trim(stream, through, first_offset);
        self.trims.waiting.push_back(Waiting {
            ticket,
            asker: None,
            stream,
            through,
            first_offset,
        });
        ticket
    }

    /// Suspends a trim until an index lookup has found the first offset that remains.
    fn trim_later(
        &mut self,
        cx: &mut Cx<'_>,
        missing: Missing,
        asker: Option<(Endpoint, RequestId)>,
        (stream, through): (StreamId, Version),
    ) {
        match asker {
            Some((from, request)) => {
                let asked = (from, self.epoch());
                self.suspend_request(cx, missing, asked, Trim { request, stream, through });
            }
            None => self.seek(cx, missing, Then::Trim { stream, through }),
        }
    }

    /// Applies the persisted trims and responds to their requests.
    pub(super) fn progress_trims(&mut self, cx: &mut Cx<'_>) {
        let persisted = self.log.persisted();
        while self.trims.waiting.front().is_some_and(|first| first.ticket <= persisted) {
            let Waiting { asker, stream, through, first_offset, .. } =
                self.trims.waiting.pop_front().expect("it was just looked at");
            if self.trims.latest.get(&stream).is_some_and(|latest| latest.0 <= persisted) {
                self.trims.latest.remove(&stream);
            }
            if self.log.trim(stream, through, first_offset) {
                cx.note(Note::Trimmed { stream, through, first_offset });
            }
            self.answer_trim(cx, asker, stream, through);
        }
    }

    fn answer_trim(
        &self,
        cx: &mut Cx<'_>,
        asker: Option<(Endpoint, RequestId)>,
        stream: StreamId,
        through: Version,
    ) {
        let Some((to, request)) = asker else { return };
        // No trim is recorded for an unknown stream, because a client could name any number of those.
        let entry = self.log.oldest_part(stream);
        let through = entry.map_or(Version::ZERO, |entry| entry.trimmed_through().max(through));
        let first_offset = entry.map_or(Offset::ZERO, |entry| entry.first_offset());
        cx.send(to, self.epoch(), Trimmed { request, through, first_offset });
    }

    pub(super) fn handle_describe(&self, cx: &mut Cx<'_>, from: Endpoint, describe: Describe) {
        let count = describe.streams.len() as u64;
        if count > cx.knobs.pull_streams_max {
            let detail = format!("{count} streams; the limit is {}", cx.knobs.pull_streams_max);
            return self.refuse(cx, from, describe.request, Code::LimitExceeded, detail);
        }
        if let Err((code, detail)) = self.judge_lookup(from, &describe.streams) {
            return self.refuse(cx, from, describe.request, code, detail);
        }
        if self.is_syncing_trims() && from.role != Role::LogServer {
            let detail = "trims are being compared with the other replicas";
            return self.refuse(cx, from, describe.request, Code::Recovering, detail);
        }
        let limit = self.served_limit();
        let states = describe.streams.iter().map(|stream| self.state_of(*stream, limit));
        let described = Described { request: describe.request, streams: states.collect() };
        cx.send(from, self.epoch(), described);
    }

    /// `Describe` and `Locate` name no version, so an emptied log would report its streams as empty. Clients
    /// are therefore refused until this server is recruited.
    fn judge_lookup(&self, from: Endpoint, streams: &[StreamId]) -> Result<(), (Code, String)> {
        if self.generation.is_none() && from.role != Role::LogServer {
            return Err((Code::Recovering, "this log server is in no epoch".to_owned()));
        }
        // A history reaches the RV of its switch, which is committed only once that epoch serves (I11).
        let is_ahead = |stream: &StreamId| {
            let last = self.log.history_of(*stream).and_then(|history| history.last_on_disk());
            last.is_some_and(|(version, _)| version > self.served_limit())
        };
        if from.role != Role::LogServer && streams.iter().any(is_ahead) {
            return Err((Code::Recovering, "streams have just moved here".to_owned()));
        }
        self.check_assigned(streams)
    }

    /// The state of a stream, ignoring the versions above `limit`.
    fn state_of(&self, stream: StreamId, limit: Version) -> StreamState {
        let Some(entry) = self.log.oldest_part(stream) else {
            return StreamState {
                stream,
                first_offset: Offset::ZERO,
                next_offset: Offset::ZERO,
                trimmed_through: Version::ZERO,
                last_version: Version::ZERO,
                bytes: 0,
            };
        };
        let last = self.log.last_block(stream, limit);
        let hidden = self.log.index().stream(stream).into_iter().flat_map(|of| of.after(limit));
        let hidden: u64 = hidden.map(|block| u64::from(block.bytes)).sum();
        StreamState {
            stream,
            first_offset: entry.first_offset(),
            next_offset: last.map_or(entry.first_offset(), |(_, end_offset)| end_offset),
            trimmed_through: entry.trimmed_through(),
            last_version: last.map_or(entry.last_gone(), |(version, _)| version),
            bytes: self.log.stream_bytes(stream) - hidden,
        }
    }

    pub(super) fn handle_locate(&mut self, cx: &mut Cx<'_>, from: Endpoint, locate: Locate) {
        let Locate { request, stream, place } = locate;
        if let Err((code, detail)) = self.judge_lookup(from, &[stream]) {
            return self.refuse(cx, from, request, code, detail);
        }
        let limit = self.served_limit();
        let last = match self.log.last_before(stream, place, limit) {
            Ok(last) => last,
            Err(missing) => {
                return self.suspend_request(cx, missing, (from, self.epoch()), locate);
            }
        };
        let entry = self.log.oldest_part(stream);
        let trimmed = entry.map_or(Version::ZERO, |entry| entry.trimmed_through());
        let first_offset = entry.map_or(Offset::ZERO, |entry| entry.first_offset());
        let through = last.map_or(trimmed, |(version, _)| version);
        let next_offset = last.map_or(first_offset, |(_, end_offset)| end_offset);
        assert!(
            trimmed <= through && through <= limit.max(trimmed),
            "I11: {stream} is located at {through}, trimmed {trimmed}, served {limit}"
        );
        assert!(first_offset <= next_offset, "I12: {stream} is located before {first_offset}");
        cx.send(from, self.epoch(), Located { request, through, next_offset });
    }
}
