//! Commits the transactions of several callers together.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::{PendingCall, SessionHandle, expect_response};
use crate::session::Response;
use crate::session::caller::Caller;
use crate::session::commit::merge::split_result;
use crate::{Committed, Error, Transaction};

/// One caller's part of a group. Dropping it gives the commit up, and the others still get its outcome.
pub type MemberCommit = BoxFuture<'static, Result<Committed, Error>>;

impl SessionHandle {
    /// Commits transactions with one read version at consecutive positions, all or none. Only the writes of
    /// others conflict with their reads, so each must have seen the writes of those before it (I28).
    #[doc(hidden)]
    #[must_use]
    pub fn commit_group(&self, all: Vec<Transaction>) -> Vec<MemberCommit> {
        let section_counts = Vec::from_iter(all.iter().map(Transaction::section_count));
        let callers = Vec::from_iter(all.iter().map(|_| Caller::default()));
        let presences = Vec::from_iter(callers.iter().cloned().map(PendingCall));
        let handle = self.clone();
        let commit = async move {
            let response =
                handle.request(|session, cx, call| session.commit_group(cx, call, all, callers));
            let committed: Result<_, Error> =
                expect_response!(response.await?, Response::Committed);
            Ok::<_, Error>(Vec::from_iter(split_result(&committed?, section_counts.into_iter())))
        };
        let commit = commit.map(|results| results.map(Arc::<[_]>::from)).boxed().shared();
        let member = |(index, presence): (usize, PendingCall)| {
            let own = commit.clone().map(move |results| {
                let presence = presence;
                presence.0.end();
                Ok(results?[index].clone())
            });
            own.boxed()
        };
        presences.into_iter().enumerate().map(member).collect()
    }
}
