//! Released names and types that cannot change, as adapters over the internal ones.

use bytes::Bytes;
use common::message::Message;
use common::wire::{self, Envelope};
use common::{Cx, Endpoint, Epoch, Event, Incarnation, NodeId, Peer, Role};

use crate::Error;
use crate::handle::{Responder, SessionHandle};
use crate::session::{Answer, CallId, Completion, Input, Response, Session};

#[cfg(feature = "face")]
pub(crate) mod aliases {
    pub use crate::async_client as face;
}

/// Starts an [`Answer::Status`] that holds a wire frame, one byte a character. No JSON starts with it.
const FRAME_PREFIX: char = '\0';
/// The sender and receiver of such a frame.
const FRAME_PEER: Peer = Peer { node: NodeId::ZERO, incarnation: Incarnation::ZERO };

impl Session {
    /// Registers the shell's new connection to a node; `me` is this client's new incarnation.
    pub fn connected(&mut self, cx: &mut Cx<'_>, node: Peer, me: Endpoint) {
        self.handle(cx, Input::Connected { node, me, protocol: wire::PROTOCOL_MIN });
    }

    /// [`Session::connected`] and [`Session::set_protocol`] in one step.
    #[doc(hidden)]
    pub fn connected_with(&mut self, cx: &mut Cx<'_>, node: Peer, me: Endpoint, protocol: u16) {
        self.handle(cx, Input::Connected { node, me, protocol });
    }

    /// Takes one event.
    pub fn step(&mut self, cx: &mut Cx<'_>, event: Event) {
        let input = match event {
            Event::Message { from, epoch, message } => Input::Message { from, epoch, message },
            Event::Timer(timer) => Input::Timer(timer),
            Event::PeerDown(peer) => Input::Disconnected(peer),
            // A client has no disk and no register.
            Event::Disk(_) | Event::Register(_) => return self.pump(cx),
        };
        self.handle(cx, input);
    }

    /// Takes the completions since the last drain, in order.
    pub fn drain(&mut self) -> std::vec::Drain<'_, Completion> {
        let results = self.take_results();
        self.drained = results
            .map(|(call, result)| Completion { call, result: result.map(to_answer) })
            .collect();
        self.drained.drain(..)
    }
}

impl SessionHandle {
    /// Starts any call of the session, and waits for its result.
    pub async fn call(
        &self,
        start: impl FnOnce(&mut Session, &mut Cx<'_>, CallId) + Send + 'static,
    ) -> Result<Answer, Error> {
        self.request(start).await.map(to_answer)
    }
}

impl Responder {
    /// Wakes the caller, if it still waits.
    pub fn respond(self, result: Result<Answer, Error>) {
        self.complete(result.map(to_response));
    }
}

/// A shell passes each result from [`Session::drain`] to [`Responder::respond`], so the two conversions must
/// lose nothing. Only a handle can start a call whose response has no variant in [`Answer`].
macro_rules! conversions {
    ($($variant:ident)*) => {
        fn to_answer(response: Response) -> Answer {
            match response {
                $(Response::$variant(value) => Answer::$variant(value),)*
                Response::Located { through, next_offset } => Answer::Located { through, next_offset },
                Response::MemberChanged => Answer::MemberChanged,
                Response::Retained => Answer::Retained,
                Response::Status(json) => Answer::Status(json),
                Response::Rows(rows) => Answer::Status(encode(Message::Rows(rows))),
                Response::Catalog(excerpt) => Answer::Status(encode(Message::CatalogExcerpt(excerpt))),
                Response::Ledger(excerpt) => Answer::Status(encode(Message::LedgerExcerpt(excerpt))),
            }
        }

        fn to_response(answer: Answer) -> Response {
            match answer {
                $(Answer::$variant(value) => Response::$variant(value),)*
                Answer::Located { through, next_offset } => Response::Located { through, next_offset },
                Answer::MemberChanged => Response::MemberChanged,
                Answer::Retained => Response::Retained,
                Answer::Status(text) => decode(&text).unwrap_or(Response::Status(text)),
            }
        }
    };
}

conversions! {
    Committed ReadVersion Pulled Trimmed Described Cluster Joined Created Streams Resolved Cursor Retention
    Enforced
}

fn encode(message: Message) -> String {
    let nobody = FRAME_PEER.endpoint(Role::Client);
    let envelope = Envelope { from: nobody, to: nobody, epoch: Epoch::ZERO, message };
    let frame = wire::encode(&envelope).to_bytes();
    [FRAME_PREFIX].into_iter().chain(frame.into_iter().map(char::from)).collect()
}

fn decode(text: &str) -> Option<Response> {
    let frame: Bytes = text.strip_prefix(FRAME_PREFIX)?.chars().map(|byte| byte as u8).collect();
    match wire::decode(&frame, FRAME_PEER, FRAME_PEER.node).ok()?.message {
        Message::Rows(rows) => Some(Response::Rows(rows)),
        Message::CatalogExcerpt(excerpt) => Some(Response::Catalog(excerpt)),
        Message::LedgerExcerpt(excerpt) => Some(Response::Ledger(excerpt)),
        _ => None,
    }
}
