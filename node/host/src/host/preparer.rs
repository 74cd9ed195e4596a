//! Checks the records of large commits on other threads, so that they delay no heartbeat.

use std::collections::VecDeque;
use std::panic::resume_unwind;
use std::sync::Arc;

use common::catalog::Catalog;
use common::transaction::request_bytes;
use common::transport::ConnectionId;
use common::wire::Envelope;
use common::{Knobs, Message};
use node::internal::{Prepared, prepare, request_to_prepare};
use tokio::task::JoinSet;

pub(super) struct Preparer {
    knobs: Arc<Knobs>,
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

impl Preparer {
    pub(super) fn new(knobs: &Knobs) -> Self {
        let core_count = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            knobs: Arc::new(knobs.clone()),
            // With one, a request at the limit would delay all others.
            threads_max: (core_count / 2).max(2),
            waiting: VecDeque::new(),
            running: JoinSet::new(),
            bytes: 0,
        }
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
                let commit = request.envelope.message.commit_request().expect("it was wanted");
                let prepared = prepare(&knobs, &catalog, commit);
                (request, prepared)
            });
        }
    }
}

fn bytes_of(message: &Message) -> u64 {
    message.commit_request().map_or(0, request_bytes)
}
