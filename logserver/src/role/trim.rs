//! Handles `Trim`, `Describe` and `Locate`. A trim is persisted before any data is removed (I13).
//!
//! A *ticket* is the value of the meta write counter at which a change is durable.

use std::collections::{BTreeMap, VecDeque};

use common::archive::{Eviction, Request};
use common::message::{Describe, Described, Locate, Located, StreamState, Trim, Trimmed};
use common::{
    Code, Cx, Endpoint, Epoch, InjectedBug, Mark, Note, Offset, RequestId, Role, StreamId, Version,
};

use super::epoch::Epochs;
use super::lookup::Then;
use super::{LogServer, archive};
use crate::format::meta::StreamTrim;
use crate::log::Log;
use crate::log::store::disk_index::Missing;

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
    /// Set if the blocks are only evicted.
    eviction: Option<Eviction>,
}

/// The trims and evictions that wait to be persisted. They complete in queue order.
#[derive(Clone, Debug, Default)]
pub(super) struct Trims {
    waiting: VecDeque<Waiting>,
    /// Each stream's latest waiting trim: its ticket, its version, and the first offset that remains.
    latest: BTreeMap<StreamId, (u64, Version, Offset)>,
    eviction_count: usize,
}

impl Trims {
    pub(super) fn waiting_count(&self) -> usize {
        self.waiting.len() - self.eviction_count
    }

    pub(super) const fn has_evictions(&self) -> bool {
        self.eviction_count > 0
    }

    pub(super) fn push_eviction(&mut self, ticket: u64, eviction: Eviction) {
        let StreamTrim { stream, through, first_offset, .. } = StreamTrim::after(&eviction);
        let eviction = Some(eviction);
        self.waiting.push_back(Waiting {
            ticket,
            asker: None,
            stream,
            through,
            first_offset,
            eviction,
        });
        self.eviction_count += 1;
    }

    fn push(
        &mut self,
        asker: Option<(Endpoint, RequestId)>,
        stream: StreamId,
        trim: (u64, Version, Offset),
    ) {
        let (ticket, through, first_offset) = trim;
        self.waiting.push_back(Waiting {
            ticket,
            asker,
            stream,
            through,
            first_offset,
            eviction: None,
        });
    }

    /// Trims a stream to the given state, such as another replica's. Returns the ticket.
    pub(super) fn adopt(&mut self, log: &mut Log, state: &StreamState) -> u64 {
        let StreamState { stream, trimmed_through: through, first_offset, .. } = *state;
        let ticket = log.persist_adopted_trim(stream, through, first_offset);
        self.push(None, stream, (ticket, through, first_offset));
        ticket
    }

    /// Applies the persisted trims and responds to their requests.
    pub(super) fn progress(&mut self, cx: &mut Cx<'_>, log: &mut Log, epochs: &Epochs) {
        let persisted = log.persisted();
        while self.waiting.front().is_some_and(|first| first.ticket <= persisted) {
            let Waiting { asker, stream, through, first_offset, eviction, .. } =
                self.waiting.pop_front().expect("it was just looked at");
            if let Some(eviction) = eviction {
                self.eviction_count -= 1;
                cx.mark(Mark::Evicted);
                log.store_mut().evict(eviction);
                continue;
            }
            if self.latest.get(&stream).is_some_and(|latest| latest.0 <= persisted) {
                self.latest.remove(&stream);
            }
            if log.store_mut().trim(stream, through, first_offset) {
                cx.note(Note::Trimmed { stream, through, first_offset });
            }
            answer_trim(cx, log, epochs, asker, stream, through);
        }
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
            return self.epochs.refuse(cx, from, trim.request, Code::SystemStream, detail);
        }
        // A returning log server must not miss a trim. So no trim is accepted from a lock until the next
        // `Serve`, and after that only from clients that know the new epoch, and thus its log servers.
        if !self.epochs.serves(&self.log) {
            let detail = "no epoch serves here";
            return self.epochs.refuse(cx, from, trim.request, Code::Recovering, detail);
        }
        if epoch < self.epochs.current() {
            let detail =
                format!("{epoch} is over, {} has other log servers", self.epochs.current());
            return self.epochs.refuse(cx, from, trim.request, Code::WrongEpoch, detail);
        }
        if self.copying.follower().is_some() {
            let detail = "this log server catches up: others have its share";
            return self.epochs.refuse(cx, from, trim.request, Code::NotHere, detail);
        }
        if let Err((code, detail)) = self.epochs.check_assigned(&[trim.stream]) {
            return self.epochs.refuse(cx, from, trim.request, code, detail);
        }
        if self.trims.waiting_count() >= TRIMS_WAITING_MAX {
            let detail = format!("{} trims wait", self.trims.waiting_count());
            return self.epochs.refuse(cx, from, trim.request, Code::Overloaded, detail);
        }
        // A recovery may still replace versions above the served limit.
        let through = trim.through.min(self.log.served_limit());
        let through =
            if cx.has_bug(InjectedBug::TrimFurther) { self.log.served_limit() } else { through };
        if cx.has_bug(InjectedBug::TrimUnpersisted) {
            answer_trim(
                cx,
                &self.log,
                &self.epochs,
                Some((from, trim.request)),
                trim.stream,
                through,
            );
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
        let is_taken = self.epochs.serves(&self.log)
            && self.copying.follower().is_none()
            && stream.is_trimmed_by_clients()
            && self.trims.waiting_count() < TRIMS_WAITING_MAX;
        if is_taken {
            cx.mark(Mark::TrimmedLikeAnother);
            self.begin_trim(cx, None, stream, through.min(self.log.served_limit()));
        }
    }

    /// Resumes the server's own trim after an index lookup, if trims are still allowed.
    pub(super) fn trim_if_served(&mut self, cx: &mut Cx<'_>, stream: StreamId, through: Version) {
        if self.epochs.serves(&self.log) && self.copying.follower().is_none() {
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
        if let Some(evicted) = self.log.store().evicted(stream).copied()
            && evicted.trim.through < through
            && through < evicted.eviction.last
        {
            let start = (evicted.trim.through, evicted.trim.first_offset);
            let request = Request::LastThrough { eviction: evicted.eviction, start, through };
            let then = archive::Then::Trim { asker, epoch: self.epochs.current(), stream, through };
            return self.archive.ask(cx, &self.epochs, request, then);
        }
        // A waiting trim of the same stream that reaches at least as far covers this one.
        let on_its_way =
            self.trims.latest.get(&stream).filter(|latest| latest.1 >= through).copied();
        let latest = match on_its_way {
            Some(latest) => latest,
            None => match self.log.persist_trim(stream, through) {
                Ok(Some((ticket, first_offset))) => (ticket, through, first_offset),
                Ok(None) => {
                    return answer_trim(cx, &self.log, &self.epochs, asker, stream, through);
                }
                Err(missing) => return self.trim_later(cx, missing, asker, (stream, through)),
            },
        };
        self.trims.latest.insert(stream, latest);
        self.trims.push(asker, stream, latest);
    }

    /// Trims to a position that the archive has supplied, if the conditions of `handle_trim` still hold in
    /// `epoch`. Otherwise the client repeats its request.
    pub(super) fn trim_evicted(
        &mut self,
        cx: &mut Cx<'_>,
        (asker, epoch): (Option<(Endpoint, RequestId)>, Epoch),
        stream: StreamId,
        through: Version,
        first_offset: Offset,
    ) {
        let is_taken = self.epochs.serves(&self.log)
            && self.epochs.current() == epoch
            && self.copying.follower().is_none()
            && self.epochs.check_assigned(&[stream]).is_ok()
            && self.trims.waiting_count() < TRIMS_WAITING_MAX
            && through <= self.log.served_limit();
        if is_taken {
            cx.mark(Mark::TrimmedInArchive);
            let ticket = self.log.persist_adopted_trim(stream, through, first_offset);
            self.trims.push(asker, stream, (ticket, through, first_offset));
        }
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
                let asked = (from, self.epochs.current());
                self.suspend_request(cx, missing, asked, Trim { request, stream, through });
            }
            None => self.lookups.seek(cx, &mut self.log, missing, Then::Trim { stream, through }),
        }
    }

    pub(super) fn handle_describe(&self, cx: &mut Cx<'_>, from: Endpoint, describe: Describe) {
        let count = describe.streams.len() as u64;
        if count > cx.knobs.pull_streams_max {
            let detail = format!("{count} streams; the limit is {}", cx.knobs.pull_streams_max);
            return self.epochs.refuse(cx, from, describe.request, Code::LimitExceeded, detail);
        }
        if let Err((code, detail)) = judge_lookup(&self.log, &self.epochs, from, &describe.streams)
        {
            return self.epochs.refuse(cx, from, describe.request, code, detail);
        }
        if self.trim_sync.is_running(&self.log) && from.role != Role::LogServer {
            let detail = "trims are being compared with the other replicas";
            return self.epochs.refuse(cx, from, describe.request, Code::Recovering, detail);
        }
        let states = describe.streams.iter().map(|stream| state_of(&self.log, *stream));
        let described = Described { request: describe.request, streams: states.collect() };
        cx.send(from, self.epochs.current(), described);
    }

    pub(super) fn handle_locate(&mut self, cx: &mut Cx<'_>, from: Endpoint, locate: Locate) {
        let Locate { request, stream, place } = locate;
        if let Err((code, detail)) = judge_lookup(&self.log, &self.epochs, from, &[stream]) {
            return self.epochs.refuse(cx, from, request, code, detail);
        }
        if self.locate_in_archive(cx, from, locate) {
            return;
        }
        let limit = self.log.served_limit();
        let last = match self.log.store().last_before(stream, place, limit) {
            Ok(last) => last,
            Err(missing) => {
                return self.suspend_request(cx, missing, (from, self.epochs.current()), locate);
            }
        };
        let evicted =
            self.log.store().evicted(stream).map(|of| (of.eviction.last, of.eviction.end_offset));
        self.answer_locate(cx, from, locate, last.or(evicted));
    }

    /// Responds with `last`, the block before the seek target, or with the trim if that is later.
    pub(super) fn answer_locate(
        &self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        Locate { request, stream, .. }: Locate,
        last: Option<(Version, Offset)>,
    ) {
        // The stream may have moved while the archive was searched.
        if let Err((code, detail)) = judge_lookup(&self.log, &self.epochs, from, &[stream]) {
            return self.epochs.refuse(cx, from, request, code, detail);
        }
        let StreamTrim { through: trimmed, first_offset, .. } =
            self.log.store().trim_of(stream).unwrap_or(StreamTrim::none(stream));
        let (through, next_offset) =
            last.filter(|last| last.0 > trimmed).unwrap_or((trimmed, first_offset));
        let limit = self.log.served_limit();
        assert!(
            trimmed <= through && through <= limit.max(trimmed),
            "I11: {stream} is located at {through}, trimmed {trimmed}, served {limit}"
        );
        assert!(first_offset <= next_offset, "I12: {stream} is located before {first_offset}");
        cx.send(from, self.epochs.current(), Located { request, through, next_offset });
    }
}

/// The state of a stream, ignoring the versions above the served limit.
fn state_of(log: &Log, stream: StreamId) -> StreamState {
    let limit = log.served_limit();
    let trim = log.store().trim_of(stream).unwrap_or(StreamTrim::none(stream));
    let evicted = log.store().evicted(stream);
    let start = evicted.map_or(trim, |of| StreamTrim::after(&of.eviction));
    let (last_version, next_offset) =
        log.store().last_block(stream, limit).unwrap_or((start.last_gone, start.first_offset));
    StreamState {
        stream,
        first_offset: trim.first_offset,
        next_offset,
        trimmed_through: trim.through,
        last_version,
        bytes: visible_bytes(log, stream) + evicted.map_or(0, |of| of.bytes()),
    }
}

/// The estimated bytes of a stream's blocks on the disk, through the served limit.
pub(super) fn visible_bytes(log: &Log, stream: StreamId) -> u64 {
    let hidden = log.index().blocks_after(stream, log.served_limit());
    log.store().stream_bytes(stream) - hidden.map(|block| u64::from(block.bytes)).sum::<u64>()
}

fn answer_trim(
    cx: &mut Cx<'_>,
    log: &Log,
    epochs: &Epochs,
    asker: Option<(Endpoint, RequestId)>,
    stream: StreamId,
    through: Version,
) {
    let Some((to, request)) = asker else { return };
    // No trim is recorded for an unknown stream, because a client could name any number of those.
    let trim = log.store().trim_of(stream);
    let through = trim.map_or(Version::ZERO, |trim| trim.through.max(through));
    let first_offset = trim.map_or(Offset::ZERO, |trim| trim.first_offset);
    cx.send(to, epochs.current(), Trimmed { request, through, first_offset });
}

/// `Describe` and `Locate` name no version, so an emptied log would report its streams as empty. Clients
/// are therefore refused until this server is recruited.
fn judge_lookup(
    log: &Log,
    epochs: &Epochs,
    from: Endpoint,
    streams: &[StreamId],
) -> Result<(), (Code, String)> {
    if epochs.generation().is_none() && from.role != Role::LogServer {
        return Err((Code::Recovering, "this log server is in no epoch".to_owned()));
    }
    // A history reaches the RV of its switch, which is committed only once that epoch serves (I11).
    let is_ahead = |stream: &StreamId| {
        let last = log.store().history_of(*stream).and_then(|history| history.last_on_disk());
        let evicted = log.store().evicted(*stream).map(|of| of.eviction.last);
        last.map(|(version, _)| version).max(evicted).is_some_and(|last| last > log.served_limit())
    };
    if from.role != Role::LogServer && streams.iter().any(is_ahead) {
        return Err((Code::Recovering, "streams have just moved here".to_owned()));
    }
    epochs.check_assigned(streams)
}
