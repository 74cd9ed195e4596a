//! The handle on a connection, over QUIC (`quic`) or TCP (`tcp`).
//!
//! Dropping the handles does not close the connection. Only `close`, the peer or the end of the endpoint
//! does.

use core::net::SocketAddr;
use core::sync::atomic::{AtomicU64, Ordering};
use core::time::Duration;
use std::sync::Arc;

use bytes::Bytes;
use rustls::pki_types::CertificateDer;

use super::close::{CloseCode, CloseReason};
use super::endpoint::Context;
use super::frame::claimed_bytes;
use super::{ConnectionId, FRAME_BYTES_MIN, Lane, Transport, quic, tcp};
use crate::wire::Frame;

/// Why a frame was not taken.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[must_use]
pub enum SendError {
    /// The lane's queue is at its limit of bytes or frames: the peer or the network is slower.
    #[error("the lane's send queue is full")]
    Full,
    /// The connection is over or draining.
    #[error("the connection is closed")]
    Closed,
    /// The frame is longer than `frame_bytes_max`; the peer would close the connection.
    #[error("the frame exceeds frame_bytes_max")]
    TooLong,
}

/// What a connection has moved so far.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Stats {
    /// Frames handed to the transport.
    pub frames_sent: u64,
    /// Writes that took: `frames_sent / writes` is the coalescing.
    pub writes: u64,
    /// Their bytes.
    pub bytes_sent: u64,
    /// Frames received whole.
    pub frames_received: u64,
    /// Batches that they came in.
    pub batches: u64,
    /// Their bytes.
    pub bytes_received: u64,
}

/// A handle on a connection with all its lanes open.
#[derive(Clone, Debug)]
pub struct Connection {
    link: Link,
}

#[derive(Clone, Debug)]
enum Link {
    Quic(Arc<quic::Shared>),
    Tcp(Arc<tcp::Link>),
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
    pub(super) const fn quic(shared: Arc<quic::Shared>) -> Self {
        Self { link: Link::Quic(shared) }
    }

    pub(super) const fn tcp(link: Arc<tcp::Link>) -> Self {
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

/// How a [`Connection::drain`] ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub enum Drained {
    /// The peer's transport has acknowledged every queued frame.
    Whole,
    /// The deadline or the end of the connection came first.
    Cut,
}

#[derive(Default, Debug)]
pub(super) struct Counters {
    frames_sent: AtomicU64,
    writes: AtomicU64,
    bytes_sent: AtomicU64,
    frames_received: AtomicU64,
    batches: AtomicU64,
    bytes_received: AtomicU64,
}

impl Counters {
    pub(super) fn count_sent(&self, frame_count: usize, bytes: usize) {
        self.frames_sent.fetch_add(frame_count as u64, Ordering::Relaxed);
        self.writes.fetch_add(1, Ordering::Relaxed);
        self.bytes_sent.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(super) fn count_received(&self, frames: &[Bytes]) {
        let bytes: usize = frames.iter().map(Bytes::len).sum();
        self.frames_received.fetch_add(frames.len() as u64, Ordering::Relaxed);
        self.batches.fetch_add(1, Ordering::Relaxed);
        self.bytes_received.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

/// A connection whose tasks have not begun.
pub(super) enum Unstarted {
    Quic(quic::Unstarted),
    Tcp(tcp::Unstarted),
}

impl Unstarted {
    pub(super) fn connection(&self) -> Connection {
        match self {
            Self::Quic(unstarted) => unstarted.connection(),
            Self::Tcp(unstarted) => unstarted.connection(),
        }
    }

    pub(super) fn start(self, context: &Arc<Context>) {
        match self {
            Self::Quic(unstarted) => unstarted.start(context),
            Self::Tcp(unstarted) => unstarted.start(),
        }
    }
}
