//! The TCP connections of one endpoint.

use core::sync::atomic::AtomicBool;
use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::watch;

use super::link::{Ending, Link};
use crate::transport::{CloseCode, ConnectionId};

/// An endpoint's TCP connections.
pub(in crate::transport) struct Connections {
    links: watch::Sender<BTreeMap<ConnectionId, Arc<Link>>>,
    /// Set once the endpoint is closed.
    ending: watch::Sender<Option<Ending>>,
    /// Whether the endpoint's thread is busy. Only a hint, which orders nothing.
    pub(in crate::transport) is_busy: AtomicBool,
}

impl Connections {
    pub(in crate::transport) fn new() -> Self {
        Self {
            links: watch::Sender::default(),
            ending: watch::Sender::new(None),
            is_busy: AtomicBool::new(false),
        }
    }

    /// Closes every connection, and each one whose handshake ends later.
    pub(in crate::transport) fn close(&self, code: CloseCode, reason: &str) {
        self.ending.send_replace(Some(Ending::local(code, reason)));
        self.links.borrow().values().for_each(|link| link.close(code, reason));
    }

    /// Waits until every socket is closed.
    pub(in crate::transport) async fn wait_idle(&self) {
        let _ = self.links.subscribe().wait_for(BTreeMap::is_empty).await;
    }

    pub(in crate::transport) fn is_closed(&self) -> bool {
        self.ending.borrow().is_some()
    }

    pub(super) async fn closed(&self) {
        let _ = self.ending.subscribe().wait_for(Option::is_some).await;
    }

    /// Inserts before it checks, and `close` sets before it looks: one of the two closes the link.
    pub(super) fn insert(&self, link: &Arc<Link>) {
        self.links.send_modify(|links| drop(links.insert(link.id, Arc::clone(link))));
        if let Some(ending) = &*self.ending.borrow() {
            link.queue.close(ending.clone());
        }
    }

    pub(super) fn remove(&self, id: ConnectionId) {
        self.links.send_if_modified(|links| links.remove(&id).is_some());
    }
}
