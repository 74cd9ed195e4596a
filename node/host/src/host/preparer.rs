//! Keeps the work for each record off the main thread.
//!
//! A network thread decodes its connections' frames and checks their commits. A large commit would delay the
//! other connections of any such thread, so it gets a thread of its own.

use std::collections::VecDeque;
use std::panic::resume_unwind;
use std::sync::Arc;

use bytes::Bytes;
use common::catalog::Catalog;
use common::transaction::request_bytes;
use common::transport::{ConnectionId, QuicEndpoint};
use common::wire::{self, Envelope, WireError};
use common::{Knobs, Message, NodeId};
use node::Node;
use node::internal::{Prepared, prepare, request_to_prepare};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::peers::nobody;

pub(super) struct Preparer {
    knobs: Arc<Knobs>,
    /// For the network threads. The proxy repeats the checks for which it was too old.
    catalog: watch::Sender<Catalog>,
    threads_max: usize,
    waiting: VecDeque<(Request, Catalog)>,
    running: JoinSet<(Request, Prepared)>,
    /// Of the waiting and running requests.
    bytes: u64,
}

pub(super) struct Request {
    pub(super) connection: ConnectionId,
    pub(super) envelope: Envelope,
}

/// A frame that a network thread has decoded, without knowing its connection's peer.
pub(super) struct Decoded {
    pub(super) envelope: Result<Envelope, WireError>,
    pub(super) prepared: Option<Box<Prepared>>,
}

impl Preparer {
    pub(super) fn new(knobs: &Knobs, endpoint: &QuicEndpoint, node: NodeId) -> Self {
        let (catalog, shared) = watch::channel(Catalog::default());
        let own_knobs = knobs.clone();
        endpoint.inspect_on_threads(move |frames| {
            let catalog = shared.borrow().clone();
            Vec::from_iter(frames.iter().map(|frame| decode(&own_knobs, &catalog, frame, node)))
        });
        let core_count = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            knobs: Arc::new(knobs.clone()),
            catalog,
            // With one, a request at the limit would delay all others.
            threads_max: (core_count / 2).max(2),
            waiting: VecDeque::new(),
            running: JoinSet::new(),
            bytes: 0,
        }
    }

    pub(super) fn share_catalog(&self, node: &Node) {
        self.catalog
            .send_replace(node::internal::catalog(node).map(|of| of.catalog).unwrap_or_default());
    }

    pub(super) fn is_wanted_for(&self, message: &Message) -> bool {
        request_to_prepare(&self.knobs, message).is_some()
    }

    pub(super) fn has_room_for(&self, message: &Message) -> bool {
        self.bytes == 0 || self.bytes + bytes_of(message) <= self.knobs.proxy_bytes_max
    }

    pub(super) fn submit(&mut self, request: Request, catalog: Catalog) {
        self.bytes += bytes_of(&request.envelope.message);
        self.waiting.push_back((request, catalog));
        self.start_waiting();
    }

    /// `None` while nothing runs.
    pub(super) async fn next(&mut self) -> Option<(Request, Prepared)> {
        // A failed assertion must end the node, as on the main thread.
        let done = self.running.join_next().await?;
        let (request, prepared) = done.unwrap_or_else(|error| resume_unwind(error.into_panic()));
        self.bytes -= bytes_of(&request.envelope.message);
        self.start_waiting();
        Some((request, prepared))
    }

    fn start_waiting(&mut self) {
        while self.running.len() < self.threads_max
            && let Some((request, catalog)) = self.waiting.pop_front()
        {
            let knobs = Arc::clone(&self.knobs);
            self.running.spawn_blocking(move || {
                let prepared = prepare(&knobs, &catalog, &request.envelope.message);
                (request, prepared.expect("it has a commit"))
            });
        }
    }
}

fn decode(knobs: &Knobs, catalog: &Catalog, frame: &Bytes, node: NodeId) -> Decoded {
    let envelope = wire::decode(frame, nobody(), node);
    let message = envelope.as_ref().ok().map(|envelope| &envelope.message);
    let small = message.filter(|message| request_to_prepare(knobs, message).is_none());
    let prepared = small.and_then(|message| prepare(knobs, catalog, message)).map(Box::new);
    Decoded { envelope, prepared }
}

fn bytes_of(message: &Message) -> u64 {
    message.commit_request().map_or(0, request_bytes)
}
