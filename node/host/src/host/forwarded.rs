//! The queues between the loop and a thread that serves clients' requests.

use std::collections::BTreeMap;
use std::task::Context;

use common::message::Refused;
use common::{Code, Endpoint, Message, Refusal, RequestId};
use tokio::sync::mpsc;

use super::service::{ServiceEvent, receive};

/// Requests that wait for the thread, of all clients and of one.
const QUEUED_MAX: usize = 4096;
const QUEUED_OF_CLIENT_MAX: usize = 1024;
/// Requests in the thread or on their way back. Each may have a response of some megabytes.
pub(super) const RUNNING_MAX: usize = 256;

/// The loop's ends.
pub(super) struct Forwarded<R> {
    /// What errors call the requests.
    name: &'static str,
    requests: mpsc::Sender<(Endpoint, R)>,
    responses: mpsc::Receiver<(Endpoint, Message)>,
    open_counts: BTreeMap<Endpoint, usize>,
}

/// The thread's ends. Each request needs one response.
pub(super) type Queues<R> = (mpsc::Receiver<(Endpoint, R)>, mpsc::Sender<(Endpoint, Message)>);

impl<R> Forwarded<R> {
    pub(super) fn new(name: &'static str) -> (Self, Queues<R>) {
        let (requests, queue) = mpsc::channel(QUEUED_MAX);
        let (respond, responses) = mpsc::channel(RUNNING_MAX / 8);
        (Self { name, requests, responses, open_counts: BTreeMap::new() }, (queue, respond))
    }

    pub(super) fn has_responses(&self) -> bool {
        !self.responses.is_empty()
    }

    pub(super) fn submit(&mut self, client: Endpoint, request: R) -> Result<(), Refusal> {
        let name = self.name;
        if self.requests.is_closed() {
            return Err(Refusal::new(Code::Internal, format!("the server of {name} has stopped")));
        }
        let is_at_limit =
            self.open_counts.get(&client).is_some_and(|count| *count >= QUEUED_OF_CLIENT_MAX);
        if is_at_limit || self.requests.try_send((client, request)).is_err() {
            let detail =
                format!("{QUEUED_MAX} {name} may wait, {QUEUED_OF_CLIENT_MAX} of one client");
            return Err(Refusal::new(Code::Overloaded, detail));
        }
        *self.open_counts.entry(client).or_default() += 1;
        Ok(())
    }

    pub(super) fn poll_event(&mut self, cx: &mut Context<'_>) -> Option<ServiceEvent> {
        let first = receive(&mut self.responses, cx)?;
        let ready = std::iter::from_fn(|| self.responses.try_recv().ok());
        let responses = Vec::from_iter([first].into_iter().chain(ready).take(RUNNING_MAX));
        for (client, _) in &responses {
            if let Some(count @ 2..) = self.open_counts.remove(client) {
                self.open_counts.insert(*client, count - 1);
            }
        }
        Some(ServiceEvent::Responses(responses))
    }
}

pub(super) fn response(request: RequestId, result: Result<impl Into<Message>, Refusal>) -> Message {
    result.map_or_else(|refusal| Refused { request, refusal }.into(), Into::into)
}
