//! The policy for callers of the API.

use std::sync::Arc;

use api::Permission;
use axum::http::HeaderValue;
use common::Refusal;
use kafka_listener::Users;

use super::http::FAILURE_DELAY;
use super::names::Companion;
use super::policy::Operation;
use super::{Access, Account, Caller, Denied, Direction, Principal, Protocol};
use crate::http::connection::Peer;

/// An authenticated caller. A connection keeps its last one, because passwords are slow to check.
pub(crate) struct Login {
    access: Access,
    caller: Caller,
    id_owner: u64,
    pub(crate) account: Account,
    /// The header with the password, and the users that it was checked against.
    password: Option<(HeaderValue, Arc<Users>)>,
}

impl Login {
    pub(crate) async fn new(
        access: &Access,
        peer: &Peer,
        authorization: Option<&HeaderValue>,
    ) -> Result<Self, Refusal> {
        let password = authorization.cloned().zip(access.users());
        let principal = access.identify(&peer.certificates);
        let mut caller = Caller { principal, protocol: Protocol::Api, remote: peer.address };
        match authorization.map(|header| access.log_in(peer, header)) {
            Some(Ok(user)) => caller.principal = Principal::Named(user),
            Some(Err(denied)) => {
                tokio::time::sleep(FAILURE_DELAY).await;
                return Err(access.deny(&caller, &denied));
            }
            None => {}
        }
        if !access.grants(&caller.principal).is_listed {
            return Err(access.deny(&caller, &Denied::of("use", "the cluster")));
        }
        let (account, id_owner) = (access.account(&caller.principal), caller.principal.id_owner());
        // The connection counts for the principal of its latest login.
        let mut slot = peer.slot.lock().await;
        slot.take();
        *slot = Some(account.connect()?);
        Ok(Self { access: access.clone(), caller, id_owner, account, password })
    }

    /// Whether a request with this header has the same login.
    pub(crate) fn covers(&self, authorization: Option<&HeaderValue>) -> bool {
        self.password.as_ref().map(|(header, _)| header) == authorization && self.is_current()
    }

    /// False once the user's password has changed, or the principal has left the policy.
    pub(crate) fn is_current(&self) -> bool {
        let is_unchanged = |users: &Users| match (&self.caller.principal, self.access.users()) {
            (Principal::Named(name), Some(now)) => now.agrees_on(name, users),
            _ => false,
        };
        self.password.as_ref().is_none_or(|(_, users)| is_unchanged(users))
            && self.access.grants(&self.caller.principal).is_listed
    }
}

impl api::Caller for Login {
    fn id_owner(&self) -> u64 {
        self.id_owner
    }

    fn allows(&self, permission: Permission<'_>) -> bool {
        let grants = self.access.grants(&self.caller.principal);
        match permission {
            Permission::Describe(name) => grants.describes(name),
            Permission::Read(name) => grants.reads(name),
            Permission::ReadPrefix(prefix) => grants.reads_prefix(prefix),
            Permission::Write(name) => grants.allows(Operation::Write, name),
            Permission::Admin(name) => {
                grants.allows(Operation::Admin, name) && Companion::of(name).is_none()
            }
            Permission::Cursor(name) => grants.uses_cursor(name),
        }
    }

    fn count_stored(&self, bytes: usize) {
        self.account.charge(Direction::Write, bytes as u64);
    }

    fn deny(&self, permission: Permission<'_>) -> Refusal {
        let stream = |operation: Operation, name| Denied::named(operation.name(), "stream", name);
        let denied = match permission {
            Permission::Describe(name) => stream(Operation::Describe, name),
            Permission::Read(name) => stream(Operation::Read, name),
            Permission::ReadPrefix(prefix) => {
                Denied::named("read", "all streams with the prefix", prefix)
            }
            Permission::Write(name) => stream(Operation::Write, name),
            Permission::Admin(name) => stream(Operation::Admin, name),
            Permission::Cursor(name) => Denied::named("use", "cursor", name),
        };
        self.access.deny(&self.caller, &denied)
    }
}
