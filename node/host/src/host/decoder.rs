//! Has the network threads decode and check the messages of their connections.

use std::collections::BTreeMap;

use bytes::Bytes;
use common::catalog::Catalog;
use common::transport::{ConnectionId, QuicEndpoint};
use common::wire::{self, Envelope, WireError};
use common::{Knobs, Message, NodeId};
use node::internal::{Prepared, prepare, request_to_prepare};
use tokio::sync::watch;

use super::peers::nobody;
use crate::access::{Checker, Permission, Principal};

pub(super) struct Decoder(watch::Sender<Shared>);

/// A copy of the main thread's state. That thread repeats a check if the copy was outdated.
#[derive(Default)]
struct Shared {
    catalog: Catalog,
    checker: Option<Checker>,
    /// Of the connections that the policy applies to.
    principals: BTreeMap<ConnectionId, Principal>,
}

/// A frame that was decoded without knowing its connection's peer.
pub(super) struct Decoded {
    pub(super) envelope: Result<Envelope, WireError>,
    pub(super) checks: Checks,
}

/// The results of the checks that other threads have made of a message.
#[derive(Default)]
pub(super) struct Checks {
    pub(super) permission: Option<Permission>,
    pub(super) prepared: Option<Box<Prepared>>,
}

/// A received message on its way to the node.
pub(super) struct Request {
    pub(super) connection: ConnectionId,
    pub(super) envelope: Envelope,
    pub(super) checks: Checks,
}

impl Decoder {
    pub(super) fn start(knobs: &Knobs, endpoint: &QuicEndpoint, node: NodeId) -> Self {
        let (sender, shared) = watch::channel(Shared::default());
        let knobs = knobs.clone();
        endpoint.inspect_on_threads(move |connection, frames| {
            let (catalog, policy) = shared.borrow().of(connection);
            let decode = |frame: &Bytes| {
                let envelope = wire::decode(frame, nobody(), node);
                let checks = envelope
                    .as_ref()
                    .map(|of| check(&knobs, &catalog, policy.as_ref(), &of.message));
                Decoded { checks: checks.unwrap_or_default(), envelope }
            };
            Vec::from_iter(frames.iter().map(decode))
        });
        Self(sender)
    }

    pub(super) fn set_catalog(&self, catalog: Catalog) {
        self.0.send_modify(|shared| shared.catalog = catalog);
    }

    pub(super) fn set_checker(&self, checker: &Checker) {
        self.0.send_modify(|shared| shared.checker = Some(checker.clone()));
    }

    pub(super) fn add_caller(&self, connection: ConnectionId, principal: Principal) {
        self.0.send_modify(|shared| drop(shared.principals.insert(connection, principal)));
    }

    pub(super) fn remove_caller(&self, connection: ConnectionId) {
        self.0.send_modify(|shared| drop(shared.principals.remove(&connection)));
    }
}

impl Shared {
    fn of(&self, connection: ConnectionId) -> (Catalog, Option<(Checker, Principal)>) {
        let principal = self.principals.get(&connection).cloned();
        (self.catalog.clone(), principal.and_then(|of| Some((self.checker.clone()?, of))))
    }
}

impl Request {
    pub(super) fn unchecked(connection: ConnectionId, envelope: Envelope) -> Self {
        Self { connection, envelope, checks: Checks::default() }
    }
}

/// A slow check would delay the thread's other connections, so it is left to a worker.
fn check(
    knobs: &Knobs,
    catalog: &Catalog,
    policy: Option<&(Checker, Principal)>,
    message: &Message,
) -> Checks {
    let policy = policy.filter(|(checker, principal)| !checker.is_slow(knobs, principal, message));
    let is_small = request_to_prepare(knobs, message).is_none();
    Checks {
        permission: policy.map(|(checker, principal)| checker.check(principal, message)),
        prepared: is_small.then(|| prepare(knobs, catalog, message)).flatten().map(Box::new),
    }
}
