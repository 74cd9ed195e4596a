//! The calls of a [`SessionHandle`] on cursors, policies and floors.

use std::collections::{BTreeMap, BTreeSet};

use common::internal::{LEDGER_STREAMS_MAX, LedgerReplica, LedgerScope};
use common::retention::{Policy, Retention};
use common::{Code, Cx, StreamId, Version};

use super::{SessionHandle, expect_response};
use crate::Error;
use crate::session::{Response, Session};

/// So many streams fit one lookup in the ledger, unless they have over a dozen cursors each.
const STREAMS_PER_LOOKUP: usize = 4096;

impl SessionHandle {
    /// See [`Session::list_retention`].
    pub async fn list_retention(&self) -> Result<Vec<(StreamId, Retention)>, Error> {
        expect_response!(self.request(Session::list_retention).await?, Response::Retention)
    }

    /// One stream's cursors, policy and trim floor.
    pub async fn retention(&self, stream: StreamId) -> Result<Retention, Error> {
        let read = move |ledger: &LedgerReplica| ledger.inherited(stream);
        Ok(self.ledger_of(LedgerScope::streams([stream]), read).await?.1)
    }

    /// Like [`SessionHandle::retention`], for those of many streams that have an entry in the ledger.
    #[doc(hidden)]
    pub async fn retention_of(
        &self,
        streams: &[StreamId],
    ) -> Result<BTreeMap<StreamId, Retention>, Error> {
        let mut found = BTreeMap::new();
        for some in streams.chunks(STREAMS_PER_LOOKUP).map(<[StreamId]>::to_vec) {
            let scope = LedgerScope::streams(some.iter().copied());
            let read = move |ledger: &LedgerReplica| {
                let known = some.into_iter().filter(|id| ledger.contains(*id));
                Vec::from_iter(known.map(|id| (id, ledger.inherited(id))))
            };
            found.extend(self.ledger_of(scope, read).await?.1);
        }
        Ok(found)
    }

    /// Takes a read version, and reads a ledger that has every change of `scope` through it. It may lack any
    /// other entry.
    #[doc(hidden)]
    pub async fn ledger_of<T: Send + 'static>(
        &self,
        scope: LedgerScope,
        read: impl FnOnce(&LedgerReplica) -> T + Clone + Send + 'static,
    ) -> Result<(Version, T), Error> {
        self.read_ledger(Some(scope).filter(|of| of.streams.len() <= LEDGER_STREAMS_MAX), read)
            .await
    }

    /// Like [`SessionHandle::ledger_of`], for all entries. The session then keeps them in memory.
    #[doc(hidden)]
    pub async fn ledger<T: Send + 'static>(
        &self,
        read: impl FnOnce(&LedgerReplica) -> T + Clone + Send + 'static,
    ) -> Result<(Version, T), Error> {
        self.read_ledger(None, read).await
    }

    async fn read_ledger<T: Send + 'static>(
        &self,
        scope: Option<LedgerScope>,
        read: impl FnOnce(&LedgerReplica) -> T + Clone + Send + 'static,
    ) -> Result<(Version, T), Error> {
        loop {
            let (scope, read) = (scope.clone(), read.clone());
            let start =
                |session: &mut Session, cx: &mut Cx<'_>, call| session.read_ledger(cx, call, scope);
            let version = match self.request(start).await? {
                Response::Ledger(excerpt) => {
                    return Ok((excerpt.through, read(&excerpt.to_ledger()?)));
                }
                other => expect_response!(other, Response::ReadVersion)?,
            };
            let found = self.with(move |session, _| session.ledger_through(version).map(read));
            if let Some(found) = found.await? {
                return Ok((version, found));
            }
        }
    }

    /// Like [`Session::set_policy`], but also for internal streams.
    pub async fn set_policy(&self, stream: StreamId, policy: Policy) -> Result<(), Error> {
        self.request(move |session, cx, call| session.set_policy_managed(cx, call, stream, policy))
            .await
            .map(drop)
    }

    /// Trims through `version`, or through the lowest cursor if that is earlier. This also trims tables
    /// and internal streams: the caller must know that their records are no longer needed.
    pub async fn trim_up_to(&self, stream: StreamId, version: Version) -> Result<(), Error> {
        const TRIM_ATTEMPTS_MAX: u32 = 4;
        let trim = |through| {
            self.request(move |session, cx, call| session.trim_managed(cx, call, stream, through))
        };
        let mut through = version;
        // A consumer may create a lower cursor between two attempts.
        for _ in 0..TRIM_ATTEMPTS_MAX {
            match trim(through).await {
                Err(error) if error.code() == Code::CursorHolds => {}
                response => return response.map(drop),
            }
            through = self.retention(stream).await?.allowed(Some(through));
        }
        Err(Error::new(Code::Conflict, format!("the cursors of {stream} keep moving back")))
    }
}

/// The streams whose entries have changed in the session's [copy](SessionHandle::ledger) since the last call.
/// `None` if that is unknown.
pub async fn take_ledger_changes(
    session: &SessionHandle,
) -> Result<Option<BTreeSet<StreamId>>, Error> {
    session.with(|session, _| session.take_ledger_changes()).await
}
