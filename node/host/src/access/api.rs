//! The policy for callers of the API.

use std::sync::Arc;
use std::time::Duration;

use api::Permission;
use api_listener::LoginError;
use axum::http::HeaderValue;
use common::Refusal;
use futures_util::future::BoxFuture;
use kafka_listener::Users;

use super::http::FAILURE_DELAY;
use super::names::Companion;
use super::policy::Operation;
use super::{Access, Account, Caller, Denied, Direction, Peer, Principal, Protocol};

/// The policy for one connection.
pub(crate) struct ApiAuthenticator {
    pub(crate) access: Access,
    pub(crate) peer: Peer,
}

struct Login {
    access: Access,
    caller: Caller,
    id_owner: u64,
    account: Account,
    /// The header with the password, and the users that it was checked against.
    password: Option<(HeaderValue, Arc<Users>)>,
    challenge: Option<&'static str>,
}

impl api_listener::Authenticator for ApiAuthenticator {
    fn log_in<'a>(
        &'a self,
        authorization: Option<&'a HeaderValue>,
    ) -> BoxFuture<'a, Result<Arc<dyn api_listener::Login>, LoginError>> {
        Box::pin(async move {
            Ok(Arc::new(Login::new(&self.access, &self.peer, authorization).await?) as _)
        })
    }
}

impl Login {
    async fn new(
        access: &Access,
        peer: &Peer,
        authorization: Option<&HeaderValue>,
    ) -> Result<Self, LoginError> {
        let deny = |caller: &Caller, denied: Denied| LoginError {
            refusal: access.deny(caller, &denied),
            challenge: access.challenge(peer, &caller.principal),
        };
        let password = authorization.cloned().zip(access.users());
        let principal = access.identify(&peer.certificates);
        let mut caller = Caller { principal, protocol: Protocol::Api, remote: peer.address };
        match authorization.map(|header| access.log_in(peer, header)) {
            Some(Ok(user)) => caller.principal = Principal::Named(user),
            Some(Err(denied)) => {
                tokio::time::sleep(FAILURE_DELAY).await;
                return Err(deny(&caller, denied));
            }
            None => {}
        }
        if !access.grants(&caller.principal).is_listed {
            return Err(deny(&caller, Denied::of("use", "the cluster")));
        }
        let (account, id_owner) = (access.account(&caller.principal), caller.principal.id_owner());
        // The connection counts for the principal of its latest login.
        let mut slot = peer.slot.lock().await;
        slot.take();
        *slot = Some(account.connect()?);
        let challenge = access.challenge(peer, &caller.principal);
        Ok(Self { access: access.clone(), caller, id_owner, account, password, challenge })
    }
}

impl api_listener::Login for Login {
    fn covers(&self, authorization: Option<&HeaderValue>) -> bool {
        self.password.as_ref().map(|(header, _)| header) == authorization && self.is_current()
    }

    fn challenge(&self) -> Option<&'static str> {
        self.challenge
    }

    fn is_current(&self) -> bool {
        let is_unchanged = |users: &Users| match (&self.caller.principal, self.access.users()) {
            (Principal::Named(name), Some(now)) => now.agrees_on(name, users),
            _ => false,
        };
        self.password.as_ref().is_none_or(|(_, users)| is_unchanged(users))
            && self.access.grants(&self.caller.principal).is_listed
    }

    fn begin_pull(&self, node_max: u64) -> Result<Box<dyn Send + Sync>, Refusal> {
        Ok(Box::new(self.account.begin_pull(node_max)?))
    }

    fn pause_within(&self, direction: Direction, longest: Duration) -> Result<Duration, Refusal> {
        self.account.pause_within(direction, longest)
    }

    fn admit(
        &self,
        direction: Direction,
        bytes: u64,
        longest: Duration,
    ) -> Result<Duration, Refusal> {
        self.account.admit(direction, bytes, longest)
    }

    fn charge(&self, direction: Direction, bytes: u64) {
        self.account.charge(direction, bytes);
    }

    fn refund(&self, direction: Direction, bytes: u64) {
        self.account.refund(direction, bytes);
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

    fn admit_cursors(&self, consumer: &str) -> Result<(), Refusal> {
        self.access.admit_cursors(|| [consumer.to_owned()].into())
    }

    fn count_stored(&self, bytes: usize) {
        self.account.charge_stored(bytes as u64);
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
