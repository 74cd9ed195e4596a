//! Writers race to create, append to and delete one name. Each new stream must have an unused id and start
//! at offset 0. Once a deletion has returned, every writer tries to append through its proxy and must fail.

use std::collections::BTreeSet;

use client::session::{Answer, Session};
use client::{Error, Transaction};
use common::{Code, Cx, Offset, Prng, StreamId};

use super::actor::Io;
use super::writer::{Doing, Writer};

const NAME: &str = "reused";
/// Streams per run. The catalog is never trimmed, and simulated disks are small.
const CREATED_MAX: usize = 12;

/// What the writers were told.
#[derive(Debug, Default)]
pub(super) struct Deletions {
    pub(super) is_off: bool,
    created: BTreeSet<StreamId>,
    last_deleted: Option<StreamId>,
}

/// The open call.
#[derive(Clone, Copy, Debug)]
pub(super) enum Deleting {
    /// With the last stream that was deleted before the call.
    Resolve(Option<StreamId>),
    Create,
    Append(StreamId),
    Delete(StreamId),
    AppendAfter(StreamId),
}

/// The operation's share of the mix. A quarter of the seeds have it.
pub(super) fn share(io: &Io) -> u64 {
    let shared = io.shared.borrow();
    let is_on = Prng::derive(shared.seed, "deletion", 0).chance(1, 4);
    u64::from(is_on && !shared.deletions.is_off && shared.deletions.created.len() < CREATED_MAX)
}

impl Writer {
    pub(super) fn begin_deletion(&mut self, cx: &mut Cx<'_>, session: &mut Session, io: &mut Io) {
        let deleted = io.shared.borrow().deletions.last_deleted;
        self.call_deleting(cx, session, io, Deleting::Resolve(deleted));
    }

    pub(super) fn write_to_deleted(&mut self, cx: &mut Cx<'_>, session: &mut Session, io: &mut Io) {
        let Some(stream) = io.shared.borrow().deletions.last_deleted else { return };
        if self.tried_deleted.replace(stream) != Some(stream) {
            self.call_deleting(cx, session, io, Deleting::AppendAfter(stream));
        }
    }

    pub(super) fn continue_deletion(
        &mut self,
        cx: &mut Cx<'_>,
        session: &mut Session,
        io: &mut Io,
        step: Deleting,
        result: Result<Answer, Error>,
    ) {
        let next = match (step, result) {
            (Deleting::Resolve(_), Ok(Answer::Resolved(None))) => Deleting::Create,
            (Deleting::Resolve(deleted), Ok(Answer::Resolved(Some(stream))))
                if Some(stream) > deleted =>
            {
                Deleting::Delete(stream)
            }
            (Deleting::Create, Ok(Answer::Created(stream)))
                if io.shared.borrow_mut().deletions.created.insert(stream) =>
            {
                Deleting::Append(stream)
            }
            (Deleting::Append(stream), Ok(Answer::Committed(committed)))
                if committed.offsets[0].1.is_none_or(|offset| offset == Offset::ZERO) =>
            {
                Deleting::Delete(stream)
            }
            (Deleting::Delete(stream), Ok(Answer::Retained)) => {
                io.shared.borrow_mut().deletions.last_deleted = Some(stream);
                return self.write_to_deleted(cx, session, io);
            }
            (_, Err(error)) if is_expected(&error) => return,
            (step, result) => {
                return io.broken(format!("stream deletion: {step:?} got {result:?}"));
            }
        };
        if !io.shared.borrow().is_stopping {
            self.call_deleting(cx, session, io, next);
        }
    }

    fn call_deleting(
        &mut self,
        cx: &mut Cx<'_>,
        session: &mut Session,
        io: &mut Io,
        step: Deleting,
    ) {
        let call = self.start(io, Doing::Delete(step));
        match step {
            Deleting::Resolve(_) => session.resolve_stream(cx, call, NAME),
            Deleting::Create => session.create_stream(cx, call, NAME),
            Deleting::Delete(stream) => session.delete_streams(cx, call, vec![stream]),
            Deleting::Append(stream) | Deleting::AppendAfter(stream) => {
                let mut transaction = Transaction::new();
                transaction.append(stream, "x");
                session.commit(cx, call, transaction);
            }
        }
    }
}

/// Whether a fault or another writer can cause the error.
const fn is_expected(error: &Error) -> bool {
    !matches!(error, Error::FixRequest(_) | Error::Internal(_))
        || matches!(error.code(), Code::UnknownStream | Code::StreamExists)
}
