//! Writers race to create, append to and delete one name. Each new stream must have an unused id and start
//! at offset 0. Once a deletion has returned, every writer tries to append through its proxy and must fail.
//! A reader at the stream's end must fail too. Appends that race the deletion must not follow it (I27).

use std::collections::{BTreeMap, BTreeSet};

use client::internal::Response;
use client::session::{PullFrom, PullerId};
use client::{Error, Transaction};
use common::message::CatalogExcerpt;
use common::{Code, Cx, Offset, Prng, StreamId, Version};

use super::actor::Io;
use super::writer::{Doing, Writer};

const NAME: &str = "reused";
/// Streams per run. The catalog is never trimmed, and simulated disks are small.
const CREATED_MAX: usize = 12;
/// Appends that race one deletion.
const RACING_MAX: u32 = 24;

/// What the writers were told.
#[derive(Debug, Default)]
pub(super) struct Deletions {
    pub(super) is_off: bool,
    created: BTreeSet<StreamId>,
    last_deleted: Option<StreamId>,
    /// The stream that is being deleted, and how many more appends may race that.
    racing: Option<(StreamId, u32)>,
    /// The streams whose first append is acknowledged. Only they get racing appends.
    written: BTreeSet<StreamId>,
    /// For each stream, the highest version of a racing append.
    appended: BTreeMap<StreamId, Version>,
    deleted_at: BTreeMap<StreamId, Version>,
}

impl Deletions {
    /// Learns the versions of deletions from a node's response.
    pub(super) fn observe(&mut self, excerpt: &CatalogExcerpt) {
        let deleted = excerpt.streams.iter().filter_map(|of| Some((of.id, of.deleted_at?)));
        for (stream, version) in deleted.filter(|(_, version)| *version > Version::ZERO) {
            self.deleted_at.entry(stream).or_insert(version);
            self.check_order(stream);
        }
    }

    fn note_append(&mut self, stream: StreamId, version: Version) {
        let highest = self.appended.entry(stream).or_default();
        *highest = version.max(*highest);
        self.check_order(stream);
    }

    fn check_order(&self, stream: StreamId) {
        if let Some((append, deletion)) =
            self.appended.get(&stream).zip(self.deleted_at.get(&stream))
        {
            assert!(
                append <= deletion,
                "I27: {stream} is deleted at {deletion}, written at {append}"
            );
        }
    }

    fn next_racing(&mut self) -> Option<StreamId> {
        let (stream, left) = self.racing.as_mut().filter(|(of, _)| self.written.contains(of))?;
        *left = left.checked_sub(1)?;
        Some(*stream)
    }
}

/// The open call.
#[derive(Clone, Copy, Debug)]
pub(super) enum Deleting {
    /// With the last stream that was deleted before the call.
    Resolve(Option<StreamId>),
    Create,
    Append(StreamId),
    Delete(StreamId),
    AppendDuring(StreamId),
    AppendAfter(StreamId),
    Read(PullerId),
    /// After the deletion: a version above it, and then the catalog at that version.
    ReadVersion(StreamId),
    ReadCatalog(StreamId, Version),
}

/// A pull at the end of a stream.
#[derive(Debug)]
pub(super) struct Reader {
    puller: PullerId,
    stream: StreamId,
    /// The session knows that the stream was deleted at or below this version.
    deleted_by: Option<Version>,
}

/// The operation's share of the mix. A quarter of the seeds have it.
pub(super) fn share(io: &Io) -> u64 {
    let shared = io.shared.borrow();
    let is_on = Prng::derive(shared.seed, "deletion", 0).chance(1, 4);
    u64::from(is_on && !shared.deletions.is_off && shared.deletions.created.len() < CREATED_MAX)
}

impl Writer {
    pub(super) fn begin_deletion(&mut self, cx: &mut Cx<'_>, io: &mut Io) {
        let deleted = io.shared.borrow().deletions.last_deleted;
        self.call_deleting(cx, io, Deleting::Resolve(deleted));
    }

    pub(super) fn write_to_deleted(&mut self, cx: &mut Cx<'_>, io: &mut Io) {
        let racing = io.shared.borrow_mut().deletions.next_racing();
        if let Some(stream) = racing {
            self.call_deleting(cx, io, Deleting::AppendDuring(stream));
        }
        let Some(stream) = io.shared.borrow().deletions.last_deleted else { return };
        if self.tried_deleted.replace(stream) != Some(stream) {
            self.call_deleting(cx, io, Deleting::AppendAfter(stream));
        }
    }

    pub(super) fn continue_deletion(
        &mut self,
        cx: &mut Cx<'_>,
        io: &mut Io,
        step: Deleting,
        result: Result<Response, Error>,
    ) {
        let next = match (step, result) {
            (Deleting::Resolve(_), Ok(Response::Resolved(None))) => Deleting::Create,
            (Deleting::Resolve(deleted), Ok(Response::Resolved(Some(stream))))
                if Some(stream) > deleted =>
            {
                Deleting::Delete(stream)
            }
            (Deleting::Create, Ok(Response::Created(stream)))
                if io.shared.borrow_mut().deletions.created.insert(stream) =>
            {
                Deleting::Append(stream)
            }
            (Deleting::Append(stream), Ok(Response::Committed(committed)))
                if committed.offsets[0].1.is_none_or(|offset| offset == Offset::ZERO) =>
            {
                io.shared.borrow_mut().deletions.written.insert(stream);
                self.read_from_end(cx, io, stream, committed.position.version);
                Deleting::Delete(stream)
            }
            (Deleting::AppendDuring(stream), Ok(Response::Committed(committed))) => {
                io.shared.borrow_mut().deletions.note_append(stream, committed.position.version);
                let Some(stream) = io.shared.borrow_mut().deletions.next_racing() else { return };
                Deleting::AppendDuring(stream)
            }
            (Deleting::Delete(stream), Ok(Response::Retained)) => {
                io.shared.borrow_mut().deletions.racing = None;
                io.shared.borrow_mut().deletions.last_deleted = Some(stream);
                self.write_to_deleted(cx, io);
                Deleting::ReadVersion(stream)
            }
            (Deleting::ReadVersion(stream), Ok(Response::ReadVersion(version))) => {
                Deleting::ReadCatalog(stream, version)
            }
            (Deleting::ReadCatalog(stream, version), Ok(Response::Resolved(_))) => {
                if let Some(reader) = self.reader.as_mut().filter(|reader| reader.stream == stream)
                {
                    reader.deleted_by = Some(version);
                }
                return;
            }
            (Deleting::Read(puller), _)
                if self.reader.as_ref().is_none_or(|of| of.puller != puller) =>
            {
                return;
            }
            (Deleting::Read(puller), Ok(Response::Pulled(pulled)))
                if self
                    .reader
                    .as_ref()
                    .and_then(|of| of.deleted_by)
                    .is_none_or(|by| pulled.after < by) =>
            {
                Deleting::Read(puller)
            }
            (Deleting::Read(puller), Err(error)) if is_expected(&error) => {
                self.reader = None;
                return io.session.close_puller(cx, puller);
            }
            (Deleting::Delete(stream), Err(error)) if is_expected(&error) => {
                if let Some(reader) = self.reader.take_if(|reader| reader.stream == stream) {
                    io.session.close_puller(cx, reader.puller);
                }
                return;
            }
            (_, Err(error)) if is_expected(&error) => return,
            (step, result) => {
                return io.broken(format!("stream deletion: {step:?} got {result:?}"));
            }
        };
        if !io.shared.borrow().is_stopping {
            self.call_deleting(cx, io, next);
        }
    }

    fn read_from_end(&mut self, cx: &mut Cx<'_>, io: &mut Io, stream: StreamId, end: Version) {
        if self.reader.is_none()
            && let Ok(puller) =
                io.session.open_puller(cx, PullFrom::after(vec![stream], end).until_deleted())
        {
            self.reader = Some(Reader { puller, stream, deleted_by: None });
            self.call_deleting(cx, io, Deleting::Read(puller));
        }
    }

    fn call_deleting(&mut self, cx: &mut Cx<'_>, io: &mut Io, step: Deleting) {
        let call = self.start(io, Doing::Delete(step));
        match step {
            Deleting::Resolve(_) | Deleting::ReadCatalog(..) => {
                io.session.resolve_stream(cx, call, NAME)
            }
            Deleting::Read(puller) => io.session.pull(cx, call, puller, Version::ZERO),
            Deleting::ReadVersion(_) => io.session.read_version(cx, call),
            Deleting::Create => io.session.create_stream(cx, call, NAME),
            Deleting::Delete(stream) => {
                io.shared.borrow_mut().deletions.racing = Some((stream, RACING_MAX));
                io.session.delete_streams(cx, call, vec![stream]);
            }
            Deleting::Append(stream)
            | Deleting::AppendDuring(stream)
            | Deleting::AppendAfter(stream) => {
                let mut transaction = Transaction::new();
                transaction.append(stream, "x");
                io.session.commit(cx, call, transaction);
            }
        }
    }
}

/// Whether a fault or another writer can cause the error.
const fn is_expected(error: &Error) -> bool {
    !matches!(error, Error::FixRequest(_) | Error::Internal(_))
        || matches!(error.code(), Code::UnknownStream | Code::StreamExists)
}
