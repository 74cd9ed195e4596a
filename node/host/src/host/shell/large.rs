//! Gives the work on large messages to the workers, so that no step takes time for each record.

use common::internal::is_large_upload;
use common::message::Refused;
use common::transaction::{refused, request_bytes};
use common::wire::Envelope;
use common::{Code, Message, Refusal};
use node::internal::{Input, prepare};

use super::Shell;
use crate::access::{Checker, Principal};
use crate::host::decoder::Request;
use crate::host::guard::Lookup;
use crate::host::workers::Size;

/// Compressing more records for an earlier release takes over about 50 ms.
const DOWNGRADED_BYTES_MAX: u64 = 8 << 20;

/// The result of a worker.
pub(super) enum Done {
    Permission(Request, Option<Lookup>),
    Prepared(Request),
    Downgraded(Envelope),
}

impl Shell {
    pub(super) fn handle_done(&mut self, done: Done) {
        match done {
            Done::Permission(request, lookup) => self.authorize([(request, lookup)]),
            Done::Prepared(Request { connection, envelope, checks }) => {
                // The proxy would take the request for that of a new client, which never leaves.
                if self
                    .peers
                    .get(connection)
                    .is_some_and(|of| of.peer == Some(envelope.from.peer()))
                {
                    self.step(Input::Prepared(envelope, checks.prepared.expect("it has a commit")));
                }
            }
            Done::Downgraded(envelope) => {
                self.has_sent = true;
                self.peers.send(&envelope);
            }
        }
    }

    pub(super) fn check_permission(
        &mut self,
        request: Request,
        lookup: Option<Lookup>,
        (checker, principal): (Checker, Principal),
    ) {
        self.submit_commit(request, 0, move |mut request| {
            request.checks.permission = Some(checker.check(&principal, &request.envelope.message));
            Done::Permission(request, lookup)
        });
    }

    pub(super) fn prepare(&mut self, request: Request) {
        let (knobs, catalog) = (self.machine.knobs().clone(), self.catalog());
        let upload =
            request.envelope.message.commit_request().filter(|of| is_large_upload(of, &knobs));
        // A block is gathered, and then compressed.
        let buffer_bytes = upload.map_or(0, |of| 2 * of.payload.len() as u64);
        self.submit_commit(request, buffer_bytes, move |mut request| {
            request.checks.prepared =
                prepare(&knobs, &catalog, &request.envelope.message).map(Box::new);
            Done::Prepared(request)
        });
    }

    /// Sends a response to a pull.
    pub(super) fn send_pulled(&mut self, mut envelope: Envelope) {
        let (Message::Pulled(pulled), Some(protocol)) =
            (&envelope.message, self.peers.client_protocol(envelope.to))
        else {
            return self.peers.send(&envelope);
        };
        let bytes = pulled.bytes_to_downgrade(protocol);
        if bytes <= DOWNGRADED_BYTES_MAX {
            return self.peers.send(&envelope);
        }
        let size = Size { input_bytes: pulled.payload.len() as u64, buffer_bytes: 2 * bytes };
        if !self.workers.has_room_for(size) {
            envelope.message = Refused { request: pulled.request, refusal: overloaded() }.into();
            return self.peers.send(&envelope);
        }
        let pulled = pulled.clone();
        self.workers.submit(size, move || {
            envelope.message = pulled.for_protocol(protocol).expect("it has such a block").into();
            Done::Downgraded(envelope)
        });
    }

    fn submit_commit(
        &mut self,
        request: Request,
        buffer_bytes: u64,
        job: impl FnOnce(Request) -> Done + Send + 'static,
    ) {
        let commit = request.envelope.message.commit_request().expect("the caller has checked");
        let size = Size { input_bytes: request_bytes(commit), buffer_bytes };
        if self.workers.has_room_for(size) {
            return self.workers.submit(size, move || job(request));
        }
        let message = refused(commit, &overloaded()).into();
        self.step(Input::Message(Envelope { message, ..request.envelope }));
    }
}

fn overloaded() -> Refusal {
    Refusal::new(Code::Overloaded, "the large messages that wait for a thread fill proxy_bytes_max")
}
