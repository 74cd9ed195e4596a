//! The handle on a connection, over QUIC (`quic`) or TCP (`tcp`).
//!
//! Dropping the handles does not close the connection. Only `close`, the peer or the end of the endpoint
//! does.

use core::net::SocketAddr;
use core::sync::atomic::{AtomicU64, Ordering};
use core::time::Duration;
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use tokio::runtime::Handle;

use super::close::{CloseCode, CloseReason};
use super::frame::claimed_bytes;
use super::quic::link::Shared;
use super::stats::{Drained, SendError, Stats};
use super::tcp::link::Link as TcpLink;
use super::{ConnectionId, FRAME_BYTES_MIN, Lane, Transport};
use crate::message::MessageLane;
use crate::wire::{self, Envelope, Frame};

/// Smaller payloads are copied after their headers, which saves an allocation.
const COPIED_PAYLOAD_BYTES_MAX: usize = 2048;

/// A handle on a connection with all its lanes open.
#[derive(Clone, Debug)]
pub struct Connection {
    link: Link,
}

#[derive(Clone, Debug)]
enum Link {
    Quic(Arc<Shared>),
    Tcp(Arc<TcpLink>),
}

/// Evaluates the same expression for either transport.
macro_rules! either {
    ($connection:ident, $link:ident => $value:expr) => {
        match &$connection.link {
            Link::Quic($link) => $value,
            Link::Tcp($link) => $value,
        }
    };
}

impl Connection {
    pub(super) const fn quic(shared: Arc<Shared>) -> Self {
        Self { link: Link::Quic(shared) }
    }

    pub(super) const fn tcp(link: Arc<TcpLink>) -> Self {
        Self { link: Link::Tcp(link) }
    }

    /// Its name within the endpoint.
    #[must_use]
    pub fn id(&self) -> ConnectionId {
        either!(self, link => link.id)
    }

    /// The peer's address.
    #[must_use]
    pub fn remote(&self) -> SocketAddr {
        either!(self, link => link.remote)
    }

    /// [`Transport::Tcp`] or [`Transport::Quic`].
    #[must_use]
    pub const fn transport(&self) -> Transport {
        match self.link {
            Link::Quic(_) => Transport::Quic,
            Link::Tcp(_) => Transport::Tcp,
        }
    }

    /// The certificates that the peer has shown and TLS has verified, its own first.
    #[must_use]
    pub fn peer_certificates(&self) -> Vec<CertificateDer<'static>> {
        match &self.link {
            Link::Quic(link) => {
                let shown = link.quinn.peer_identity();
                shown.and_then(|shown| shown.downcast().ok()).map_or_else(Vec::new, |shown| *shown)
            }
            Link::Tcp(link) => link.certificates.clone(),
        }
    }

    /// Encodes a message and queues it on its lane; never waits.
    ///
    /// # Errors
    /// As [`Connection::try_send`].
    pub fn try_send_message(&self, envelope: &Envelope) -> Result<(), SendError> {
        let lane = match envelope.message.lane() {
            MessageLane::Control => Lane::Control,
            MessageLane::Commit => Lane::Commit,
            MessageLane::Pull => Lane::Pull,
        };
        let payload = envelope.message.payload();
        match &self.link {
            Link::Tcp(link) if payload.len() <= COPIED_PAYLOAD_BYTES_MAX => {
                link.try_encode(lane, envelope, &payload)
            }
            _ => self.try_send(lane, wire::encode_with(envelope, payload)),
        }
    }

    /// Queues a frame; never waits.
    ///
    /// # Errors
    /// See [`SendError`]. The frame is then not sent, in whole or in part.
    ///
    /// # Panics
    /// When the length in the frame's head is not the frame's length.
    pub fn try_send(&self, lane: Lane, frame: impl Into<Frame>) -> Result<(), SendError> {
        let frame = frame.into();
        let bytes = frame.len();
        let claimed = claimed_bytes(&frame);
        assert_eq!(claimed, Some(bytes), "a frame of {bytes} bytes claims {claimed:?}");
        assert!(bytes >= FRAME_BYTES_MIN, "a frame of {bytes} bytes has no header");
        if bytes > either!(self, link => link.frame_bytes_max) {
            return Err(SendError::TooLong);
        }
        either!(self, link => link.try_send(lane, frame))
    }

    /// Sets another limit for the bytes in each lane's queue than the endpoint's options have.
    pub fn limit_queues(&self, bytes_max: usize) {
        let frame_bytes_max = either!(self, link => link.frame_bytes_max);
        assert!(bytes_max >= frame_bytes_max, "{bytes_max} is no room for {frame_bytes_max}");
        either!(self, link => link.queue_bytes_max.store(bytes_max, Ordering::Relaxed));
    }

    /// Whether it runs on another runtime than the caller's, and cannot move.
    #[doc(hidden)]
    #[must_use]
    pub fn is_bound_to_other_thread(&self) -> bool {
        matches!(&self.link, Link::Quic(link) if link.runtime != Handle::current().id())
    }

    pub(super) fn mark_as_node(&self) {
        either!(self, link => link.is_node.store(true, Ordering::Relaxed));
    }

    /// Bytes that wait in a lane's queue, with the write that is under way.
    #[must_use]
    pub fn queued_bytes(&self, lane: Lane) -> usize {
        either!(self, link => link.queued_bytes(lane))
    }

    /// Whether it is over.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        match &self.link {
            Link::Quic(link) => link.quinn.close_reason().is_some(),
            Link::Tcp(link) => link.is_closed(),
        }
    }

    /// The smoothed round trip; over TCP, that of the handshake.
    #[must_use]
    pub fn rtt(&self) -> Duration {
        match &self.link {
            Link::Quic(link) => link.quinn.rtt(),
            Link::Tcp(link) => link.rtt,
        }
    }

    /// Bytes of a packet's payload at present: 65400 on loopback unless losses have lowered it. Over TCP, the
    /// segment size after the handshake.
    #[must_use]
    pub fn mtu(&self) -> u16 {
        match &self.link {
            Link::Quic(link) => link.quinn.stats().path.current_mtu,
            Link::Tcp(link) => link.segment_bytes,
        }
    }

    /// What it has moved so far.
    #[must_use]
    pub fn stats(&self) -> Stats {
        let counters = either!(self, link => &link.counters);
        let of = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Stats {
            frames_sent: of(&counters.frames_sent),
            writes: of(&counters.writes),
            bytes_sent: of(&counters.bytes_sent),
            frames_received: of(&counters.frames_received),
            batches: of(&counters.batches),
            bytes_received: of(&counters.bytes_received),
        }
    }

    /// Ends it now; what is queued is dropped. The owner still gets its `Closed`.
    pub fn close(&self, code: CloseCode, reason: &str) {
        match &self.link {
            Link::Quic(link) => link.close(CloseReason::Local, code, reason),
            Link::Tcp(link) => link.close(code, reason),
        }
    }

    /// Takes no more frames, waits until the peer has what was queued, then closes. At the deadline
    /// it closes all the same; the answer says whether everything had gone.
    pub async fn drain(&self, code: CloseCode, reason: &str, deadline: Duration) -> Drained {
        either!(self, link => link.drain(code, reason, deadline).await)
    }
}
