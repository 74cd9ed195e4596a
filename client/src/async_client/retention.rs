//! The async client's calls for cursors, policies, trims and seeks.

use core::time::Duration;
use std::sync::Arc;

use common::ages::VersionAges;
use common::message::Place;
use common::retention::{Cursor, Policy, Retention};
use common::{Cx, Offset, StreamId, Version};

use super::{Client, expect_response, unexpected_response};
use crate::Error;
use crate::session::{CallId, Enforced, NewCursor, Response, Session, TrimState};

/// Whether the retention ledger needs more tidying.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub enum Tidied {
    /// No further step is worthwhile.
    Done,
    /// More records may be trimmable, so call again.
    More,
}

impl Client {
    /// Trims the stream through `through`.
    ///
    /// # Errors
    /// [`CursorHolds`](common::Code::CursorHolds) when a cursor is below;
    /// [`TimedOut`](common::Code::TimedOut) when not every log server that holds the stream has it
    /// persisted in time.
    pub async fn trim(&self, stream: StreamId, through: Version) -> Result<TrimState, Error> {
        let call = move |session: &mut Session, cx: &mut Cx<'_>, call: CallId| {
            session.trim(cx, call, stream, through);
        };
        expect_response!(self.call(call).await?, Response::Trimmed)
    }

    /// Creates a cursor: from here on the stream is not trimmed above it.
    ///
    /// # Errors
    /// [`CursorExists`](common::Code::CursorExists); [`Trimmed`](common::Code::Trimmed) when it would begin
    /// below what is trimmed; [`FutureVersion`](common::Code::FutureVersion) above what is committed.
    pub async fn create_cursor(&self, new: NewCursor) -> Result<Cursor, Error> {
        let response =
            self.call(move |session, cx, call| session.create_cursor(cx, call, new)).await?;
        expect_response!(response, Response::Cursor)
    }

    /// Advances a cursor to `through` (inclusive), and renews its lease. A cursor never moves back: a lower
    /// version only renews the lease.
    ///
    /// # Errors
    /// [`UnknownCursor`](common::Code::UnknownCursor): it was dropped, perhaps since its lease was over;
    /// [`FutureVersion`](common::Code::FutureVersion) above what is committed.
    pub async fn advance_cursor(
        &self,
        stream: StreamId,
        name: &str,
        through: Version,
    ) -> Result<Cursor, Error> {
        let name = name.to_owned();
        let call = move |session: &mut Session, cx: &mut Cx<'_>, call: CallId| {
            session.advance_cursor(cx, call, stream, &name, through);
        };
        expect_response!(self.call(call).await?, Response::Cursor)
    }

    /// Drops a cursor, which then no longer protects any records.
    ///
    /// # Errors
    /// [`UnknownCursor`](common::Code::UnknownCursor).
    pub async fn drop_cursor(&self, stream: StreamId, name: &str) -> Result<(), Error> {
        let name = name.to_owned();
        let call = move |session: &mut Session, cx: &mut Cx<'_>, call: CallId| {
            session.drop_cursor(cx, call, stream, &name);
        };
        done(&self.call(call).await?)
    }

    /// Sets a stream's policy. A policy without limits removes it.
    ///
    /// # Errors
    /// When the stream does not exist, or the change is not committed in time.
    pub async fn set_policy(&self, stream: StreamId, policy: Policy) -> Result<(), Error> {
        let call = move |session: &mut Session, cx: &mut Cx<'_>, call: CallId| {
            session.set_policy(cx, call, stream, policy);
        };
        done(&self.call(call).await?)
    }

    /// Lists the cursors, policy and floor of every stream in the retention ledger.
    ///
    /// # Errors
    /// When the ledger can't be read in time.
    pub async fn list_retention(&self) -> Result<Vec<(StreamId, Retention)>, Error> {
        expect_response!(self.call(Session::list_retention).await?, Response::Retention)
    }

    /// See [`Session::enforce_retention_within`].
    ///
    /// # Errors
    /// As for [`Client::trim`].
    pub async fn enforce_retention_within(
        &self,
        stream: StreamId,
        clock: (Arc<VersionAges>, Duration),
        read_through: Version,
    ) -> Result<Enforced, Error> {
        let call = move |session: &mut Session, cx: &mut Cx<'_>, call: CallId| {
            session.enforce_retention_within(cx, call, stream, clock, read_through);
        };
        expect_response!(self.call(call).await?, Response::Enforced)
    }

    /// Trims some records that the retention ledger no longer needs. Nodes do this automatically.
    ///
    /// # Errors
    /// As for [`Client::trim`].
    pub async fn tidy_retention(&self) -> Result<Tidied, Error> {
        match self.call(Session::tidy_retention).await? {
            Response::Trimmed(_) => Ok(Tidied::More),
            Response::Retained => Ok(Tidied::Done),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Finds a seek target in the stream. A pull after the returned version begins there, at the returned
    /// offset.
    ///
    /// # Errors
    /// When the log servers that hold the stream don't respond in time.
    pub async fn locate(&self, stream: StreamId, place: Place) -> Result<(Version, Offset), Error> {
        let call = move |session: &mut Session, cx: &mut Cx<'_>, call: CallId| {
            session.find_place(cx, call, stream, place);
        };
        match self.call(call).await? {
            Response::Located { through, next_offset } => Ok((through, next_offset)),
            other => Err(unexpected_response(&other)),
        }
    }
}

pub(super) fn done(response: &Response) -> Result<(), Error> {
    match response {
        Response::Retained => Ok(()),
        other => Err(unexpected_response(other)),
    }
}
