//! The send queue and the state that the handles and the task of a TCP connection share.

use core::net::SocketAddr;
use core::sync::atomic::{AtomicUsize, Ordering};
use core::time::Duration;

use rustls::pki_types::CertificateDer;
use tokio::sync::watch;
use tokio::time::timeout;

use super::chunk::Control;
use super::queue::{PushError, SendQueue, State};
use crate::transport::stats::Counters;
use crate::transport::{CloseCode, CloseReason, ConnectionId, Drained, LANES, Lane, SendError};
use crate::wire::Frame;

/// What the handles and the task of a TCP connection share.
#[derive(Debug)]
pub(in crate::transport) struct Link {
    pub(in crate::transport) id: ConnectionId,
    pub(in crate::transport) remote: SocketAddr,
    pub(in crate::transport) certificates: Vec<CertificateDer<'static>>,
    /// Measured during the handshake, like the segment size.
    pub(in crate::transport) rtt: Duration,
    pub(in crate::transport) segment_bytes: u16,
    pub(in crate::transport) frame_bytes_max: usize,
    pub(in crate::transport) queue_bytes_max: AtomicUsize,
    pub(in crate::transport) counters: Counters,
    pub(super) queue: SendQueue<Frame, Ending, LANES>,
    /// Bytes of each lane that are not encrypted yet.
    pub(super) queued: [AtomicUsize; LANES],
    /// Set when the socket is closed.
    pub(super) drained: watch::Sender<Option<Drained>>,
}

/// How a connection ends.
#[derive(Clone, Debug)]
pub(super) struct Ending {
    /// For the owner.
    pub(super) reason: CloseReason,
    /// For the peer.
    pub(super) notice: Option<Control>,
}

impl Link {
    pub(in crate::transport) fn try_send(&self, lane: Lane, frame: Frame) -> Result<(), SendError> {
        let (queued, bytes) = (&self.queued[lane.index()], frame.len());
        let before = queued.fetch_add(bytes, Ordering::Relaxed);
        let pushed = if before + bytes <= self.queue_bytes_max.load(Ordering::Relaxed) {
            self.queue.push(lane.index(), frame)
        } else if matches!(self.queue.state(), State::Open) {
            Err(PushError::Full)
        } else {
            Err(PushError::Closed)
        };
        pushed.map_err(|error| {
            queued.fetch_sub(bytes, Ordering::Relaxed);
            if error == PushError::Full { SendError::Full } else { SendError::Closed }
        })
    }

    pub(in crate::transport) fn queued_bytes(&self, lane: Lane) -> usize {
        self.queued[lane.index()].load(Ordering::Relaxed)
    }

    pub(in crate::transport) fn is_closed(&self) -> bool {
        matches!(self.queue.state(), State::Closed(_))
    }

    pub(in crate::transport) fn close(&self, code: CloseCode, reason: &str) {
        self.queue.close(Ending::local(code, reason));
    }

    pub(in crate::transport) async fn drain(
        &self,
        code: CloseCode,
        reason: &str,
        deadline: Duration,
    ) -> Drained {
        self.queue.drain(Ending::local(code, reason));
        let mut drained = self.drained.subscribe();
        let ended = timeout(deadline, drained.wait_for(Option::is_some)).await;
        self.close(code, reason);
        ended.ok().and_then(|ended| *ended.ok()?).unwrap_or(Drained::Cut)
    }
}

impl Ending {
    pub(super) fn local(code: CloseCode, reason: &str) -> Self {
        Self { reason: CloseReason::Local, notice: Some(Control::close(code, reason)) }
    }

    pub(super) const fn silent(reason: CloseReason) -> Self {
        Self { reason, notice: None }
    }
}
